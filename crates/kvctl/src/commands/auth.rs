//! auth, user and role commands.
//!
//! Source: etcd `etcdctl/ctlv3/command/{auth,user,role}_command.go`.

mod apply;
mod current;
pub(super) mod denial;
mod file;
mod model;
mod plan;

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_client::{Client, Error, PermissionType, prefix_end};

use super::output::{notify, wildcard_warning};
use super::prompt::{self, exact_args, require_no_args};
use super::{Session, bytes};
use crate::args::{
    AuthCommand, Globals, GrantPermissionArgs, RevokePermissionArgs, RoleCommand, UserAddArgs,
    UserCommand, UserGetArgs, UserPasswdArgs,
};
use crate::failure::{Failure, Outcome};
use crate::print::{Confirmation, Streams};

pub(crate) async fn auth(
    globals: &Globals,
    command: &AuthCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    match command {
        AuthCommand::Apply(args) => apply::run(globals, args, to).await,
        AuthCommand::Enable(args) => {
            let usage_error = "auth enable command does not accept any arguments";
            require_no_args(&args.words, usage_error)?;
            let session = Session::open(globals, to).await?;
            enable_auth(&session.client).await?;
            writeln!(to.out, "Authentication Enabled")?;
            Ok(())
        }
        AuthCommand::Disable(args) => {
            let usage_error = "auth disable command does not accept any arguments";
            require_no_args(&args.words, usage_error)?;
            let session = Session::open(globals, to).await?;
            session.client.auth_disable().await?;
            writeln!(to.out, "Authentication Disabled")?;
            Ok(())
        }
        AuthCommand::Status(args) => {
            let usage_error = "auth status command does not accept any arguments";
            require_no_args(&args.words, usage_error)?;
            let session = Session::open(globals, to).await?;
            let response = session.client.auth_status().await?;
            session.printer.auth_status(to, &response)
        }
    }
}

/// Turns authentication on. If the user `root` exists but lacks the required role `root`, grants that role
/// first.
async fn enable_auth(client: &Client) -> Result<(), Error> {
    loop {
        match client.auth_enable().await {
            Ok(_) => return Ok(()),
            Err(error) if error.wire() == Some(WireError::RootUserDoesNotHaveRootRole) => {
                client.role_add("root").await?;
                client.user_grant_role("root", "root").await?;
            }
            Err(error) => return Err(error),
        }
    }
}

pub(crate) async fn user(
    globals: &Globals,
    command: &UserCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    match command {
        UserCommand::Add(args) => user_add(globals, args, to).await,
        UserCommand::Get(args) => user_get(globals, args, to).await,
        UserCommand::Passwd(args) => user_passwd(globals, args, to).await,
        UserCommand::Delete(args) => {
            let usage_error = "user delete command requires user name as its argument";
            let [name] = exact_args(&args.words, usage_error)?;
            let session = Session::open(globals, to).await?;
            let response = session.client.user_delete(&name).await?;
            let line = format!("User {name} deleted");
            session.printer.confirmation(to, &Confirmation::new(line, response.header))
        }
        UserCommand::List(args) => {
            require_no_args(&args.words, "user list command requires no arguments")?;
            let session = Session::open(globals, to).await?;
            let response = session.client.user_list().await?;
            session.printer.user_list(to, &response)
        }
        UserCommand::GrantRole(args) => {
            let usage_error = "user grant command requires user name and role name as its argument";
            let [name, role] = exact_args(&args.words, usage_error)?;
            let session = Session::open(globals, to).await?;
            let response = session.client.user_grant_role(&name, &role).await?;
            let line = format!("Role {role} is granted to user {name}");
            session.printer.confirmation(to, &Confirmation::new(line, response.header))
        }
        UserCommand::RevokeRole(args) => {
            let usage_error = "user revoke-role requires user name and role name as its argument";
            let [name, role] = exact_args(&args.words, usage_error)?;
            let session = Session::open(globals, to).await?;
            let response = session.client.user_revoke_role(&name, &role).await?;
            let line = format!("Role {role} is revoked from user {name}");
            session.printer.confirmation(to, &Confirmation::new(line, response.header))
        }
    }
}

async fn user_add(globals: &Globals, args: &UserAddArgs, to: &mut Streams<'_>) -> Outcome {
    let usage_error = "user add command requires user name as its argument";
    let [word] = exact_args(&args.words, usage_error)?;
    let (name, password) = if args.no_password {
        (&word[..], None)
    } else if !args.new_user_password.is_empty() {
        (&word[..], Some(args.new_user_password.clone()))
    } else {
        match prompt::split_user_and_password(&word) {
            ("", Some(_)) => return Err(Failure::bad_args("empty user name is not allowed")),
            (name, Some(password)) => (name, Some(password.to_owned())),
            (name, None) if args.interactive => {
                (name, Some(prompt::ask_new_password(name, to).await?))
            }
            (name, None) => (name, Some(prompt::password_from_stdin())),
        }
    };
    let session = Session::open(globals, to).await?;
    let response = match password {
        Some(password) => session.client.user_add(name, &password).await?,
        None => session.client.user_add_without_password(name).await?,
    };
    let line = format!("User {name} created");
    session.printer.confirmation(to, &Confirmation::new(line, response.header))
}

async fn user_get(globals: &Globals, args: &UserGetArgs, to: &mut Streams<'_>) -> Outcome {
    let usage_error = "user get command requires user name as its argument";
    let [name] = exact_args(&args.words, usage_error)?;
    let session = Session::open(globals, to).await?;
    let response = session.client.user_get(&name).await?;
    if !args.detail {
        return session.printer.user_get(to, &name, &response);
    }
    writeln!(to.out, "User: {name}")?;
    for role in &response.roles {
        writeln!(to.out)?;
        let permissions = session.client.role_get(role).await?;
        session.printer.role_get(to, role, &permissions)?;
    }
    Ok(())
}

async fn user_passwd(globals: &Globals, args: &UserPasswdArgs, to: &mut Streams<'_>) -> Outcome {
    let usage_error = "user passwd command requires user name as its argument";
    let [name] = exact_args(&args.words, usage_error)?;
    let password = if args.interactive {
        prompt::ask_new_password(&name, to).await?
    } else {
        prompt::password_from_stdin()
    };
    let session = Session::open(globals, to).await?;
    let response = session.client.user_change_password(&name, &password).await?;
    // Log in to verify the new password, because the server silently ignores the change for a user created
    // with `--no-password`. Differs from etcd: etcdctl reports success in that case.
    match current::can_log_in(&session.client, &name, &password).await {
        Ok(true) => {}
        Ok(false) if password.is_empty() => {
            writeln!(
                to.err,
                "Warning: the password is empty, so the user cannot log in with a password"
            )?;
        }
        Ok(false) => return Err(current::ineffective_password_failure(&name)),
        Err(error) if error.wire() == Some(WireError::AuthenticationIsNotEnabled) => {}
        Err(error) => writeln!(to.err, "Warning: cannot test the new password: {error}")?,
    }
    session.printer.confirmation(to, &Confirmation::new("Password updated", response.header))
}

pub(crate) async fn role(
    globals: &Globals,
    command: &RoleCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    match command {
        RoleCommand::Add(args) => {
            let usage_error = "role add command requires role name as its argument";
            let [name] = exact_args(&args.words, usage_error)?;
            let session = Session::open(globals, to).await?;
            let response = session.client.role_add(&name).await?;
            let line = format!("Role {name} created");
            session.printer.confirmation(to, &Confirmation::new(line, response.header))
        }
        RoleCommand::Delete(args) => {
            let usage_error = "role delete command requires role name as its argument";
            let [name] = exact_args(&args.words, usage_error)?;
            let session = Session::open(globals, to).await?;
            let response = session.client.role_delete(&name).await?;
            let line = format!("Role {name} deleted");
            session.printer.confirmation(to, &Confirmation::new(line, response.header))
        }
        RoleCommand::Get(args) => {
            let usage_error = "role get command requires role name as its argument";
            let [name] = exact_args(&args.words, usage_error)?;
            let session = Session::open(globals, to).await?;
            let response = session.client.role_get(&name).await?;
            session.printer.role_get(to, &name, &response)
        }
        RoleCommand::List(args) => {
            require_no_args(&args.words, "role list command requires no arguments")?;
            let session = Session::open(globals, to).await?;
            let response = session.client.role_list().await?;
            session.printer.role_list(to, &response)
        }
        RoleCommand::GrantPermission(args) => grant_permission(globals, args, to).await,
        RoleCommand::RevokePermission(args) => revoke_permission(globals, args, to).await,
    }
}

async fn grant_permission(
    globals: &Globals,
    args: &GrantPermissionArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let [name, kind, keys @ ..] = &args.words[..] else {
        return Err(missing_grant_args_failure());
    };
    if keys.is_empty() {
        return Err(missing_grant_args_failure());
    }
    let kind_name = kind.to_string_lossy();
    let kind = match kind_name.to_uppercase().as_str() {
        "READ" => PermissionType::Read,
        "WRITE" => PermissionType::Write,
        "READWRITE" => PermissionType::Readwrite,
        _ => {
            return Err(Failure::bad_args(format!("invalid permission type: {kind_name}")));
        }
    };
    let (key, end) = permission_range(keys, args.prefix, args.from_key)?;
    let name = name.to_string_lossy();
    let session = Session::open(globals, to).await?;
    if let Some(warning) = wildcard_warning(&key) {
        notify(to, &format!("warning: {warning}"))?;
    }
    let response = session.client.role_grant_permission(&name, kind, key, end).await?;
    let line = format!("Role {name} updated");
    session.printer.confirmation(to, &Confirmation::new(line, response.header))
}

fn missing_grant_args_failure() -> Failure {
    Failure::bad_args(
        "role grant command requires role name, permission type, and key [endkey] as its argument",
    )
}

async fn revoke_permission(
    globals: &Globals,
    args: &RevokePermissionArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let ([name, keys @ ..], [_, _, ..]) = (&args.words[..], &args.words[..]) else {
        return Err(Failure::bad_args(
            "role revoke-permission command requires role name and key [endkey] as its argument",
        ));
    };
    let (key, end) = permission_range(keys, args.prefix, args.from_key)?;
    let name = name.to_string_lossy();
    let session = Session::open(globals, to).await?;
    let response = session.client.role_revoke_permission(&name, key, end.clone()).await?;
    let key = keys[0].to_string_lossy();
    let what = match &end[..] {
        b"" => format!("key {key}"),
        b"\0" => format!("range [{key}, <open ended>"),
        end => format!("range [{key}, {})", String::from_utf8_lossy(end)),
    };
    let line = format!("Permission of {what} is revoked from role {name}");
    session.printer.confirmation(to, &Confirmation::new(line, response.header))
}

/// Returns the first key and the end of a permission's range. An empty key is replaced with the smallest
/// possible key, because a permission must have one.
fn permission_range(
    keys: &[std::ffi::OsString],
    prefix: bool,
    from_key: bool,
) -> Result<(Bytes, Bytes), Failure> {
    const SMALLEST_KEY: Bytes = Bytes::from_static(b"\0");
    let key = Bytes::from(bytes(&keys[0]));
    let exclusive = "--from-key and --prefix flags are mutually exclusive";
    match (keys.get(1), prefix, from_key) {
        (_, true, true) if key.is_empty() => Err(Failure::bad_args(exclusive)),
        (_, prefix, from_key) if key.is_empty() => {
            let end = if prefix || from_key { SMALLEST_KEY } else { Bytes::new() };
            Ok((SMALLEST_KEY, end))
        }
        (None, true, true) => Err(Failure::bad_args(exclusive)),
        (None, true, false) => Ok((key.clone(), prefix_end(&key))),
        (None, false, true) => Ok((key, SMALLEST_KEY)),
        (None, false, false) => Ok((key, Bytes::new())),
        (Some(_), true, _) => {
            Err(Failure::bad_args("unexpected endkey argument with --prefix flag"))
        }
        (Some(_), false, true) => {
            Err(Failure::bad_args("unexpected endkey argument with --from-key flag"))
        }
        (Some(end), false, false) => Ok((key, bytes(end).into())),
    }
}
