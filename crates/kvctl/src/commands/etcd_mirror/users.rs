//! Compares the users and roles of kvd and etcd. They are read from snapshots, because no RPC returns
//! password hashes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::Write as _;

use kvd_api::pb::authpb::{Role, User};
use kvd_base::go::quote::quote;
use kvd_bbolt::Reader;
use prost::Message;

use super::cluster::{Cluster, ClusterResultExt as _, MirrorError, MirrorResult, fatal_error};
use crate::commands::outage::notify;

/// Whether users with different password hashes count as different.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PasswordComparisonMode {
    Compare,
    Ignore,
}

/// A cluster's authentication settings in comparable form, keyed by a description such as `user "ann"`.
type AuthSettings = BTreeMap<String, Vec<Vec<u8>>>;

/// Compares the users and roles of kvd and etcd. If they differ, fails with a list of the differences.
pub(super) async fn compare_users_and_roles(
    kvd: &Cluster,
    etcd: &Cluster,
    passwords: PasswordComparisonMode,
) -> MirrorResult {
    if has_no_users_or_roles(kvd).await? && has_no_users_or_roles(etcd).await? {
        return Ok(());
    }
    notify("Comparing users and roles, from a snapshot of each cluster.");
    let kvd_settings = read_auth_settings(&download_snapshot(kvd).await?, passwords)?;
    let etcd_settings = read_auth_settings(&download_snapshot(etcd).await?, passwords)?;
    let names: BTreeSet<&String> = kvd_settings.keys().chain(etcd_settings.keys()).collect();
    let mut differences = String::new();
    for name in names {
        let difference = match (kvd_settings.get(name), etcd_settings.get(name)) {
            (Some(one), Some(other)) if one == other => continue,
            (Some(_), Some(_)) => "differs",
            // A password that exists in only one cluster means that its user does too. The user is reported,
            // so skip the password.
            _ if name.starts_with(PASSWORD_DESCRIPTION_PREFIX) => continue,
            (Some(_), None) => "is missing in etcd",
            (None, _) => "exists only in etcd",
        };
        differences += &format!("  {name} {difference}\n");
    }
    if differences.is_empty() {
        return Ok(());
    }
    Err(fatal_error(
        "users or roles differ between kvd and etcd",
        &format!(
            "{differences}Make the same changes in etcd, or restore it again from a new snapshot. A password \
             that you set on both clusters has two different hashes: to accept that, add --ignore-passwords."
        ),
    ))
}

const PASSWORD_DESCRIPTION_PREFIX: &str = "the password of user";

async fn has_no_users_or_roles(cluster: &Cluster) -> MirrorResult<bool> {
    let users = cluster.client.user_list().await.map_cluster_err(cluster)?.users;
    let roles = cluster.client.role_list().await.map_cluster_err(cluster)?.roles;
    Ok(users.is_empty() && roles.is_empty())
}

/// Saves a snapshot to an anonymous temporary file, which is deleted when the returned reader is dropped.
async fn download_snapshot(cluster: &Cluster) -> MirrorResult<Reader> {
    let mut file = tempfile::tempfile().map_err(unreadable_snapshot_error)?;
    let member = cluster.up_to_date_member().await?;
    let mut snapshot = member.snapshot().await.map_cluster_err(cluster)?;
    while let Some(chunk) = snapshot.next().await.map_cluster_err(cluster)? {
        file.write_all(&chunk).map_err(unreadable_snapshot_error)?;
    }
    Reader::open(file).map_err(unreadable_snapshot_error)
}

fn read_auth_settings(
    file: &Reader,
    passwords: PasswordComparisonMode,
) -> MirrorResult<AuthSettings> {
    let mut settings = AuthSettings::new();
    let enabled_value = file.get(b"auth", b"authEnabled").map_err(unreadable_snapshot_error)?;
    let is_enabled = enabled_value.is_some_and(|value| value[..] == [1]);
    let name = "whether authentication is on".to_owned();
    settings.insert(name, vec![vec![is_enabled.into()]]);
    for user in read_bucket_records::<User>(file, b"authUsers")? {
        let name = quote(&user.name);
        if passwords == PasswordComparisonMode::Compare {
            settings.insert(
                format!("{PASSWORD_DESCRIPTION_PREFIX} {name}"),
                vec![user.password.to_vec()],
            );
        }
        let roles = user.roles.into_iter().map(String::into_bytes);
        settings.insert(format!("user {name}"), roles.collect());
    }
    for role in read_bucket_records::<Role>(file, b"authRoles")? {
        let permissions = role.key_permission.iter().map(Message::encode_to_vec);
        settings.insert(format!("role {}", quote(&role.name)), permissions.collect());
    }
    settings.values_mut().for_each(|values| values.sort());
    Ok(settings)
}

fn read_bucket_records<T: Message + Default>(file: &Reader, bucket: &[u8]) -> MirrorResult<Vec<T>> {
    let mut records = Vec::new();
    if let Some(mut cursor) = file.bucket(bucket).map_err(unreadable_snapshot_error)? {
        while let Some((_, record)) = cursor.next_pair().map_err(unreadable_snapshot_error)? {
            records.push(T::decode(record).map_err(unreadable_snapshot_error)?);
        }
    }
    Ok(records)
}

fn unreadable_snapshot_error(error: impl Display) -> MirrorError {
    fatal_error(
        format!("cannot read the users from a snapshot: {error}"),
        "Set TMPDIR to a directory with room for one snapshot, and try again.",
    )
}
