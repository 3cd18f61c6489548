//! Healthy members without keys pass the checks for corruption during compactions.

use anyhow::{Result, ensure};
use kvd_api::pb::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
use kvd_client::Client;
use kvd_tests::cluster::Cluster;
use kvd_tests::programs;
use kvd_tests::wait::{self, DEADLINE};

const CHECKED: &str = "finished peer corruption check";

/// Puts a key twice, deletes it, and compacts all but the last `kept` revisions.
async fn empty_and_compact(cluster: &Cluster, kept: i64) -> Result<()> {
    let client = Client::builder(cluster.client_urls()).request_timeout(DEADLINE);
    let client = client.build()?;
    client.set("key", "1").await?;
    client.set("key", "2").await?;
    let mut kv = cluster.members[0].kv().await?;
    let delete = DeleteRangeRequest { key: "key".into(), ..DeleteRangeRequest::default() };
    let header = kv.delete_range(delete).await?.into_inner().header;
    let revision = header.unwrap_or_default().revision - kept;
    kv.compact(CompactionRequest { revision, physical: false }).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hash_has_no_compacted_record_before_the_flush() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let expected = cluster.members[0].hash_kv(0).await?.hash;
    for _ in 0..10 {
        empty_and_compact(&cluster, 0).await?;
        ensure!(cluster.members[0].hash_kv(0).await?.hash == expected);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn members_of_both_releases_raise_no_alarm_without_keys() -> Result<()> {
    let mut cluster =
        Cluster::prepare(3, &["--election-timeout=5000", "--corrupt-check-time=10ms"])?;
    cluster.members[2].set_program(Some(&programs::released()?.join("kvd")));
    cluster.start_all().await?;
    for index in [[0; 5], [2; 5]].concat() {
        cluster.move_leader(index).await?;
        let leader = &cluster.members[index];
        empty_and_compact(&cluster, 1).await?;
        let checks = leader.log().matches(CHECKED).count();
        wait::until("a check", DEADLINE, || async {
            let log = leader.log();
            assert!(!log.contains("raising CORRUPT"), "{log}");
            ensure!(log.matches(CHECKED).count() > checks + 1);
            Ok(())
        })
        .await?;
    }
    Ok(())
}
