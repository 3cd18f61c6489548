//! The connections to the old cluster, and the notes about its answers.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::select_ok;
use kvd_api::error::{WireError, passed_on};
use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::{Builder, Client, GetOptions};
use kvd_mvcc::Store;
use parking_lot::Mutex;

use crate::config::Config;
use crate::error::{Error, Result};
use crate::limits;
use crate::replica::context::MemberContext;
use crate::state::apply::Following;

/// Time for a member of the old cluster to tell its revision. After it, another one is asked.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// The cluster that this one follows (`--follow`).
#[derive(Clone, Debug)]
pub struct OldCluster {
    /// A client of all its members, for the requests of clients.
    pub(super) client: Client,
    /// A client of each member, with connections of its own. A large copy would delay the requests.
    pub(super) members: Vec<Client>,
    /// Refuses the writes of clients instead of passing them on.
    pub(super) is_read_only: bool,
}

impl OldCluster {
    /// Makes clients with the endpoints and credentials of `builder`. They connect when they are used.
    ///
    /// Errors: an endpoint or a certificate cannot be used.
    pub fn new(builder: Builder, is_read_only: bool) -> kvd_client::Result<OldCluster> {
        // A member without a leader then refuses at once and without effect, so another one can be asked.
        let client = builder
            .require_leader(true)
            .request_timeout(limits::REQUEST_TIMEOUT_BASE)
            .send_bytes_max(usize::MAX)
            .build()?;
        let members = client.endpoints().map(|endpoint| client.only(endpoint));
        Ok(OldCluster {
            members: members.collect::<kvd_client::Result<_>>()?,
            client,
            is_read_only,
        })
    }

    /// Returns the cluster that this member follows.
    ///
    /// Errors: [`WireError::FollowIsMissing`].
    pub(super) fn of(member: &MemberContext) -> Result<&OldCluster> {
        let old = member.config.follow.as_ref();
        old.ok_or_else(|| WireError::FollowIsMissing.into())
    }

    /// Returns the first member that answers with the consent of a majority, and the header of its answer.
    pub(super) async fn nearest_member(&self) -> kvd_client::Result<(&Client, ResponseHeader)> {
        let questions = self.members.iter().map(|client| {
            Box::pin(async move { header_of(client).await.map(|header| (client, header)) })
        });
        Ok(select_ok(questions).await?.0)
    }
}

/// Returns the ID and the current revision of the cluster behind `client`, confirmed by its majority.
async fn header_of(client: &Client) -> kvd_client::Result<ResponseHeader> {
    let answer = client
        .with_timeout(ANSWER_WAIT)
        .get(b"\0", GetOptions::new().keys_only())
        .await?;
    Ok(answer.header.unwrap_or_default())
}

/// Returns the current revision of the cluster behind `client`, confirmed by its majority.
pub(super) async fn revision_of(client: &Client) -> kvd_client::Result<i64> {
    Ok(header_of(client).await?.revision)
}

/// The outcome of a request that may concern the old cluster.
pub(crate) enum Passed<T> {
    /// This cluster must answer.
    Here,
    /// The old cluster has answered.
    Answered(T),
}

/// Drops an answer of the old cluster if this one has taken over since.
pub(super) async fn after<T>(
    member: &MemberContext,
    answer: kvd_client::Result<T>,
) -> Result<Passed<T>> {
    member.read_barrier().await?;
    match member.following.is_active() {
        true => Ok(Passed::Answered(answer.map_err(refusal)?)),
        false => Ok(Passed::Here),
    }
}

/// Returns the error for a client whose request failed at the old cluster.
pub(super) fn refusal(error: kvd_client::Error) -> Error {
    if let Some(wire) = error.wire() {
        return wire.into();
    }
    match error {
        kvd_client::Error::Etcd { code, message } => {
            Error::Peer(Box::new(passed_on(code, message)))
        }
        kvd_client::Error::NoConnection { .. } => WireError::NoLeader.into(),
        // The request may have taken effect.
        kvd_client::Error::DeadlineExceeded | kvd_client::Error::ConnectionLost { .. } => {
            WireError::Timeout.into()
        }
        other => Error::Internal(format!("a request that was passed on: {other}")),
    }
}

/// The notes of this member about the requests that it has passed on.
#[derive(Debug, Default)]
pub(crate) struct PassedOn {
    /// The highest revision in an answer to a write. Later reads and watches must not miss it.
    pub(super) revision: AtomicI64,
    /// Number of writes that changed something.
    pub(super) writes: AtomicU64,
    /// Each write that is under way holds a clone.
    pub(super) under_way: Arc<()>,
    /// Number of reads that have asked for the old cluster's revision.
    pub(super) reads: AtomicU64,
    /// The number of reads that the last answer is good for, and the answer.
    pub(super) last_answer: tokio::sync::Mutex<(u64, i64)>,
    /// The reason why this member, as the leader, cannot copy. Empty while it can.
    pub(super) obstacle: Mutex<String>,
    /// The difference between the two clusters that this member has found. Empty if there is none.
    pub(super) difference: Mutex<String>,
}

impl PassedOn {
    /// Returns the number of passed on writes that changed something.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    /// Returns true if a write would fail if the old cluster stopped now.
    pub(crate) fn awaits_answers(&self) -> bool {
        Arc::strong_count(&self.under_way) > 1
    }

    /// Returns the reason why the copy is wrong or does not go on. It is empty if there is none.
    pub(crate) fn trouble(&self) -> String {
        let difference = self.difference.lock().clone();
        match difference.is_empty() {
            true => self.obstacle.lock().clone(),
            false => difference,
        }
    }
}

/// Checks that `--follow` fits to the data. Logs if it has no effect.
///
/// Errors: [`Error::Config`] if this member has data of its own.
pub(crate) fn check_start(config: &Config, following: &Following, store: &Store) -> Result<()> {
    let state = following.state();
    match (&config.follow, state.phase()) {
        (Some(_), Phase::None) if store.current_revision() > 1 => {
            return Err(Error::Config(
                "--follow: this member has data of its own. A cluster that follows another one begins \
                 with empty data directories; otherwise remove the flag"
                    .to_owned(),
            ));
        }
        (Some(_), Phase::Open) => {
            let revision = state.revision;
            tracing::info!(
                revision,
                "--follow has no effect: this cluster has taken over"
            );
        }
        (None, _) if following.is_active() => tracing::warn!(
            "this cluster follows another one, and this member was started without --follow: it refuses \
             most requests"
        ),
        _ => {}
    }
    Ok(())
}
