//! `kvctl mirror`: a real etcd keeps kvd's revisions through kills, reports every divergence, and takes over.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_base::seed::seed;
use kvd_client::pb::{AlarmMember, AlarmType};
use kvd_client::{Client, DeleteOptions, GetOptions, Op, PutOptions, Txn, WireError};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::binary;
use kvd_tests::mirror::{self, restore_etcd};
use kvd_tests::process::Process;
use kvd_tests::wait::LONG_DEADLINE;
use kvd_tests::workload::{self, Histories, Options, SHORT_TIMEOUT, Workload};
use kvd_tests::{http, wait};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tokio::time::sleep;

/// TTL in seconds of the leases that must outlast a restart of the mirror on a busy machine.
pub(super) const TTL: i64 = 10;
pub(super) const RESTORE: &str = "Restore etcd again from a new snapshot";

pub(super) fn client(cluster: &Cluster) -> Result<Client> {
    let builder = Client::builder(cluster.client_urls());
    Ok(builder.request_timeout(Duration::from_secs(20)).build()?)
}

pub(super) async fn revision(client: &Client) -> Result<i64> {
    let answer = client.get("any", GetOptions::new()).await?;
    Ok(answer.header.unwrap_or_default().revision)
}

/// Puts `count` keys. Every other key has `lease`.
pub(super) async fn put_many(kvd: &Client, prefix: &str, lease: i64, count: usize) -> Result<()> {
    for first in (0..count).step_by(100) {
        let puts = (first..count.min(first + 100)).map(|number| {
            let options = PutOptions::new().lease(if number % 2 == 0 { lease } else { 0 });
            Op::put(format!("{prefix}/{number:03}"), "value", options)
        });
        kvd.txn(Txn::new().and_then(puts)).await?;
    }
    Ok(())
}

/// Makes a change of the given kind. Its range deletes and expiries are too large for a transaction.
async fn change(kvd: &Client, etcd: &Client, kind: u32, round: u32) -> Result<()> {
    let prefix = || DeleteOptions::new().prefix();
    match kind {
        0 => {
            let lease = kvd.lease_grant(TTL, 0).await?.id;
            put_many(kvd, &format!("expiring/{}", round % 8), lease, 280).await?;
        }
        1 => {
            put_many(kvd, "range/a", 0, 150).await?;
            put_many(kvd, "range/c", 0, 150).await?;
            let operations = [
                Op::delete("range/a/", prefix()),
                Op::put("range/b", "between", PutOptions::new()),
                Op::delete("range/c/", prefix()),
            ];
            kvd.txn(Txn::new().and_then(operations)).await?;
        }
        2 => {
            let lease = kvd.lease_grant(TTL, 0).await?.id;
            kvd.put("lock", "", PutOptions::new().lease(lease)).await?;
            kvd.lease_revoke(lease).await?;
        }
        // The mirror needs nothing before etcd's revision.
        _ => drop(kvd.compact(revision(etcd).await?, false).await?),
    }
    Ok(())
}

/// Makes random changes until `stop` is set.
async fn keep_changing(kvd: &Client, etcd: &Client, stop: &AtomicBool) {
    let mut random = StdRng::seed_from_u64(seed());
    for round in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        if let Err(error) = change(kvd, etcd, random.random_range(0..4), round).await {
            println!("a change failed, as it may while a leader is killed: {error}");
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Waits until etcd has the current revision of kvd.
pub(super) async fn caught_up(kvd: &Cluster, etcd: &Cluster, running: &Process) -> Result<()> {
    let target = revision(&client(kvd)?).await?;
    let etcd = client(etcd)?;
    wait::until("the mirror", LONG_DEADLINE, || async {
        ensure!(revision(&etcd).await? >= target, "{}", running.log());
        Ok(())
    })
    .await
}

/// Waits until `process` has failed, and checks that it has printed all `texts`.
pub(super) async fn fails_with(mut process: Process, texts: &[&str]) -> Result<()> {
    let status = process.wait_exit(LONG_DEADLINE).await?;
    let log = process.log();
    let has_all = texts.iter().all(|text| log.contains(text));
    ensure!(status.code() == Some(1) && has_all, "{status}: {log}");
    Ok(())
}

pub(super) async fn succeeds(mut process: Process) -> Result<()> {
    let status = process.wait_exit(LONG_DEADLINE).await?;
    ensure!(status.success(), "{}", process.log());
    Ok(())
}

/// Restores an etcd with one member, and mirrors `kvd` to it.
pub(super) async fn start_mirrored(
    kvd: &Cluster,
    arguments: &[&str],
) -> Result<(Cluster, Process)> {
    let mut etcd = restore_etcd(kvd, 1, arguments)?;
    let mut running = mirror::start(kvd, &etcd, &["run"])?;
    running.wait_log("Waiting for etcd", LONG_DEADLINE).await?;
    etcd.start_all().await?;
    running.wait_log("hashes equal", LONG_DEADLINE).await?;
    Ok((etcd, running))
}

/// Kills the mirror, kvd's leader and etcd's leader in turn.
async fn kill_in_turn(
    kvd: &mut Cluster,
    etcd: &mut Cluster,
    running: &mut Process,
    load: &Workload,
) -> Result<()> {
    let kills = std::env::var("KVD_MIRROR_KILLS").map_or(Ok(3), |text| text.parse())?;
    for kill in 0..kills {
        load.progress(20).await?;
        if kill % 3 == 0 {
            running.signal(Signal::KILL)?;
            running.wait_exit(LONG_DEADLINE).await?;
            *running = mirror::start(kvd, etcd, &["run"])?;
        } else {
            let cluster = if kill % 3 == 1 { &mut *kvd } else { &mut *etcd };
            let leader = wait::until("a leader", LONG_DEADLINE, || cluster.leader()).await?;
            cluster.members[leader].kill()?;
            cluster.restart(leader).await?;
        }
        caught_up(kvd, etcd, running).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn etcd_stays_equal_while_the_mirror_and_both_leaders_are_killed() -> Result<()> {
    let mut kvd = Cluster::start(3, &[]).await?;
    let source = client(&kvd)?;
    put_many(&source, "before", 0, 10).await?;
    let mut etcd = restore_etcd(&kvd, 3, &[])?;
    let mut running = mirror::start(&kvd, &etcd, &["run"])?;
    etcd.start_all().await?;
    let copy = client(&etcd)?;
    for kind in 0..4 {
        change(&source, &copy, kind, 0).await?;
    }
    let options = Options {
        clients: 2,
        keys: 4,
        seed: seed(),
        operations: 100,
        pause: Duration::from_millis(50),
        patience: SHORT_TIMEOUT,
    };
    let load = Workload::start(&kvd.client_urls(), &options)?;
    let stop = AtomicBool::new(false);
    let killing = async {
        let killed = kill_in_turn(&mut kvd, &mut etcd, &mut running, &load).await;
        stop.store(true, Ordering::Relaxed);
        killed
    };
    tokio::join!(killing, keep_changing(&source, &copy, &stop)).0?;
    let mut histories = load.finish(&Histories::new()).await?;
    wait::until("the end of all leases", LONG_DEADLINE, || async {
        ensure!(source.leases().await?.leases.is_empty());
        // Only the mirror's marker remains.
        ensure!(copy.leases().await?.leases.len() == 1, "{}", running.log());
        Ok(())
    })
    .await?;
    caught_up(&kvd, &etcd, &running).await?;
    let expected = kvd.equal_hashes(LONG_DEADLINE).await?;
    let last = revision(&source).await?;
    for member in &etcd.members {
        wait::until("equal hashes", LONG_DEADLINE, || async {
            let hash = member.hash_kv(0).await?;
            ensure!(hash.header.unwrap_or_default().revision == last, "{hash:?}");
            ensure!(hash.compact_revision == expected.compact_revision, "{hash:?}");
            ensure!(hash.hash == expected.hash, "{hash:?} {expected:?}");
            Ok(())
        })
        .await?;
    }
    println!("revision {last}, {expected:?}");
    workload::read_back(&mut histories, &etcd.members[0].client_url()).await?;
    workload::verify(&histories)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_outage_that_outlasts_a_lease_is_reported() -> Result<()> {
    let kvd = Cluster::start(1, &[]).await?;
    let source = client(&kvd)?;
    let (etcd, running) = start_mirrored(&kvd, &[]).await?;
    let lease = source.lease_grant(5, 0).await?.id;
    let _renewals = source.lease_keep_alive(lease);
    source.put("lock", "", PutOptions::new().lease(lease)).await?;
    caught_up(&kvd, &etcd, &running).await?;
    drop(running);
    let copy = client(&etcd)?;
    expires(&copy, "lock").await?;
    let restarted = mirror::start(&kvd, &etcd, &["run"])?;
    fails_with(restarted, &["a lease expired", RESTORE]).await?;
    // Give both clusters the same revision and the same keys, but different histories.
    source.delete("lock", DeleteOptions::new()).await?;
    source.set("same", "kvd").await?;
    copy.set("same", "etcd").await?;
    source.set("same", "both").await?;
    copy.set("same", "both").await?;
    let restarted = mirror::start(&kvd, &etcd, &["run"])?;
    fails_with(restarted, &["hashes differ", RESTORE]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_mirror_that_starts_without_kvd_renews_leases_only_before_a_handover() -> Result<()> {
    let mut kvd = Cluster::start(1, &[]).await?;
    let source = client(&kvd)?;
    let (etcd, running) = start_mirrored(&kvd, &[]).await?;
    let copy = client(&etcd)?;
    let lease = source.lease_grant(TTL, 0).await?.id;
    source.put("lock", "", PutOptions::new().lease(lease)).await?;
    caught_up(&kvd, &etcd, &running).await?;
    kvd.members[0].kill()?;
    drop(running);
    let running = mirror::start(&kvd, &etcd, &["run"])?;
    sleep(Duration::from_secs(TTL.unsigned_abs() + 2)).await;
    ensure!(copy.value("lock").await?.is_some(), "{}", running.log());

    kvd.restart(0).await?;
    succeeds(mirror::start(&kvd, &etcd, &["go-back"])?).await?;
    kvd.members[0].kill()?;
    drop(running);
    let moved = copy.lease_grant(TTL, 0).await?.id;
    copy.put("moved", "", PutOptions::new().lease(moved)).await?;
    let mut forgotten = mirror::start(&kvd, &etcd, &["run"])?;
    forgotten.wait_log("Until kvd responds", LONG_DEADLINE).await?;
    expires(&copy, "moved").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_separate_etcd_that_starts_late_is_refused_before_it_gets_a_write() -> Result<()> {
    let kvd = Cluster::start(1, &[]).await?;
    let source = client(&kvd)?;
    for backlog in [0, 100] {
        let mut first = restore_etcd(&kvd, 1, &[])?;
        let mut second = restore_etcd(&kvd, 1, &[])?;
        let restored = revision(&source).await?;
        let mut command = Command::new(binary("kvctl")?);
        command.args(["--endpoints", &kvd.client_urls().join(","), "mirror", "run"]);
        command.arg([first.client_urls(), second.client_urls()].concat().join(","));
        let mut running = Process::start(command, first.folder(), "run.log")?;
        first.start_all().await?;
        running.wait_log("hashes equal", LONG_DEADLINE).await?;
        running.signal(Signal::STOP)?;
        for number in 0..backlog {
            source.set(format!("key/{number}"), "").await?;
        }
        second.start_all().await?;
        running.signal(Signal::CONT)?;
        fails_with(running, &["belong to different clusters"]).await?;
        let untouched = client(&second)?;
        ensure!(revision(&untouched).await? == restored);
        ensure!(untouched.leases().await?.leases.is_empty());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn the_mirror_exits_with_the_cause_and_the_remedy() -> Result<()> {
    let kvd = Cluster::start(1, &["--enable-v2"]).await?;
    let source = client(&kvd)?;
    let (etcd, running) = start_mirrored(&kvd, &[]).await?;
    client(&etcd)?.set("foreign", "write").await?;
    fails_with(running, &["a client wrote to etcd", RESTORE]).await?;

    let (etcd, mut running) = start_mirrored(&kvd, &["--max-txn-ops=5"]).await?;
    put_many(&source, "many", 0, 6).await?;
    running.wait_log("--max-txn-ops=6", LONG_DEADLINE).await?;
    source.compact(revision(&source).await?, true).await?;
    fails_with(running, &["refuses revision 2", "kvd has compacted", RESTORE]).await?;
    let restarted = mirror::start(&kvd, &etcd, &["run"])?;
    fails_with(restarted, &["kvd has compacted", RESTORE]).await?;

    let (_etcd, running) = start_mirrored(&kvd, &[]).await?;
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    let address = kvd.members[0].client_address();
    let reply = http::request_with(&address, "PUT", "/v2/keys/old", form, "value=1")?;
    ensure!(reply.status == 201, "{reply:?}");
    fails_with(running, &["kvd skipped revision 3", "v2 API", RESTORE]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn going_back_leaves_exactly_one_cluster_writable() -> Result<()> {
    let kvd = Cluster::start(1, &["--bcrypt-cost=4"]).await?;
    let source = client(&kvd)?;
    source.user_add("ann", "old").await?;
    let (etcd, mut running) = start_mirrored(&kvd, &[]).await?;
    let copy = client(&etcd)?;
    source.user_change_password("ann", "new").await?;
    source.role_add("late").await?;
    let refused = mirror::start(&kvd, &etcd, &["go-back"])?;
    let differences = [r#"password of user "ann" differs"#, r#"role "late" is missing"#];
    fails_with(refused, &differences).await?;
    copy.role_add("late").await?;

    // A change after the checks fails the handover while kvd is fenced.
    let go_back = ["go-back", "--ignore-passwords"];
    running.signal(Signal::STOP)?;
    let mut failing = mirror::start(&kvd, &etcd, &go_back)?;
    failing.wait_log("Waiting for the mirror", LONG_DEADLINE).await?;
    source.role_delete("late").await?;
    running.signal(Signal::CONT)?;
    fails_with(failing, &["roles have changed", "The fence is lifted"]).await?;
    copy.role_delete("late").await?;

    let held = source.lease_grant(5, 0).await?.id;
    let renewals = source.lease_keep_alive(held);
    source.put("held", "", PutOptions::new().lease(held)).await?;
    succeeds(mirror::start(&kvd, &etcd, &go_back)?).await?;
    let fenced = source.set("late", "write").await.err();
    ensure!(fenced.and_then(|error| error.wire()) == Some(WireError::CorruptCluster));
    ensure!(revision(&copy).await? == revision(&source).await?);

    // The holder that stays at kvd outlasts a lease of a client that has moved.
    let moved = copy.lease_grant(7, 0).await?.id;
    copy.put("moved", "", PutOptions::new().lease(moved)).await?;
    running.wait_log("etcd has taken over", LONG_DEADLINE).await?;
    source.alarm_disarm_all().await?;
    running.wait_log("raised it again", LONG_DEADLINE).await?;
    expires(&copy, "moved").await?;
    ensure!(copy.value("held").await?.is_some(), "{}", running.log());
    running.wait_log("Leases renewed at kvd", LONG_DEADLINE).await?;
    drop(renewals);
    succeeds(mirror::start(&kvd, &etcd, &go_back)?).await?;
    expires(&copy, "held").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_interrupted_or_outdated_handover_moves_no_client() -> Result<()> {
    let kvd = Cluster::start(1, &[]).await?;
    let source = client(&kvd)?;
    let (mut etcd, mut running) = start_mirrored(&kvd, &[]).await?;
    let copy = client(&etcd)?;
    let held = source.lease_grant(TTL, 0).await?.id;
    let _renewals = source.lease_keep_alive(held);
    source.put("held", "", PutOptions::new().lease(held)).await?;

    // This is the alarm that a go-back leaves behind if it is killed.
    let cluster_id = copy.member_list(false).await?.header.unwrap_or_default().cluster_id;
    let member_id = (cluster_id >> 32 << 32) | 0xfffe;
    source.alarm_raise(&AlarmMember { member_id, alarm: AlarmType::Corrupt.into() }).await?;
    let doctor = String::from_utf8(kvd.members[0].kvctl(&["doctor"])?.stdout)?;
    ensure!(doctor.contains("Do not move the clients yet"), "{doctor}");
    running.wait_log("kvd rejects writes", LONG_DEADLINE).await?;
    succeeds(mirror::start(&kvd, &etcd, &["go-back"])?).await?;

    running.wait_log("etcd has taken over", LONG_DEADLINE).await?;
    copy.lease_revoke(held).await?;
    running.wait_log("no longer exist in etcd", LONG_DEADLINE).await?;
    drop(running);

    // An empty etcd with the same names and token has the same cluster ID.
    etcd.members[0].add_arguments(&["--initial-cluster-token=etcd-cluster"]);
    etcd.members[0].kill()?;
    std::fs::remove_dir_all(etcd.members[0].data_dir())?;
    etcd.start_all().await?;
    client(&etcd)?.set("unrelated", "").await?;
    fails_with(mirror::start(&kvd, &etcd, &["go-back"])?, &["the keys differ"]).await
}

async fn expires(client: &Client, key: &str) -> Result<()> {
    wait::closely_until("the expiry", LONG_DEADLINE, || async {
        ensure!(client.value(key).await?.is_none(), "{key} exists");
        Ok(())
    })
    .await
}
