//! Chooses all of openraft's type parameters in one place. None of them is visible outside this crate.

use std::fmt;

use kvd_base::ids::MemberId;
use openraft::RaftTypeConfig;
use openraft::impls::leader_id_std;
use openraft::raft::responder::Responder;
use openraft::vote::RaftLeaderId;

use crate::adapter::runtime::Runtime;
use crate::proposal::commands::Commands;

/// The types that kvd plugs into openraft. They allow one leader per term, as in the Raft thesis and in etcd,
/// and make each entry a batch of commands. Terms and log indexes are plain numbers inside this crate, and
/// `Term` and `LogIndex` outside it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = Commands;
    type R = ();
    type NodeId = MemberId;
    type Node = PeerNode;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<MemberId, PeerNode>;
    type Payload = EntryPayload;
    type Entry = Entry;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = Callback<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type LeaderId = leader_id_std::LeaderId<u64, MemberId>;
pub(crate) type CommittedLeaderId = <LeaderId as RaftLeaderId>::Committed;
pub(crate) type LogId = openraft::LogId<CommittedLeaderId>;
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type EntryPayload = openraft::EntryPayload<Commands, Membership>;
pub(crate) type Entry = openraft::Entry<CommittedLeaderId, EntryPayload>;
pub(crate) type Membership = openraft::Membership<MemberId, PeerNode>;
pub(crate) type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::from(term), index)
}

/// A member's entry in Raft's membership configuration, apart from its ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PeerNode {
    pub(crate) name: String,
    /// The member's peer URLs, as configured. Host names are resolved again for every connection.
    pub(crate) peer_urls: Vec<String>,
    /// True for a learner, which votes only after an explicit promotion. A member that is neither a learner
    /// nor a voter gets its vote automatically once it has caught up (`membership/promoter.rs`).
    pub(crate) learner: bool,
}

impl fmt::Display for PeerNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.peer_urls.join(","))
    }
}

type OnCommit = Box<dyn FnOnce() + Send>;
type OnComplete<T> = Box<dyn FnOnce(T) + Send>;

/// Reports the result of a proposal by running callbacks on openraft's own tasks, which saves a channel and a
/// task wake-up. When openraft stops, it drops the callbacks without calling them, so the values that they
/// capture must handle being dropped.
pub(crate) struct Callback<T> {
    on_commit: Option<OnCommit>,
    on_complete: OnComplete<T>,
}

impl<T> Callback<T> {
    /// Runs `call` once this member has applied the entry, or the proposal has failed.
    pub(crate) fn on_complete(call: impl FnOnce(T) + Send + 'static) -> Callback<T> {
        Callback { on_commit: None, on_complete: Box::new(call) }
    }

    /// Also runs `call` as soon as a quorum has stored the entry, before it is applied.
    pub(crate) fn with_on_commit(mut self, call: impl FnOnce() + Send + 'static) -> Callback<T> {
        self.on_commit = Some(Box::new(call));
        self
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for Callback<T> {
    fn on_commit(&mut self, _log_id: LogId) {
        if let Some(call) = self.on_commit.take() {
            call();
        }
    }

    fn on_complete(self, result: T) {
        (self.on_complete)(result);
    }
}
