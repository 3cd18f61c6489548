//! The connections to the source cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use kvd_api::error::{WireError, passed_on};
use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_api::secret::Secret;
use kvd_client::{Builder, Client, GetOptions};
use parking_lot::Mutex;

use super::Migration;
use crate::error::{Error, Result};
use crate::limits;
use crate::replica::upstream::Routed;

/// Time for a member of the source cluster to tell its revision. After it, another one is asked.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// The cluster that this one follows (`--follow`).
#[derive(Clone, Debug)]
pub struct SourceCluster {
    /// A client of all its members, for the requests of clients.
    pub(super) client: Client,
    /// A client of each member, with connections of its own. A large copy would delay the requests.
    pub(super) members: Vec<Client>,
    /// Refuses the writes of clients instead of forwarding them.
    pub(super) is_read_only: bool,
    /// The account with a password, if there is one.
    account: Option<Arc<Account>>,
}

/// A user of the source cluster, whose password is in a file.
#[derive(Debug)]
pub struct Account {
    user: Secret,
    password_file: PathBuf,
    /// The password that the clients have.
    password: Mutex<Secret>,
}

impl Account {
    /// Reads the password.
    ///
    /// Errors: the file cannot be read.
    pub fn read(user: Secret, password_file: PathBuf) -> io::Result<Account> {
        let password = Mutex::new(read_password(&password_file)?);
        Ok(Account {
            user,
            password_file,
            password,
        })
    }
}

fn read_password(file: &Path) -> io::Result<Secret> {
    let text = kvd_api::text_file::read(file)?;
    Ok(Secret::new(text.trim_end_matches(['\r', '\n'])))
}

impl SourceCluster {
    /// Makes clients with the endpoints and credentials of `builder`. They connect when they are used.
    ///
    /// Errors: an endpoint or a certificate cannot be used.
    pub fn new(
        mut builder: Builder,
        account: Option<Account>,
        is_read_only: bool,
    ) -> kvd_client::Result<SourceCluster> {
        if let Some(account) = &account {
            builder = builder.user(account.user.expose(), account.password.lock().expose());
        }
        // A member without a leader then refuses at once and without effect, so another one can be asked.
        let client = builder
            .require_leader(true)
            .request_timeout(limits::REQUEST_TIMEOUT_BASE)
            .send_bytes_max(usize::MAX)
            .build()?;
        let members = client.endpoints().map(|endpoint| client.only(endpoint));
        Ok(SourceCluster {
            members: members.collect::<kvd_client::Result<_>>()?,
            client,
            is_read_only,
            account: account.map(Arc::new),
        })
    }

    /// Gives the clients the password in the account's file, if that has changed.
    pub(super) fn reload_password(&self) -> io::Result<()> {
        let Some(account) = &self.account else {
            return Ok(());
        };
        let new = read_password(&account.password_file)?;
        let mut password = account.password.lock();
        if new.expose() != password.expose() {
            tracing::info!("--follow-password-file has changed: using the new password");
            for client in self.members.iter().chain([&self.client]) {
                client.set_user(account.user.expose(), new.expose());
            }
            *password = new;
        }
        Ok(())
    }

    /// Returns true if the source cluster says that this cluster is not root there.
    pub(super) async fn refuses_account(&self) -> bool {
        let refusal = self.client.user_list().await.err();
        matches!(
            refusal.and_then(|error| error.wire()),
            Some(WireError::AuthFailed | WireError::PermissionDenied | WireError::UserNameIsEmpty)
        )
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
pub(super) async fn header_of(client: &Client) -> kvd_client::Result<ResponseHeader> {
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

/// Drops an answer of the source cluster if this one has taken over since.
pub(super) async fn unless_cut_over<T>(
    migration: &Migration,
    answer: kvd_client::Result<T>,
) -> Result<Routed<T>> {
    migration.member.read_barrier().await?;
    match migration.following.owner().is_source() {
        true => Ok(Routed::Answered(answer.map_err(refusal)?)),
        false => Ok(Routed::Here),
    }
}

/// Returns the error for a client whose request failed at the source cluster.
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
