//! Checks that leases never end early, and end within twice their time to live.
//!
//! A lease may not end before its time to live has passed since the client last *asked* for it. It
//! must have ended when twice that time has passed since the last *answer* or the end of the last
//! fault, because a new leader gives every lease its whole time again.
//!
//! Both limits allow for the [`Timers`]: the leader measures leases with its own clock, and a new leader adds
//! its election timeout.
//!
//! Some leases are revoked. The answer contains the revision at which the key was deleted.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest,
};
use kvd_tests::requests;
use kvd_tests::workload::Way;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::history::{History, Response};
use crate::net::lock;
use crate::timers::Timers;
use crate::watchers::Goal;

const ANSWER: Duration = Duration::from_secs(3);
/// One lease in this many is revoked.
const REVOKED: u32 = 3;

/// The time since which machines and network have had no fault, and the timers that apply even then.
#[derive(Default)]
pub struct Calm {
    since: Mutex<Option<Instant>>,
    timers: Timers,
}

impl Calm {
    pub fn new(timers: &Timers) -> Calm {
        Calm { since: Mutex::default(), timers: timers.clone() }
    }

    /// Reports whether there is no fault.
    pub fn is_calm(&self) -> bool {
        lock(&self.since).is_some()
    }

    /// Returns the time since which there has been no fault, or the current time during a fault.
    pub fn since(&self) -> Instant {
        lock(&self.since).unwrap_or_else(Instant::now)
    }

    /// Notes the beginning or the end of a fault.
    pub fn set(&self, is_calm: bool) {
        *lock(&self.since) = is_calm.then(Instant::now);
    }
}

/// A client that holds one lease after another.
pub struct Holder {
    number: usize,
    ways: Vec<Way>,
    random: StdRng,
    history: Arc<History>,
    calm: Arc<Calm>,
}

/// The leases that a client saw end.
#[derive(Default)]
pub struct EndedLeases {
    /// Leases that ended in time.
    pub in_time: usize,
    /// The revision of each revocation, and the key of its lease.
    pub revoked: Vec<(i64, Bytes)>,
}

/// A lease that the client keeps alive.
struct Held {
    id: i64,
    key: Bytes,
    ttl: Duration,
    sent_at: Instant,
    answered_at: Instant,
}

impl Holder {
    pub fn new(
        number: usize,
        ways: &[Way],
        seed: u64,
        history: &Arc<History>,
        calm: &Arc<Calm>,
    ) -> Holder {
        Holder {
            number,
            ways: ways.to_vec(),
            random: StdRng::seed_from_u64(seed),
            history: Arc::clone(history),
            calm: Arc::clone(calm),
        }
    }

    /// Holds leases until clients must stop.
    ///
    /// Errors: a lease that ended too early or too late.
    pub async fn run(mut self, goal: Arc<Goal>) -> Result<EndedLeases> {
        let mut ended = EndedLeases::default();
        for turn in 0.. {
            if goal.is_over() {
                break;
            }
            // Each attempt has its own key: a put that timed out may attach its key to the older lease later.
            let key = Bytes::from(format!("lease/{}/{turn}", self.number));
            let Some(held) = self.grant(&key).await else {
                continue;
            };
            let renewals = self.random.random_range(0..3);
            let held = self.renew(held, renewals).await;
            if self.random.random_ratio(1, REVOKED) {
                // Without an answer, the lease may or may not be revoked.
                if let Some(revision) = self.revoke(held.id).await {
                    ended.revoked.push((revision, key));
                }
                continue;
            }
            if !self.outlives(&held, &goal).await? {
                return Ok(ended);
            }
            ended.in_time += 1;
        }
        Ok(ended)
    }

    /// Revokes a lease and returns the revision of the answer. Writes at the same time, so that the
    /// store may have a later revision when the answer is made.
    async fn revoke(&mut self, id: i64) -> Option<i64> {
        let channel = self.channel().await?;
        let mut leases = LeaseClient::new(channel.clone());
        let mut kv = KvClient::new(channel);
        let put = PutRequest {
            key: Bytes::from(format!("lease/{}", self.number)),
            ..PutRequest::default()
        };
        let both =
            async { tokio::join!(leases.lease_revoke(LeaseRevokeRequest { id }), kv.put(put)) };
        let (revoked, _) = timeout(ANSWER, both).await.ok()?;
        Some(revoked.ok()?.into_inner().header?.revision)
    }

    async fn channel(&mut self) -> Option<Channel> {
        let member = self.random.random_range(0..self.ways.len());
        let connected = timeout(ANSWER, self.ways[member]()).await;
        if let Ok(Ok(channel)) = connected {
            return Some(channel);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        None
    }

    /// Grants a lease with a key. If the client gets no answer, the lease ends by itself.
    async fn grant(&mut self, key: &Bytes) -> Option<Held> {
        let channel = self.channel().await?;
        let ttl = self.random.random_range(2..7);
        let sent_at = Instant::now();
        let request = LeaseGrantRequest { ttl, id: 0 };
        let mut client = LeaseClient::new(channel.clone());
        let granted = timeout(ANSWER, client.lease_grant(request)).await.ok()?.ok()?.into_inner();
        let answered_at = Instant::now();
        let put = PutRequest { key: key.clone(), lease: granted.id, ..PutRequest::default() };
        self.history.call(&channel, Request::RequestPut(put), ANSWER).await?;
        Some(Held {
            id: granted.id,
            key: key.clone(),
            ttl: Duration::from_secs(u64::try_from(granted.ttl).ok()?),
            sent_at,
            answered_at,
        })
    }

    async fn renew(&mut self, mut held: Held, times: u32) -> Held {
        for _ in 0..times {
            tokio::time::sleep(held.ttl.mul_f64(self.random.random_range(0.2..0.6))).await;
            let Some(channel) = self.channel().await else {
                continue;
            };
            let sent_at = Instant::now();
            let request = tokio_stream::once(LeaseKeepAliveRequest { id: held.id });
            let mut client = LeaseClient::new(channel);
            let renewed = timeout(ANSWER, async {
                let mut answers = client.lease_keep_alive(request).await?.into_inner();
                answers.message().await
            });
            match renewed.await {
                Ok(Ok(Some(answer))) if answer.ttl > 0 => {
                    (held.sent_at, held.answered_at) = (sent_at, Instant::now());
                }
                // The server may have renewed it.
                _ => held.answered_at = Instant::now(),
            }
        }
        held
    }

    /// Waits until the key is deleted. Returns false if clients must stop before.
    async fn outlives(&mut self, held: &Held, goal: &Goal) -> Result<bool> {
        loop {
            let longest = self.calm.timers.longest(2 * held.ttl + self.calm.timers.arbiter_delay());
            let latest = held.answered_at.max(self.calm.since()) + longest;
            let before = Instant::now();
            match self.is_there(held.key.clone()).await {
                Some(false) => {
                    let lived = held.sent_at.elapsed();
                    ensure!(
                        lived >= self.calm.timers.shortest(held.ttl),
                        "lease {:x} of {:?} ended after {lived:?}",
                        held.id,
                        held.ttl
                    );
                    return Ok(true);
                }
                Some(true) => ensure!(
                    before <= latest || !self.calm.is_calm(),
                    "lease {:x} of {:?} is there {:?} after its last renewal",
                    held.id,
                    held.ttl,
                    held.answered_at.elapsed()
                ),
                None => {}
            }
            if goal.is_over() {
                return Ok(false);
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    async fn is_there(&mut self, key: Bytes) -> Option<bool> {
        let channel = self.channel().await?;
        let get = Request::RequestRange(requests::get(key));
        let response = self.history.call(&channel, get, ANSWER).await?;
        Some(matches!(response, Response::Range { count: 1, .. }))
    }
}
