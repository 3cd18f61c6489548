//! Tokens while this cluster follows another one.
//!
//! A user who logs in here gets a token of the old cluster, valid in both. The members *adopt* it: they
//! note its user, and accept it after the take-over, too. Writes and linearizable reads carry it to the old
//! cluster, which decides by its present roles. Callers with a certificate have only the copied roles.

use futures_util::future::BoxFuture;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use kvd_client::{Client, Txn};

use super::old_cluster::{ANSWER_WAIT, OldCluster, Passed, after};
use super::users;
use crate::error::Result;
use crate::replica::context::MemberContext;
use crate::state::auth::Caller;

/// Returns a token of the old cluster, or `None` if this cluster makes the tokens. A read-only copy does,
/// because its users must be able to log in when the old cluster is lost.
///
/// Errors: those of the old cluster.
pub(crate) async fn log_in(
    member: &MemberContext,
    name: &str,
    password: &str,
) -> Result<Option<String>> {
    let Some(old) = member
        .config
        .follow
        .as_ref()
        .filter(|old| !old.is_read_only)
    else {
        return Ok(None);
    };
    // Users come at the end of the copy. Until then, `follow status` needs no token.
    if !member.following.is_active() || member.following.check_whole().is_err() {
        return Ok(None);
    }
    let anonymous = old.client.with_timeout(ANSWER_WAIT).with_token(None);
    let answer = match anonymous.authenticate(name, password).await {
        // The operator must be able to take over from a cluster that is lost.
        Err(error) if error.is_temporary() => return Ok(None),
        answer => answer,
    };
    users::wait_for_users(member).await;
    Ok(match after(member, answer).await? {
        Passed::Answered(answer) => Some(answer.token),
        Passed::Here => None,
    })
}

/// Calls `send` with a client that has the credentials of `caller`, or else the account of this cluster.
pub(super) async fn as_caller<T, F>(
    member: &MemberContext,
    account: &Client,
    caller: Option<&Caller>,
    send: impl Fn(Client) -> F,
) -> kvd_client::Result<T>
where
    F: Future<Output = kvd_client::Result<T>>,
{
    let token = caller.and_then(|caller| caller.adopted_token.as_deref());
    if token.is_some() || !member.auth.is_enabled() {
        let answer = send(account.with_token(token)).await;
        let refusal = answer.as_ref().err().and_then(kvd_client::Error::wire);
        // A token that is used mostly here expires there. If no user has changed, it was not revoked.
        let has_expired = refusal == Some(WireError::InvalidAuthToken)
            && matches!(users::are_current(member, account).await, Ok(Some(true)));
        if !has_expired {
            return answer;
        }
    }
    send(account.clone()).await
}

/// As [`check_reads`] for one range, which the old cluster does not read: it checks the permissions for both
/// branches of a transaction.
pub(crate) fn check_range<'a>(
    member: &'a MemberContext,
    caller: Option<&'a Caller>,
    range: &RangeRequest,
) -> BoxFuture<'a, Result<()>> {
    let request = Some(Op::RequestRange(range.clone()));
    let reads = TxnRequest {
        failure: vec![RequestOp { request }],
        ..TxnRequest::default()
    };
    check_reads(member, caller, reads)
}

/// Refuses reads that the old cluster refuses for the caller's token. The copied roles may be older.
///
/// Errors: those of the old cluster about users and roles.
pub(crate) fn check_reads<'a>(
    member: &'a MemberContext,
    caller: Option<&'a Caller>,
    reads: TxnRequest,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        if caller.is_none_or(|caller| caller.adopted_token.is_none()) {
            return Ok(());
        }
        let account = OldCluster::of(member)?.client.with_timeout(ANSWER_WAIT);
        let reads = &reads;
        let answer = as_caller(member, &account, caller, |client| async move {
            client.txn(Txn::from(reads.clone())).await
        })
        .await;
        match answer.as_ref().err().and_then(kvd_client::Error::wire) {
            Some(
                WireError::PermissionDenied
                | WireError::InvalidAuthToken
                | WireError::RevisionOfAuthStoreIsOld,
            ) => after(member, answer).await.map(drop),
            // The copied roles decide if the old cluster is fenced or silent.
            _ => Ok(()),
        }
    })
}
