//! Explains `etcdserver: permission denied`: asks the cluster what the user may access.
//!
//! Both kvd and etcd show a user their own roles and the permissions of those roles, and nothing else.

use std::ffi::OsString;

use kvd_api::access::{Grants, KeyRange};
use kvd_api::error::WireError;
use kvd_api::pb::authpb::permission::Type;
use kvd_base::go::quote::quote;
use kvd_client::{Client, Error};

use super::model::ROOT_NAME;
use crate::args::{Command, Globals, HistoryArgs, RevertArgs};
use crate::commands::bytes;
use crate::commands::session::{Identity, Session, client_cert_common_name};

/// Returns the explanation to print with the error. It is empty if the cluster does not respond in time, or
/// if the command also uses another cluster, which may be the one that refused.
pub(crate) async fn explain_denial(globals: &Globals, command: &Command) -> String {
    if matches!(command, Command::MakeMirror(_) | Command::Mirror(_) | Command::Follow(_)) {
        return String::new();
    }
    let Some((client, identity)) = Session::client_for_diagnosis(globals) else {
        return String::new();
    };
    let user = match identity {
        Identity::User { name, .. } => name.clone(),
        Identity::Anonymous if globals.cert.is_some() => {
            client_cert_common_name(globals).unwrap_or_default()
        }
        Identity::Anonymous | Identity::Token(_) => return String::new(),
    };
    if user.is_empty() {
        return "The certificate has no common name, so it identifies no user: pass --user NAME.\n"
            .to_owned();
    }
    match tokio::time::timeout(globals.command_timeout, read_grants(&client, &user)).await {
        Ok(Ok(Some(grants))) => {
            format!(
                "{}{}.\n",
                describe_required_permission(command),
                grants.explain(required_access(command), &requested_ranges(command))
            )
        }
        Ok(Err(error)) if is_unknown_user(&error) => format!(
            "No user is named {user:?}: ask an administrator to add that user, or pass --user NAME.\n"
        ),
        // Ignore a failure here, because the command already has an error to report.
        Ok(Ok(None) | Err(_)) | Err(_) => String::new(),
    }
}

/// Reads the permissions of `user`. Returns `None` for an administrator, whose permissions cannot be the
/// cause of a refusal.
async fn read_grants(client: &Client, user: &str) -> Result<Option<Grants>, Error> {
    let roles = client.user_get(user).await?.roles;
    if roles.iter().any(|role| role == ROOT_NAME) {
        return Ok(None);
    }
    let mut permissions = Vec::new();
    for role in roles {
        match client.role_get(&role).await {
            Ok(response) => permissions.extend(response.perm),
            // Skip a role that was revoked or deleted after the user's roles were listed.
            Err(error) if error.wire() == Some(WireError::PermissionDenied) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Some(Grants::new(user, permissions)))
}

/// Returns true if a request for the caller's own user failed because that user does not exist. kvd reports
/// this as `PermissionDenied`, and etcd as `UserNameNotFound`.
fn is_unknown_user(error: &Error) -> bool {
    matches!(error.wire(), Some(WireError::PermissionDenied | WireError::UserNameNotFound))
}

/// Returns a line with the permission that a command needs, if its arguments do not make that obvious.
fn describe_required_permission(command: &Command) -> String {
    match command {
        Command::Lock(_) | Command::Elect(_) => match requested_ranges(command).first() {
            Some(range) => format!("This command uses the keys under {}.\n", quote(&range.key)),
            None => String::new(),
        },
        Command::History(HistoryArgs { words, .. }) | Command::Revert(RevertArgs { words, .. })
            if words.is_empty() =>
        {
            "Without a prefix, this command reads every key: add a prefix that you may read.\n"
                .to_owned()
        }
        Command::Lease(_) => {
            "This command requires access to all keys that are attached to a lease.\n".to_owned()
        }
        Command::Put(args) if args.lease != "0" => {
            "--lease also requires write access to all keys that are attached to the lease.\n"
                .to_owned()
        }
        Command::Alarm(_)
        | Command::Auth(_)
        | Command::Backup(_)
        | Command::Compaction(_)
        | Command::Defrag(_)
        | Command::Downgrade(_)
        | Command::Endpoint(_)
        | Command::Limit(_)
        | Command::Member(_)
        | Command::MoveLeader(_)
        | Command::Quota(_)
        | Command::Role(_)
        | Command::Snapshot(_)
        | Command::Upgrade(_)
        | Command::User(_) => "This command requires the role root.\n".to_owned(),
        _ => String::new(),
    }
}

/// Returns the kind of access that a command needs to the keys that it names.
fn required_access(command: &Command) -> Type {
    match command {
        Command::Get(_)
        | Command::Watch(_)
        | Command::History(_)
        | Command::Diff(_)
        | Command::Export(_)
        | Command::Find(_)
        | Command::Tree(_) => Type::Read,
        Command::Elect(args) if args.listen => Type::Read,
        Command::Put(args) if !args.prev_kv => Type::Write,
        Command::Del(args) if !args.prev_kv => Type::Write,
        _ => Type::Readwrite,
    }
}

/// Returns the keys and prefixes that the command line names.
fn requested_ranges(command: &Command) -> Vec<KeyRange> {
    let (words, is_prefix): (Option<&[OsString]>, bool) = match command {
        Command::Get(args) if args.keys.len() == 1 && !args.from_key => {
            (Some(&args.keys), args.prefix)
        }
        Command::Del(args) if args.keys.len() == 1 && !args.from_key => {
            (Some(&args.keys), args.prefix)
        }
        Command::Watch(args) if args.keys.len() == 1 => (Some(&args.keys), args.prefix),
        Command::Put(args) => (args.words.get(..1), false),
        Command::Edit(args) => (Some(&args.words), false),
        Command::History(args) => (Some(&args.words), false),
        Command::Cp(args) | Command::Mv(args) => (Some(&args.words), false),
        Command::Diff(args) => (Some(&args.words), true),
        Command::Export(args) => (Some(&args.words), true),
        Command::Find(args) => (args.words.get(1..), true),
        Command::Revert(args) => (Some(&args.words), true),
        Command::Tree(args) => (Some(&args.words), true),
        Command::Apply(args) => return vec![KeyRange::prefix(args.prefix())],
        Command::Lock(args) => return lock_key_ranges(&args.words),
        Command::Elect(args) => return lock_key_ranges(&args.words),
        _ => (None, false),
    };
    let range: fn(Vec<u8>) -> KeyRange =
        if is_prefix { KeyRange::prefix } else { KeyRange::single };
    words.unwrap_or_default().iter().map(bytes).map(range).collect()
}

/// Returns the key prefix `NAME/` that a lock or election uses, where `NAME` is the first argument.
fn lock_key_ranges(words: &[OsString]) -> Vec<KeyRange> {
    Vec::from_iter(words.first().map(|name| KeyRange::prefix([&bytes(name)[..], b"/"].concat())))
}
