//! Handles logins and authentication tokens during a migration.
//!
//! A user who logs in here gets a token from the source cluster, which is valid in both clusters. The members
//! *adopt* it: they record its user, and keep accepting it after the cutover. Writes and linearizable reads
//! pass it to the source, which checks its current roles. Callers with a certificate are checked only against
//! the copied roles.

use futures_util::future::BoxFuture;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::TxnRequest;
use kvd_client::{Client, Txn};
use kvd_member::replica::upstream::Routed;
use kvd_state::auth::Caller;
use kvd_state::error::Result;

use crate::Migration;
use crate::copy::users;
use crate::divergence;
use crate::source::{RESPONSE_TIMEOUT, unless_cut_over};

/// Logs in at the source cluster, or returns `Routed::Here` if this cluster must issue the token. A standby
/// always issues tokens itself, so that users can log in when the source is lost.
///
/// Fails with the errors of the source cluster.
pub(crate) async fn log_in(
    migration: &Migration,
    name: &str,
    password: &str,
) -> Result<Routed<String>> {
    let Some(source) = migration.source.as_ref().filter(|source| !source.is_read_only) else {
        return Ok(Routed::Here);
    };
    let is_locked_or_diverged =
        users::is_locked(migration) || divergence::detected(migration).is_some();
    if is_locked_or_diverged || !migration.following.owner().is_source() {
        return Ok(Routed::Here);
    }
    let anonymous_client = source.client.with_timeout(RESPONSE_TIMEOUT).with_token(None);
    let answer = match anonymous_client.authenticate(name, password).await {
        // If the source is unreachable, issue the token locally, so that the operator can log in and force a
        // cutover.
        Err(error) if error.is_temporary() => return Ok(Routed::Here),
        answer => answer,
    };
    users::wait_for_users(migration).await;
    unless_cut_over(migration, answer.map(|answer| answer.token)).await
}

/// Calls `send` with a client that has the credentials of `caller`, or else the account of this cluster.
pub(crate) async fn as_caller<T, F>(
    migration: &Migration,
    account_client: &Client,
    caller: Option<&Caller>,
    send: impl Fn(Client) -> F,
) -> kvd_client::Result<T>
where
    F: Future<Output = kvd_client::Result<T>>,
{
    let token = caller.and_then(|caller| caller.adopted_token.as_deref());
    // Send an anonymous request without a token. The request was admitted while authentication was off, and
    // must not run with the root role of this cluster's account.
    if token.is_some() || caller.is_none() {
        let answer = send(account_client.with_token(token)).await;
        let refusal = answer.as_ref().err().and_then(kvd_client::Error::wire);
        // The source expires a token that it rarely sees, even if the client keeps using it with this
        // cluster. If no user has changed, the token cannot have been revoked, so retry with this cluster's
        // account.
        let has_expired = refusal == Some(WireError::InvalidAuthToken)
            && matches!(users::are_current(migration, account_client).await, Ok(Some(true)));
        if !has_expired {
            return answer;
        }
    }
    send(account_client.clone()).await
}

/// Asks the source cluster whether the caller's token permits these reads, because the copied roles may be
/// stale.
///
/// Fails if the source denies permission or rejects the token.
pub(crate) fn check_reads<'a>(
    migration: &'a Migration,
    caller: Option<&'a Caller>,
    reads: TxnRequest,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let has_token = caller.is_some_and(|caller| caller.adopted_token.is_some());
        if !has_token || !migration.following.owner().is_source() {
            return Ok(());
        }
        let account_client = migration.source()?.client.with_timeout(RESPONSE_TIMEOUT);
        let reads = &reads;
        let answer = as_caller(migration, &account_client, caller, |client| async move {
            client.txn(Txn::from(reads.clone())).await
        })
        .await;
        match answer.as_ref().err().and_then(kvd_client::Error::wire) {
            Some(
                WireError::PermissionDenied
                | WireError::InvalidAuthToken
                | WireError::RevisionOfAuthStoreIsOld,
            ) => unless_cut_over(migration, answer).await.map(drop),
            // If the source is fenced or unreachable, rely on the copied roles.
            _ => Ok(()),
        }
    })
}
