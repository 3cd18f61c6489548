//! jetcd's clients retry `Lock` and `Campaign` through paused and killed leaders, and never overlap.

use anyhow::{Result, ensure};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::printed;
use kvd_tests::process::Process;
use kvd_tests::wait::{self, LONG_DEADLINE};
use rustix::process::Signal;

use crate::install;
use crate::logins::holders::shell;

/// The number of queues in `java/Contenders.java`. Each has two contenders.
const QUEUES: usize = 12;
const RUN: &str = r#"exec timeout 30m java -XX:TieredStopAtLevel=1 -cp "$(cat classpath)" \
    "$SOURCES/java/Contenders.java""#;

/// Waits until the output from now on satisfies `is_enough`. Fails if a contender has reported a violation.
async fn wait_for_output(contenders: &Process, is_enough: fn(&str) -> bool) -> Result<()> {
    let start = contenders.log().len();
    let progress = wait::until("the contenders", LONG_DEADLINE, || async {
        let log = contenders.log();
        ensure!(is_enough(&log[start..]), "{}", &log[start..]);
        Ok(())
    })
    .await;
    let log = contenders.log();
    let violations = Vec::from_iter(log.lines().filter(|line| line.starts_with("WRONG")));
    ensure!(violations.is_empty(), "{violations:#?}");
    progress
}

fn has_every_queue_moved(log: &str) -> bool {
    (0..QUEUES).all(|queue| log.matches(&format!("released queue{queue}\n")).count() >= 2)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs beside Rust: make foreign"]
async fn jetcd_clients_that_retry_never_share_a_lock() -> Result<()> {
    let mut cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    printed::succeed(shell(install::JETCD).current_dir(cluster.folder()))?;
    let mut command = shell(RUN);
    command.env("KVD_ENDPOINTS", cluster.client_urls().join(","));
    let contenders = Process::start(command, cluster.folder(), "contenders.log")?;
    wait_for_output(&contenders, has_every_queue_moved).await?;
    for _ in 0..2 {
        let leader = cluster.leader().await?;
        cluster.members[leader].signal(Signal::STOP)?;
        wait_for_output(&contenders, |log| log.matches("retry").count() >= 2 * QUEUES).await?;
        cluster.members[leader].signal(Signal::CONT)?;
        wait_for_output(&contenders, has_every_queue_moved).await?;

        let leader = cluster.leader().await?;
        cluster.members[leader].kill()?;
        wait_for_output(&contenders, has_every_queue_moved).await?;
        cluster.restart(leader).await?;
    }
    Ok(())
}
