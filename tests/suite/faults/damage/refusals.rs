//! Damage that no repair ends: members refuse, destroy nothing, and name the way back.

use std::fs;

use anyhow::{Context, Result, ensure};
use kvd_api::health::kvutl_check_remedy;
use kvd_api::pb::etcdserverpb::{AlarmRequest, AlarmType, MemberListRequest, MemberRemoveRequest};
use kvd_client::{Client, Compare, Op, PutOptions, Txn, WatchOptions};
use kvd_tests::member::binary;
use kvd_tests::panics::CheckedOutput;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{damage, printed, shim};

use super::{NEEDLE, break_structure, filled, read_all, store_dir, transfers, until_repaired};

#[tokio::test(flavor = "multi_thread")]
async fn a_single_member_names_the_backup_and_keeps_its_files() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let mut cluster = filled(1, &["--backup-to", &url]).await?;
    let snapshot = cluster.folder().join("snapshot").display().to_string();
    let saving = format!("kvctl backup now; kvctl snapshot save {snapshot}");
    wait::until("a backup", DEADLINE, || async { printed::at(&cluster.members[0], &saving) })
        .await?;
    cluster.members[0].terminate(DEADLINE).await?;
    let store = store_dir(&cluster.members[0]);
    let remedy = kvutl_check_remedy(&cluster.members[0].data_dir(), None);
    let check =
        || anyhow::Ok(printed::shell(printed::command(&remedy, "kvutl check")?)?.checked_output()?);
    damage::flip(&store, NEEDLE)?;
    let output = check()?;
    let report = String::from_utf8_lossy(&output.stdout);
    ensure!(!output.status.success() && report.contains("store: DAMAGED"), "{output:?}");
    cluster.spawn(0)?;
    let status = cluster.members[0].wait_exit(DEADLINE).await?;
    let log = cluster.members[0].log();
    ensure!(status.code() == Some(1), "{status}");
    ensure!(log.contains("the record of revision") && log.contains("kvutl restore"), "{log}");
    // With its bit back, the store is whole.
    damage::flip(&store, &[&[NEEDLE[0] ^ 0x10], &NEEDLE[1..]].concat())?;
    ensure!(check()?.status.success());
    cluster.spawn(0)?;
    until_repaired(&cluster.members[0], 0).await?;

    let restore = printed::command(&log, "kvutl restore")?;
    let of_snapshot = printed::command(&log, "snapshot restore")?.replace("FILE", &snapshot);
    for line in [restore.replace("URL", &url), restore.replace("restore URL", &of_snapshot)] {
        cluster.members[0].kill()?;
        fs::remove_dir_all(cluster.members[0].data_dir())?;
        printed::succeed(&mut printed::shell(&line)?)?;
        cluster.spawn(0)?;
        until_repaired(&cluster.members[0], 0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn kvutl_check_names_a_truncated_file_of_sled_and_a_damaged_spare_file() -> Result<()> {
    let mut cluster = filled(1, &["--storage-engine=sled"]).await?;
    let member = &mut cluster.members[0];
    member.terminate(DEADLINE).await?;
    for slab in damage::files(&store_dir(member).join("db/1/slabs"))? {
        fs::write(slab, "")?;
    }
    fs::write(member.data_dir().join("member/spare"), "damage")?;
    let mut check = tokio::process::Command::new(binary("kvutl")?);
    check.arg("check").arg(member.data_dir()).kill_on_drop(true);
    let output = tokio::time::timeout(DEADLINE, check.output()).await??;
    let report = String::from_utf8_lossy(&output.stdout);
    ensure!(
        report.contains("store: DAMAGED") && report.contains("spare cannot be read"),
        "{output:?}"
    );
    ensure!(!report.contains("failed to read"), "{report}");
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(!errors.contains("Backtrace"), "{errors}");
    Ok(())
}

/// No further write follows, which would have shown openraft the fault.
#[tokio::test(flavor = "multi_thread")]
async fn damage_that_is_met_while_an_entry_is_applied_stops_the_member() -> Result<()> {
    let mut cluster = filled(1, &[]).await?;
    let client = Client::builder(cluster.client_urls()).build()?;
    // These fill the segment, so that the next start does not read it.
    for batch in 0..120 {
        let put =
            |number| Op::put(format!("more{batch}-{number}"), "x".repeat(900), PutOptions::new());
        client.txn(Txn::new().and_then((0..100).map(put))).await?;
    }
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.restart(0).await?;
    damage::zero_pages(&store_dir(&cluster.members[0]), NEEDLE)?;
    let txn = Txn::new().when([Compare::value("key00500").equal("v")]).or_else([Op::put(
        "k",
        "v",
        PutOptions::new(),
    )]);
    ensure!(client.txn(txn).await.is_err());
    let status = cluster.members[0].wait_exit(DEADLINE).await?;
    let log = cluster.members[0].log();
    ensure!(!status.success() && log.contains("the record of revision"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tie_between_members_that_pass_their_checks_raises_the_alarm() -> Result<()> {
    let mut cluster = filled(2, &[]).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    damage::falsify(&cluster.members[0].data_dir())?;
    let other = Client::builder([cluster.members[1].client_url()]).build()?;
    let mut watch = other.watch("key", WatchOptions::new()).await?;
    cluster.restart(0).await?;
    let end = tokio::time::timeout(DEADLINE, watch.next()).await?;
    ensure!(end.is_err_and(|error| error.to_string().contains("corrupt cluster")));
    wait::until("the alarm", DEADLINE, || async {
        let mut maintenance = cluster.members[1].maintenance().await?;
        let alarms = maintenance.alarm(AlarmRequest::default()).await?.into_inner().alarms;
        ensure!(alarms.iter().any(|it| it.alarm == AlarmType::Corrupt as i32));
        Ok(())
    })
    .await?;
    for member in &cluster.members {
        ensure!(member.log().contains("the scrub found no damage"));
        let refusal = read_all(member).await.err().context("it serves")?;
        ensure!(refusal.to_string().contains("corrupt cluster"), "{refusal}");
        ensure!(member.metric("kvd_damage_findings_total")? == 0.0);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_gives_up_on_a_disk_that_spoils_three_repairs() -> Result<()> {
    let mut cluster = filled(3, &[]).await?;
    let library = shim::compile(cluster.folder(), "bad-disk", include_str!("bad_disk.c"))?;
    cluster.members[0].terminate(DEADLINE).await?;
    let store = store_dir(&cluster.members[0]);
    break_structure(&cluster.members[0])?;
    let files = damage::files(&store)?;
    cluster.members[0].set_variable("LD_PRELOAD", library.display());
    // The second start does not try again.
    for tries in [3, 0] {
        let before = transfers(&cluster);
        cluster.spawn(0)?;
        let status = cluster.members[0].wait_exit(DEADLINE).await?;
        let log = cluster.members[0].log();
        ensure!(!status.success() && log.contains("the disk of this member is bad"), "{log}");
        wait::until("the senders' log lines", DEADLINE, || async {
            ensure!(transfers(&cluster) >= before + tries);
            Ok(())
        })
        .await?;
        ensure!(tries > 0 || transfers(&cluster) == before);
        ensure!(damage::files(&store)? == files);
    }
    fs::remove_file(store.with_file_name("damaged"))?;
    cluster.members[0].set_variable("LD_PRELOAD", "");
    cluster.spawn(0)?;
    until_repaired(&cluster.members[0], 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_member_that_was_removed_exits_at_each_start() -> Result<()> {
    let mut cluster = filled(3, &["--strict-reconfig-check=false"]).await?;
    let header = cluster.members[0].status().await?.header;
    let id = header.context("a header")?.member_id;
    cluster.members[0].terminate(DEADLINE).await?;
    damage::flip(&store_dir(&cluster.members[0]), NEEDLE)?;
    let mut others = Vec::new();
    for other in &cluster.members[1..] {
        others.push(other.cluster().await?);
    }
    wait::until("the removal", DEADLINE, || async {
        let removed = others[0].clone().member_remove(MemberRemoveRequest { id }).await;
        // A peer that has not applied the removal would still repair the store.
        for other in &others {
            let list = other.clone().member_list(MemberListRequest::default()).await?;
            ensure!(list.into_inner().members.len() == 2, "{removed:?}");
        }
        Ok(())
    })
    .await?;
    // The first start finds the damage, and learns of the removal when it asks a peer for the store. The
    // second start finds the record of the removal.
    for reason in [
        "the member was removed from the cluster while its store was damaged",
        "permanently removed from the cluster, and member IDs are never reused",
    ] {
        cluster.spawn(0)?;
        cluster.members[0].wait_exit(DEADLINE).await?;
        let log = cluster.members[0].log();
        ensure!(log.contains(reason), "{log}");
    }
    Ok(())
}
