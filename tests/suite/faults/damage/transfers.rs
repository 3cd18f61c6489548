//! Repairs that need the whole store.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::binary;
use kvd_tests::relay::Network;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait::{self, DEADLINE, LONG_DEADLINE};
use kvd_tests::{damage, printed, programs};

use super::{
    FLAGS, NEEDLE, break_structure, fill, filled, pad, stop_all, store_dir, transfers,
    until_repaired,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_resumes_after_breaks_and_the_process_keeps_its_name() -> Result<()> {
    let mut cluster = Cluster::prepare(2, &FLAGS)?;
    let network = Network::between(&mut cluster, Duration::ZERO).await?;
    (0..2).try_for_each(|index| cluster.spawn(index))?;
    network.meet(&cluster);
    fill(&cluster).await?;
    pad(&cluster, 12).await?;
    let link = cluster.folder().join("etcd");
    std::os::unix::fs::symlink(binary("kvd")?, &link)?;
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.members[0].set_program(Some(&link));
    break_structure(&cluster.members[0])?;
    network.break_after(5 << 20);
    cluster.spawn(0)?;
    network.meet(&cluster);
    let member = &cluster.members[0];
    until_repaired(member, 1).await?;
    member.wait_log("resuming the transfer", DEADLINE).await?;
    let name = fs::read_to_string(format!("/proc/{}/comm", member.pid().context("it runs")?))?;
    assert_eq!(name, "etcd\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_repair_without_room_fetches_nothing_and_the_doctor_names_the_disk() -> Result<()> {
    let mut cluster = filled(3, &[]).await?;
    pad(&cluster, 5).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    let store = store_dir(&cluster.members[0]);
    let disk = Tmpfs::mount(&store, 2)?;
    fs::create_dir(store.join("db"))?;
    cluster.spawn(0)?;
    for member in &cluster.members[..2] {
        wait::until("the finding", DEADLINE, || async {
            let findings = printed::at(member, "! kvctl doctor --command-timeout=2s")?;
            ensure!(findings.contains("Free some space on its disk"), "{findings}");
            Ok(())
        })
        .await?;
    }
    assert_eq!(transfers(&cluster), 0);
    disk.resize(200)?;
    until_repaired(&cluster.members[0], 1).await?;
    cluster.members[0].kill()
}

#[tokio::test(flavor = "multi_thread")]
async fn repairs_pause_longer_until_a_comparison_agrees() -> Result<()> {
    let mut cluster = filled(2, &[]).await?;
    stop_all(&mut cluster).await?;
    // Alone, the member gets no comparison.
    let current = store_dir(&cluster.members[0]).join("CURRENT");
    let whole = fs::read(&current)?;
    for text in ["the store is not repaired", "1 repair did not help", "2 repairs did not help"] {
        break_structure(&cluster.members[0])?;
        cluster.spawn(0)?;
        cluster.members[0].wait_log(text, LONG_DEADLINE).await?;
        fs::write(&current, &whole)?;
        wait::closely_until("the start", DEADLINE, || async {
            ensure!(
                kvd_tests::http::get(&cluster.members[0].client_address(), "/version")?.status
                    == 200
            );
            Ok(())
        })
        .await?;
        cluster.members[0].kill()?;
    }
    cluster.start_all().await?;
    wait::until("the comparison", DEADLINE, || async {
        let checks = fs::read_to_string(cluster.members[0].data_dir().join("member/checks"))?;
        ensure!(checks.contains("\"unconfirmed_repairs\": 0"), "{checks}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_released_member_sends_its_store_and_gets_one() -> Result<()> {
    let mut cluster = Cluster::prepare(2, &FLAGS)?;
    cluster.members[1].set_program(Some(&programs::released()?.join("kvd")));
    cluster.start_all().await?;
    fill(&cluster).await?;
    for index in 0..2 {
        cluster.members[index].terminate(DEADLINE).await?;
        damage::flip(&store_dir(&cluster.members[index]), NEEDLE)?;
        cluster.spawn(index)?;
        until_repaired(&cluster.members[index], 1).await?;
    }
    Ok(())
}
