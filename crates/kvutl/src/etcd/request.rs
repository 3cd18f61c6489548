//! Translates entries of etcd's log to commands of kvd.
//!
//! Source: etcd `server/etcdserver/server.go` (`applyEntryNormal`), `server/etcdserver/apply`.

use kvd_api::pb::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, LeaseCheckpointRequest,
};
use kvd_api::pb::kvdcommandpb::command::Request as Theirs;
use kvd_api::pb::kvdcommandpb::{Caller, Command, LeaseCheckpoint, LeaseRemaining, Renewals};
use kvd_state::auth::password::hash_salted;
use prost::Message;
use sha2::{Digest, Sha256};

use super::cluster::Cluster;
use super::messages::{Entry, RaftRequest, Request, V2Request};
use crate::failure::{Failure, Outcome};

const NORMAL: i32 = 0;
const CONF_CHANGE: i32 = 1;
/// The shortest TTL that an etcd with default flags grants, in seconds.
const LEASE_TTL_MIN_SECONDS: i64 = 2;
/// The term in which kvd applies all commands. Some commands must contain it.
pub(super) const TERM: u64 = 1;

/// Translates an entry to a command. Returns `None` if the entry does not change the store. Updates
/// `cluster` if the entry changes members or versions.
///
/// Fails if the entry cannot be read, or is of a kind that etcd 3.4 to 3.7 do not write.
pub(super) fn command(entry: &Entry, cluster: &mut Cluster) -> Outcome<Option<Command>> {
    match entry.kind {
        // A new leader begins its term with an empty entry.
        NORMAL if entry.data.is_empty() => return Ok(None),
        NORMAL => {}
        CONF_CHANGE => return cluster.change(entry.data.clone()).map(|()| None),
        kind => return Err(unknown(entry, &format!("has the unknown type {kind}"))),
    }
    let (header, request) = match RaftRequest::decode(entry.data.clone()) {
        Ok(request) => (request.header.unwrap_or_default(), request.request),
        // Up to version 3.5, etcd writes requests of API version 2 without the outer message.
        Err(_) => match V2Request::decode(entry.data.clone()) {
            Ok(request) => (Default::default(), Some(Request::V2(request))),
            Err(error) => return Err(unknown(entry, &format!("cannot be read: {error}"))),
        },
    };
    let request = request.ok_or_else(|| unknown(entry, "contains an unknown request"))?;
    // etcd checks the caller of a compaction or alarm before it writes the entry, and not again.
    let is_checked = !matches!(request, Request::Compaction(_) | Request::Alarm(_));
    let caller = (is_checked && !header.username.is_empty())
        .then_some(Caller { user: header.username, auth_revision: header.auth_revision });
    let request = translate(request, entry, cluster)?;
    Ok(request.map(|request| Command { time: 0, request_id: 0, caller, request: Some(request) }))
}

/// Reports whether an entry is a client's write of API version 2. Clients' keys are below `/1`;
/// etcd's own are below `/0`.
pub(super) fn changes_v2(entry: &Entry) -> bool {
    let request = match RaftRequest::decode(entry.data.clone()) {
        Ok(request) => match request.request {
            Some(Request::V2(request)) => Some(request),
            _ => None,
        },
        Err(_) => V2Request::decode(entry.data.clone()).ok(),
    };
    entry.kind == NORMAL
        && request.is_some_and(|request| {
            let is_write = matches!(request.method.as_str(), "PUT" | "POST" | "DELETE");
            is_write && request.path.starts_with("/1")
        })
}

fn unknown(entry: &Entry, what: &str) -> Failure {
    Failure::new(format!(
        "entry {} of the log {what}. kvutl migrate reads the logs of etcd 3.4 to 3.7 only. Start \
         etcd without clients, save a snapshot with `etcdctl snapshot save`, and use `kvutl \
         snapshot restore`",
        entry.index
    ))
}

fn translate(request: Request, entry: &Entry, cluster: &mut Cluster) -> Outcome<Option<Theirs>> {
    Ok(Some(match request {
        Request::Put(put) => Theirs::Put(put),
        Request::DeleteRange(delete) => Theirs::DeleteRange(delete),
        Request::Txn(txn) => Theirs::Txn(txn),
        Request::Compaction(compaction) => Theirs::Compaction(compaction),
        Request::LeaseGrant(mut grant) => {
            grant.ttl = grant.ttl.max(LEASE_TTL_MIN_SECONDS);
            Theirs::LeaseGrant(grant)
        }
        Request::LeaseRevoke(revoke) => Theirs::LeaseRevoke(revoke),
        Request::LeaseCheckpoint(checkpoint) => Theirs::LeaseCheckpoint(remaining(checkpoint)),
        Request::Alarm(alarm) => Theirs::Alarm(alarm.into()),
        Request::AuthEnable(enable) => Theirs::AuthEnable(enable),
        Request::AuthDisable(disable) => Theirs::AuthDisable(disable),
        Request::AuthUserAdd(add) => Theirs::AuthUserAdd(with_hash(add, entry)?),
        Request::AuthUserDelete(delete) => Theirs::AuthUserDelete(delete),
        Request::AuthUserChangePassword(change) => {
            Theirs::AuthUserChangePassword(with_new_hash(change, entry)?)
        }
        Request::AuthUserGrantRole(grant) => Theirs::AuthUserGrantRole(grant),
        Request::AuthUserRevokeRole(revoke) => Theirs::AuthUserRevokeRole(revoke),
        Request::AuthRoleAdd(add) => Theirs::AuthRoleAdd(add),
        Request::AuthRoleDelete(delete) => Theirs::AuthRoleDelete(delete),
        Request::AuthRoleGrantPermission(grant) => Theirs::AuthRoleGrantPermission(grant),
        Request::AuthRoleRevokePermission(revoke) => Theirs::AuthRoleRevokePermission(revoke),
        Request::V2(request) => return cluster.change_v2(&request).map(|()| None),
        Request::ClusterVersionSet(set) => {
            cluster.version = Some(set.version);
            return Ok(None);
        }
        Request::MemberAttributesSet(set) => {
            cluster.set_name(set.member_id, set.attributes.unwrap_or_default().name);
            return Ok(None);
        }
        Request::DowngradeInfoSet(set) => {
            cluster.set_downgrade(set.enabled, set.version);
            return Ok(None);
        }
        Request::Range(_)
        | Request::Authenticate(_)
        | Request::AuthStatus(_)
        | Request::AuthUserGet(_)
        | Request::AuthUserList(_)
        | Request::AuthRoleList(_)
        | Request::AuthRoleGet(_)
        | Request::DowngradeVersionTest(_) => return Ok(None),
    }))
}

fn remaining(request: LeaseCheckpointRequest) -> LeaseCheckpoint {
    let leases = request
        .checkpoints
        .iter()
        .map(|left| LeaseRemaining { id: left.id, remaining_ttl: left.remaining_ttl });
    LeaseCheckpoint { term: TERM, leases: leases.collect(), renewals: Renewals::Same as i32 }
}

/// Replaces the password in a request by its hash. etcd 3.4 writes the password itself to its log;
/// later versions write its hash.
fn with_hash(mut request: AuthUserAddRequest, entry: &Entry) -> Outcome<AuthUserAddRequest> {
    let has_password = !request.options.as_ref().is_some_and(|options| options.no_password);
    if has_password && request.hashed_password.is_empty() {
        request.hashed_password = hash_salted(&request.password, salt(&request.name, entry))?;
    }
    request.password.clear();
    Ok(request)
}

fn with_new_hash(
    mut request: AuthUserChangePasswordRequest,
    entry: &Entry,
) -> Outcome<AuthUserChangePasswordRequest> {
    if request.hashed_password.is_empty() {
        request.hashed_password = hash_salted(&request.password, salt(&request.name, entry))?;
    }
    request.password.clear();
    Ok(request)
}

/// Returns the salt for a user's password. It depends only on the user and the log entry, so all
/// members that are made from this log store the same hash. It must not depend on the password,
/// because a salt is not secret.
fn salt(user: &str, entry: &Entry) -> [u8; 16] {
    let hash = Sha256::new()
        .chain_update(entry.term.to_be_bytes())
        .chain_update(entry.index.to_be_bytes())
        .chain_update(user);
    let mut salt = [0; 16];
    salt.copy_from_slice(&hash.finalize()[..16]);
    salt
}
