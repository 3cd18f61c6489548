//! auth apply: makes a cluster's users, roles, quotas and rate limits match a file.
//!
//! The command reads the file and the [cluster](super::current), and [plans](super::plan) all
//! changes before it makes the first. Each change is a request of its own, so the run is not atomic: after an
//! interruption, the next run plans the rest.

use std::collections::BTreeSet;
use std::path::Path;

use kvd_api::access::KeyRange;
use kvd_base::amounts::counted;
use kvd_client::{Client, Code, RateLimit};
use serde_json::json;

use super::current::{
    CurrentAuthState, can_log_in, fetch_permissions, ineffective_password_failure,
};
use super::file;
use super::model::AuthChange;
use super::plan::{AuthPlan, AuthPlanner};
use crate::args::{AuthApplyArgs, Globals};
use crate::commands::limits::quota::QUOTA_SET_TIMEOUT;
use crate::commands::output::{notify, wants_json};
use crate::commands::session::{Identity, Session, client_cert_common_name};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

pub(super) async fn run(globals: &Globals, args: &AuthApplyArgs, to: &mut Streams<'_>) -> Outcome {
    let json = wants_json(globals)?;
    let [path] = &args.words[..] else {
        return Err(Failure::bad_args("specify one file, or - for standard input"));
    };
    let desired = file::read(Path::new(path), args.prune)?;
    for warning in desired.warnings() {
        notify(to, &format!("warning: {warning}"))?;
    }
    let session = Session::open(globals, to).await?;
    let login = match &session.identity {
        Identity::Anonymous => None,
        Identity::User { name, .. } => Some(name.as_str()),
        Identity::Token(_) => {
            return Err(Failure::bad_args(
                "the first change would invalidate --auth-jwt-token: log in with --user or a certificate",
            ));
        }
    };
    let client = &session.client;
    let current = CurrentAuthState::read(client, &desired).await?;
    let common_name = client_cert_common_name(globals);
    let planner = AuthPlanner {
        desired: &desired,
        current: &current,
        login,
        common_name: common_name.as_deref(),
        prunes: args.prune,
    };
    let AuthPlan { changes, notes } = planner.plan(client).await?;
    let mut warnings = BTreeSet::new();
    for change in &changes {
        if !args.dry_run {
            let warning = apply_change(globals, client, change)
                .await
                .map_err(|it| explain_failed_change(change, it))?;
            if let Some(warning) = warning.filter(|warning| warnings.insert(warning.clone())) {
                notify(to, &format!("warning: {warning}"))?;
            }
        }
        if json {
            writeln!(to.out, "{}", json!({ "change": change.to_string() }))?;
        } else {
            writeln!(to.out, "{change}")?;
        }
        to.out.flush()?;
    }
    for note in &notes {
        notify(to, note)?;
    }
    if changes.is_empty() {
        return notify(to, "no changes");
    }
    let count = counted(changes.len() as u64, "change");
    if args.dry_run {
        return notify(to, &format!("dry run: {count} planned"));
    }
    notify(to, &format!("{count} made"))?;
    if current.is_enabled || desired.enabled == Some(true) {
        verify_passwords(client, &planner, &changes).await?;
    }
    Ok(())
}

/// Adds the failed change, and advice on how to continue, to `failure`.
fn explain_failed_change(change: &AuthChange, mut failure: Failure) -> Failure {
    failure.is_write = true;
    failure.message = format!("cannot {change}: {}", failure.message);
    failure.append_details(
        "After fixing this, run the command again to apply the remaining changes.\n",
    )
}

/// Makes one change. Returns the server's warning about it, if there is one.
async fn apply_change(
    globals: &Globals,
    client: &Client,
    change: &AuthChange,
) -> Result<Option<String>, Failure> {
    match change {
        AuthChange::AddRole(role) => _ = client.role_add(role).await?,
        AuthChange::Grant(role, KeyRange { key, end }, access) => {
            client.role_grant_permission(role, *access, key.clone(), end.clone()).await?;
        }
        AuthChange::Narrow(role, range @ KeyRange { key, end }, access) => {
            client.role_grant_permission(role, *access, key.clone(), end.clone()).await?;
            // A grant should replace the old permission, but etcd may keep both if another of the role's
            // ranges starts at the same key. In that case, revoke the range and grant it again.
            if fetch_permissions(client, role).await?.get(range) != Some(access) {
                client.role_revoke_permission(role, key.clone(), end.clone()).await?;
                client.role_grant_permission(role, *access, key.clone(), end.clone()).await?;
            }
        }
        AuthChange::Revoke(role, KeyRange { key, end }) => {
            client.role_revoke_permission(role, key.clone(), end.clone()).await?;
        }
        AuthChange::DeleteRole(role) => _ = client.role_delete(role).await?,
        AuthChange::AddUser(user, Some(password)) => {
            _ = client.user_add(user, password.expose()).await?
        }
        AuthChange::AddUser(user, None) => _ = client.user_add_without_password(user).await?,
        AuthChange::SetPassword(user, password) => {
            _ = client.user_change_password(user, password.expose()).await?
        }
        AuthChange::GrantRole(user, role) => _ = client.user_grant_role(user, role).await?,
        AuthChange::RevokeRole(user, role) => _ = client.user_revoke_role(user, role).await?,
        AuthChange::DeleteUser(user) => _ = client.user_delete(user).await?,
        AuthChange::SetQuota(quota) => {
            let client = client
                .with_timeout(globals.explicit_command_timeout().unwrap_or(QUOTA_SET_TIMEOUT));
            let warning = client.quota_set(quota.clone()).await?.warning;
            return Ok(Some(warning).filter(|warning| !warning.is_empty()));
        }
        AuthChange::DeleteQuota(prefix) => _ = client.quota_delete(prefix).await?,
        AuthChange::SetLimit { limit, previous } => {
            set_rate_limit(client, limit, previous.as_ref()).await?
        }
        AuthChange::DeleteLimit(limit) => _ = client.rate_limit_delete(limit.clone()).await?,
        AuthChange::Enable => _ = client.auth_enable().await?,
    }
    Ok(None)
}

/// Sets a rate limit, and reverts it if it locks out this kvctl. Only the server knows which address it sees
/// for kvctl, so a test request is the only way to find out.
async fn set_rate_limit(
    client: &Client,
    limit: &RateLimit,
    previous: Option<&RateLimit>,
) -> Outcome {
    client.rate_limit_set(limit.clone()).await?;
    // Test with two requests whether the new limit blocks us. A bytes-per-second limit may admit the first
    // request and reject only the second.
    let probe = async {
        client.member_list(true).await?;
        client.member_list(true).await
    };
    match probe.await {
        Ok(_) => return Ok(()),
        Err(error) if error.code() == Some(Code::ResourceExhausted) => {}
        Err(error) => return Err(error.into()),
    }
    match previous {
        Some(previous) => _ = client.rate_limit_set(previous.clone()).await?,
        None => _ = client.rate_limit_delete(limit.clone()).await?,
    }
    Err(Failure::error(
        "it would lock you out, and was taken back: raise it, or remove it from the file",
    ))
}

/// Verifies each changed password by logging in with it. This is needed because the server accepts a password
/// change, without effect, for a user who was created with `--no-password`.
async fn verify_passwords(
    client: &Client,
    planner: &AuthPlanner<'_>,
    changes: &[AuthChange],
) -> Outcome {
    for change in changes {
        if let AuthChange::SetPassword(user, password) = change
            && !planner.will_have_zero_rate_limit(user)
            && !can_log_in(client, user, password.expose()).await.map_err(|error| {
                Failure::with_context(
                    &format!("cannot test the new password of user {user:?}"),
                    &error,
                )
            })?
        {
            return Err(ineffective_password_failure(user));
        }
    }
    Ok(())
}
