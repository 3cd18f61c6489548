//! Calls that a client sends without waiting for the earlier ones.

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::requests;
use kvd_tests::wait::{self, DEADLINE};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::hogs::{frame, some_grpc_calls};

const RST_STREAM: u8 = 3;
const CANCEL: [u8; 4] = 8_u32.to_be_bytes();

#[tokio::test(flavor = "multi_thread")]
async fn puts_keep_their_order_after_cancelled_calls() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let mut bytes = some_grpc_calls(2, "KV/Put", &requests::put("other", ""), 0);
    bytes.extend([1, 3].into_iter().flat_map(|stream| frame(RST_STREAM, 0, stream, &CANCEL)));
    for (number, value) in [(3, "older"), (4, "newer")] {
        let calls = |count| some_grpc_calls(count, "KV/Put", &requests::put("key", value), 0);
        bytes.extend(&calls(number)[calls(number - 1).len()..]);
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
