//! Compares the users and roles of both clusters. It reads snapshots, because no RPC returns password hashes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::Write as _;

use kvd_api::pb::authpb::{Role, User};
use kvd_base::go::quote::quote;
use kvd_bbolt::Reader;
use prost::Message;

use super::side::{At as _, Side, Step, Stop, fail};
use crate::commands::silence::notify;

/// Whether users with different password hashes count as different.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Passwords {
    Compare,
    Ignore,
}

/// The settings of a cluster in a comparable form, by a description such as `user "ann"`.
type Settings = BTreeMap<String, Vec<Vec<u8>>>;

/// Fails with the names of everything that differs.
pub(super) async fn compare(kvd: &Side, etcd: &Side, passwords: Passwords) -> Step {
    if is_empty(kvd).await? && is_empty(etcd).await? {
        return Ok(());
    }
    notify("Comparing users and roles, from a snapshot of each cluster.");
    let ours = read(&download(kvd).await?, passwords)?;
    let theirs = read(&download(etcd).await?, passwords)?;
    let names: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
    let mut differences = String::new();
    for name in names {
        let difference = match (ours.get(name), theirs.get(name)) {
            (Some(one), Some(other)) if one == other => continue,
            (Some(_), Some(_)) => "differs",
            // The missing user is reported.
            _ if name.starts_with(PASSWORD) => continue,
            (Some(_), None) => "is missing in etcd",
            (None, _) => "exists only in etcd",
        };
        differences += &format!("  {name} {difference}\n");
    }
    if differences.is_empty() {
        return Ok(());
    }
    Err(fail(
        "users or roles differ between kvd and etcd",
        &format!(
            "{differences}Make the same changes in etcd, or restore it again from a new snapshot. A password \
             that you set on both clusters has two different hashes: to accept that, add --ignore-passwords."
        ),
    ))
}

const PASSWORD: &str = "the password of user";

async fn is_empty(side: &Side) -> Step<bool> {
    let users = side.client.user_list().await.at(side)?.users;
    let roles = side.client.role_list().await.at(side)?.roles;
    Ok(users.is_empty() && roles.is_empty())
}

/// Saves a snapshot to a file without a name, which disappears with the reader.
async fn download(side: &Side) -> Step<Reader> {
    let mut file = tempfile::tempfile().map_err(unreadable)?;
    let member = side.current_member().await?;
    let mut snapshot = member.snapshot().await.at(side)?;
    while let Some(piece) = snapshot.next().await.at(side)? {
        file.write_all(&piece).map_err(unreadable)?;
    }
    Reader::open(file).map_err(unreadable)
}

fn read(file: &Reader, passwords: Passwords) -> Step<Settings> {
    let mut settings = Settings::new();
    let enabled = file.get(b"auth", b"authEnabled").map_err(unreadable)?;
    let is_enabled = enabled.is_some_and(|value| value[..] == [1]);
    let name = "whether authentication is on".to_owned();
    settings.insert(name, vec![vec![is_enabled.into()]]);
    for user in records::<User>(file, b"authUsers")? {
        let name = quote(&user.name);
        if passwords == Passwords::Compare {
            settings.insert(format!("{PASSWORD} {name}"), vec![user.password.to_vec()]);
        }
        let roles = user.roles.into_iter().map(String::into_bytes);
        settings.insert(format!("user {name}"), roles.collect());
    }
    for role in records::<Role>(file, b"authRoles")? {
        let permissions = role.key_permission.iter().map(Message::encode_to_vec);
        settings.insert(format!("role {}", quote(&role.name)), permissions.collect());
    }
    settings.values_mut().for_each(|values| values.sort());
    Ok(settings)
}

fn records<T: Message + Default>(file: &Reader, bucket: &[u8]) -> Step<Vec<T>> {
    let mut records = Vec::new();
    if let Some(mut cursor) = file.bucket(bucket).map_err(unreadable)? {
        while let Some((_, record)) = cursor.next_pair().map_err(unreadable)? {
            records.push(T::decode(record).map_err(unreadable)?);
        }
    }
    Ok(records)
}

fn unreadable(error: impl Display) -> Stop {
    fail(
        format!("cannot read the users from a snapshot: {error}"),
        "Set TMPDIR to a directory with room for one snapshot, and try again.",
    )
}
