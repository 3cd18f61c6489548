//! The connections to the source cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_api::error::{WireError, passed_on};
use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_client::{Builder, Client, GetOptions};
use kvd_member::limits;
use kvd_member::replica::upstream::Routed;
use kvd_state::error::{Error, Result};

use crate::Migration;
use crate::account::Account;
use crate::identity::Identity;
use crate::steps::failed;

/// Time for a member of the source cluster to tell its revision. After it, another one is asked.
pub(crate) const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// The cluster that this one follows (`--follow`).
#[derive(Clone, Debug)]
pub struct SourceCluster {
    /// A client of all its members, for the requests of clients.
    pub(crate) client: Client,
    /// A client of each member, with connections of its own. A large copy would delay the requests.
    pub(crate) members: Vec<Client>,
    /// A client of each endpoint that does not verify its connections. They choose the cluster to follow.
    pub(crate) unverified: Vec<Client>,
    /// A client of each endpoint that verifies only the cluster's ID. They find [twins](super::twins).
    witnesses: Arc<[Client]>,
    /// Refuses the writes of clients instead of forwarding them.
    pub(crate) is_read_only: bool,
    /// The account with a password, if there is one.
    pub(crate) account: Option<Arc<Account>>,
    pub(crate) identity: Arc<Identity>,
}

impl SourceCluster {
    /// Makes clients with the endpoints and credentials of `builder`. They connect when they are used.
    ///
    /// Fails if an endpoint or a certificate cannot be used.
    pub fn new(
        mut builder: Builder,
        account: Option<Account>,
        is_read_only: bool,
    ) -> kvd_client::Result<SourceCluster> {
        if let Some(account) = &account {
            builder = account.log_in(builder);
        }
        // A member without a leader then refuses at once and without effect, so another one can be asked.
        let builder = builder
            .require_leader(true)
            .request_timeout(limits::REQUEST_TIMEOUT_BASE)
            .send_bytes_max(usize::MAX);
        let identity = Arc::<Identity>::default();
        let witnesses: Arc<[Client]> =
            one_by_one(&identity.guard(builder.clone(), None).build()?)?.into();
        let guarded = identity.guard(builder.clone(), Some(Arc::clone(&witnesses)));
        let client = guarded.build()?;
        Ok(SourceCluster {
            members: one_by_one(&client)?,
            unverified: one_by_one(&builder.build()?)?,
            witnesses,
            client,
            is_read_only,
            account: account.map(Arc::new),
            identity,
        })
    }

    /// Returns all clients.
    pub(crate) fn clients(&self) -> impl Iterator<Item = &Client> {
        self.members.iter().chain(&self.unverified).chain(&*self.witnesses).chain([&self.client])
    }

    /// Refuses a request if no endpoint leads to the source cluster, because trying again would not help.
    ///
    /// Fails with [`Error::Refused`], which contains the endpoints.
    pub(crate) fn check_endpoints(&self) -> Result<()> {
        let skipped = self.identity.skipped_endpoints();
        if skipped.len() < self.members.len() {
            Ok(())
        } else {
            Err(failed(format!(
                "kvd: no endpoint of --follow leads to the source cluster: {}",
                skipped.join("; ")
            )))
        }
    }

    /// Returns the first member that answers with the consent of a majority, and the header of its response.
    ///
    /// Fails with the refusal of this cluster's account if a member has sent one, or else the last failure.
    pub(crate) async fn nearest_member(&self) -> kvd_client::Result<(&Client, ResponseHeader)> {
        let mut questions = FuturesUnordered::new();
        for client in &self.members {
            questions.push(async move { header_of(client).await.map(|header| (client, header)) });
        }
        let mut failure = kvd_client::Error::NoEndpoints;
        while let Some(answer) = questions.next().await {
            match answer {
                Ok(answer) => return Ok(answer),
                Err(_) if refuses_account(&failure) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// Returns true if the source cluster runs, but refuses this cluster's account.
pub(crate) fn refuses_account(error: &kvd_client::Error) -> bool {
    error.is_permission_denied()
        || error.wire() == Some(WireError::AuthFailed)
        || matches!(error, kvd_client::Error::Login(_)) && !error.is_temporary()
}

/// Returns a client for each endpoint of `client`.
fn one_by_one(client: &Client) -> kvd_client::Result<Vec<Client>> {
    client.endpoints().map(|endpoint| client.only(endpoint)).collect()
}

/// Returns the ID and the current revision of the cluster behind `client`, confirmed by its majority.
pub(crate) async fn header_of(client: &Client) -> kvd_client::Result<ResponseHeader> {
    let answer = client.with_timeout(ANSWER_WAIT).get(b"\0", GetOptions::new().keys_only()).await?;
    Ok(answer.header.unwrap_or_default())
}

/// Returns the current revision of the cluster behind `client`, confirmed by its majority.
pub(crate) async fn revision_of(client: &Client) -> kvd_client::Result<i64> {
    Ok(header_of(client).await?.revision)
}

/// Drops a response of the source cluster if this one has taken over since.
pub(crate) async fn unless_cut_over<T>(
    migration: &Migration,
    answer: kvd_client::Result<T>,
) -> Result<Routed<T>> {
    migration.member.read_barrier().await?;
    if migration.following.owner().is_source() {
        Ok(Routed::Answered(answer.map_err(refusal)?))
    } else {
        Ok(Routed::Here)
    }
}

/// Returns the error for a client whose request failed at the source cluster.
pub(crate) fn refusal(error: kvd_client::Error) -> Error {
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
        other => Error::Internal(format!("a forwarded request failed: {other}")),
    }
}
