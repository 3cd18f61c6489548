//! Damage to the files of stores: at random on a minority, in another record on each member, under a repair
//! that hangs, and in the same record on all. They must refuse that one, until the fault passes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvd_tests::damage;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::checks;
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
    findings += flip_a_bit_each(&mut run).await?;
    findings += hang_a_repair(&mut run).await?;
    let of_clients = clients.check(&run.ways).await?;
    // All stores have the keys by then.
    findings += supervise(&mut run, Duration::from_secs(3)).await?;
    for machine in &mut run.cluster.machines {
        machine.kill(&run.cluster.world)?;
        damage::flip(&machine.store_dir(), &stored_key(0))?;
    }
    run.cluster.heal(&mut run.random)?;
    let refusals = supervise(&mut run, 3 * SCRUB_INTERVAL).await?;
    ensure!(
        refusals == run.ways.len(),
        "{refusals} members have noticed"
    );
    ensure!(run.count_readers().await? == 0, "a damaged store is served");
    let mut flipped = stored_key(0);
    flipped[0] ^= 0x10;
    for machine in &run.cluster.machines {
        damage::flip(&machine.store_dir(), &flipped)?;
    }
    findings += supervise(&mut run, SCRUB_INTERVAL).await?;
    run.all_agree().await?;
    let logs = run.cluster.check_logs()?;
    Ok(format!("{findings} findings, {logs}, {of_clients}"))
}

/// Returns a key as its record has it, with the tag of the next field. No footer has these bytes.
fn stored_key(number: usize) -> Vec<u8> {
    format!("\n\x08damage/{number}\x10").into_bytes()
}

/// Damages a record on each member, of which others have good copies. Cuts the power of one member during
/// the repairs.
async fn flip_a_bit_each(run: &mut Run) -> Result<usize> {
    let mut findings = supervise(run, Duration::from_secs(3)).await?;
    for (number, machine) in run.cluster.machines.iter_mut().enumerate() {
        if run.random.random() {
            machine.kill(&run.cluster.world)?;
        }
        damage::flip(&machine.store_dir(), &stored_key(number % ROUNDS))?;
    }
    run.cluster.heal(&mut run.random)?;
    let time = run.random.random_range(Duration::ZERO..SCRUB_INTERVAL);
    findings += supervise(run, time).await?;
    run.cluster.machines[0].cut_power(&run.cluster.world, run.random.random())?;
    run.cluster.heal(&mut run.random)?;
    findings += supervise(run, 2 * SCRUB_INTERVAL).await?;
    run.all_agree().await.map(|()| findings)
}

/// Pauses a member as it fetches the store.
async fn hang_a_repair(run: &mut Run) -> Result<usize> {
    const HANG: Duration = Duration::from_secs(15);
    let places = run.cluster.places();
    let machine = &mut run.cluster.machines[0];
    machine.kill(&run.cluster.world)?;
    std::fs::write(machine.store_dir().join("CURRENT"), "damage")?;
    machine.start(&run.cluster.world, &places)?;
    sleep(Duration::from_secs(1)).await;
    machine.kill(&run.cluster.world)?;
    machine.start(&run.cluster.world, &places)?;
    sleep(Duration::from_micros(run.random.random_range(0..20_000))).await;
    machine.pause(HANG)?;
    checks::writes_succeed(&run.ways[1..], "while a repair hangs").await?;
    let findings = supervise(run, HANG + SCRUB_INTERVAL / 2).await?;
    run.all_agree().await.map(|()| findings)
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
    let mut end = Instant::now() + time;
    let places = run.cluster.places();
    let mut findings = 0;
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
