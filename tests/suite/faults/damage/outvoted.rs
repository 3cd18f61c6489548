//! A member whose store passes its checksums but differs from the majority's. A repair must keep it.

use std::fs;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait::{self, DEADLINE, LONG_DEADLINE};
use kvd_tests::{damage, http, printed};

use super::{FLAGS, fill, filled, store_dir, until_repaired};

async fn stop_and_falsify(cluster: &mut Cluster) -> Result<()> {
    cluster.members[0].terminate(DEADLINE).await?;
    damage::falsify(&cluster.members[0].data_dir())
}

async fn expect_exit(cluster: &mut Cluster, text: &str) -> Result<()> {
    cluster.spawn(0)?;
    let status = cluster.members[0].wait_exit(LONG_DEADLINE).await?;
    let log = cluster.members[0].log();
    ensure!(status.code() == Some(1) && log.contains(text), "{status}: {log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outvoted_store_is_kept_until_the_operator_removes_it() -> Result<()> {
    let mut cluster = filled(3, &[]).await?;
    stop_and_falsify(&mut cluster).await?;
    let data = cluster.members[0].data_dir();
    let aside = data.join("outvoted");
    let hash = |dir: &std::path::Path| {
        printed::succeed(&mut printed::shell(&format!("kvutl hashkv {}", dir.display()))?)
    };
    let outvoted_hash = hash(&data)?;
    cluster.spawn(0)?;
    until_repaired(&cluster.members[0], 1).await?;
    for other in &cluster.members[1..] {
        ensure!(other.metric("kvd_damage_findings_total")? == 0.0);
    }
    let conditions = http::get(&cluster.members[0].client_address(), "/v1/conditions")?.body;
    ensure!(conditions.contains(&format!("set aside in {} (", aside.display())), "{conditions}");
    let mut save = printed::shell(printed::command(&conditions, "kvutl snapshot save")?)?;
    printed::succeed(save.current_dir(cluster.folder()))?;

    stop_and_falsify(&mut cluster).await?;
    expect_exit(&mut cluster, "an earlier one is in the way").await?;
    assert_eq!(hash(&aside)?, outvoted_hash);
    fs::remove_dir_all(&aside)?;
    cluster.spawn(0)?;
    until_repaired(&cluster.members[0], 2).await?;

    fs::remove_dir_all(&aside)?;
    wait::until("the end of the condition", DEADLINE, || async {
        let conditions = http::get(&cluster.members[0].client_address(), "/v1/conditions")?.body;
        ensure!(
            conditions.contains("same_data") && !conditions.contains("set aside"),
            "{conditions}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn without_room_for_both_stores_the_member_exits_until_the_old_one_is_moved() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &FLAGS)?;
    let disk = Tmpfs::mount(&cluster.members[0].data_dir(), 800)?;
    cluster.start_all().await?;
    fill(&cluster).await?;
    stop_and_falsify(&mut cluster).await?;
    // The reserve is a quarter of the disk.
    disk.leave_free(30)?;
    expect_exit(&mut cluster, "there is no room to keep it").await?;
    fs::remove_dir_all(store_dir(&cluster.members[0]))?;
    cluster.spawn(0)?;
    until_repaired(&cluster.members[0], 1).await
}
