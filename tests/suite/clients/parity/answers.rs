//! The same random requests get the same answers, events and hashes from kvd and from etcd.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::compare::TargetUnion;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::response_op::Response;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, Compare, HashKvRequest, LeaseGrantRequest, LeaseRevokeRequest,
    ResponseHeader, TxnRequest, TxnResponse,
};
use kvd_api::wire::RangeResponse;
use kvd_base::seed::seed;
use kvd_tests::cluster::Cluster;
use kvd_tests::programs::etcd;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;

use super::clients::watch;
use crate::bounds::{random_op, txn};

const REQUESTS: usize = 5_000;
const LEASES: i64 = 3;

/// Returns an answer as text. Of its header, only the revision is the same in two clusters.
macro_rules! answer {
    ($call:expr $(, $adjust:ident)?) => {
        match $call.await.map(tonic::Response::into_inner) {
            Ok(mut response) => {
                $($adjust(&mut response)?;)?
                let header: Option<ResponseHeader> = response.header.take();
                // `Debug` hides values.
                let bytes = response.encode_to_vec();
                format!("{:?} {}", header.map(|it| it.revision), bytes.escape_ascii())
            }
            Err(status) => format!("{:?} {}", status.code(), status.message()),
        }
    };
}

/// Hides a documented difference: with `keys_only`, etcd 3.7 leaves the leases out.
fn hide_leases(range: &mut RangeResponse) -> Result<()> {
    for (mut pair, encoded) in range.decode_kvs()?.into_iter().zip(&mut range.kvs) {
        if pair.value.is_empty() {
            pair.lease = 0;
            *encoded = pair.encode_to_vec().into();
        }
    }
    Ok(())
}

fn hide_nested_leases(txn: &mut TxnResponse) -> Result<()> {
    txn.responses.iter_mut().try_for_each(|op| match &mut op.response {
        Some(Response::ResponseRange(range)) => hide_leases(range),
        Some(Response::ResponseTxn(nested)) => hide_nested_leases(nested),
        _ => Ok(()),
    })
}

#[derive(Debug)]
enum Request {
    Op(Op),
    Grant(i64),
    Revoke(i64),
    Compact(i64),
}

/// Returns a revision near the current one. It may be compacted, or in the future.
fn near(random: &mut StdRng, revision: i64) -> i64 {
    revision + random.random_range(-12..2)
}

fn random_compare(random: &mut StdRng, revision: i64) -> Compare {
    let target = random.random_range(0..5);
    Compare {
        result: random.random_range(0..4),
        target,
        key: vec![random.random_range(b'a'..b'h')].into(),
        range_end: ["", "", "e", "\0"][random.random_range(0..4)].into(),
        target_union: Some(match target {
            0 => TargetUnion::Version(random.random_range(0..3)),
            1 => TargetUnion::CreateRevision(near(random, revision)),
            2 => TargetUnion::ModRevision(near(random, revision)),
            3 => TargetUnion::Value("3".into()),
            _ => TargetUnion::Lease(random.random_range(0..=LEASES)),
        }),
    }
}

/// Makes an operation with rare options, or a transaction of up to `depth` levels.
fn rich_op(random: &mut StdRng, revision: i64, depth: u32) -> Op {
    if depth > 0 && random.random_bool(0.3) {
        let [success, failure] = [(); 2].map(|()| {
            let ops = 0..random.random_range(0..4);
            txn(ops.map(|_| rich_op(random, revision, depth - 1))).success
        });
        let compares = 0..random.random_range(0..3);
        let compare = compares.map(|_| random_compare(random, revision)).collect();
        return Op::RequestTxn(TxnRequest { compare, success, failure });
    }
    let mut op = random_op(random, revision, false);
    match (&mut op, random.random_range(0..10)) {
        (Op::RequestPut(put), 0..3) => put.lease = random.random_range(1..=LEASES),
        (Op::RequestPut(put), 3) => put.ignore_lease = true,
        (Op::RequestPut(put), 4) => {
            put.ignore_value = true;
            put.value.clear();
        }
        (Op::RequestRange(range), 0) => range.min_mod_revision = near(random, revision),
        (Op::RequestRange(range), 1) => range.max_mod_revision = near(random, revision),
        (Op::RequestRange(range), 2) => range.min_create_revision = near(random, revision),
        (Op::RequestRange(range), 3) => range.max_create_revision = near(random, revision),
        (Op::RequestRange(range), 4 | 5) => range.revision = near(random, revision),
        (Op::RequestRange(range), 6) => range.range_end = "\0".into(),
        _ => {}
    }
    op
}

/// Returns each request with its answer, its events and the hash after it.
async fn transcript(program: Option<&Path>, seed: u64) -> Result<Vec<String>> {
    let cluster = Cluster::start_program(program, 1, &[]).await?;
    let member = &cluster.members[0];
    let mut kv = member.kv().await?;
    let mut leases = LeaseClient::new(member.channel().await?);
    let mut maintenance = member.maintenance().await?;
    let mut events = watch(member.channel().await?, "a", "z").await?;
    let random = &mut StdRng::seed_from_u64(seed);
    let mut revision = 1;
    let mut steps = Vec::new();
    for _ in 0..REQUESTS {
        let request = match random.random_range(0..50) {
            0..3 => Request::Grant(random.random_range(1..=LEASES)),
            3 => Request::Revoke(random.random_range(1..=LEASES)),
            4 => Request::Compact(near(random, revision).max(1)),
            _ => Request::Op(rich_op(random, revision, 2)),
        };
        let mut step = format!("{request:?}\n");
        step += &match request {
            Request::Op(Op::RequestRange(range)) => answer!(kv.range(range), hide_leases),
            Request::Op(Op::RequestPut(put)) => answer!(kv.put(put)),
            Request::Op(Op::RequestDeleteRange(delete)) => answer!(kv.delete_range(delete)),
            Request::Op(Op::RequestTxn(txn)) => answer!(kv.txn(txn), hide_nested_leases),
            Request::Grant(id) => answer!(leases.lease_grant(LeaseGrantRequest { id, ttl: 9_000 })),
            Request::Revoke(id) => answer!(leases.lease_revoke(LeaseRevokeRequest { id })),
            Request::Compact(revision) => {
                let physical = true;
                answer!(kv.compact(CompactionRequest { revision, physical }))
            }
        };
        let mut hash = maintenance.hash_kv(HashKvRequest::default()).await?.into_inner();
        let current = hash.header.take().context("a header")?.revision;
        if current > revision {
            let response = timeout(Duration::from_secs(30), events.message()).await??;
            step += &format!("\n{:?}", response.context("events")?.events);
        }
        revision = current;
        steps.push(format!("{step}\n{hash:?}"));
    }
    Ok(steps)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "compares with etcd 3.7: make parity"]
async fn random_requests_get_the_answers_of_etcd() -> Result<()> {
    let seed = seed();
    let etcd = etcd()?;
    let (actual, expected) =
        tokio::try_join!(transcript(None, seed), transcript(Some(&etcd), seed))?;
    for (number, (kvd, etcd)) in actual.iter().zip(&expected).enumerate() {
        ensure!(kvd == etcd, "request {number} differs\nkvd: {kvd}\netcd: {etcd}");
    }
    Ok(())
}
