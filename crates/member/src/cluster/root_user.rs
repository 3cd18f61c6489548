//! Enables auth in a new cluster that was given a root password.
//!
//! A member serves clients only after it has published its client URLs. If it has a root password, it first
//! proposes the equivalents of `user add root`, `user grant-role root root` and `auth enable`. The next step
//! follows from the replicated state alone, so members may race, and any of them can continue after a crash.
//!
//! A cluster is new if no key was ever written and its auth revision counts only those steps. `auth disable`
//! raises the revision further, so authentication stays off once an operator has turned it off.

use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_base::secret::Secret;
use kvd_state::apply;
use kvd_state::auth::{Auth, ROOT_ROLE, ROOT_USER};
use kvd_state::error::{Error, Result};

use crate::admission::ClientId;
use crate::replica::context::MemberContext;
use crate::replica::upstream::UpstreamLink;

/// Pause before retrying a failed step of creating the root user and enabling authentication.
const RETRY: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    AddUser,
    GrantRole,
    Enable,
}

/// Returns true while a configured root password could still turn authentication on. That requires that
/// authentication is off, no migration forwards writes, and this member has not published its client URLs.
pub fn is_pending(member: &MemberContext) -> bool {
    let record = apply::member(&member.store, member.member_id);
    let is_published = matches!(record, Ok(Some(record)) if !record.client_ur_ls.is_empty());
    !is_published && !member.auth.is_enabled() && member.upstream.is_data_ours()
}

/// In a new cluster, creates the root user with `password` and enables authentication. Must finish before the
/// member publishes its client URLs and serves clients.
pub fn set_up<'a>(member: &'a MemberContext, password: &'a Secret) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        while is_pending(member) {
            match take_step(member, password).await {
                Ok(true) => continue,
                Ok(false) => return,
                // Another member has already taken this step.
                Err(Error::Wire(WireError::UserNameAlreadyExists | WireError::UserNameIsEmpty)) => {
                }
                Err(error) => tracing::warn!(
                    %error,
                    "cannot set up the root user; check that a quorum of the members is running"
                ),
            }
            tokio::time::sleep(RETRY).await;
        }
    })
}

/// Proposes the next missing step: add the root user, grant it the root role, or enable authentication.
/// Returns false if nothing is left to do.
async fn take_step(member: &MemberContext, password: &Secret) -> Result<bool> {
    member.read_barrier().await?;
    let Some(step) = next_step(member)? else {
        return Ok(false);
    };
    let request = match step {
        Step::AddUser => {
            let passwords = &member.requests.passwords;
            Request::AuthUserAdd(AuthUserAddRequest {
                name: ROOT_USER.to_owned(),
                hashed_password: passwords
                    .hash(ClientId::default(), password.expose().to_owned())
                    .await?,
                ..AuthUserAddRequest::default()
            })
        }
        Step::GrantRole => Request::AuthUserGrantRole(AuthUserGrantRoleRequest {
            user: ROOT_USER.to_owned(),
            role: ROOT_ROLE.to_owned(),
        }),
        Step::Enable => Request::AuthEnable(AuthEnableRequest {}),
    };
    member.propose(request).await?;
    if step == Step::Enable {
        tracing::info!("authentication is on: the root password was set from ETCD_ROOT_PASSWORD");
    }
    Ok(true)
}

fn next_step(member: &MemberContext) -> Result<Option<Step>> {
    let records = apply::members(&member.store)?;
    let has_served = records.iter().any(|record| !record.client_ur_ls.is_empty());
    let joins_existing = member.config.join.is_some() && has_served;
    if !is_pending(member) || member.store.current_revision() > 1 || joins_existing {
        return Ok(None);
    }
    let view = member.auth.view();
    let roles = view.user(ROOT_USER).map(|root| &root.record().roles[..]);
    Ok(match (view.revision(), roles) {
        (1, None) => Some(Step::AddUser),
        (2, Some([])) => Some(Step::GrantRole),
        (3, Some([role])) if role == ROOT_ROLE => Some(Step::Enable),
        _ => None,
    })
}

/// Warns if auth is disabled although a root password was given.
pub fn warn_if_open(auth: &Auth, upstream: &UpstreamLink) {
    if auth.is_enabled() {
        return;
    }
    if !upstream.is_data_ours() {
        return tracing::warn!(
            "ETCD_ROOT_PASSWORD is ignored with --follow: users come from the source cluster, and this \
             cluster is open to everyone if the source is; see `kvctl auth status`"
        );
    }
    let user = match auth.view().user(ROOT_USER) {
        Some(_) => "kvctl user passwd root",
        None => "kvctl user add root",
    };
    tracing::warn!(
        "authentication is off, so this cluster is open to everyone who reaches it: \
         ETCD_ROOT_PASSWORD applies only to a new cluster. To turn authentication on, run `{user}`, \
         `kvctl user grant-role root root` and `kvctl auth enable`"
    );
}
