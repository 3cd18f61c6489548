//! Damage to single records, which costs no copy of the store.

use std::fs;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::CompactionRequest;
use kvd_client::{Client, Compare, DeleteOptions, Op, PutOptions, Txn};
use kvd_tests::cluster::Cluster;
use kvd_tests::panics;
use kvd_tests::wait::{self, DEADLINE, LONG_DEADLINE};
use kvd_tests::{damage, printed, shim};

use super::{NEEDLE, filled, key, pad, read_all, stop_all, store_dir, until_repaired, value};

/// Flips a bit in the value of key 100 on the first member, of key 200 on the second, and so on.
async fn restart_with_a_bit_each(cluster: &mut Cluster) -> Result<()> {
    stop_all(cluster).await?;
    for (number, member) in (1..).zip(&cluster.members) {
        damage::flip(&store_dir(member), value(100 * number).as_bytes())?;
    }
    (0..3).try_for_each(|index| cluster.spawn(index))
}

/// Returns a transaction that every member applies by reading the value `number`.
fn comparing(number: usize) -> Txn {
    Txn::new().when([Compare::value(key(number)).equal(value(number))]).and_then([Op::put(
        "compared",
        "",
        PutOptions::new(),
    )])
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_entries_get_damaged_records_from_peers_without_a_restart() -> Result<()> {
    let mut cluster = filled(3, &[]).await?;
    pad(&cluster, 5).await?;
    restart_with_a_bit_each(&mut cluster).await?;
    for member in &mut cluster.members {
        member.wait_ready(DEADLINE).await?;
    }
    let client = Client::builder(cluster.client_urls()).build()?;
    wait::until("the transaction", DEADLINE, || async { Ok(client.txn(comparing(100)).await?) })
        .await?;
    cluster.members[0].wait_log("fetched copies", LONG_DEADLINE).await?;
    cluster.equal_hashes(DEADLINE).await?;
    for member in &cluster.members {
        wait::until("all keys", DEADLINE, || read_all(member)).await?;
        until_repaired(member, 1).await?;
        ensure!(!member.log().contains("restarting to repair"), "{}", member.log());
    }
    stop_all(&mut cluster).await?;
    for member in &cluster.members {
        assert_eq!(kvd_mvcc::inspect(&store_dir(member))?.problems, [""; 0]);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_cannot_start_supply_records_to_each_other() -> Result<()> {
    let mut cluster = filled(3, &[]).await?;
    restart_with_a_bit_each(&mut cluster).await?;
    for member in &cluster.members {
        until_repaired(member, 1).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_entry_waits_for_a_record_hands_over() -> Result<()> {
    let mut cluster = filled(3, &[]).await?;
    stop_all(&mut cluster).await?;
    cluster.start_all().await?;
    let leader = &cluster.members[wait::until("a leader", DEADLINE, || cluster.leader()).await?];
    for member in &cluster.members {
        damage::flip(&store_dir(member), NEEDLE)?;
    }
    let client = Client::builder([leader.client_url()]).build()?;
    ensure!(client.txn(comparing(500)).await.is_err());
    leader.wait_log("an entry needs a damaged record", LONG_DEADLINE).await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_go_on_with_their_own_files_after_an_outage_of_their_storage() -> Result<()> {
    let mut cluster = filled(2, &[]).await?;
    let library =
        shim::compile_for_reads(cluster.folder(), "bad-reads", include_str!("bad_reads.c"))?;
    let outage = cluster.folder().join("outage");
    stop_all(&mut cluster).await?;
    for member in &mut cluster.members {
        member.set_variable("LD_PRELOAD", library.display());
        member.set_variable("OUTAGE", outage.display());
    }
    cluster.start_all().await?;
    fs::write(&outage, "")?;
    for member in &cluster.members {
        ensure!(read_all(member).await.is_err());
    }
    for member in &cluster.members {
        member.wait_log("the store is not repaired", LONG_DEADLINE).await?;
    }
    fs::remove_file(&outage)?;
    for member in &cluster.members {
        wait::until("all keys", DEADLINE, || read_all(member)).await?;
    }
    Ok(())
}

/// sled passes on the code of an I/O error only as text.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_sled_cannot_read_counts_as_damaged() -> Result<()> {
    let mut cluster = Cluster::start(1, &["--storage-engine=sled"]).await?;
    let source = include_str!("bad_reads.c").replace("/segments/", "/slabs/");
    let library = shim::compile_for_reads(cluster.folder(), "bad-reads", &source)?;
    let outage = cluster.folder().join("outage");
    fs::write(&outage, "")?;
    stop_all(&mut cluster).await?;
    cluster.members[0].set_variable("LD_PRELOAD", library.display());
    cluster.members[0].set_variable("OUTAGE", outage.display());
    cluster.spawn(0)?;
    cluster.members[0].wait_log("corrupt data in sled's files: Input/output error", DEADLINE).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_rewrites_damaged_garbage() -> Result<()> {
    let mut cluster = filled(1, &["--scrub-interval=1s"]).await?;
    // First in the open segment, which a start reads, and then in a sealed one.
    for (count, padding) in [(1, 0), (2, 5)] {
        let client = Client::builder(cluster.client_urls()).build()?;
        for name in ["before", "before", "before", "forgotten", "after", "after", "after"] {
            client.set("gone", format!("{name}{}", "-".repeat(2000))).await?;
        }
        client.txn(Txn::new().and_then([Op::delete("gone", DeleteOptions::new())])).await?;
        pad(&cluster, padding).await?;
        let member = &mut cluster.members[0];
        let revision = member.status().await?.header.unwrap_or_default().revision;
        member.kv().await?.compact(CompactionRequest { revision, physical: true }).await?;
        member.terminate(DEADLINE).await?;
        damage::zero_pages(&store_dir(member), b"forgotten")?;
        cluster.restart(0).await?;
        until_repaired(&cluster.members[0], count).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_of_the_engine_and_the_log_are_repeated() -> Result<()> {
    let mut cluster = filled(1, &["--scrub-interval=1s"]).await?;
    let library =
        shim::compile_for_reads(cluster.folder(), "flaky-reads", include_str!("flaky_reads.c"))?;
    let garble = cluster.folder().join("garble");
    stop_all(&mut cluster).await?;
    cluster.members[0].set_variable("LD_PRELOAD", library.display());
    cluster.members[0].set_variable("GARBLE", garble.display());
    cluster.members[0].allow_panics(&panics::IN_ENGINES);
    fs::write(&garble, "")?;
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    ensure!(!garble.exists());
    fs::write(&garble, "")?;
    wait::closely_until("a wrong read", DEADLINE, || async {
        ensure!(!garble.exists());
        Ok(())
    })
    .await?;
    let logged = member.log().len();
    wait::until("a scrub", DEADLINE, || async {
        ensure!(member.log()[logged..].contains("the scrub found no damage"));
        Ok(())
    })
    .await?;
    ensure!(!member.log().contains("damaged"), "{}", member.log());
    read_all(member).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_rewrites_footers_and_headers_and_small_files() -> Result<()> {
    let mut cluster = filled(1, &["--scrub-interval=1s"]).await?;
    let segments = store_dir(&cluster.members[0]).join("db/1/segments");
    // The first header of the open segment, and then the footer of its copy.
    for repairs in 1..=2 {
        stop_all(&mut cluster).await?;
        let path = damage::files(&segments)?.pop().context("a segment")?;
        let mut bytes = fs::read(&path)?;
        let offset = if repairs == 1 { 6 } else { bytes.len() - 1 };
        bytes[offset] ^= 1;
        fs::write(path, bytes)?;
        cluster.restart(0).await?;
        until_repaired(&cluster.members[0], repairs).await?;
    }
    let checks = cluster.members[0].data_dir().join("member/checks");
    let wal_dir = checks.with_file_name("wal-dir");
    fs::remove_file(&checks)?;
    fs::write(&wal_dir, [0; 4])?;
    wait::until("both files", DEADLINE, || async {
        ensure!(fs::read_to_string(&wal_dir)? == "wal\n");
        ensure!(fs::read_to_string(&checks)?.contains("\"repairs\": 2"));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_starts_without_several_pages_of_garbage() -> Result<()> {
    let mut cluster = filled(1, &[]).await?;
    let client = Client::builder(cluster.client_urls()).request_timeout(DEADLINE).build()?;
    for number in 0..25 {
        client.set("dead", format!("dead-{number}-{}", "x".repeat(1000))).await?;
    }
    printed::at(&cluster.members[0], "kvctl compact 46 --physical --command-timeout=90s")?;
    stop_all(&mut cluster).await?;
    for needle in ["dead-5-", "dead-18-"] {
        damage::zero_pages(&store_dir(&cluster.members[0]), needle.as_bytes())?;
    }
    cluster.restart(0).await?;
    until_repaired(&cluster.members[0], 1).await
}
