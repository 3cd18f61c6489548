//! A cluster that follows a running one, kvd or etcd, and takes over from it under load.
//!
//! The etcd is the one in `KVD_ETCD_BIN`, or else the installed one, such as Debian's.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_client::{
    Client, DeleteOptions, EventType, GetOptions, Op, PutOptions, Txn, WatchOptions, WireError,
};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::programs::etcd;
use kvd_tests::require;
use kvd_tests::test_on_kvd_and_etcd;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::workload::{self, Histories, Options, Workload};
use serde_json::Value;

use super::real_etcd::Server;

/// A cutover with all checks, which does not wait for the writes of a test to grow old.
pub(super) const TAKE_OVER: &[&str] = &["follow", "take-over", "--quiet-for=0s"];

/// Writes a history with transactions, deletions, a compaction, and leases from the ID `lease` on.
pub(super) async fn fill(client: &Client, lease: i64) -> Result<()> {
    client.lease_grant(600, lease).await?;
    client.lease_grant(900, lease + 1).await?;
    for number in 0..200 {
        let key = format!("key/{:02}", number % 30);
        let value = format!("{number}");
        let leased = PutOptions::new().lease(if number % 7 == 0 { lease } else { 0 });
        let put = Op::put(&key, &value, leased);
        let other = Op::put(format!("{key}/more"), &value, PutOptions::new());
        client.txn(Txn::new().and_then([put, other])).await?;
        if number % 9 == 0 {
            client.delete(&key, DeleteOptions::new().prefix()).await?;
        }
    }
    let revision = revision(client).await?;
    client.compact(revision - 50, true).await?;
    Ok(())
}

pub(super) async fn revision(client: &Client) -> Result<i64> {
    let answer = client.get("none", GetOptions::new()).await?;
    Ok(answer.header.context("a header")?.revision)
}

/// Starts three members that follow `old`, and waits until they have copied it.
pub(super) async fn follow(old: &str, arguments: &[&str]) -> Result<Cluster> {
    let follow = format!("--follow={old}");
    let arguments = [&[follow.as_str()], arguments].concat();
    let cluster = Cluster::start(3, &arguments).await?;
    wait_phase(&cluster, "following").await?;
    Ok(cluster)
}

pub(super) fn client(cluster: &Cluster) -> Result<Client> {
    Ok(Client::builder(cluster.client_urls()).build()?)
}

/// Returns the output of `follow status`, whose exit code must say whether the source can be copied.
pub(super) fn status_text(cluster: &Cluster, flags: &[&str]) -> Result<String> {
    let output = Kvctl::of_cluster(cluster)?.flags(flags).output("follow status")?;
    let text = String::from_utf8(output.stdout.clone())?;
    ensure!(!text.is_empty(), "{output:?}");
    let cannot_copy = match serde_json::from_str::<Value>(&text) {
        Ok(status) => status["taken_over_at"].is_null() && status["trouble"] != "",
        Err(_) => text.contains("It cannot be copied"),
    };
    kvd_tests::require!(output.status.code() == Some(cannot_copy.into()), "{output:?}");
    Ok(text)
}

pub(super) async fn wait_phase(cluster: &Cluster, phase: &str) -> Result<Value> {
    wait::until(phase, DEADLINE, || async {
        let status = status_text(cluster, &["-w", "json"])?;
        let status: Value = serde_json::from_str(&status)?;
        ensure!(status["phase"] == phase, "{status}");
        Ok(status)
    })
    .await
}

/// Checks that every member has the same history as the source cluster up to `revision`.
pub(super) async fn compare(old: &Client, cluster: &Cluster, revision: i64) -> Result<()> {
    let endpoint = old.endpoints().next().context("an endpoint")?.to_owned();
    wait::until("equal hashes", DEADLINE, || async {
        // A member that lacks the revision refuses at once, so the source hashes its store only at the end.
        let hashes = cluster.members.iter().map(|member| member.hash_kv(revision));
        let hashes = futures_util::future::try_join_all(hashes).await?;
        let expected = old.hash_kv(&endpoint, revision).await?;
        for hash in hashes {
            ensure!(hash.compact_revision == expected.compact_revision, "{hash:?} {expected:?}");
            require!(hash.hash == expected.hash, "{hash:?} {expected:?}");
        }
        Ok(())
    })
    .await
}

/// Watches everything from `from` on. Returns the number of events of each revision.
pub(super) fn watch_all(client: Client, from: i64, stop: Arc<AtomicBool>) -> Watching {
    tokio::spawn(async move {
        let options = WatchOptions::new().from_key().revision(from);
        let mut watch = client.watch("", options).await?;
        let mut seen = BTreeMap::new();
        loop {
            let next = tokio::time::timeout(Duration::from_millis(500), watch.next()).await;
            let Ok(response) = next else {
                if stop.load(Ordering::Relaxed) {
                    return Ok(seen);
                }
                continue;
            };
            let mut in_response: BTreeMap<i64, usize> = BTreeMap::new();
            for event in response?.events {
                let revision = event.kv.context("a pair")?.mod_revision;
                *in_response.entry(revision).or_default() += 1;
            }
            for (revision, events) in in_response {
                let again = seen.insert(revision, events);
                ensure!(again.is_none(), "revision {revision} came twice");
            }
        }
    })
}

pub(super) type Watching = tokio::task::JoinHandle<Result<BTreeMap<i64, usize>>>;

/// Checks that a watch missed nothing from `from` to `to`.
pub(super) async fn check_watch(watching: Watching, from: i64, to: i64) -> Result<()> {
    let seen = watching.await??;
    let missing: Vec<i64> = (from..=to).filter(|revision| !seen.contains_key(revision)).collect();
    ensure!(missing.is_empty(), "revisions {missing:?} were not seen");
    Ok(())
}

pub(super) fn options(seed: u64) -> Options {
    Options {
        clients: 6,
        keys: 5,
        seed,
        operations: 1_500,
        pause: Duration::from_millis(2),
        // That of etcdctl.
        patience: Duration::from_secs(5),
    }
}

/// Checks that all requests were answered, and that the history is linearizable.
async fn check_answers(running: Workload, earlier: &Histories, url: &str) -> Result<Histories> {
    let failures = running.failures();
    ensure!(failures.is_empty(), "requests failed: {failures:?}");
    let mut histories = running.finish(earlier).await?;
    workload::read_back(&mut histories, url).await?;
    workload::verify(&workload::continued(&histories, earlier))?;
    Ok(histories)
}

/// Copies the source cluster, moves the clients, takes over, and goes on without it.
async fn take_over(server: Server) -> Result<()> {
    let old = Client::builder([server.url()]).build()?;
    fill(&old, 7).await?;
    let cluster = follow(&server.url(), &[]).await?;
    let followed = revision(&old).await?;
    compare(&old, &cluster, followed).await?;
    let new = client(&cluster)?;
    let stop = Arc::new(AtomicBool::new(false));
    let watching = watch_all(new.clone(), followed + 1, Arc::clone(&stop));

    // Clients of both clusters see one history.
    let both = [vec![server.url()], cluster.client_urls()].concat();
    let running = Workload::start(&both, &options(1))?;
    running.progress(800).await?;
    let first = check_answers(running, &Histories::new(), &server.url()).await?;
    let guarded = Kvctl::of_cluster(&cluster)?.succeed(&["follow", "take-over", "--help"])?;
    ensure!(guarded.contains("--old-cluster-lost"), "{guarded}");

    // The cutover is not noticed by clients that were moved.
    let lease = new.lease_grant(5, 0).await?;
    let mut renewals = new.lease_keep_alive(lease.id);
    let leased = PutOptions::new().lease(lease.id);
    new.put("alive", "1", leased).await?;
    let running = Workload::start(&cluster.client_urls(), &options(2))?;
    running.progress(300).await?;
    println!("{}", Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER)?);
    running.progress(300).await?;
    let second = check_answers(running, &first, &cluster.client_urls()[2]).await?;
    drop(second);

    let status = wait_phase(&cluster, "open").await?;
    let taken_over_at = status["taken_over_at"].as_i64().context("a revision")?;
    compare(&old, &cluster, taken_over_at).await?;
    let refused = old.put("late", "1", PutOptions::new()).await;
    let refused = refused.err().and_then(|error| error.wire());
    ensure!(refused == Some(WireError::CorruptCluster), "{refused:?}");
    for (id, ttl) in [(7, 600), (8, 900)] {
        let kept = new.lease_time_to_live(id, true).await?;
        ensure!(kept.granted_ttl == ttl, "{kept:?}");
    }
    server.stop().await?;
    // Longer than the lease lasts without its renewals.
    tokio::time::sleep(Duration::from_secs(7)).await;
    ensure!(renewals.next().await.is_some(), "the lease is gone");
    ensure!(new.value("alive").await?.is_some(), "its key is gone");
    stop.store(true, Ordering::Relaxed);
    let last = revision(&new).await?;
    check_watch(watching, followed + 1, last).await?;
    cluster.equal_hashes(DEADLINE).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_take_over_from_kvd() -> Result<()> {
    let folder = tempfile::tempdir()?;
    take_over(Server::of_kvd(folder.path(), "old").await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn three_members_take_over_from_etcd() -> Result<()> {
    let etcd = etcd()?;
    let folder = tempfile::tempdir()?;
    take_over(Server::of_etcd(&etcd, folder.path(), "old").await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_can_be_given_back_until_it_has_changed_something() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let server = Server::of_kvd(folder.path(), "old").await?;
    let old = Client::builder([server.url()]).build()?;
    fill(&old, 7).await?;
    let cluster = follow(&server.url(), &[]).await?;
    let new = client(&cluster)?;
    for round in 0..2 {
        Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER)?;
        let status = wait_phase(&cluster, "open").await?;
        ensure!(status["can_give_back"] == true, "{status}");
        Kvctl::of_cluster(&cluster)?.succeed(&["follow", "give-back"])?;
        wait_phase(&cluster, "following").await?;
        let value = round.to_string();
        new.put("through the new", &value, PutOptions::new()).await?;
        ensure!(old.value("through the new").await?.as_deref() == Some(value.as_bytes()));
        old.put("through the old", &value, PutOptions::new()).await?;
        ensure!(new.value("through the old").await?.as_deref() == Some(value.as_bytes()));
    }
    Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER)?;
    new.put("own", "1", PutOptions::new()).await?;
    let refused = Kvctl::of_cluster(&cluster)?.output(&["follow", "give-back"])?;
    let reason = String::from_utf8(refused.stderr)?;
    ensure!(reason.contains("has accepted changes"), "{reason}");
    Ok(())
}

/// Kills the member that takes over at different moments. Afterwards exactly one cluster takes writes.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_take_over_leaves_one_cluster_that_takes_writes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let server = Server::of_kvd(folder.path(), "old").await?;
    let old = Client::builder([server.url()]).build()?;
    fill(&old, 7).await?;
    let mut cluster = follow(&server.url(), &[]).await?;
    let new = client(&cluster)?;
    for wait in [0, 5, 15, 40, 100] {
        let victim = cluster.leader().await?;
        let url = cluster.members[victim].client_url();
        let asking = Client::builder([url]).build()?;
        let path = "/v1/follow/take-over?force=true";
        let taking_over = tokio::spawn(async move { asking.user_post(path).await });
        tokio::time::sleep(Duration::from_millis(wait)).await;
        cluster.members[victim].kill()?;
        // Its answer is lost with the member.
        drop(taking_over.await?);
        let patient = new.with_timeout(DEADLINE);
        // It may have been sent to the member that was killed.
        let which = patient.put("which", wait.to_string(), PutOptions::new());
        drop(which.await);
        cluster.restart(victim).await?;
        let status = wait::until("an outcome", DEADLINE, || async {
            let status = status_text(&cluster, &["-w", "json"])?;
            let status: Value = serde_json::from_str(&status)?;
            ensure!(status["phase"] == "following" || status["phase"] == "open", "{status}");
            Ok(status)
        });
        let status = status.await?;
        let is_open = status["phase"] == "open";
        println!("killed after {wait} ms: {status}");
        let old_write = old.put("old", wait.to_string(), PutOptions::new()).await;
        ensure!(old_write.is_ok() != is_open, "{old_write:?} {status}");
        patient.put("new", wait.to_string(), PutOptions::new()).await?;
        if is_open {
            break;
        }
        ensure!(old.value("new").await? == new.value("new").await?);
    }
    cluster.equal_hashes(DEADLINE).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_come_back_late_copy_what_was_compacted() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let server = Server::of_kvd(folder.path(), "old").await?;
    let old = Client::builder([server.url()]).build()?;
    fill(&old, 7).await?;
    let mut cluster = follow(&server.url(), &[]).await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    old.delete("key/0", DeleteOptions::new().prefix()).await?;
    fill(&old, 17).await?;
    cluster.start_all().await?;
    let expected = revision(&old).await?;
    let new = client(&cluster)?;
    wait::until("the copy", DEADLINE, || async {
        ensure!(revision(&new).await? == expected);
        Ok(())
    })
    .await?;
    compare(&old, &cluster, expected).await?;
    // Without values, the versions come from the index.
    let everything = || GetOptions::new().from_key().keys_only();
    let copied = new.get("", everything()).await?;
    let pairs = old.get("", everything()).await?;
    ensure!(copied.kvs == pairs.kvs);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_copy_opens_when_the_old_cluster_is_lost() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let server = Server::of_kvd(folder.path(), "old").await?;
    let old = Client::builder([server.url()]).build()?;
    fill(&old, 7).await?;
    let mut cluster = follow(&server.url(), &["--follow-read-only"]).await?;
    let new = client(&cluster)?;
    let refused = new.put("a", "1", PutOptions::new()).await;
    let refused = refused.err().and_then(|error| error.wire());
    ensure!(refused == Some(WireError::FollowsReadOnly), "{refused:?}");
    old.put("a", "1", PutOptions::new()).await?;
    ensure!(new.value("a").await?.as_deref() == Some(&b"1"[..]));
    // The watch may reach a member that has not applied the put yet.
    let next = revision(&old).await? + 1;
    let mut watch = new.watch("a", WatchOptions::new().revision(next)).await?;
    old.delete("a", DeleteOptions::new()).await?;
    let events = watch.next().await?.events;
    ensure!(events[0].r#type == EventType::Delete as i32, "{events:?}");

    let lost = ["follow", "take-over", "--old-cluster-lost"];
    let refused = String::from_utf8(Kvctl::of_cluster(&cluster)?.output(&lost)?.stderr)?;
    ensure!(refused.contains("the source cluster is still reachable"), "{refused}");
    old.lease_grant(3600, 9).await?;
    old.put("leased", "1", PutOptions::new().lease(9)).await?;
    let last = revision(&new).await?;
    server.stop().await?;
    let opened = Kvctl::of_cluster(&cluster)?.succeed(&lost)?;
    ensure!(opened.contains(&last.to_string()), "{opened} {last}");
    new.put("a", "2", PutOptions::new()).await?;

    // A watcher may have seen revisions that the copy lacks. They are not given out again, also after a
    // restart.
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.start_all().await?;
    let new = client(&cluster)?;
    // The source may have been restored several times, each with a bump of a billion.
    let seen = last + 10 * 1_000_000_000;
    ensure!(revision(&new).await? > seen);
    for (id, ttl) in [(7, 600), (8, 900), (9, 3600)] {
        let kept = new.lease_time_to_live(id, true).await?;
        ensure!(kept.granted_ttl == ttl, "{kept:?}");
    }
    let resumed = async {
        let mut watch = new.watch("a", WatchOptions::new().revision(seen)).await?;
        watch.next().await
    };
    ensure!(resumed.await.is_err_and(|error| error.is_compacted()));
    Ok(())
}

/// A client that comes too early must not write into a cluster that is about to become a copy.
#[tokio::test(flavor = "multi_thread")]
async fn clients_wait_until_the_copy_can_begin() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let server = Server::of_kvd(folder.path(), "old").await?;
    let old = Client::builder([server.url()]).build()?;
    old.user_add("root", "secret").await?;
    old.user_grant_role("root", "root").await?;
    old.auth_enable().await?;
    let follow = format!("--follow={}", server.url());
    let cluster = Cluster::start(1, &[&follow]).await?;
    let new = client(&cluster)?;
    for refused in [
        new.put("a", "1", PutOptions::new()).await.err(),
        new.value("a").await.err(),
        new.lease_grant(60, 0).await.err(),
        new.user_add("a", "b").await.err(),
    ] {
        let refused = refused.and_then(|error| error.wire());
        ensure!(refused == Some(WireError::StillCopying), "{refused:?}");
    }
    wait::until("the reason", DEADLINE, || async {
        let status = status_text(&cluster, &[])?;
        ensure!(status.contains("authentication on"), "{status}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_data_of_its_own_follows_nobody() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    client(&cluster)?.put("a", "1", PutOptions::new()).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    let follow = format!("--follow={}", cluster.members[0].client_url());
    cluster.members[0].add_arguments(&[&follow]);
    cluster.spawn(0)?;
    let status = cluster.members[0].wait_exit(DEADLINE).await?;
    let log = cluster.members[0].log();
    ensure!(!status.success() && log.contains("new data directories"), "{log}");
    Ok(())
}

/// The source cluster is replaced by one with the same ID and revision, as after a restore.
#[tokio::test(flavor = "multi_thread")]
async fn a_difference_is_named_and_blocks_the_take_over() -> Result<()> {
    async fn write(old: &Cluster, values: [&str; 3]) -> Result<()> {
        for value in values {
            client(old)?.set("key", value).await?;
        }
        Ok(())
    }
    let mut old = Cluster::start(1, &[]).await?;
    write(&old, ["a", "b", "c"]).await?;
    let mut cluster = follow(&old.members[0].client_url(), &[]).await?;
    // A running copy would see the revision go back.
    for member in cluster.members.iter_mut().chain(&mut old.members) {
        member.kill()?;
    }
    std::fs::remove_dir_all(old.members[0].data_dir())?;
    old.restart(0).await?;
    write(&old, ["a", "other", "c"]).await?;
    cluster.start_all().await?;
    let reason = String::from_utf8(Kvctl::of_cluster(&cluster)?.output(TAKE_OVER)?.stderr)?;
    ensure!(reason.contains("between the revisions 2 and 3"), "{reason}");
    ensure!(cluster.members[0].metric("kvd_follow_trouble")? == 1.0);
    let forced = Kvctl::of_cluster(&cluster)?.output(&["follow", "take-over", "--force"])?;
    ensure!(!forced.status.success(), "{forced:?}");
    Ok(client(&old)?.set("key", "not fenced").await?)
}

test_on_kvd_and_etcd!(deletions_that_were_compacted_before_they_were_copied_keep_their_place);
/// A watch that begins at the compacted revision must get the deletions of that revision, and no others.
async fn deletions_that_were_compacted_before_they_were_copied_keep_their_place(
    program: Option<&Path>,
) -> Result<()> {
    let old_cluster = Cluster::start_program(program, 1, &[]).await?;
    let old = client(&old_cluster)?;
    old.set("a", "1").await?;
    old.set("b", "1").await?;
    let mut cluster = follow(&old_cluster.members[0].client_url(), &[]).await?;
    for (deleted, put) in [("a", None), ("b", Some("c"))] {
        for member in &mut cluster.members {
            member.kill()?;
        }
        old.delete(deleted, DeleteOptions::new()).await?;
        if let Some(key) = put {
            old.set(key, "1").await?;
        }
        let compacted = revision(&old).await?;
        old.compact(compacted, true).await?;
        cluster.start_all().await?;
        let new = client(&cluster)?.with_timeout(DEADLINE);
        ensure!(new.value(deleted).await?.is_none());
        let mut watch = new.watch("", WatchOptions::new().from_key().revision(compacted)).await?;
        let events = watch.next().await?.events.into_iter();
        let keys: Vec<_> = events.filter_map(|event| Some(event.kv?.key)).collect();
        ensure!(keys == [put.unwrap_or(deleted)], "{keys:?}");
    }
    Kvctl::of_cluster(&cluster)?.succeed(TAKE_OVER).map(drop)
}
