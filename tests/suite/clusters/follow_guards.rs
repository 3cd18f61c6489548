//! The guards of a migration: against a source cluster that changes, and for clients that have not moved.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_client::{Client, GetOptions, PutOptions, WireError};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::copy_dir;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{http, printed};

use super::follow::{TAKE_OVER, client, follow, wait_phase};

/// Returns a source cluster and a cluster that follows it.
async fn pair() -> Result<(Cluster, Cluster)> {
    let source = Cluster::start(1, &[]).await?;
    client(&source)?.set("key", "first").await?;
    let cluster = follow(&source.members[0].client_url(), &[]).await?;
    Ok((source, cluster))
}

pub(super) async fn disarm(source: &Client) -> Result<()> {
    for alarm in source.alarm_list().await?.alarms {
        source.alarm_disarm(&alarm).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_source_cluster_stops_the_copy_for_good() -> Result<()> {
    let (mut source, mut cluster) = pair().await?;
    let data = source.members[0].data_dir();
    let saved = source.folder().join("saved");
    source.members[0].terminate(DEADLINE).await?;
    copy_dir(&data, &saved)?;
    source.restart(0).await?;
    for _ in 0..5 {
        client(&cluster)?.set("key", "lost").await?;
    }
    client(&cluster)?.value("key").await?;
    source.members[0].kill()?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&saved, &data)?;
    source.restart(0).await?;

    let is_refused = async |cluster: &Cluster| {
        for member in &cluster.members {
            let client = client(cluster)?.only(&member.client_url())?;
            let read = client.get("key", GetOptions::new().serializable()).await;
            ensure!(read.is_err_and(|error| error.to_string().contains("it was restored")));
            ensure!(client.set("key", "new").await.is_err());
            ensure!(http::get(&member.client_address(), "/readyz")?.status == 503);
        }
        Ok(())
    };
    wait::until("the divergence", DEADLINE, || is_refused(&cluster)).await?;
    // Further writes raise the revision above that of the copy.
    for _ in 0..20 {
        client(&source)?.set("key", "other").await?;
    }
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.start_all().await?;
    is_refused(&cluster).await?;
    let forced = Kvctl::of_cluster(&cluster)?.output(&["follow", "take-over", "--force"])?;
    ensure!(String::from_utf8(forced.stderr)?.contains("it was restored"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lifted_fence_is_raised_again_until_the_migration_is_finished() -> Result<()> {
    let (source, cluster) = pair().await?;
    let old = client(&source)?;
    Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER)?;
    wait::closely_until("a write that slips through", DEADLINE, || async {
        disarm(&old).await?;
        Ok(old.set("lost", "1").await?)
    })
    .await?;
    let findings = wait::until("the fence and a finding", DEADLINE, || async {
        let refusal = old.set("lost", "2").await.err().and_then(|error| error.wire());
        ensure!(refusal == Some(WireError::CorruptCluster));
        let findings = String::from_utf8(Kvctl::of_cluster(&cluster)?.output(&["doctor"])?.stdout)?;
        ensure!(findings.contains("the two differ"), "{findings}");
        Ok(findings)
    })
    .await?;

    let member = &cluster.members[0];
    let status = printed::command(&findings, "kvctl follow status")?;
    wait::until("the reason", DEADLINE, || async {
        let reason = printed::at(member, status)?;
        ensure!(reason.contains("stop its members"), "{reason}");
        Ok(())
    })
    .await?;
    let logs: String = cluster.members.iter().map(|it| it.log()).collect();
    printed::at(member, printed::command(&logs, "kvctl follow finish")?)?;
    wait::until("the end of the guard", DEADLINE, || async {
        let findings = String::from_utf8(Kvctl::of_cluster(&cluster)?.output(&["doctor"])?.stdout)?;
        ensure!(!findings.contains("the two differ"), "{findings}");
        Ok(())
    })
    .await?;
    disarm(&old).await?;
    // The guard checks every second.
    tokio::time::sleep(Duration::from_secs(3)).await;
    Ok(old.set("open", "1").await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_is_renewed_at_the_source_cluster_outlives_one_that_is_not() -> Result<()> {
    let (source, cluster) = pair().await?;
    let old = client(&source)?;
    let new = client(&cluster)?;
    for (key, ttl) in [("renewed", 10), ("abandoned", 13)] {
        old.lease_grant(ttl, ttl).await?;
        old.put(key, "", PutOptions::new().lease(ttl)).await?;
    }
    let is_gone = async |key: &str| {
        ensure!(new.value(key).await?.is_none());
        Ok(())
    };
    let renewing = async {
        while old.lease_renew(10).await?.ttl > 0 {
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        anyhow::bail!("the lease has ended")
    };
    let waiting = async {
        let patient = new.with_timeout(DEADLINE);
        wait::closely_until("a cutover", DEADLINE, || async {
            Ok(patient.take_over(true, false).await?)
        })
        .await?;
        wait::closely_until("an expiry", DEADLINE, || is_gone("abandoned")).await?;
        // The lease has a deadline here, so an unanswered question does not end it.
        ensure!(patient.lease_time_to_live(10, false).await?.ttl > 0);
        let refusal = patient.finish_follow().await;
        ensure!(refusal.is_err_and(|it| it.to_string().contains("lease 000000000000000a")));
        Ok(())
    };
    tokio::select! {
        ended = renewing => return ended,
        waited = waiting => waited?,
    }
    ensure!(new.value("renewed").await?.is_some());
    wait::until("the second expiry", DEADLINE, || is_gone("renewed")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_cluster_that_is_only_slow_does_not_count_as_stopped() -> Result<()> {
    let (mut source, cluster) = pair().await?;
    Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER)?;
    let new = client(&cluster)?.with_timeout(DEADLINE);
    source.members[0].pause()?;
    let refusal = new.finish_follow().await;
    ensure!(refusal.is_err_and(|it| it.to_string().contains("does not answer")));
    source.members[0].kill()?;
    wait::until("the end", DEADLINE, || async { Ok(new.finish_follow().await?) }).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_give_back_ends_no_lease_and_needs_the_source_cluster() -> Result<()> {
    let (mut source, cluster) = pair().await?;
    let new = client(&cluster)?.with_timeout(DEADLINE);
    new.lease_grant(3600, 7).await?;
    let is_done = AtomicBool::new(false);
    let renewing = cluster.client_urls().into_iter().cycle().take(9).map(async |url| {
        let member = new.only(&url)?;
        while !is_done.load(Ordering::Relaxed) {
            let answer = member.lease_renew(7).await;
            ensure!(!answer.is_ok_and(|answer| answer.ttl <= 0), "the lease is said to be gone");
        }
        Ok(())
    });
    let switching = async {
        for _ in 0..5 {
            wait::closely_until("a cutover", DEADLINE, || async {
                Ok(new.take_over(true, false).await?)
            })
            .await?;
            new.give_back().await?;
        }
        is_done.store(true, Ordering::Relaxed);
        Ok(())
    };
    tokio::try_join!(futures_util::future::try_join_all(renewing), switching)?;

    wait::until("a cutover", DEADLINE, || async { Ok(new.take_over(true, false).await?) }).await?;
    source.members[0].kill()?;
    ensure!(
        new.give_back().await.is_err_and(|error| error.to_string().contains("does not answer"))
    );
    Ok(new.set("key", "served").await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_writes_do_not_hide_a_slow_direct_writer() -> Result<()> {
    let (source, cluster) = pair().await?;
    let write = |client: Client, pause: Duration| {
        tokio::spawn(async move {
            while client.set("key", "value").await.is_ok() {
                tokio::time::sleep(pause).await;
            }
        })
    };
    let moved = write(client(&cluster)?, Duration::from_millis(5));
    let direct = write(client(&source)?, Duration::from_millis(300));
    // The status counts the writes of a short period, in which a busy machine may not run a writer.
    wait::until("the count of both writers", DEADLINE, || async {
        let status = wait_phase(&cluster, "following").await?;
        let count = |name: &str| status[name].as_i64().unwrap_or(0);
        ensure!(
            (1..=8).contains(&count("direct_writes")) && count("writes") > count("direct_writes"),
            "{status}"
        );
        Ok(())
    })
    .await?;
    let refused = Kvctl::of_cluster(&cluster)?.output(TAKE_OVER)?;
    ensure!(String::from_utf8(refused.stderr)?.contains("did not come through"));
    moved.abort();
    direct.abort();
    Ok(())
}
