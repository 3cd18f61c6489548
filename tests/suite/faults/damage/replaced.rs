//! A compaction keeps a key that its revision has deleted and put again.

use anyhow::{Result, ensure};
use kvd_api::pb::etcdserverpb::CompactionRequest;
use kvd_client::{Client, DeleteOptions, Op, PutOptions, Txn};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::require;
use kvd_tests::wait::{self, DEADLINE, LONG_DEADLINE};
use kvd_tests::{programs, requests};

use super::decode;

async fn replace_and_compact(cluster: &Cluster) -> Result<()> {
    let client = Client::builder(cluster.client_urls()).request_timeout(DEADLINE).build()?;
    client.set("config", "old").await?;
    let delete = Op::delete("a", DeleteOptions::new().from_key());
    let put = Op::put("config", "new", PutOptions::new());
    client.txn(Txn::new().and_then([delete, put])).await?;
    let request = CompactionRequest { revision: 3, physical: true };
    cluster.members[0].kv().await?.compact(request).await?;
    for member in &cluster.members {
        member.wait_log("finished compaction", LONG_DEADLINE).await?;
    }
    Ok(())
}

async fn until_key_is_read(member: &Member) -> Result<()> {
    let read = wait::until("the key", DEADLINE, || async {
        let request = requests::get("config");
        let pairs = decode(member.kv().await?.range(request).await?.into_inner())?;
        require!(pairs.len() == 1 && pairs[0].value == "new", "{pairs:?}");
        Ok(())
    });
    read.await.map_err(|error| error.context(member.log()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_key_survives_a_compaction_and_a_restart() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    replace_and_compact(&cluster).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.restart(0).await?;
    until_key_is_read(&cluster.members[0]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_OLDER"]
async fn older_members_that_lose_the_key_outvote_nobody_and_get_it_with_their_upgrade() -> Result<()>
{
    const CHECKED: &str = "finished peer corruption check";
    let mut cluster = Cluster::prepare(3, &["--election-timeout=3000"])?;
    for member in &mut cluster.members[..2] {
        member.set_program(Some(&programs::older()?.join("kvd")));
    }
    cluster.start_all().await?;
    replace_and_compact(&cluster).await?;
    // The older members forget the key at their start.
    for member in &mut cluster.members {
        member.terminate(DEADLINE).await?;
        member.add_arguments(&["--corrupt-check-time=100ms"]);
    }
    cluster.start_all().await?;
    let client = Client::builder(cluster.client_urls()).request_timeout(DEADLINE).build()?;
    for leader in [0, 2] {
        cluster.move_leader(leader).await?;
        client.set("other", "").await?;
        let checks = cluster.members[leader].log().matches(CHECKED).count();
        // These last longer than the pause between two comparisons of digests.
        wait::until("25 checks", DEADLINE, || async {
            let log = cluster.members[leader].log();
            assert!(!log.contains("raising CORRUPT"), "{log}");
            ensure!(log.matches(CHECKED).count() >= checks + 25);
            Ok(())
        })
        .await?;
    }
    for index in 0..2 {
        cluster.members[index].terminate(DEADLINE).await?;
        cluster.members[index].set_program(None);
        cluster.spawn(index)?;
        // The key is gone from this member's disk, so only a repair can bring it back.
        cluster.members[index].wait_log("this member has repaired itself", LONG_DEADLINE).await?;
        until_key_is_read(&cluster.members[index]).await?;
    }
    ensure!(cluster.members[2].metric("kvd_damage_findings_total")? == 0.0);
    Ok(client.set("other", "").await?)
}
