//! The context that a node's handles and tasks share.

use std::sync::Arc;
use std::time::Duration;

use kvd_base::disk_calls::PendingCall;
use kvd_base::ids::MemberId;
use kvd_base::log_limit::LogLimit;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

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
use crate::transport::client::{Peer, Peers};
use crate::transport::contact::Contact;

pub(crate) type Raft = openraft::Raft<TypeConfig, Applier>;

/// etcd's time limit for a request, to which two election timeouts are added.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a question to the quorum failed. All that ask get a copy, and [`Error`] cannot be
/// cloned.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Failure {
    NoLeader,
    Timeout,
    Stopped,
}

/// The index up to which all acknowledged writes lie, or `None` if the voters do not confirm that
/// this member leads.
pub(crate) type Confirmation = Result<Option<u64>, Failure>;

/// A running node. Created at the end of the start, and shared by the node's handles and tasks.
pub(crate) struct NodeContext {
    pub(crate) options: Options,
    /// Time limits for peers' answers.
    pub(crate) limits: Limits,
    pub(crate) raft: Raft,
    /// The apply task writes the applied index and faults, the watcher everything else.
    pub(crate) status: Arc<watch::Sender<Status>>,
    /// The apply task writes it.
    pub(crate) progress: Arc<Progress>,
    /// The batcher asks for verdicts, and the apply task gives them.
    pub(crate) verdicts: Arc<Verdicts>,
    pub(crate) peers: Arc<Peers>,
    /// Time of the leader's last message. The peer service writes it.
    pub(crate) contact: Arc<Contact>,
    /// The peer service and the prober wake it.
    pub(crate) failover: Failover,
    /// True while the disk under the log stalls. The log's watchdog writes it.
    pub(crate) stalled: watch::Receiver<bool>,
    /// The part of a snapshot that has arrived, in percent. The peer service writes it.
    pub(crate) received_percent: Mutex<Option<u32>>,
    /// Limits log lines about refused peers.
    pub(crate) refusals: LogLimit,
    pub(crate) log: LogStore,
    /// Rounds that ask a quorum if this member leads.
    pub(crate) confirmations: Rounds<Confirmation>,
    /// A random number that distinguishes this start of the member from others.
    pub(crate) process: u64,
    /// The runtime of the node's tasks. Callers may be on another one.
    pub(crate) runtime: Handle,
}

impl NodeContext {
    pub(crate) fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the member `id`, or `None` if it is not in the membership.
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

    /// Stops or starts the heartbeats. Returns true if they were stopped before.
    pub(crate) fn pause_heartbeats(&self, is_silent: bool) -> bool {
        let config = self.raft().runtime_config();
        let before = !config.is_heartbeat_enabled();
        if before != is_silent {
            config.heartbeat(!is_silent);
        }
        before
    }

    /// Returns true unless the disk of a member with `status` stalls or its log may lack entries.
    pub(crate) fn may_lead(&self, status: &Status) -> bool {
        status.has_whole_log() && !*self.stalled.borrow() && !self.is_stuck()
    }

    /// Lets this member start elections, or stops it. The prober calls this at each tick.
    ///
    /// A member with a slow disk leaves two to three election timeouts to the others. A slow leader is better
    /// than none.
    pub(crate) fn allow_elections(&self) {
        let head_start = self.options.election * (200 + (self.process % 100) as u32) / 100;
        let defers = *self.stalled.borrow() && self.contact.silence() < head_start;
        let is_ready = !defers && self.log.vote_pause.is_over();
        // Under the status's lock, so that the last of two callers decides.
        self.status.send_if_modified(|status| {
            let config = self.raft().runtime_config();
            let may_campaign = is_ready && status.has_whole_log();
            // Setting the switch wakes openraft.
            if config.is_elect_enabled() != may_campaign {
                config.elect(may_campaign);
            }
            false
        });
    }

    /// Answers a vote request as if the current leader had asked for the election.
    pub(crate) async fn vote_despite_lease(
        &self,
        mut request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        loop {
            let own_vote = self.raft.with_raft_state(|state| *state.vote_ref()).await?;
            request.leadership_transfer_from = Some(own_vote);
            let reply = self.raft.vote(request.clone()).await?;
            // Otherwise the leader has changed between the two calls.
            if reply.vote_granted || reply.vote == own_vote {
                return Ok(reply);
            }
        }
    }

    /// Time limit for a read index.
    pub(crate) fn read_timeout(&self) -> Duration {
        REQUEST_TIMEOUT + 2 * self.options.election
    }

    /// Returns true if a write to the log is taking too long at this moment, or any disk hangs. `stalled`
    /// stays true for longer: until the log's disk has worked well for a while.
    pub(crate) fn is_stuck(&self) -> bool {
        let limit = self.options.stall.after;
        !limit.is_zero() && (self.log.busy_for() > limit || self.hung_call().is_some())
    }

    /// See [`Node::hung_call`](crate::Node::hung_call).
    pub(crate) fn hung_call(&self) -> Option<PendingCall> {
        let call = self.options.disk_watch.hung();
        call.filter(|_| !Bug::OverlookedHang.is_planted())
    }

    pub(crate) fn proposals_failed(&self, request_ids: &[u64], failure: ProposeFailure) {
        if request_ids.is_empty() {
            return;
        }
        self.options.events.proposals_failed(request_ids.len() as u64);
        (self.options.on_failed)(request_ids, failure);
    }

    /// The error for calls after the node has stopped, with the fault that stopped it.
    pub(crate) fn stopped(&self) -> Error {
        Error::Stopped { fault: self.status.borrow().fault.clone() }
    }
}
