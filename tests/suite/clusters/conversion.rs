//! A store of an earlier version (`KVD_OLDER`) is converted to format 3, although the member is killed.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_client::{Client, GetOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::binary;
use kvd_tests::programs;
use kvd_tests::wait::DEADLINE;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_OLDER"]
async fn a_conversion_survives_kills_and_keeps_long_values() -> Result<()> {
    let released = programs::older()?.join("kvd");
    let mut cluster = Cluster::start_program(Some(&released), 1, &[]).await?;
    let initial_cluster = cluster.initial_cluster().to_owned();
    let client = Client::builder(cluster.client_urls()).build()?;
    // Format 2 cuts values above 4 KiB into pieces.
    for number in 0..120_usize {
        let value = format!("{number:03}.").repeat(number * number * 12);
        client.set(format!("key{}", number % 100), value).await?;
    }
    let all = async || client.get("key", GetOptions::new().prefix()).await;
    let pairs = all().await?.kvs;
    let hash = cluster.members[0].hash_kv(0).await?.hash;
    let member = &mut cluster.members[0];
    member.terminate(DEADLINE).await?;
    member.set_program(None);
    let mut hashkv = Command::new(binary("kvutl")?);
    ensure!(hashkv.arg("hashkv").arg(member.data_dir()).output()?.status.success());
    ensure!(kvd_mvcc::needs_conversion(&member.data_dir().join("member/store"))?);
    let generations = member.data_dir().join("member/store/db");
    // Each start is killed when it has got to one of these files, or further.
    for name in ["2", "2/segments/00000002.seg", "2/segments/00000005.seg"] {
        member.start(&initial_cluster)?;
        let reached = async {
            while !generations.join(name).exists() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(DEADLINE, reached).await?;
        member.kill()?;
    }
    cluster.restart(0).await?;
    ensure!(cluster.members[0].hash_kv(0).await?.hash == hash);
    ensure!(all().await?.kvs == pairs && !generations.join("1").exists());
    // The earlier version refuses the directory instead of taking it for empty.
    let member = &mut cluster.members[0];
    member.terminate(DEADLINE).await?;
    member.set_program(Some(&released));
    member.start(&initial_cluster)?;
    ensure!(!member.wait_exit(DEADLINE).await?.success());
    ensure!(member.log().contains("has format 3"), "{}", member.log());
    Ok(())
}
