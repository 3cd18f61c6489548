//! Many large lists at once.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_tests::cluster::Cluster;
use kvd_tests::requests;
use kvd_tests::wait::{self, DEADLINE};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Endpoint;

#[tokio::test(flavor = "multi_thread")]
async fn lists_finish_beside_clients_that_do_not_read() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    cluster.members[0].set_cpus(2);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    // Such a list has more pieces than the member reads in advance.
    for number in 0..13 {
        member.put(&format!("key{number:02}"), vec![number; 1_000_000]).await?;
    }
    let endpoint = Endpoint::from_shared(member.client_url())?.initial_stream_window_size(0);
    let mut stalled = JoinSet::new();
    for _ in 0..6 {
        let mut kv = KvClient::new(endpoint.connect().await?);
        stalled.spawn(async move { kv.range(requests::all_keys()).await });
    }
    wait::until("all stalled lists have begun", DEADLINE, || async {
        let bytes = member.metric("etcd_network_client_grpc_sent_bytes_total")?;
        ensure!(bytes > 6.0 * 13e6, "only {bytes} bytes");
        Ok(())
    })
    .await?;
    let kv = member.kv().await?.max_decoding_message_size(usize::MAX);
    let lists = try_join_all((0..6).map(async |_| kv.clone().range(requests::all_keys()).await));
    for list in timeout(DEADLINE, lists).await?? {
        let pairs = list.into_inner().decode_kvs()?;
        assert!(pairs.iter().map(|pair| pair.value[0]).eq(0..13));
    }
    assert!(stalled.try_join_next().is_none(), "a stalled list has ended");
    Ok(())
}
