//! The sending side of the transport: a [`Peer`] for each member.

mod addresses;
pub(crate) mod link;
pub(super) mod preconnect;
mod processes;

use std::collections::HashMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kvd_api::pb::kvdpeerpb as pb;
use kvd_base::ids::MemberId;
use kvd_base::log_limit::LogLimit;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tonic::{Code, Status};

use self::link::LastProbe;
use self::preconnect::ConnectFailures;
use self::processes::Processes;
use super::append::backlog::Backlog;
use super::channel::{Client, PeerChannel, Route, Target, innermost, with_metadata};
use super::evidence::Evidence;
use super::forwards::Forwards;
use super::hints::PeerAddresses;
use super::identity::{Headers, Identity, add_evidence};
use super::notices::NoticeWanted;
use super::questions::Questions;
use super::resolve::Dialer;
use super::round_trip::RoundTrips;
use super::transfers::Transfers;
use crate::adapter::type_config::{PeerNode, TypeConfig};
use crate::events::Events;
use crate::limits::{Limits, Purpose};
use crate::options::{MemberPredicate, Options};

/// The table of peers, by member ID. A peer is created on first use.
pub(crate) struct Peers {
    pub(crate) identity: Identity,
    pub(crate) limits: Limits,
    dialer: Arc<dyn Dialer>,
    events: Arc<dyn Events>,
    has_started: MemberPredicate,
    transfers: Arc<Transfers>,
    /// Used to mark this member as removed when a peer reports its removal.
    status: Arc<watch::Sender<crate::status::Status>>,
    /// Runtime of all connections, no matter which thread needs them first.
    runtime: Handle,
    by_id: Mutex<HashMap<MemberId, Arc<Peer>>>,
}

impl Peers {
    /// Creates an empty table. Connections are opened later.
    pub(crate) fn new(
        options: &Options,
        status: Arc<watch::Sender<crate::status::Status>>,
    ) -> Peers {
        let &Options { cluster_id, member_id, origin, .. } = options;
        let incarnation = options.incarnation.clone();
        Peers {
            identity: Identity { cluster_id, member_id, origin, incarnation },
            limits: Limits::new(options.heartbeat, options.election),
            dialer: options.dialer.clone(),
            events: options.events.clone(),
            has_started: options.has_started.clone(),
            transfers: Arc::new(Transfers::default()),
            status,
            runtime: Handle::current(),
            by_id: Mutex::default(),
        }
    }

    pub(crate) fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    /// Returns the peer `id`, and creates it if necessary. If its URLs have changed, the next connection uses
    /// the new ones. If the dialer requires new connections ([`Dialer::generation`]), the peer is replaced.
    /// Requests in flight on the old peer's connections can finish.
    pub(crate) fn get(&self, id: MemberId, node: &PeerNode) -> Arc<Peer> {
        let generation = self.dialer.generation();
        let mut by_id = self.by_id.lock();
        let old = by_id.get(&id).cloned();
        if let Some(peer) = &old {
            let mut urls = peer.urls.lock();
            if *urls != node.peer_urls {
                urls.clone_from(&node.peer_urls);
            }
        }
        if let Some(peer) = &old
            && peer.generation == generation
        {
            return peer.clone();
        }
        let _context = self.runtime.enter();
        let peer = Arc::new(Peer::new(id, node, generation, old.as_deref(), self));
        if let Some(old) = old {
            *peer.connected_since.lock() = *old.connected_since.lock();
            peer.processes.lock().clone_from(&old.processes.lock());
            *peer.last_response.lock() = *old.last_response.lock();
            *peer.report.lock() = old.report();
            peer.round_trips.lock().clone_from(&old.round_trips.lock());
        }
        by_id.insert(id, peer.clone());
        peer
    }

    /// Returns the peer that [`Peers::get`] last returned for `id`, or `None` if it is not a member.
    pub(crate) fn current(&self, id: MemberId) -> Option<Arc<Peer>> {
        self.by_id.lock().get(&id).cloned()
    }

    /// Forgets peers that are not members. A caller that holds such a peer can continue to use it.
    pub(crate) fn forget_others(&self, is_member: impl Fn(MemberId) -> bool) {
        self.by_id.lock().retain(|id, peer| {
            let stays = is_member(*id);
            if !stays {
                peer.gone.store(true, Ordering::Relaxed);
                peer.connected(false);
                self.events.peer_gone(*id);
            }
            stays
        });
    }

    /// Records the random process ID in a message from the member `id`. A new ID means that the member has
    /// restarted, so the old connections are dead even if they look open. They are replaced, and the member's
    /// host name is resolved again.
    pub(crate) fn note_process(&self, id: MemberId, process: u64) {
        if let Some(peer) = self.current(id) {
            peer.note_process(process);
        }
    }

    /// Returns the time since which a peer has been reachable.
    pub(crate) fn connected_since(&self, id: MemberId) -> Option<Instant> {
        *self.by_id.lock().get(&id)?.connected_since.lock()
    }

    /// Returns the time since a peer last responded, or `None` if it never has.
    pub(crate) fn silence(&self, id: MemberId) -> Option<Duration> {
        let last_response = *self.by_id.lock().get(&id)?.last_response.lock();
        last_response.map(|time| time.elapsed())
    }

    /// Returns true if any peer refused this member's last probe, for example because it belongs to another
    /// cluster.
    pub(crate) fn any_refuses(&self) -> bool {
        self.by_id
            .lock()
            .values()
            .any(|peer| *peer.probe_error.lock() == Some(Code::FailedPrecondition))
    }

    /// Returns the peers to which calls fail, in ascending order. Peers that only respond late are not
    /// included.
    pub(crate) fn unreachable(&self) -> Vec<MemberId> {
        let by_id = self.by_id.lock();
        let silent = by_id.values().filter(|peer| {
            !peer.is_connected() && peer.probe_error.lock().is_some()
                || peer.failures.is_blocked(Purpose::Append)
                || peer.failures.is_blocked(Purpose::Forward)
        });
        let mut ids = Vec::from_iter(silent.map(|peer| peer.id));
        ids.sort_unstable();
        ids
    }

    pub(crate) fn is_connected(&self, id: MemberId) -> bool {
        self.connected_since(id).is_some()
    }

    /// Returns true if a peer is reachable, and its last response to a probe reported a hung disk.
    pub(crate) fn disk_hangs(&self, id: MemberId) -> bool {
        self.by_id.lock().get(&id).is_some_and(|peer| {
            peer.is_connected() && peer.report.lock().as_ref().is_some_and(|it| it.disk_hangs)
        })
    }

    /// Returns true if a peer is reachable and its disk does not hang.
    pub(crate) fn is_working(&self, id: MemberId) -> bool {
        self.is_connected(id) && !self.disk_hangs(id)
    }

    pub(crate) fn has_responded_since(&self, id: MemberId, then: Instant) -> bool {
        self.current(id).is_some_and(|peer| peer.responded_since(then))
    }

    /// Returns the longest round trip to a reachable peer, or 0 if no peer is reachable.
    pub(crate) fn round_trip(&self) -> Duration {
        let by_id = self.by_id.lock();
        by_id
            .values()
            .filter(|peer| peer.is_connected())
            .filter_map(|peer| peer.round_trip())
            .max()
            .unwrap_or_default()
    }
}

/// Another member, with the connections to it and what this member knows about it.
pub(crate) struct Peer {
    pub(crate) id: MemberId,
    /// Written when the membership changes, and read for every new connection.
    urls: Arc<Mutex<Vec<String>>>,
    addresses: Arc<Mutex<PeerAddresses>>,
    /// The value of [`Dialer::generation`] when this peer was created.
    generation: u64,
    pub(super) metadata: Headers,
    append: PeerChannel,
    control: PeerChannel,
    snapshot: PeerChannel,
    pub(super) forward: PeerChannel,
    events: Arc<dyn Events>,
    pub(super) has_started: MemberPredicate,
    pub(crate) transfers: Arc<Transfers>,
    log_limit: LogLimit,
    status: Arc<watch::Sender<crate::status::Status>>,
    /// The time since which the peer has been reachable, or `None` if its last probe has failed.
    connected_since: Mutex<Option<Instant>>,
    /// Time of the last response to any request.
    last_response: Mutex<Option<Instant>>,
    /// Recent round-trip times, measured by the probes.
    round_trips: Mutex<RoundTrips>,
    last_probe: Mutex<Option<LastProbe>>,
    /// The last two times that a connection stalled although the peer answered probes, the older one first.
    stalls: Mutex<[Option<Instant>; 2]>,
    pub(crate) limits: Limits,
    /// True once the peer has been removed from the cluster. Late responses are then ignored.
    gone: AtomicBool,
    /// The error code of the last completed probe, or `None` if it succeeded.
    probe_error: Mutex<Option<Code>>,
    /// The peer's last response to a probe.
    report: Mutex<Option<pb::ProbeReply>>,
    /// The process IDs seen from this member, used to detect its restarts.
    processes: Mutex<Processes>,
    /// The votes and entries that the peer has acknowledged, used to detect that it has lost data.
    pub(crate) evidence: Arc<Evidence>,
    /// Counts failures to open connections for entries, snapshots or forwarding while the peer responds to
    /// probes.
    pub(crate) failures: Arc<ConnectFailures>,
    /// Append requests that the leader no longer waits for. The peer gets no more data until it has answered
    /// them.
    pub(crate) backlog: Arc<Backlog>,
    /// The stream on which this member, as leader, asks the peer to confirm its leadership.
    pub(crate) questions: Questions,
    /// Forwards this member's proposals and read index requests to the peer, while the peer is the leader.
    pub(crate) forwards: Forwards,
    /// Set when the peer has a write or read that is waiting to learn this leader's commit index.
    pub(crate) notice_wanted: NoticeWanted,
}

impl Peer {
    /// Creates a peer without connections. If it replaces `old`, it keeps what is known about that member:
    /// its addresses, acknowledged data, connection failures and unanswered requests.
    fn new(
        id: MemberId,
        node: &PeerNode,
        generation: u64,
        old: Option<&Peer>,
        peers: &Peers,
    ) -> Peer {
        let urls = old
            .map_or_else(|| Arc::new(Mutex::new(node.peer_urls.clone())), |old| old.urls.clone());
        let addresses = old.map(|old| old.addresses.clone()).unwrap_or_default();
        let target = Target {
            id,
            urls: urls.clone(),
            dialer: peers.dialer.clone(),
            addresses: addresses.clone(),
        };
        let channel = |purpose| PeerChannel::new(purpose, &target, peers.limits);
        let control = channel(Purpose::Control);
        let forward = channel(Purpose::Forward);
        let metadata = peers.identity.headers(id);
        Peer {
            id,
            questions: Questions::new(id, Route::new(&control, &metadata)),
            forwards: Forwards::new(Route::new(&forward, &metadata)),
            metadata,
            append: channel(Purpose::Append),
            control,
            snapshot: channel(Purpose::Snapshot),
            forward,
            events: peers.events.clone(),
            has_started: peers.has_started.clone(),
            transfers: peers.transfers.clone(),
            log_limit: LogLimit::one_a_minute(),
            status: peers.status.clone(),
            connected_since: Mutex::new(None),
            processes: Mutex::default(),
            last_response: Mutex::new(None),
            round_trips: Mutex::default(),
            last_probe: Mutex::default(),
            stalls: Mutex::default(),
            limits: peers.limits,
            gone: AtomicBool::new(false),
            probe_error: Mutex::default(),
            report: Mutex::default(),
            evidence: old.map(|old| old.evidence.clone()).unwrap_or_default(),
            failures: old.map(|old| old.failures.clone()).unwrap_or_default(),
            backlog: old.map(|old| old.backlog.clone()).unwrap_or_default(),
            notice_wanted: NoticeWanted::default(),
            generation,
            addresses,
            urls,
        }
    }

    pub(crate) fn client(&self, purpose: Purpose) -> Client {
        self.channel(purpose).client()
    }

    fn channel(&self, purpose: Purpose) -> &PeerChannel {
        match purpose {
            Purpose::Append => &self.append,
            Purpose::Control => &self.control,
            Purpose::Snapshot => &self.snapshot,
            Purpose::Forward => &self.forward,
        }
    }

    /// Creates a request to this peer, with the metadata that the peer checks.
    pub(crate) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = with_metadata(&self.metadata, message);
        if let Some(evidence) = self.evidence_message() {
            add_evidence(request.metadata_mut(), evidence);
        }
        request
    }

    pub(crate) fn evidence_message(&self) -> Option<pb::Evidence> {
        self.evidence.message((self.has_started)(self.id))
    }

    pub(crate) fn events(&self) -> &dyn Events {
        self.events.as_ref()
    }

    /// Records a failed request, and logs it at most once a minute.
    pub(crate) fn failed(&self, status: &Status) {
        self.events.peer_failed(self.id);
        self.note_if_stalled(status);
        if kvd_api::error::is_peer_removed(status) {
            self.status.send_if_modified(|status| {
                let news = !status.removed;
                status.removed = true;
                news
            });
        }
        if self.log_limit.allows("failed") {
            let urls = self.urls.lock().join(",");
            let error = innermost(status);
            tracing::warn!(peer = format!("{:x}", self.id), urls, error, "cannot reach a member");
        }
    }

    /// Logs that the peer has lost data that it once had on disk. If the report came in an incoming call,
    /// `sender` is the caller's address.
    pub(crate) fn has_lost(&self, what: &str, sender: Option<SocketAddr>) {
        if self.log_limit.allows("lost") {
            let peer = format!("{:x}", self.id);
            tracing::error!(
                peer,
                urls = self.urls.lock().join(","),
                sender = sender.map(tracing::field::display),
                lost = what,
                "a member has lost synced data, for example because its disk was replaced by an older \
                 copy. If the sender's address is not that member's host, a clone is running there: \
                 stop the clone. Otherwise replace the member with `kvctl member replace {peer}`, which \
                 prints the flags for its next start"
            );
        }
    }

    /// Logs that a second process, at the address `sender`, claims to be this peer but has an old copy of its
    /// data.
    pub(crate) fn has_clone(&self, sender: Option<SocketAddr>) {
        if self.log_limit.allows("clone") {
            tracing::error!(
                peer = format!("{:x}", self.id),
                urls = self.urls.lock().join(","),
                sender = sender.map(tracing::field::display),
                "a clone of a member has connected with an older copy of its data. Stop the process at \
                 the sender's address. The real member is responding at its URLs: leave it running"
            );
        }
    }

    /// Records a response, which marks the peer as reachable. Does nothing while the connection that carries
    /// log entries to the peer cannot be opened.
    pub(crate) fn note_response(&self) {
        if self.failures.is_blocked(Purpose::Append) {
            return;
        }
        if self.log_limit.clear("failed") {
            tracing::info!(peer = format!("{:x}", self.id), "a member is reachable again");
        }
        if !self.gone.load(Ordering::Relaxed) {
            *self.last_response.lock() = Some(Instant::now());
            self.connected(true);
        }
    }

    /// Records the random process ID in a message from this peer. A new ID means that the peer has restarted,
    /// so the connections to it are replaced.
    fn note_process(&self, process: u64) {
        if self.processes.lock().has_changed(process) {
            tracing::info!(
                peer = format!("{:x}", self.id),
                "a member was restarted: reconnecting to it"
            );
            self.failures.clear();
            for channel in [&self.control, &self.append, &self.forward, &self.snapshot] {
                channel.disconnect();
            }
        }
    }

    /// Returns true if a restart of the peer was noticed within the last `time`.
    pub(crate) fn has_restarted_within(&self, time: Duration) -> bool {
        let replaced = self.processes.lock().replaced;
        replaced.is_some_and(|replaced| replaced.elapsed() < time)
    }

    /// Returns true if the peer, as leader, appends a forwarded batch only in the term for which it was
    /// proposed. Older versions do not check that.
    pub(crate) fn checks_terms(&self) -> bool {
        self.report.lock().as_ref().is_some_and(|it| it.checks_terms)
    }

    /// Returns false if the peer has reported that its disk is stalled or that its log may have lost entries.
    pub(crate) fn may_lead(&self) -> bool {
        self.report().is_none_or(|it| !it.is_unfit_to_lead)
    }

    /// Returns the peer's election timeout, or `None` if it has not reported one.
    pub(crate) fn election_timeout(&self) -> Option<Duration> {
        self.report()?.election_timeout_ms.map(Duration::from_millis)
    }

    pub(crate) fn report(&self) -> Option<pb::ProbeReply> {
        self.report.lock().clone()
    }

    /// Returns the members that the peer cannot reach, or `None` if it has never responded to a probe.
    pub(crate) fn unreachable_members(&self) -> Option<Vec<MemberId>> {
        Some(self.report()?.unreachable.into_iter().map(MemberId).collect())
    }

    /// Sends one probe, without a timeout. `process` is this member's random process ID, or 0 to omit it.
    pub(crate) async fn probe(&self, process: u64) -> Result<pb::ProbeReply, Status> {
        let request = self.request(pb::ProbeRequest { process, ..pb::ProbeRequest::default() });
        let reply = self.client(Purpose::Control).probe(request).await;
        *self.probe_error.lock() = reply.as_ref().err().map(Status::code);
        self.close_stale_connections(reply.as_ref().err());
        let reply = reply?.into_inner();
        *self.report.lock() = Some(reply.clone());
        Ok(reply)
    }

    /// After a probe, closes connections that may lead to the wrong process. If the probe was refused, closes
    /// the connection that carried it. If the peer has moved, closes the connections to its old address.
    fn close_stale_connections(&self, failure: Option<&Status>) {
        if let Some(status) = failure {
            self.control.disconnect_if_refused(status);
        } else if let Some(moved) = self.addresses.lock().mark_verified() {
            for channel in [&self.append, &self.forward, &self.snapshot] {
                if channel.hints.connected().is_some_and(|it| it != moved) {
                    channel.disconnect();
                }
            }
        }
    }

    /// Returns true if the peer has reported that it supports the protocol `level`. Logs a warning if it has
    /// reported a lower level.
    pub(crate) fn supports(&self, level: u32) -> bool {
        let Some(report) = self.report() else {
            return level == 0;
        };
        // Older releases do not report their protocol level, so infer it. A peer that sets `checks_terms`
        // supports level 3, and any other counts as level 0.
        let theirs = report.protocol_level.unwrap_or(if report.checks_terms { 3 } else { 0 });
        if theirs < level && self.log_limit.allows("level") {
            tracing::warn!(
                peer = format!("{:x}", self.id),
                urls = self.urls.lock().join(","),
                protocol_level = level,
                "a member's version of kvd is too old for the cluster's protocol level, so it gets no \
                 data: update kvd on it"
            );
        }
        theirs >= level
    }

    /// Returns the round-trip time, or `None` before the first response to a probe.
    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.round_trips.lock().shortest()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connected_since.lock().is_some()
    }

    pub(crate) fn responded_since(&self, then: Instant) -> bool {
        self.last_response.lock().is_some_and(|at| at >= then)
    }

    /// Records whether the peer is reachable, and reports a change to the metrics.
    pub(crate) fn connected(&self, is_open: bool) {
        let mut since = self.connected_since.lock();
        match (is_open, since.is_some()) {
            (true, false) => {
                *since = Some(Instant::now());
                self.events.peer_connected(self.id);
            }
            (false, true) => {
                *since = None;
                self.events.peer_disconnected(self.id);
            }
            _ => {}
        }
    }

    /// Awaits `call` with the timeout for small requests, and records whether the peer responded.
    pub(crate) async fn call<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RPCError<TypeConfig>> {
        self.call_within(self.limits.response_timeout(), call).await
    }

    /// Like [`Peer::call`], but with the timeout `limit`.
    pub(crate) async fn call_within<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RPCError<TypeConfig>> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(response)) => {
                self.note_response();
                Ok(response.into_inner())
            }
            Ok(Err(status)) => {
                self.failed(&status);
                Err(unreachable(&status))
            }
            Err(_) => {
                self.events.peer_failed(self.id);
                Err(NetworkError::from_string(format!("no response within {limit:?}")).into())
            }
        }
    }
}

pub(crate) fn unreachable(status: &Status) -> RPCError<TypeConfig> {
    Unreachable::from_string(innermost(status)).into()
}
