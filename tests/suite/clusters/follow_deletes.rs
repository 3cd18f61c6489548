//! A cluster that follows another copies a large deletion in little memory, and as one revision.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_client::{Client, DeleteOptions, GetOptions, Op, PutOptions, Txn, WatchOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{programs, test_on_kvd_and_etcd};
use tokio::sync::Mutex;

use super::follow::{client, compare, revision, wait_phase};

/// The keys are long, so that few of them make a large deletion.
const KEYS: usize = 5000;
const KEY_BYTES: usize = 8000;
/// The lease of every second key.
const LEASE: i64 = 7;
/// Memory that a deletion may add. It does not allow three copies of half the keys.
const GROWTH_MAX: u64 = 56 << 20;
/// An unoptimised build on a busy machine takes minutes to copy the keys.
const COPY_DEADLINE: Duration = Duration::from_secs(300);

/// Lets one test run at a time, because each keeps a core busy.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

fn key(number: usize) -> String {
    format!("things/{number:05}/{}", "k".repeat(KEY_BYTES))
}

/// Starts a source cluster with the first `keys` keys.
async fn start_source(program: Option<&Path>, keys: usize) -> Result<(Cluster, Client)> {
    let cluster = Cluster::start_program(program, 1, &[]).await?;
    let source = client(&cluster)?.with_timeout(DEADLINE);
    source.lease_grant(3600, LEASE).await?;
    put_keys(&source, keys).await?;
    Ok((cluster, source))
}

async fn put_keys(source: &Client, keys: usize) -> Result<()> {
    for first in (0..keys).step_by(50) {
        let puts = (first..first + 50).map(|number| {
            let lease = if number % 2 == 0 { LEASE } else { 0 };
            Op::put(key(number), "", PutOptions::new().lease(lease))
        });
        source.txn(Txn::new().and_then(puts)).await?;
    }
    Ok(())
}

fn prepare_standby(source: &Cluster, size: usize) -> Result<Cluster> {
    let follow = format!("--follow={}", source.members[0].client_url());
    let mut standby =
        Cluster::prepare(size, &[&follow, "--follow-read-only", "--memory-limit=400000000"])?;
    for member in &mut standby.members {
        // Otherwise the peak includes a second's worth of freed memory, which depends on the machine's load.
        member.set_variable("MIMALLOC_PURGE_DELAY", 0);
    }
    Ok(standby)
}

async fn start_standby(source: &Cluster, size: usize) -> Result<Cluster> {
    let mut standby = prepare_standby(source, size)?;
    standby.start_all().await?;
    catch_up(&client(source)?, &standby).await?;
    wait_phase(&standby, "following").await?;
    Ok(standby)
}

async fn catch_up(source: &Client, standby: &Cluster) -> Result<()> {
    let last = revision(source).await?;
    wait::until("the standby has caught up", COPY_DEADLINE, || compare(source, standby, last)).await
}

/// Writes a revision after a deletion. The source may be too busy with its watchers to answer the first time.
async fn write_later(source: &Client) -> Result<()> {
    wait::until("a put", COPY_DEADLINE, || async {
        source.set("later", "1").await?;
        Ok(())
    })
    .await
}

fn peak_memory(cluster: &Cluster) -> Result<u64> {
    cluster.members.iter().try_fold(0, |peak, member| Ok(member.peak_memory()?.max(peak)))
}

fn check_growth(standby: &Cluster, before: u64, step: &str) -> Result<()> {
    let growth = peak_memory(standby)?.saturating_sub(before);
    println!("{step}: the peak grew by {} MiB", growth >> 20);
    ensure!(growth < GROWTH_MAX, "{step}: the peak grew by {} MiB", growth >> 20);
    Ok(())
}

/// Checks that one response to a watch from `revision` has the deletions of exactly these keys.
async fn expect_deletions(
    standby: &Cluster,
    revision: i64,
    numbers: impl Iterator<Item = usize>,
) -> Result<()> {
    let options = WatchOptions::new().prefix().revision(revision);
    let mut watch = client(standby)?.watch("things/", options).await?;
    let events = tokio::time::timeout(DEADLINE, watch.next()).await??.events;
    let pairs = events.into_iter().filter_map(|event| event.kv);
    let keys = pairs.filter(|pair| pair.mod_revision == revision).map(|pair| pair.key);
    ensure!(keys.eq(numbers.map(key)), "revision {revision} deletes other keys");
    Ok(())
}

test_on_kvd_and_etcd!(a_standby_copies_large_deletions_in_little_memory_also_across_kills);
async fn a_standby_copies_large_deletions_in_little_memory_also_across_kills(
    program: Option<&Path>,
) -> Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    let (source_cluster, source) = start_source(program, KEYS).await?;
    let mut standby = start_standby(&source_cluster, 3).await?;
    let before = peak_memory(&standby)?;

    let reader = client(&standby)?.with_timeout(DEADLINE);
    let mut watch = reader.watch(key(KEYS - 2), WatchOptions::new()).await?;
    source.lease_revoke(LEASE).await?;
    let revoked = revision(&source).await?;
    let count = wait::closely_until("fewer keys", DEADLINE, || async {
        let options = GetOptions::new().prefix().count_only().serializable();
        let count = usize::try_from(reader.get("things/", options).await?.count)?;
        ensure!(count < KEYS);
        Ok(count)
    })
    .await?;
    ensure!(count == KEYS / 2, "a reader saw {count} keys");
    let response = tokio::time::timeout(DEADLINE, watch.next()).await??;
    ensure!(response.next_revision() == revoked + 1);
    catch_up(&source, &standby).await?;
    check_growth(&standby, before, "the lease's end")?;

    // The kill may come before, during or after the copy. If the deletion is not copied yet, the next leader
    // first checks the lease's end.
    let leader = standby.leader().await?;
    source.delete("things/", DeleteOptions::new().prefix()).await?;
    standby.members[leader].kill()?;
    standby.restart(leader).await?;
    catch_up(&source, &standby).await?;
    check_growth(&standby, before, "the range delete")?;

    for member in &mut standby.members {
        member.kill()?;
    }
    standby.start_all().await?;
    write_later(&source).await?;
    catch_up(&source, &standby).await?;
    check_growth(&standby, before, "the restart")?;
    expect_deletions(&standby, revoked + 1, (1..KEYS).step_by(2)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn large_deletions_in_a_snapshot_are_copied_in_little_memory() -> Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    let (source_cluster, source) = start_source(None, KEYS).await?;
    let mut late = start_standby(&source_cluster, 1).await?;
    let before = peak_memory(&late)?;
    late.members[0].kill()?;

    source.lease_revoke(LEASE).await?;
    source.delete("things/", DeleteOptions::new().prefix()).await?;
    let deleted = revision(&source).await?;
    write_later(&source).await?;
    check_growth(&start_standby(&source_cluster, 1).await?, before, "the whole history")?;

    // The snapshot keeps the tombstones of the range delete, and nothing else of any key.
    source.compact(deleted, true).await?;
    let fresh = start_standby(&source_cluster, 1).await?;
    late.start_all().await?;
    catch_up(&source, &late).await?;
    for (standby, step) in [(fresh, "a new copy"), (late, "an older copy")] {
        check_growth(&standby, before, step)?;
        expect_deletions(&standby, deleted, (1..KEYS).step_by(2)).await?;
    }
    Ok(())
}

/// The standby never had the keys, so their tombstones cannot be folded into runs.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_missed_the_puts_and_their_deletion_catches_up_in_little_memory()
-> Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    let (source_cluster, source) = start_source(None, 50).await?;
    let mut standby = start_standby(&source_cluster, 1).await?;
    standby.members[0].kill()?;

    put_keys(&source, KEYS).await?;
    source.delete("things/", DeleteOptions::new().prefix()).await?;
    let deleted = revision(&source).await?;
    write_later(&source).await?;
    source.compact(deleted, true).await?;
    let new_copy = peak_memory(&start_standby(&source_cluster, 1).await?)?;
    standby.start_all().await?;
    catch_up(&source, &standby).await?;
    wait_phase(&standby, "following").await?;
    check_growth(&standby, new_copy, "catching up")?;
    expect_deletions(&standby, deleted, 0..KEYS).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_member_of_the_last_release_can_apply_a_large_deletion() -> Result<()> {
    let _turn = ONE_AT_A_TIME.lock().await;
    let (source_cluster, source) = start_source(None, KEYS / 5).await?;
    let mut standby = prepare_standby(&source_cluster, 3)?;
    standby.members[2].set_program(Some(&programs::released()?.join("kvd")));
    standby.start_all().await?;
    wait_phase(&standby, "following").await?;
    standby.move_leader(0).await?;
    source.delete("things/", DeleteOptions::new().prefix()).await?;
    write_later(&source).await?;
    catch_up(&source, &standby).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_standby_without_room_for_a_snapshot_asks_again_only_when_it_has_room() -> Result<()> {
    let (source, client) = start_source(None, 0).await?;
    for _ in 0..100 {
        client.set("large", vec![1; 1 << 20]).await?;
    }
    let mut standby = prepare_standby(&source, 1)?;
    let disk = Tmpfs::mount(&standby.members[0].data_dir(), 128)?;
    standby.spawn(0)?;
    standby.members[0].wait_log("in reserve), but", DEADLINE).await?;
    // Several retries pass.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let metrics = kvd_tests::http::get(&source.members[0].client_address(), "/metrics")?.body;
    let requests =
        metrics.lines().find(|it| it.contains("started_total") && it.contains("\"Snapshot\""));
    ensure!(requests.is_some_and(|line| line.ends_with(" 1")), "{requests:?}");
    disk.resize(2048)?;
    catch_up(&client, &standby).await
}
