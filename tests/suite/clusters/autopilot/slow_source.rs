//! The source of the desired number of members is slow, silent or refuses, while members stop.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;

use super::set::{Set, list, put};
use super::wanted::{Answer, Wanted};

const GAVE_UP: &str = "stopping without leaving the cluster";

async fn start() -> Result<(Wanted, Set)> {
    let wanted = Wanted::serve(3).await?;
    let mut set = Set::new(3, &["--autopilot-desired-replicas-url", &wanted.url])?;
    set.start_all(3).await?;
    set.wait_members(0, &["db-0", "db-1", "db-2"]).await?;
    Ok((wanted, set))
}

async fn until_status_has(set: &Set, field: &str, text: &str) -> Result<()> {
    wait::closely_until(field, DEADLINE, || async {
        let status = set.status(0)?;
        ensure!(status[field].to_string().contains(text), "{status:#}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_leave_although_the_source_fails_and_is_then_slow() -> Result<()> {
    let (wanted, mut set) = start().await?;
    wanted.answer(Answer::Status(503));
    for index in [1, 2] {
        set.members[index].signal(Signal::TERM)?;
    }
    set.members[2].wait_log("returned 503", DEADLINE).await?;
    wanted.answer(Answer::After(Duration::from_secs(4), 1));
    for index in [1, 2] {
        set.members[index].wait_exit(DEADLINE).await?;
    }
    put(&set.members[0], "alone").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_ends_the_wait_at_once() -> Result<()> {
    let (wanted, mut set) = start().await?;
    wanted.answer(Answer::Status(403));
    set.members[2].terminate(Duration::from_secs(15)).await?;
    let log = set.members[2].log();
    ensure!(log.contains(GAVE_UP) && log.contains("403"), "{log}");
    Ok(())
}

/// The number may have been raised again, so neither the member nor the leader may act on the last one.
#[tokio::test(flavor = "multi_thread")]
async fn nobody_leaves_or_is_removed_while_the_source_is_silent() -> Result<()> {
    let (wanted, mut set) = start().await?;
    wanted.set(2);
    for member in &set.members {
        member.wait_log(r#""desired_replicas":2"#, DEADLINE).await?;
    }
    wanted.answer(Answer::Never);
    set.members[2].terminate(DEADLINE).await?;
    ensure!(set.members[2].log().contains(GAVE_UP));
    until_status_has(&set, "desired_error", "no answer").await?;
    // The leader would remove the member after two seconds of silence.
    tokio::time::sleep(Duration::from_secs(4)).await;
    ensure!(list(&set.members[0]).await?.len() == 3);

    wanted.set(2);
    set.wait_members(0, &["db-0", "db-1"]).await.map(drop)
}
