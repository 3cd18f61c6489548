//! Calls that a client sends without waiting for the earlier ones.

use anyhow::{Result, ensure};
use kvd_api::pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use kvd_tests::cluster::Cluster;
use kvd_tests::requests;
use kvd_tests::wait::{self, DEADLINE};
use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::hogs::{frame, some_grpc_calls};

const RST_STREAM: u8 = 3;
const CANCEL: [u8; 4] = 8_u32.to_be_bytes();

/// Returns the frames of a connection's call with the given `number`, counted from 1.
fn nth_call(number: u32, rpc: &str, message: &impl Message) -> Vec<u8> {
    let start = some_grpc_calls(number - 1, rpc, message, 0).len();
    some_grpc_calls(number, rpc, message, 0).split_off(start)
}

#[tokio::test(flavor = "multi_thread")]
async fn puts_keep_their_order_after_cancelled_calls() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let mut bytes = some_grpc_calls(2, "KV/Put", &requests::put("other", ""), 0);
    bytes.extend([1, 3].into_iter().flat_map(|stream| frame(RST_STREAM, 0, stream, &CANCEL)));
    for (number, value) in [(3, "older"), (4, "newer")] {
        bytes.extend(nth_call(number, "KV/Put", &requests::put("key", value)));
    }
    let mut socket = TcpStream::connect(member.client_address()).await?;
    socket.write_all(&bytes).await?;
    let value = wait::until("both puts are applied", DEADLINE, || async {
        let pairs =
            member.kv().await?.range(requests::get("key")).await?.into_inner().decode_kvs()?;
        ensure!(pairs.first().is_some_and(|pair| pair.version == 2));
        Ok(pairs[0].value.clone())
    })
    .await?;
    assert_eq!(value, "newer");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoke_does_not_overtake_its_grant() -> Result<()> {
    const BACKLOG: u32 = 24;
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    // Each of these small requests copies a large value, so together they fill the write window.
    let start = member.put("large", vec![0; 1_000_000]).await?;
    let copy = PutRequest { ignore_value: true, ..requests::put("large", "") };
    let leased_put = PutRequest { lease: 7, ..requests::put("leased", "") };
    let calls = [
        some_grpc_calls(BACKLOG, "KV/Put", &copy, 0),
        nth_call(BACKLOG + 1, "Lease/LeaseGrant", &LeaseGrantRequest { id: 7, ttl: 3600 }),
        nth_call(BACKLOG + 2, "KV/Put", &leased_put),
        nth_call(BACKLOG + 3, "Lease/LeaseRevoke", &LeaseRevokeRequest { id: 7 }),
        nth_call(BACKLOG + 4, "KV/Put", &requests::put("last", "")),
    ];
    let mut socket = TcpStream::connect(member.client_address()).await?;
    socket.write_all(&calls.concat()).await?;
    let end = wait::until("the last put is applied", DEADLINE, || async {
        let pairs =
            member.kv().await?.range(requests::get("last")).await?.into_inner().decode_kvs()?;
        ensure!(!pairs.is_empty());
        Ok(pairs[0].mod_revision)
    })
    .await?;
    assert_eq!(end - start, i64::from(BACKLOG) + 3, "the leased key was not put and deleted");
    Ok(())
}
