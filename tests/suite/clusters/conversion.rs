//! A store of an earlier version (`KVD_OLDER`) is converted to format 3, although the member is killed.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_client::{Client, GetOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::binary;
use kvd_tests::panics::CheckedOutput;
use kvd_tests::wait::DEADLINE;
use kvd_tests::{programs, shim};
use rustix::process::Signal;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_OLDER"]
async fn a_conversion_survives_kills_and_keeps_long_values() -> Result<()> {
    let released = programs::older()?.join("kvd");
    let mut cluster = Cluster::start_program(Some(&released), 1, &[]).await?;
    let initial_cluster = cluster.initial_cluster().to_owned();
    let folder = cluster.folder().to_owned();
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
    ensure!(hashkv.arg("hashkv").arg(member.data_dir()).checked_output()?.status.success());
    ensure!(kvd_mvcc::needs_conversion(&member.data_dir().join("member/store"))?);
    let generations = member.data_dir().join("member/store/db");
    let library = shim::compile(&folder, "kill", include_str!("../faults/kill_in_flush.c"))?;
    member.set_variable("LD_PRELOAD", library.display());
    member.start(&initial_cluster)?;
    let status = member.wait_exit(DEADLINE).await?;
    ensure!(status.signal() == Some(Signal::KILL.as_raw()), "{status}");
    let store = member.data_dir().join("member/store");
    ensure!(kvd_mvcc::needs_conversion(&store)?, "the kill came after the conversion");
    member.set_variable("LD_PRELOAD", "");
    // Each further start is killed when it has got to one of these files, or further.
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
