//! Damage to stores that no member can repair: the same record on all. They must refuse it, until the fault
//! passes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvd_tests::damage;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::damage::Run;
use crate::member::SCRUB_INTERVAL;

/// A key as its record has it, with the tag of the next field. No footer has these bytes.
const STORED_KEY: &[u8] = b"\n\x08damage/0\x10";

/// Plays a run to its end, and returns its summary.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    run.write_to_majority().await?;
    run.cluster.heal(&mut run.random)?;
    run.all_agree().await?;
    // All stores have the key by then.
    supervise(&mut run, Duration::from_secs(3)).await?;
    for machine in &mut run.cluster.machines {
        machine.kill(&run.cluster.world)?;
        damage::flip(&machine.store_dir(), STORED_KEY)?;
    }
    run.cluster.heal(&mut run.random)?;
    let refusals = supervise(&mut run, 3 * SCRUB_INTERVAL).await?;
    ensure!(refusals == run.ways.len(), "{refusals} members have noticed");
    ensure!(run.count_readers().await? == 0, "a damaged store is served");
    let mut flipped = STORED_KEY.to_vec();
    flipped[0] ^= 0x10;
    for machine in &run.cluster.machines {
        damage::flip(&machine.store_dir(), &flipped)?;
    }
    supervise(&mut run, SCRUB_INTERVAL).await?;
    run.all_agree().await?;
    run.cluster.check_logs()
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
