//! Writes the first entry of a new cluster's log, which lists its founding members.

use std::collections::BTreeMap;

use kvd_base::ids::MemberId;
use openraft::errors::{InitializeError, RaftError};

use super::Member;
use crate::adapter::type_config::{EntryPayload, Membership, PeerNode, log_id};
use crate::context::NodeContext;
use crate::error::{Error, Result};
use crate::log_store::LogStore;

/// Rewrites the log's first entry, the initial membership, if it was lost, for example in a power cut during
/// the first start. Without it, openraft would either wait for a leader forever (if it has a stored vote), or
/// campaign with a log that may have lost entries. Rewriting is safe: the entry is identical on all founding
/// members, and is not trusted as the current list of voters; see
/// [`doubt`](crate::election::doubt).
pub(crate) async fn restore_first_entry(
    log: &LogStore,
    bootstrap: Option<&[Member]>,
) -> Result<()> {
    let has_begun = log.voted_term() > 0 || log.doubt().is_some();
    let members = match bootstrap {
        Some(members) if has_begun && log.last().is_none() => members,
        _ => return Ok(()),
    };
    let nodes: BTreeMap<MemberId, PeerNode> = members.iter().map(|m| (m.id, m.node())).collect();
    let membership = Membership::new(vec![nodes.keys().copied().collect()], nodes)
        .map_err(|error| Error::Membership(error.to_string()))?;
    log.write(log_id(0, 0), EntryPayload::Membership(membership))
        .await
        .map_err(|error| Error::io("cannot write the first entry of the log", error))
}

/// Writes the initial membership. Every founding member of a cluster writes the same entry.
pub(crate) async fn initialize(context: &NodeContext, members: &[Member]) -> Result<()> {
    if let Some(learner) = members.iter().find(|member| !member.voter) {
        let what = format!("a new cluster cannot include the learner {:x}", learner.id);
        return Err(Error::Membership(what));
    }
    let nodes: BTreeMap<MemberId, PeerNode> = members.iter().map(|m| (m.id, m.node())).collect();
    match context.raft().initialize(nodes).await {
        // `NotAllowed` means that the log is not empty, so this is a restart.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(RaftError::APIError(error)) => Err(Error::Membership(error.to_string())),
        Err(RaftError::Fatal(fatal)) => Err(Error::Stopped { fault: Some(fatal.to_string()) }),
    }
}
