//! etcd's election service. The owner of the oldest key in a queue is the leader, and that key's value is
//! what it has proclaimed.
//!
//! Source: etcd `server/etcdserver/api/v3election/election.go`,
//! `client/v3/concurrency/election.go`.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use kvd_api::error::{WireError, internal};
use kvd_api::pb::mvccpb::{self, KeyValue};
use kvd_api::pb::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use kvd_member::admission::budget::Reservation;
use kvd_member::limits::SHORT_RESPONSE_BYTES;
use kvd_mvcc::{Delivery, Event, WatchOptions, WatchStream};
use kvd_state::auth::Held;
use prost::Message;
use tonic::Status;

use super::on_behalf::OnBehalf;
use super::queue::{self, QueuedKey};
use super::waiter::Waiter;
use crate::services::call::Call;
use crate::services::leader_check::{self, LeaderCheck, Replies};
use crate::services::responses::long::Payload;

/// Joins the election's queue, and waits until the caller's key is the oldest.
pub(crate) async fn campaign(
    call: Call,
    request: CampaignRequest,
) -> Result<CampaignResponse, Status> {
    let CampaignRequest { name, lease, value } = request;
    let waiter = Waiter::join(OnBehalf::new(call), name.clone(), lease, Some(value)).await?;
    let header = Some(waiter.header);
    let (entry, _) = waiter.wait().await?.ok_or(WireError::ElectionNotLeader)?;
    let leader = LeaderKey { name, key: entry.key, rev: entry.revision, lease: entry.lease };
    Ok(CampaignResponse { header, leader: Some(leader) })
}

/// Changes the leader's value without a new election. Fails if the leader's key is gone.
pub(crate) async fn proclaim(
    call: Call,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Status> {
    let caller = &OnBehalf::new(call);
    let Some(leader) = request.leader else {
        return Err(WireError::ElectionLeaderMissing.into());
    };
    let entry = QueuedKey {
        lease: caller.session(leader.lease).await?,
        key: leader.key,
        revision: leader.rev,
    };
    let response = queue::write(caller, &entry, request.value).await?;
    if !response.succeeded {
        return Err(WireError::ElectionNotLeader.into());
    }
    Ok(ProclaimResponse { header: response.header })
}

pub(crate) async fn resign(call: Call, request: ResignRequest) -> Result<ResignResponse, Status> {
    let caller = &OnBehalf::new(call);
    let Some(leader) = request.leader else {
        return Err(WireError::ElectionLeaderMissing.into());
    };
    let entry = QueuedKey { key: leader.key, revision: leader.rev, lease: leader.lease };
    let header = queue::leave(caller, &entry).await?.header;
    Ok(ResignResponse { header })
}

pub(crate) async fn leader(call: Call, request: LeaderRequest) -> Result<LeaderResponse, Status> {
    let caller = &OnBehalf::new(call);
    let (header, mut pairs) = caller.range(queue::oldest(&request.name)).await?;
    let Some(kv) = pairs.pop() else {
        return Err(WireError::ElectionNoLeader.into());
    };
    Ok(LeaderResponse { header: Some(header), kv: Some(kv) })
}

/// The state of an Observe stream, which yields each leader of an election and every value that it proclaims.
struct Observation {
    caller: OnBehalf,
    held: Held,
    name: Bytes,
    /// The watch on the leader's key. `None` until the leader is known.
    following: Option<WatchStream>,
    /// Responses that have not been sent. Those from events share their values with all other watchers.
    ready: VecDeque<LeaderResponse>,
    /// The memory for the next response, if it is already reserved.
    reservation: Option<Reservation>,
}

impl Observation {
    /// Waits for the next response. An error ends the stream.
    async fn next(&mut self) -> Result<Payload<LeaderResponse>, Status> {
        loop {
            if let Some(response) = self.ready.pop_front() {
                // Check the permission for each response, because the internal watch does not.
                let (prefix, end) = queue::bounds(&self.name);
                self.held.check(&self.caller.member().auth, &prefix, &end)?;
                self.caller.check_login().await?;
                let length = response.encoded_len();
                if length > SHORT_RESPONSE_BYTES && self.reservation.is_none() {
                    self.reservation = self.caller.reserve_event(length).await;
                }
                return Ok(Payload::Whole(response, self.reservation.take()));
            }
            let Some(watches) = &self.following else {
                self.find_leader().await?;
                continue;
            };
            match next_events(&self.caller, watches).await? {
                Some((revision, events)) => self.follow(revision, &events)?,
                // The next events are not available, so the current leader is read again.
                None => self.following = None,
            }
        }
    }

    /// Reads the leader or waits for one, and starts to watch its key.
    async fn find_leader(&mut self) -> Result<(), Status> {
        let (revision, leader) = self.read_leader().await?;
        let (revision, kv) = match leader {
            Some(kv) => (revision, kv),
            None => match self.first_candidate(revision).await? {
                Some(kv) => (kv.mod_revision, kv),
                None => return Ok(()),
            },
        };
        self.following = Some(watch(&self.caller, kv.key.clone(), Bytes::new(), revision + 1)?);
        self.tell(revision, kv);
        Ok(())
    }

    /// Returns the current revision and the leader, if there is one. Reserves memory for a large value.
    async fn read_leader(&mut self) -> Result<(i64, Option<KeyValue>), Status> {
        let (header, mut pairs) = self.caller.range(queue::oldest(&self.name)).await?;
        let length = pairs.first().map_or(0, KeyValue::encoded_len);
        if length <= SHORT_RESPONSE_BYTES {
            return Ok((header.revision, pairs.pop()));
        }
        // Each observer reads its own copy, so it must not keep the value while it waits for memory.
        drop(pairs);
        let reservation = self.caller.reserve_event(length).await;
        let (header, mut pairs) = self.caller.range(queue::oldest(&self.name)).await?;
        if !pairs.is_empty() {
            self.reservation = reservation;
        }
        Ok((header.revision, pairs.pop()))
    }

    /// Waits for the first candidate after `revision`.
    async fn first_candidate(&self, revision: i64) -> Result<Option<KeyValue>, Status> {
        let (prefix, end) = queue::bounds(&self.name);
        let watches = watch(&self.caller, prefix, end, revision + 1)?;
        loop {
            let Some((_, events)) = next_events(&self.caller, &watches).await? else {
                return Ok(None);
            };
            if let Some(put) = events.iter().find(|event| !event.is_delete()) {
                return pair(put).map(Some);
            }
        }
    }

    fn follow(&mut self, revision: i64, events: &[Arc<Event>]) -> Result<(), Status> {
        for event in events {
            if event.is_delete() {
                self.following = None;
                break;
            }
            self.tell(revision, pair(event)?);
        }
        Ok(())
    }

    fn tell(&mut self, revision: i64, kv: KeyValue) {
        self.ready.push_back(LeaderResponse {
            header: Some(self.caller.member().header(revision)),
            kv: Some(kv),
        });
    }
}

fn watch(
    caller: &OnBehalf,
    key: Bytes,
    range_end: Bytes,
    start_revision: i64,
) -> Result<WatchStream, Status> {
    let mut watches = caller.member().store.watch_stream();
    let options = WatchOptions { key, range_end, start_revision, ..WatchOptions::default() };
    watches.watch(options).map_err(|error| internal(error.to_string()))?;
    Ok(watches)
}

/// Waits for the next events and their revision. Returns `None` if they were compacted or do not fit in
/// memory.
async fn next_events(
    caller: &OnBehalf,
    watches: &WatchStream,
) -> Result<Option<(i64, Arc<[Arc<Event>]>)>, Status> {
    loop {
        let delivery = tokio::select! {
            delivery = watches.next() => delivery,
            () = caller.member().stopped() => None,
        };
        match delivery {
            Some(Delivery::Events { revision, events, .. }) => return Ok(Some((revision, events))),
            Some(Delivery::Compacted { .. } | Delivery::Stored { .. }) => return Ok(None),
            Some(Delivery::Progress { .. }) => {}
            None => return Err(WireError::ServerStopped.into()),
        }
    }
}

fn pair(event: &Event) -> Result<KeyValue, Status> {
    let decoded = mvccpb::Event::decode(event.encoded())
        .map_err(|error| internal(format!("an event cannot be decoded: {error}")))?;
    decoded.kv.ok_or_else(|| internal("a watch event for the election has no key-value pair"))
}

pub(crate) async fn observe(
    call: Call,
    request: LeaderRequest,
) -> Result<Replies<Payload<LeaderResponse>>, Status> {
    let leader = LeaderCheck::wanted(&call);
    let (prefix, end) = queue::bounds(&request.name);
    call.member.authorize(|view| view.read(call.caller.as_ref(), &prefix, &end)).await?;
    let observation = Observation {
        held: Held::new(&call.member.auth, call.caller.clone())?,
        caller: OnBehalf::new(call),
        name: request.name,
        following: None,
        ready: VecDeque::new(),
        reservation: None,
    };
    let responses = stream::unfold(Some(observation), |observation| async move {
        let mut observation = observation?;
        match observation.next().await {
            Ok(response) => Some((Ok(response), Some(observation))),
            Err(error) => Some((Err(error), None)),
        }
    });
    Ok(leader_check::guard(leader, Box::pin(responses)))
}
