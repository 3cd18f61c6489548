//! Clients that time out, cancel and retry at any member, as `docs/clients.md` allows.
//!
//! | Module | Checks |
//! |---|---|
//! | [`locks`] | A lock has one holder, which keeps its key. Tokens grow, old ones fail, and queues move. |
//! | [`cancellations`] | A write that was cancelled unsent is never applied. A cancelled waiter leaves. |

mod cancellations;
mod locks;

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_tests::requests;
use kvd_tests::workload::Way;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::checks::{self, connect};
use crate::damage::Run;
use crate::users;

/// A TTL in seconds that outlasts a run, so that no expiry hides a key that was left behind.
const LONG_TTL: i64 = 3600;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Plays a run to its end, and returns its summary.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    if run.random.random_ratio(1, 3) {
        users::enable(connect(&run.ways[0]).await?).await?;
    }
    let grants = locks::contend_through_faults(&mut run).await?;
    let writes = cancellations::cancel_unsent_writes(&mut run).await?;
    cancellations::cancel_waiter_without_quorum(&mut run).await?;
    checks::same_hashes(&run.ways).await?;
    let logs = run.cluster.check_logs()?;
    Ok(format!("{grants} grants, {writes} writes applied beside cancelled ones, {logs}"))
}

/// Sends each attempt to a random member, with a random timeout.
struct ImpatientClient {
    ways: Vec<Way>,
    random: StdRng,
}

impl ImpatientClient {
    fn new(run: &mut Run) -> ImpatientClient {
        ImpatientClient { ways: run.ways.clone(), random: StdRng::from_rng(&mut run.random) }
    }

    /// Draws a time between 2 ms and 2 s, so that calls end in each of their phases.
    fn patience(&mut self) -> Duration {
        Duration::from_millis(2).mul_f64(1000_f64.powf(self.random.random()))
    }

    /// Makes one attempt. Half of the attempts tell the member their deadline.
    async fn attempt<M, R>(
        &mut self,
        message: M,
        call: impl AsyncFnOnce(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> Result<R> {
        let patience = self.patience();
        let mut request = Request::new(message);
        if self.random.random() {
            request.set_timeout(patience);
        }
        let channel = self.ways[self.random.random_range(0..self.ways.len())]().await?;
        Ok(timeout(patience, call(channel, request)).await??.into_inner())
    }

    /// Repeats a call until it succeeds.
    async fn insist<M: Clone, R>(
        &mut self,
        message: M,
        call: impl AsyncFn(Channel, Request<M>) -> Result<Response<R>, Status>,
    ) -> R {
        loop {
            match self.attempt(message.clone(), &call).await {
                Ok(response) => return response,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    async fn grant(&mut self, ttl: i64) -> i64 {
        let grant = LeaseGrantRequest { ttl, id: 0 };
        self.insist(grant, async |to, it| LeaseClient::new(to).lease_grant(it).await).await.id
    }

    async fn revoke(&mut self, id: i64) {
        self.insist(LeaseRevokeRequest { id }, async |to, it| {
            match LeaseClient::new(to).lease_revoke(it).await {
                Err(status) if status.code() != Code::NotFound => Err(status),
                _ => Ok(Response::new(())),
            }
        })
        .await
    }

    async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<KeyValue>> {
        let range =
            self.insist(requests::get(key), async |to, it| KvClient::new(to).range(it).await);
        Ok(range.await.decode_kvs()?.pop())
    }
}

/// Waits until `condition` holds, and fails with `failure` if that takes too long.
async fn until(
    failure: &'static str,
    mut condition: impl AsyncFnMut() -> Result<bool>,
) -> Result<()> {
    let polling = async {
        while !condition().await? {
            sleep(RETRY_PAUSE).await;
        }
        Ok(())
    };
    timeout(2 * checks::AGREEMENT, polling).await.context(failure)?
}
