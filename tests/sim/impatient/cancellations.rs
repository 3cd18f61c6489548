//! Calls that are cancelled while their member is cut off.

use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::v3lockpb::LockRequest;
use kvd_api::pb::v3lockpb::lock_client::LockClient;
use kvd_tests::requests;
use rand::RngExt;
use tokio::time::sleep;
use tonic::Request;

use super::{ImpatientClient, LONG_TTL, until};
use crate::checks::{self, AGREEMENT, connect};
use crate::damage::Run;
use crate::faults::{Fault, Kind};

const PUTS: usize = 12;
const PATIENCE: Duration = Duration::from_millis(200);
/// Longer than a member keeps a proposal.
const LONG_OUTAGE: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Caller {
    Waits,
    Cancels,
    HasDeadline,
}

/// Cuts a member off. If it is a follower, waits until it has noticed, so that it forwards nothing more.
async fn isolate(run: &mut Run, victim: usize) -> Result<()> {
    Fault::of(Kind::Isolated, victim).begin(&mut run.cluster, &mut run.random, AGREEMENT)?;
    let machine = &run.cluster.machines[victim];
    until("a member that is cut off keeps its leader", async || {
        let leader = machine.status().and_then(|status| status.leader);
        Ok(leader.is_none_or(|leader| Some(leader.0) == machine.id()))
    })
    .await
}

/// Mixes patient and abandoned puts, so that they share batches. A follower holds them unsent, and a leader
/// loses them with its term. Returns the number of acknowledged puts.
pub async fn cancel_unsent_writes(run: &mut Run) -> Result<usize> {
    let victim = run.random.random_range(0..run.ways.len());
    let channel = connect(&run.ways[victim]).await?;
    isolate(run, victim).await?;
    let mut puts = Vec::new();
    for number in 0..PUTS {
        let caller =
            [Caller::Waits, Caller::Cancels, Caller::HasDeadline][run.random.random_range(0..3)];
        let key = format!("cancelled/{number}");
        let mut request = Request::new(requests::put(&key, ""));
        if caller == Caller::HasDeadline {
            request.set_timeout(PATIENCE);
        }
        let mut kv = KvClient::new(channel.clone());
        puts.push((key, caller, tokio::spawn(async move { kv.put(request).await.is_ok() })));
    }
    sleep(PATIENCE).await;
    for (.., put) in puts.iter().filter(|(_, caller, _)| *caller == Caller::Cancels) {
        put.abort();
    }
    sleep(PATIENCE).await;
    let mut others = run.ways.clone();
    others.remove(victim);
    checks::writes_succeed(&others, "beside a member that is cut off").await?;
    run.cluster.heal(&mut run.random)?;
    until("the member does not return", async || {
        Ok(checks::serves(&run.ways[victim]).await.is_ok())
    })
    .await?;

    let mut reader = ImpatientClient::new(run);
    let mut acknowledged = 0;
    for (key, caller, put) in puts {
        let least = i64::from(matches!(put.await, Ok(true)));
        let most = i64::from(caller == Caller::Waits);
        let version = reader.get(key).await?.map_or(0, |pair| pair.version);
        ensure!((least..=most).contains(&version), "a put was applied {version} times: {caller:?}");
        acknowledged += usize::try_from(least)?;
    }
    Ok(acknowledged)
}

/// A waiter hangs up while its member cannot delete the key. Its lease lives on.
pub async fn cancel_waiter_without_quorum(run: &mut Run) -> Result<()> {
    let victim = run.random.random_range(0..run.ways.len());
    let mut client = ImpatientClient::new(run);
    let holder = LockRequest { name: "outage".into(), lease: client.grant(LONG_TTL).await };
    let waiter = LockRequest { lease: client.grant(LONG_TTL).await, ..holder.clone() };
    let key = format!("outage/{:x}", waiter.lease);
    client.insist(holder, async |to, it| LockClient::new(to).lock(it).await).await;
    let mut locks = LockClient::new(connect(&run.ways[victim]).await?);
    let call = tokio::spawn(async move { locks.lock(waiter).await });
    until("the waiter does not join", async || Ok(client.get(key.clone()).await?.is_some()))
        .await?;
    // After this, the waiter's member has applied the key too.
    checks::serves(&run.ways[victim]).await?;
    isolate(run, victim).await?;
    call.abort();
    sleep(LONG_OUTAGE).await;
    run.cluster.heal(&mut run.random)?;
    until("a cancelled waiter stays in the queue", async || {
        Ok(client.get(key.clone()).await?.is_none())
    })
    .await
}
