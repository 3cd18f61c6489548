//! The context that a node's handles and tasks share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kvd_base::disk_calls::PendingCall;
use kvd_base::ids::{MemberId, Term};
use kvd_base::log_limit::LogLimit;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use crate::adapter::type_config::TypeConfig;
use crate::election::failover::Failover;
use crate::error::Error;
use crate::limits::Limits;
use crate::log_store::LogStore;
use crate::options::{Options, ProposeFailure};
use crate::planted::Bug;
use crate::proposal::apply::{Applier, Progress};
use crate::proposal::verdicts::Verdicts;
use crate::read::rounds::Rounds;
use crate::status::Status;
use crate::transport::client::link::Lag;
use crate::transport::client::{Peer, Peers};
use crate::transport::contact::Contact;
use crate::transport::fork::Leftovers;

pub(crate) type Raft = openraft::Raft<TypeConfig, Applier>;

/// etcd's base timeout for a request. As in etcd, two election timeouts are added to it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a read index could not be obtained. Concurrent readers share one request and each gets a copy of its
/// result, so this type stands in for [`Error`], which cannot be cloned.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReadFailure {
    NoLeader,
    Timeout,
    Stopped,
}

/// The result of a leadership check: a log index that covers all acknowledged writes, or `None` if the voters
/// did not confirm that this member is the leader.
pub(crate) type Confirmation = Result<Option<u64>, ReadFailure>;

/// The state that a running node's handles and tasks share. Created at the end of startup.
pub(crate) struct NodeContext {
    pub(crate) options: Options,
    /// Timeouts for requests to peers.
    pub(crate) limits: Limits,
    pub(crate) raft: Raft,
    /// The node's published status. The apply task updates the applied index and reports faults. The task in
    /// `watcher.rs` copies most other fields from openraft's metrics.
    pub(crate) status: Arc<watch::Sender<Status>>,
    /// The last applied entry, updated by the apply task.
    pub(crate) progress: Arc<Progress>,
    /// Tracks whether proposed batches were applied or lost. The batcher registers batches, and the apply
    /// task resolves them.
    pub(crate) verdicts: Arc<Verdicts>,
    pub(crate) peers: Arc<Peers>,
    /// Updated by the prober.
    pub(crate) lag: Lag,
    /// When the leader's last message arrived. Updated by the peer service.
    pub(crate) contact: Arc<Contact>,
    /// The term in which this member leads without any acknowledgement from a quorum, and since when.
    pub(crate) unconfirmed_since: Mutex<Option<(Term, Instant)>>,
    /// Wakes the task that starts an early election. The peer service and the prober use it when the leader
    /// may be gone.
    pub(crate) failover: Failover,
    /// True while the disk of the write-ahead log is considered stalled, because its writes take too long.
    pub(crate) stalled: watch::Receiver<bool>,
    /// Progress of the snapshot that is being received, or `None` if there is no transfer. Updated by the
    /// peer service.
    pub(crate) received_percent: Mutex<Option<u32>>,
    /// Throttles repeated warnings, such as those about refused peers.
    pub(crate) refusals: LogLimit,
    pub(crate) log: LogStore,
    /// Set as soon as a peer shows that the log has lost data. `Status::outdated`, which stops the member,
    /// follows once the peers have been told.
    pub(crate) has_lost_data: AtomicBool,
    /// Members of the cluster before a recovery, whose requests this member refuses.
    pub(crate) leftovers: Leftovers,
    /// Lets concurrent readers share one check with the quorum that this member is still the leader.
    pub(crate) confirmations: Rounds<Confirmation>,
    /// A random non-zero number drawn at startup, by which peers notice that this member has restarted.
    pub(crate) process: u64,
    /// The runtime of the node's tasks. Callers may run on a different runtime.
    pub(crate) runtime: Handle,
}

impl NodeContext {
    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the client for calling the member `id`, or `None` if the cluster has no such member.
    pub(crate) fn peer(&self, id: MemberId) -> Option<Arc<Peer>> {
        let receiver = self.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        let node = metrics.membership_config.membership().get_node(&id)?;
        Some(self.peers.get(id, node))
    }

    /// Returns the election timeout of the member `id`, or `None` if it has not reported one.
    pub(crate) fn election_timeout_of(&self, id: MemberId) -> Option<Duration> {
        if id == self.options.member_id {
            return Some(self.options.election);
        }
        self.peer(id)?.election_timeout()
    }

    /// Pauses or resumes heartbeats. Returns true if they were paused before the call.
    pub(crate) fn pause_heartbeats(&self, is_silent: bool) -> bool {
        let config = self.raft().runtime_config();
        let before = !config.is_heartbeat_enabled();
        if before != is_silent {
            config.heartbeat(!is_silent);
        }
        before
    }

    /// Returns true if this member is fit to lead: its disk is not stalled, and its log has lost no entries.
    pub(crate) fn may_lead(&self, status: &Status) -> bool {
        self.has_whole_log(status) && !*self.stalled.borrow() && !self.is_stuck()
    }

    fn has_whole_log(&self, status: &Status) -> bool {
        status.has_whole_log() && !self.has_lost_data.load(Ordering::Relaxed)
    }

    /// Enables or disables campaigning according to this member's current state. The prober calls this on
    /// every tick.
    ///
    /// A member with a stalled disk gives the others a head start of two to three election timeouts. After
    /// that it campaigns too, because a slow leader is better than none.
    pub(crate) fn allow_elections(&self) {
        let head_start = self.options.election * (200 + (self.process % 100) as u32) / 100;
        let defers = *self.stalled.borrow() && self.contact.silence() < head_start;
        let is_ready = !defers && self.log.vote_pause.is_over();
        // Runs under the status lock, so that concurrent callers cannot overwrite a newer decision.
        self.status.send_if_modified(|status| {
            let config = self.raft().runtime_config();
            let may_campaign = is_ready && self.has_whole_log(status);
            // Skip redundant updates, because each one wakes openraft.
            if config.is_elect_enabled() != may_campaign {
                config.elect(may_campaign);
            }
            false
        });
    }

    /// Like openraft's method of this name, which logs an error if its caller has been cancelled.
    pub(crate) async fn with_raft_state<T: Send + 'static>(
        &self,
        read: impl FnOnce(&openraft::RaftState<TypeConfig>) -> T + Send + 'static,
    ) -> Result<T, Fatal<TypeConfig>> {
        let (sender, receiver) = oneshot::channel();
        self.raft.external_request(|state| drop(sender.send(read(state)))).await?;
        receiver.await.map_err(|_| Fatal::Stopped)
    }

    /// Passes the vote request of a leadership transfer to openraft, and bypasses the leader lease. Without
    /// that, openraft rejects all candidates for a while after it has heard from the current leader.
    pub(crate) async fn vote_despite_lease(
        &self,
        mut request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        loop {
            let own_vote = self.with_raft_state(|state| *state.vote_ref()).await?;
            request.leadership_transfer_from = Some(own_vote);
            let reply = self.raft.vote(request.clone()).await?;
            // Return the reply, unless the request was rejected and this member's stored vote has changed
            // since `own_vote` was read. In that case, retry.
            if reply.vote_granted || reply.vote == own_vote {
                return Ok(reply);
            }
        }
    }

    /// Returns how long a request, such as a read index, may take in total.
    pub(crate) fn read_timeout(&self) -> Duration {
        REQUEST_TIMEOUT + 2 * self.options.election
    }

    /// Returns true if the current write to the log is taking too long, or if any disk is hung. This
    /// describes the present moment, whereas `self.stalled` stays true until the log's disk has worked well
    /// for a while.
    pub(crate) fn is_stuck(&self) -> bool {
        let limit = self.options.stall.after;
        !limit.is_zero() && (self.log.busy_for() > limit || self.hung_call().is_some())
    }

    /// Returns a write or sync that has been pending for so long that the disk is considered hung, if any.
    pub(crate) fn hung_call(&self) -> Option<PendingCall> {
        if Bug::OverlookedHang.is_planted() { None } else { self.options.disk_watch.hung() }
    }

    pub(crate) fn proposals_failed(&self, request_ids: &[u64], failure: ProposeFailure) {
        if request_ids.is_empty() {
            return;
        }
        self.options.events.proposals_failed(request_ids.len() as u64);
        (self.options.on_failed)(request_ids, failure);
    }

    /// Returns the error for calls to a stopped node, including the fault that stopped it, if any.
    pub(crate) fn stopped(&self) -> Error {
        Error::Stopped { fault: self.status.borrow().fault.clone() }
    }
}
