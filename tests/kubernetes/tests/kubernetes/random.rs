//! Random steps with a seed.

use anyhow::Result;
use kvd_base::seed::env_number;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::release::{DEADLINE, Release};
use crate::steps;

/// Default number of steps.
const STEPS: u64 = 2;

/// Makes `KVD_KUBERNETES_STEPS` steps with three members. `KVD_SEED` repeats them.
pub fn steps(release: &mut Release) -> Result<()> {
    let steps = env_number("KVD_KUBERNETES_STEPS").unwrap_or(STEPS);
    let seed = kvd_base::seed::seed();
    println!("random steps: make kubernetes STEPS={steps} SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    for number in 1..=steps {
        let place = random.random_range(0..3);
        let named = |what: &str| format!("{number}: {what}");
        match random.random_range(0..9) {
            0 => release.step(&named("lose a pod"), |it| steps::lose_pod(it, place))?,
            1 => release.step(&named("lose a disk"), |it| steps::lose_disk(it, place))?,
            2 => release.step(&named("drain a node"), |it| steps::drain(it, place))?,
            3 => release.step(&named("roll"), |it| {
                it.members.kubectl("rollout restart statefulset etcd")?;
                it.members.converge(3, DEADLINE)
            })?,
            4 => {
                let size = if random.random_bool(0.5) { 1 } else { 5 };
                release.step(&named(&format!("to {size} and back")), |it| {
                    it.scale(size)?;
                    it.scale(3)
                })?;
            }
            5 => release.step_with_failures(&named("lose all pods"), steps::lose_all_pods)?,
            6 => release.step_with_failures(&named("lose the names"), steps::lose_names)?,
            7 => release.step_with_failures(&named("kill a member"), |it| {
                steps::signal(place, "KILL")?;
                it.members.converge(3, DEADLINE)
            })?,
            _ => release.step_with_failures(&named("pause a member"), |it| {
                steps::signal(place, "STOP")?;
                std::thread::sleep(steps::OUTAGE);
                steps::signal(place, "CONT")?;
                it.members.converge(3, DEADLINE)
            })?,
        }
    }
    Ok(())
}
