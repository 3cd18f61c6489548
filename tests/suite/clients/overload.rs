//! A member that is offered more writes than it can apply before their deadlines.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::{join_all, try_join_all};
use kvd_api::pb::etcdserverpb::compare::{CompareResult, TargetUnion};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{Compare, RequestOp, TxnRequest};
use kvd_tests::cluster::Cluster;
use kvd_tests::wait::DEADLINE;
use kvd_tests::{requests, shim};
use tonic::{Code, Request};

const SLOW_SYNCS: &str = "#include <unistd.h>
int fdatasync(int fd) { usleep(100000); return fsync(fd); }";

fn put(key: &str) -> RequestOp {
    RequestOp { request: Some(Op::RequestPut(requests::put(key, ""))) }
}

/// Returns a put that fills the write window as a large value does, because it compares a large folder.
fn heavy_put(key: &str) -> Request<TxnRequest> {
    let compare = vec![Compare {
        key: "folder/".into(),
        range_end: "folder0".into(),
        result: CompareResult::Greater as i32,
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    }];
    let mut request =
        Request::new(TxnRequest { compare, success: vec![put(key)], failure: Vec::new() });
    request.set_timeout(Duration::from_millis(1500));
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_cannot_finish_in_time_is_refused_and_not_applied() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let library = shim::compile(cluster.folder(), "slow-syncs", SLOW_SYNCS)?;
    cluster.members[0].set_variable("LD_PRELOAD", library.display());
    cluster.start_all().await?;
    let member = &cluster.members[0];
    let mut kv = member.kv().await?;
    try_join_all((0..21).map(async |batch| {
        let success = (0..100).map(|number| put(&format!("folder/{batch}/{number}"))).collect();
        kv.clone().txn(TxnRequest { success, ..TxnRequest::default() }).await
    }))
    .await?;

    // On a stalled machine, a whole burst may time out before any refusal reaches the client.
    let start = Instant::now();
    let mut keys = (0_u64..).map(|number| format!("job/{number}"));
    let mut refused_keys = Vec::new();
    while refused_keys.is_empty() {
        ensure!(start.elapsed() < DEADLINE, "no write was refused");
        let burst = keys.by_ref().take(600).map(async |key: String| {
            let error = kv.clone().txn(heavy_put(&key)).await.err()?;
            (error.code() == Code::ResourceExhausted).then_some(key)
        });
        refused_keys.extend(join_all(burst).await.into_iter().flatten());
    }
    let count = member.metric("kvd_too_many_requests_total{cause=\"deadline\"}")?;
    ensure!(count >= refused_keys.len() as f64);
    kv.put(requests::put("after the queue", "")).await?;
    let pairs = kv.range(requests::range("job/", "job0")).await?.into_inner().decode_kvs()?;
    ensure!(!pairs.is_empty(), "no write was applied");
    for key in refused_keys {
        ensure!(pairs.iter().all(|pair| pair.key != key), "{key} was refused, but written");
    }
    Ok(())
}
