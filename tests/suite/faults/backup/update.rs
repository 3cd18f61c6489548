//! A cluster of an earlier version (`KVD_RELEASED`) gets a rolling upgrade, with an old or a new backup.
//! An upgrade from a lower protocol level has to be finalized. The last release has
//! [`PREVIOUS_PROTOCOL_LEVEL`], which may equal [`PROTOCOL_LEVEL`].

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_api::{PREVIOUS_PROTOCOL_LEVEL, PROTOCOL_LEVEL};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::programs;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::workload::{self, Histories, Options, Workload};
use serde_json::json;

use super::{open, restore, wait_fresh};

fn finalized_status() -> String {
    format!("finalized: only releases that support protocol level {PROTOCOL_LEVEL}")
}

fn finalize(cluster: &Cluster) -> Result<()> {
    let status = Kvctl::of(&cluster.members[0]).succeed(&["upgrade", "finalize"])?;
    ensure!(status.starts_with(&finalized_status()), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn old_and_new_members_serve_together_and_the_new_ones_back_up() -> Result<()> {
    let released = programs::released()?;
    let mut cluster = Cluster::start_program(Some(&released.join("kvd")), 3, &[]).await?;
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    let mut earlier = Histories::new();
    for index in 0..3 {
        let member = &mut cluster.members[index];
        member.terminate(DEADLINE).await?;
        member.set_program(None);
        member.add_arguments(&["--backup-to", &url, "--backup-interval=200ms"]);
        cluster.restart(index).await?;
        earlier = serve_under_each_leader(&cluster, &earlier).await?;
        let hash = cluster.equal_hashes(DEADLINE).await?;
        wait_fresh(&cluster.members[index]).await?;
        let restored = cluster.folder().join(format!("restored-{index}"));
        restore(&url, &[], &restored, &[])?;
        ensure!(open(&restored)?.hash_history(0)?.hash == hash.hash);
    }
    Ok(())
}

/// Clients use the two members that stay up, as behind a load balancer. The leader goes first, so that the
/// upgrade has the most changes of leader.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_rolling_upgrade_with_a_backup_fails_no_request_and_loses_nothing() -> Result<()> {
    let old = programs::released()?.join("kvd");
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    // No limit ends on a busy machine.
    let timeout = "--election-timeout=5000";
    let arguments = ["--backup-to", &url, "--backup-interval=200ms", timeout];
    let mut cluster = Cluster::start_program(Some(&old), 3, &arguments).await?;
    wait_fresh(&cluster.members[0]).await?;
    let options = Options {
        clients: 4,
        keys: 3,
        seed: 46,
        operations: 1_000,
        pause: Duration::from_millis(2),
        patience: DEADLINE,
    };
    let first = cluster.leader().await?;
    let mut earlier = Histories::new();
    let mut hashes = Vec::new();
    for index in (first..first + 3).map(|turn| turn % 3) {
        let mut others = cluster.client_urls();
        let own = others.remove(index);
        let running = Workload::without_comparisons(&others, &options)?;
        running.progress(100).await?;
        ensure!(cluster.members[index].terminate(DEADLINE).await?.success());
        running.progress(100).await?;
        cluster.members[index].set_program(None);
        cluster.restart(index).await?;
        running.progress(100).await?;
        let failures = running.failures();
        ensure!(failures.is_empty(), "requests failed: {failures:?}");
        let mut histories = running.finish(&earlier).await?;
        workload::read_back(&mut histories, &own).await?;
        workload::verify(&workload::continued(&histories, &earlier))?;
        earlier = histories;
        hashes.push(cluster.equal_hashes(DEADLINE).await?);
    }
    let status = wait_fresh(&cluster.members[first]).await?;
    ensure!(status["gaps"] == json!([]), "{status}");
    for hash in hashes {
        let revision = hash.header.unwrap_or_default().revision;
        let restored = cluster.folder().join(format!("restored-{revision}"));
        restore(&url, &[&format!("--revision={revision}")], &restored, &[])?;
        ensure!(open(&restored)?.hash_history(0)?.hash == hash.hash);
    }
    Ok(())
}

async fn restart_with(cluster: &mut Cluster, index: usize, program: Option<&Path>) -> Result<()> {
    cluster.members[index].terminate(DEADLINE).await?;
    cluster.members[index].set_program(program);
    cluster.restart(index).await?;
    cluster.members[index].put("key", "value").await.map(drop)
}

async fn wait_upgrade_status(cluster: &Cluster, text: &str) -> Result<String> {
    wait::until(text, DEADLINE, || async {
        let status = Kvctl::of(&cluster.members[0]).succeed(&["upgrade", "status"])?;
        ensure!(status.contains(text), "{status}");
        Ok(status)
    })
    .await
}

async fn expect_old_members_to_prevent_finalizing(cluster: &Cluster) -> Result<()> {
    wait_upgrade_status(cluster, &format!("supports level {PREVIOUS_PROTOCOL_LEVEL}")).await?;
    ensure!(Kvctl::of(&cluster.members[0]).succeed(&["upgrade", "finalize"]).is_err());
    wait::until("the note on an old member's status", DEADLINE, || async {
        let note = String::from_utf8(cluster.members[1].kvctl(&["upgrade", "status"])?.stderr)?;
        ensure!(note.contains(&format!("level {PROTOCOL_LEVEL} has not been finalized")), "{note}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn an_upgrade_can_be_rolled_back_until_it_raises_the_level() -> Result<()> {
    let old = programs::released()?.join("kvd");
    let destination = tempfile::tempdir()?;
    let to = format!("--backup-to=file://{}", destination.path().display());
    let mut cluster =
        Cluster::start_program(Some(&old), 3, &[&to, "--backup-interval=200ms"]).await?;
    // The founders raise the cluster to their own level.
    let status = wait_upgrade_status(&cluster, "finalized: only releases").await?;
    ensure!(status.contains(&format!("level {PREVIOUS_PROTOCOL_LEVEL} ")), "{status}");
    let has_same_level = status.starts_with(&finalized_status());
    if !has_same_level {
        restart_with(&mut cluster, 0, None).await?;
        expect_old_members_to_prevent_finalizing(&cluster).await?;
    }
    for program in [None, Some(&*old), None] {
        for index in 0..3 {
            restart_with(&mut cluster, index, program).await?;
        }
        Kvctl::of(&cluster.members[0]).succeed(&["quota", "set", "a/", "--keys=5"])?;
        wait_fresh(&cluster.members[0]).await?;
        Kvctl::of(&cluster.members[0]).succeed(&["backup", "verify"])?;
    }
    if has_same_level {
        finalize(&cluster)?;
        return restart_with(&mut cluster, 0, Some(&old)).await;
    }
    wait_upgrade_status(&cluster, "or wait 23h").await?;
    finalize(&cluster)?;
    ensure!(restart_with(&mut cluster, 0, Some(&old)).await.is_err());
    ensure!(cluster.members[0].log().contains(&format!("uses protocol level {PROTOCOL_LEVEL}")));
    Ok(())
}

/// Founds a cluster with two members of the last release, upgrades them, and only then starts the third.
/// Until then, its absence keeps the level at 0.
async fn upgrade_with_a_late_founder(arguments: &[&str]) -> Result<Cluster> {
    let old = programs::released()?.join("kvd");
    let mut cluster = Cluster::prepare(3, arguments)?;
    let founders = cluster.initial_cluster().to_owned();
    for member in &mut cluster.members[..2] {
        member.set_program(Some(&old));
        member.start(&founders)?;
    }
    wait::until("a put", DEADLINE, || cluster.members[0].put("key", "old")).await?;
    for index in 0..2 {
        cluster.members[index].terminate(DEADLINE).await?;
        cluster.members[index].set_program(None);
        cluster.restart(index).await?;
    }
    let refusal = Kvctl::patient(&cluster.members[0]).fail(&["upgrade", "finalize"])?;
    ensure!(refusal.contains("start or remove it"), "{refusal}");
    cluster.restart(2).await?;
    wait::until("the last release's level", DEADLINE, || async {
        let level = cluster.members[0].metric("kvd_protocol_level")?;
        ensure!(level == f64::from(PREVIOUS_PROTOCOL_LEVEL), "level {level}");
        Ok(())
    })
    .await?;
    Ok(cluster)
}

/// Returns `pending` if an upgrade from the last release must be finalized, and otherwise the final status.
fn status_before_finalizing(pending: &str) -> String {
    if PREVIOUS_PROTOCOL_LEVEL < PROTOCOL_LEVEL { pending.to_owned() } else { finalized_status() }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_member_can_forbid_only_a_level_above_that_of_the_last_release() -> Result<()> {
    const NEVER: &str = "--auto-finalize-upgrade-after=0";
    let mut cluster = upgrade_with_a_late_founder(&[NEVER]).await?;
    for index in [1, 2, 0] {
        wait_upgrade_status(&cluster, &status_before_finalizing(NEVER)).await?;
        cluster.members[index].add_arguments(&["--auto-finalize-upgrade-after=1ms"]);
        restart_with(&mut cluster, index, None).await?;
    }
    wait_upgrade_status(&cluster, &finalized_status()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_founder_that_starts_empty_during_an_upgrade_allows_the_rollback() -> Result<()> {
    let mut cluster = upgrade_with_a_late_founder(&[]).await?;
    serve_under_each_leader(&cluster, &Histories::new()).await?;
    wait_upgrade_status(&cluster, &status_before_finalizing("or wait 23h")).await?;
    restart_with(&mut cluster, 2, Some(&programs::released()?.join("kvd"))).await
}

/// Lets each member lead while clients use all of them. Returns the checked histories.
async fn serve_under_each_leader(cluster: &Cluster, earlier: &Histories) -> Result<Histories> {
    let options = Options {
        clients: 3,
        keys: 3,
        seed: 1,
        operations: 1_000,
        pause: Duration::from_millis(2),
        patience: workload::SHORT_TIMEOUT,
    };
    let running = Workload::without_comparisons(&cluster.client_urls(), &options)?;
    for member in &cluster.members {
        let id = member.status().await?.header.unwrap_or_default().member_id;
        let leader = &cluster.members[cluster.leader().await?];
        Kvctl::of(leader).succeed(&["move-leader", &format!("{id:x}")])?;
        running.progress(300).await?;
    }
    let mut histories = running.finish(earlier).await?;
    workload::read_back(&mut histories, &cluster.client_urls()[0]).await?;
    workload::verify(&workload::continued(&histories, earlier))?;
    Ok(histories)
}
