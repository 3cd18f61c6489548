//! The connections to the source cluster.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_api::error::{WireError, with_code};
use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_client::{Builder, Client, GetOptions};
use kvd_member::limits;
use kvd_member::replica::upstream::Routed;
use kvd_state::error::{Error, Result};

use crate::account::Account;
use crate::identity::Identity;
use crate::steps::failed;
use crate::{Migration, replacement};

/// How long a source member has to answer a small request, such as one for its revision.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The cluster that this one follows (`--follow`).
#[derive(Clone, Debug)]
pub struct SourceCluster {
    /// A client for all source members, used to forward requests.
    pub(crate) client: Client,
    /// One client per source member. They have separate connections, so that bulk copying does not delay
    /// forwarded requests.
    pub(crate) members: Vec<Client>,
    /// One client per endpoint, without connection checks. They are used to choose the cluster to follow.
    pub(crate) unverified_clients: Vec<Client>,
    /// One client per endpoint that checks only the cluster ID. They are used to detect [clusters that share
    /// an ID](super::duplicate_ids).
    revision_probes: Arc<[Client]>,
    /// If true, client writes are rejected instead of being forwarded to the source.
    pub(crate) is_read_only: bool,
    /// The user and password with which this cluster logs in to the source, if configured.
    pub(crate) account: Option<Arc<Account>>,
    pub(crate) identity: Arc<Identity>,
}

impl SourceCluster {
    /// Creates the clients for the source cluster from the endpoints and credentials in `builder`. They
    /// connect on first use.
    ///
    /// Fails if an endpoint or a certificate cannot be used.
    pub fn new(
        mut builder: Builder,
        account: Option<Account>,
        is_read_only: bool,
    ) -> kvd_client::Result<SourceCluster> {
        if let Some(account) = &account {
            builder = account.add_credentials(builder);
        }
        // With `require_leader`, a leaderless member rejects a request immediately and without effect, so the
        // request can safely be retried on another member.
        let builder = builder
            .require_leader(true)
            .request_timeout(limits::REQUEST_TIMEOUT_BASE)
            .send_bytes_max(usize::MAX);
        let identity = Arc::<Identity>::default();
        let revision_probes: Arc<[Client]> =
            client_per_endpoint(&identity.install_checks(builder.clone(), None).build()?)?.into();
        let verifying_builder =
            identity.install_checks(builder.clone(), Some(Arc::clone(&revision_probes)));
        let client = verifying_builder.build()?;
        Ok(SourceCluster {
            members: client_per_endpoint(&client)?,
            unverified_clients: client_per_endpoint(&builder.build()?)?,
            revision_probes,
            client,
            is_read_only,
            account: account.map(Arc::new),
            identity,
        })
    }

    /// Returns every client that connects to the source, so that all can be given a new password.
    pub(crate) fn clients(&self) -> impl Iterator<Item = &Client> {
        self.members
            .iter()
            .chain(&self.unverified_clients)
            .chain(&*self.revision_probes)
            .chain([&self.client])
    }

    /// Refuses a request if no endpoint leads to the source cluster, because trying again would not help.
    ///
    /// Fails with [`Error::Refused`], which contains the endpoints.
    pub(crate) fn check_endpoints(&self) -> Result<()> {
        let skipped_endpoints = self.identity.skipped_endpoints();
        if skipped_endpoints.len() < self.members.len() {
            Ok(())
        } else {
            Err(failed(format!(
                "kvd: no endpoint of --follow leads to the source cluster: {}",
                skipped_endpoints.join("; ")
            )))
        }
    }

    /// Returns true if the endpoints lead to other clusters, so that the source may be running elsewhere.
    pub(crate) fn is_misdirected(&self, migration: &Migration) -> bool {
        self.check_endpoints().is_err() || replacement::detected(migration).is_some()
    }

    /// Sends a linearizable read to every source member. Returns the first to succeed, and its response
    /// header.
    ///
    /// If all fail, returns an authentication error if there was one, and otherwise the last error.
    pub(crate) async fn first_responding_member(
        &self,
    ) -> kvd_client::Result<(&Client, ResponseHeader)> {
        let mut requests = FuturesUnordered::new();
        for client in &self.members {
            requests.push(async move { fetch_header(client).await.map(|header| (client, header)) });
        }
        let mut failure = kvd_client::Error::NoEndpoints;
        while let Some(answer) = requests.next().await {
            match answer {
                Ok(answer) => return Ok(answer),
                Err(_) if refuses_account(&failure) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// Returns true if `error` shows that the source cluster is reachable but rejects this cluster's account.
pub(crate) fn refuses_account(error: &kvd_client::Error) -> bool {
    error.is_permission_denied()
        || error.wire() == Some(WireError::AuthFailed)
        || matches!(error, kvd_client::Error::Login(_)) && !error.is_temporary()
}

/// Returns a client for each endpoint of `client`.
fn client_per_endpoint(client: &Client) -> kvd_client::Result<Vec<Client>> {
    client.endpoints().map(|endpoint| client.only(endpoint)).collect()
}

/// Returns the ID and the current revision of the cluster behind `client`, confirmed by its majority.
pub(crate) async fn fetch_header(client: &Client) -> kvd_client::Result<ResponseHeader> {
    let answer =
        client.with_timeout(RESPONSE_TIMEOUT).get(b"\0", GetOptions::new().keys_only()).await?;
    Ok(answer.header.unwrap_or_default())
}

/// Returns the current revision of the cluster behind `client`, confirmed by its majority.
pub(crate) async fn revision_of(client: &Client) -> kvd_client::Result<i64> {
    Ok(fetch_header(client).await?.revision)
}

/// Returns the source's response, or `Routed::Here` if this cluster has taken over meanwhile.
pub(crate) async fn unless_cut_over<T>(
    migration: &Migration,
    answer: kvd_client::Result<T>,
) -> Result<Routed<T>> {
    migration.member.read_barrier().await?;
    if migration.following.owner().is_source() {
        Ok(Routed::Answered(answer.map_err(to_client_error)?))
    } else {
        Ok(Routed::Here)
    }
}

/// Converts an error from the source cluster to the error that this cluster's client receives.
pub(crate) fn to_client_error(error: kvd_client::Error) -> Error {
    if let Some(wire) = error.wire() {
        return wire.into();
    }
    match error {
        kvd_client::Error::Etcd { code, message } => {
            Error::Peer(Box::new(with_code(code, message)))
        }
        kvd_client::Error::NoConnection { .. } => WireError::NoLeader.into(),
        // The request may have taken effect.
        kvd_client::Error::DeadlineExceeded | kvd_client::Error::ConnectionLost { .. } => {
            WireError::Timeout.into()
        }
        other => Error::Internal(format!("a forwarded request failed: {other}")),
    }
}
