//! Random damage to the files of stores: of a minority, which must repair itself, and then of all members,
//! which must refuse.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvd_tests::damage;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::clients::Clients;
use crate::damage::Run;
use crate::member::SCRUB_INTERVAL;

const ROUNDS: usize = 3;

/// Plays a run to its end, and returns its summary.
///
/// Errors: the first violation.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    let clients = Clients::start(&run.ways, &mut run.random, &Arc::default());
    let mut findings = 0;
    for _ in 0..ROUNDS {
        // The victims have the last key, and the members that could send their store at first do not.
        let (majority, minority) = run.write_to_majority().await?;
        for one in &majority[..minority.len()] {
            let machine = &mut run.cluster.machines[*one];
            if run.random.random() {
                machine.kill(&run.cluster.world)?;
            }
            let what = damage::strike(&machine.store_dir().join("db"), &mut run.random)?;
            eprintln!("m{}, on {}: {what}", machine.number, machine.is_on());
        }
        run.cluster.heal(&mut run.random)?;
        findings += supervise(&mut run, 2 * SCRUB_INTERVAL).await?;
        run.all_agree().await?;
    }
    let of_clients = clients.check(&run.ways).await?;
    // All stores have the keys by then.
    findings += supervise(&mut run, Duration::from_secs(3)).await?;
    for machine in &mut run.cluster.machines {
        machine.kill(&run.cluster.world)?;
        damage::flip(&machine.store_dir(), b"damage/0")?;
    }
    run.cluster.heal(&mut run.random)?;
    let refusals = supervise(&mut run, SCRUB_INTERVAL).await?;
    ensure!(
        refusals == run.ways.len(),
        "{refusals} members have noticed"
    );
    ensure!(run.count_readers().await? == 0, "a damaged store is served");
    let logs = run.cluster.check_logs()?;
    Ok(format!("{findings} findings, {logs}, {of_clients}"))
}

/// Plants a fault: a store has lost a key, and passes its checks.
///
/// Errors: the checks of the run do not notice it.
pub async fn play_with_blind_checks(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    let (majority, _) = run.write_to_majority().await?;
    supervise(&mut run, Duration::from_secs(3)).await?;
    for one in majority {
        let machine = &mut run.cluster.machines[one];
        machine.kill(&run.cluster.world)?;
        damage::forge(&machine.store_dir(), |record| {
            let key = record.windows(8).position(|it| it == b"damage/0");
            record[key.context("the last key")?] ^= 1;
            Ok(())
        })?;
    }
    run.cluster.heal(&mut run.random)?;
    match run.all_agree().await {
        Err(error) if error.to_string().contains("is lost") => Ok(error.to_string()),
        other => bail!("a store without a key was not caught: {other:?}"),
    }
}

/// Starts members again that have found damage, as their process does, and reads meanwhile. Returns the
/// number of findings.
async fn supervise(run: &mut Run, time: Duration) -> Result<usize> {
    let (mut end, places, mut findings) = (Instant::now() + time, run.cluster.places(), 0);
    while Instant::now() < end {
        for machine in &mut run.cluster.machines {
            let Some(reason) = machine.ended() else {
                continue;
            };
            let is_damage =
                reason.starts_with("Damaged") || reason.starts_with("the store is damaged");
            ensure!(is_damage, "m{} has ended: {reason}", machine.number);
            machine.kill(&run.cluster.world)?;
            machine.start(&run.cluster.world, &places)?;
            (findings, end) = (findings + 1, end.max(Instant::now() + time / 4));
            ensure!(findings <= 2 * places.len(), "repairs do not end: {reason}");
        }
        run.count_readers().await?;
        sleep(Duration::from_millis(300)).await;
    }
    Ok(findings)
}
