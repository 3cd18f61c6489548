//! A compaction keeps a key that its revision has deleted and put again.

use anyhow::Result;
use kvd_api::pb::etcdserverpb::CompactionRequest;
use kvd_client::{Client, DeleteOptions, Op, PutOptions, Txn};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE, LONG_DEADLINE};
use kvd_tests::{requests, require};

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
