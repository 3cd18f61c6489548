//! Contenders for locks and elections, through the server's services and through `kvd-client`.
//!
//! All four kinds name their keys alike, so they can share a queue. Each queue has only two contenders,
//! because a lock must often be free for a retry to overtake its first attempt.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::{RequestOp, request_op};
use kvd_api::pb::v3electionpb::election_client::ElectionClient;
use kvd_api::pb::v3electionpb::{CampaignRequest, LeaderKey, ResignRequest};
use kvd_api::pb::v3lockpb::lock_client::LockClient;
use kvd_api::pb::v3lockpb::{LockRequest, UnlockRequest};
use kvd_client::{Client, Session};
use kvd_tests::requests;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{ImpatientClient, LONG_TTL, RETRY_PAUSE, until};
use crate::clients::CLIENTS;
use crate::damage::Run;
use crate::dialer::SimDialer;
use crate::faults::{Fault, Kind};

/// The TTL in seconds of a contender that dies instead of releasing its lock.
const SHORT_TTL: i64 = 2;
const ATTEMPTS_MAX: usize = 6;

#[derive(Clone, Copy, PartialEq)]
enum Service {
    Lock,
    Election,
}

/// The contenders' record of one lock or election.
#[derive(Default)]
struct Queue {
    name: Bytes,
    /// The earliest expiry of the holder's lease. `None` from the moment that the holder begins to release.
    held_until: Cell<Option<Instant>>,
    last_token: Cell<i64>,
    /// The key and the token of the last holder that has begun its work.
    last_worker: Cell<Option<(Bytes, i64)>>,
}

struct Contender<'a> {
    client: ImpatientClient,
    queue: &'a Queue,
    service: Service,
    /// The earliest expiry of the current lease.
    expiry: Instant,
    grants: &'a Cell<usize>,
}

/// Returns the number of grants.
pub async fn contend_through_faults(run: &mut Run) -> Result<usize> {
    let queues = ["a", "b", "c"].map(|name| Queue { name: name.into(), ..Queue::default() });
    let grants: [Cell<usize>; 6] = Default::default();
    let library = SimDialer::start(CLIENTS, &run.cluster.world.net)?
        .client(&run.cluster.places())
        .request_timeout(Duration::from_secs(1))
        .build()?;
    let contenders = try_join_all(grants.iter().enumerate().map(|(number, grants)| {
        let contender = Contender {
            client: ImpatientClient::new(run),
            queue: &queues[number % queues.len()],
            service: [Service::Lock, Service::Election][number % 2],
            expiry: Instant::now(),
            grants,
        };
        if number < 2 {
            contender.use_library(&library).boxed_local()
        } else {
            contender.use_service().boxed_local()
        }
    }));
    let faults = async {
        suffer_faults(run).await?;
        let before = grants.clone();
        until("a queue does not move after the faults", async || {
            Ok(grants.iter().zip(&before).all(|(now, before)| now > before))
        })
        .await
    };
    tokio::select! {
        result = contenders => drop(result?),
        result = faults => result?,
    }
    Ok(grants.iter().map(Cell::get).sum())
}

async fn suffer_faults(run: &mut Run) -> Result<()> {
    for round in 0..4 {
        let leader = run.cluster.leader();
        let victim = run.random.random_range(0..run.ways.len());
        let delays = [Kind::Deaf, Kind::Mute, Kind::Resets, Kind::SlowNetwork];
        let fault = match round {
            0 => Fault::of(Kind::Pause, leader.context("a write has succeeded")?),
            1 => Fault::of(*delays.choose(&mut run.random).context("a kind")?, victim),
            _ => Fault::draw(&mut run.random, run.ways.len(), leader),
        };
        sleep(Duration::from_secs(1)).await;
        let duration = Duration::from_millis(run.random.random_range(500..4000));
        eprintln!("{fault:?} for {duration:?}");
        fault.begin(&mut run.cluster, &mut run.random, duration)?;
        sleep(duration).await;
        run.cluster.heal(&mut run.random)?;
        run.all_agree().await?;
    }
    Ok(())
}

impl Contender<'_> {
    async fn new_lease(&mut self, ttl: i64) -> i64 {
        self.expiry = Instant::now() + Duration::from_secs(ttl.unsigned_abs());
        self.client.grant(ttl).await
    }

    /// Returns only if a check fails.
    async fn use_service(mut self) -> Result<()> {
        loop {
            if self.client.random.random_ratio(1, 10) {
                let lease = self.new_lease(SHORT_TTL).await;
                if let Ok(result) = timeout_at(self.expiry, self.acquire_and_hold(lease)).await {
                    result?;
                }
                continue;
            }
            let lease = self.new_lease(LONG_TTL).await;
            while let Some(leader) = self.acquire_and_hold(lease).await? {
                self.queue.held_until.set(None);
                if self.release(leader).await.is_err() {
                    break;
                }
                sleep(RETRY_PAUSE + self.client.patience()).await;
            }
            self.client.revoke(lease).await;
        }
    }

    /// Returns `None` if the contender has given up.
    async fn acquire_and_hold(&mut self, lease: i64) -> Result<Option<LeaderKey>> {
        for _ in 0..ATTEMPTS_MAX {
            let Ok(leader) = self.acquire(lease).await else {
                continue;
            };
            self.begin_holding(leader.rev)?;
            if self.client.random.random()
                && let Ok(again) = self.acquire(lease).await
            {
                ensure!(again == leader, "the holder {leader:?} was granted {again:?}");
            }
            self.work(&leader.key, leader.rev).await?;
            return Ok(Some(leader));
        }
        Ok(None)
    }

    async fn acquire(&mut self, lease: i64) -> Result<LeaderKey> {
        let name = self.queue.name.clone();
        if self.service == Service::Lock {
            let request = LockRequest { name: name.clone(), lease };
            let lock = self
                .client
                .attempt(request, async |to, it| LockClient::new(to).lock(it).await)
                .await?;
            return Ok(LeaderKey { name, key: lock.key, rev: lock.fencing_token, lease });
        }
        let value = if self.client.random.random_ratio(1, 4) { "other" } else { "usual" };
        let request = CampaignRequest { name, lease, value: value.into() };
        let campaign =
            self.client.attempt(request, async |to, it| ElectionClient::new(to).campaign(it).await);
        campaign.await?.leader.context("a leader")
    }

    async fn release(&mut self, leader: LeaderKey) -> Result<()> {
        if self.service == Service::Lock {
            let request = UnlockRequest { key: leader.key };
            self.client
                .attempt(request, async |to, it| LockClient::new(to).unlock(it).await)
                .await?;
        } else {
            let request = ResignRequest { leader: Some(leader) };
            self.client
                .attempt(request, async |to, it| ElectionClient::new(to).resign(it).await)
                .await?;
        }
        Ok(())
    }

    /// Returns only if a check fails. `kvd-client` cleans up after itself, so one session serves throughout.
    async fn use_library(mut self, library: &Client) -> Result<()> {
        let session = Session::with_lease(library, self.new_lease(LONG_TTL).await, LONG_TTL);
        let name = &self.queue.name;
        loop {
            let patience = self.client.patience();
            if self.service == Service::Lock {
                if let Ok(Ok(guard)) = timeout(patience, session.lock(name)).await {
                    self.hold(guard.key(), guard.fencing_token()).await?;
                }
            } else if let Ok(Ok(guard)) = timeout(patience, session.campaign(name, "value")).await {
                self.hold(guard.key(), guard.fencing_token()).await?;
            }
            sleep(RETRY_PAUSE + self.client.patience()).await;
        }
    }

    async fn hold(&mut self, key: &Bytes, token: i64) -> Result<()> {
        self.begin_holding(token)?;
        self.work(key, token).await?;
        self.queue.held_until.set(None);
        Ok(())
    }

    fn begin_holding(&self, token: i64) -> Result<()> {
        let Queue { name, held_until, last_token, .. } = self.queue;
        let previous = last_token.replace(token);
        if held_until.replace(Some(self.expiry)).is_some_and(|expiry| expiry > Instant::now()) {
            bail!("{name:?} has two holders, with the tokens {previous} and {token}");
        }
        ensure!(token > previous, "{name:?} has the token {token} after {previous}");
        self.grants.update(|grants| grants + 1);
        Ok(())
    }

    /// Acts as a former holder that has not noticed its loss, and writes or only compares with its token.
    async fn use_outdated_token(&mut self, key: Bytes, token: i64) -> Result<()> {
        let mut txn = requests::if_created_at(key, token);
        if self.client.random.random() {
            let put = request_op::Request::RequestPut(requests::put("fenced", "value"));
            txn.success.push(RequestOp { request: Some(put) });
        }
        let response =
            self.client.insist(txn, async |to, it| KvClient::new(to).txn(it).await).await;
        ensure!(!response.succeeded, "the outdated token {token} is accepted");
        Ok(())
    }

    async fn work(&mut self, key: &Bytes, token: i64) -> Result<()> {
        if let Some((key, token)) = self.queue.last_worker.replace(Some((key.clone(), token))) {
            self.use_outdated_token(key, token).await?;
        }
        sleep(self.client.patience()).await;
        let revision = self.client.get(key.clone()).await?.map(|pair| pair.create_revision);
        ensure!(
            revision == Some(token),
            "the holder of the token {token} has lost its key {key:?}"
        );
        Ok(())
    }
}
