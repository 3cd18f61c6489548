//! Member records and the cluster version, as clients see them.
//!
//! Raft's membership entries decide which members vote, and applying one updates the member records here.
//! Each member then publishes its name and client URLs, which Raft does not know.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Members`] | member ID, 8 bytes, big endian | encoded `Member` |
//! | [`Table::MembersRemoved`] | member ID, 8 bytes, big endian | empty |
//! | [`Table::Cluster`] | `clusterVersion` | `major.minor.patch` |

use std::collections::BTreeSet;

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::Member;
use kvd_api::pb::kvdcommandpb::PublishMember;
use kvd_base::ids::MemberId;
use kvd_mvcc::{Store, Table, Writer};
use prost::Message;

use super::outcome::Applied;
use crate::error::{Error, Result};

/// The etcd storage schema version that kvd reports until the cluster version has been set.
pub const STORAGE_VERSION: &str = "3.7.0";

const CLUSTER_VERSION: &[u8] = b"clusterVersion";

/// Returns the members in order of ID.
///
/// Fails with [`Error::Internal`] if a stored record cannot be decoded.
pub fn members(store: &Store) -> Result<Vec<Member>> {
    store.table_scan(Table::Members).into_iter().map(|(_, record)| decode(record)).collect()
}

/// Returns one member, or `None` if the cluster does not have it.
///
/// Fails with [`Error::Internal`] if its stored record cannot be decoded.
pub fn member(store: &Store, id: MemberId) -> Result<Option<Member>> {
    member_record(store, id)
}

/// Returns true if the member has published its client URLs, which it does at every start.
pub fn has_started(store: &Store, id: MemberId) -> bool {
    matches!(member(store, id), Ok(Some(record)) if !record.client_ur_ls.is_empty())
}

/// Returns true if the member was removed from the cluster. Member IDs are never reused.
pub fn is_removed(store: &Store, id: MemberId) -> bool {
    store.table_get(Table::MembersRemoved, &key(id)).is_some()
}

/// Returns true if the cluster has one member, and has never had another.
pub fn has_always_been_alone(store: &Store) -> bool {
    store.table_scan(Table::Members).len() == 1
        && store.table_scan(Table::MembersRemoved).is_empty()
}

/// Returns true if the store lists a member other than `own_id`, or has ever done so.
pub(super) fn has_known_others(store: &Store, own_id: MemberId) -> bool {
    store.table_rows(Table::Members).any(|(id, _)| id[..] != key(own_id))
        || store.table_len(Table::MembersRemoved) > 0
}

/// Returns the version that every member supports, or `None` until the first leader has set it.
pub fn cluster_version(store: &Store) -> Option<String> {
    let version = store.table_get(Table::Cluster, CLUSTER_VERSION)?;
    Some(String::from_utf8_lossy(&version).into_owned())
}

/// Returns the storage version that etcd would report: the cluster version, or [`STORAGE_VERSION`]
/// until that is set.
pub fn storage_version(store: &Store) -> String {
    cluster_version(store).unwrap_or_else(|| STORAGE_VERSION.to_owned())
}

/// Makes the member records match `wanted`, keeping the names and client URLs that members have published.
/// Members that are not in `wanted` are recorded as removed.
///
/// Fails with [`Error::Internal`] if a stored record cannot be decoded.
pub(super) fn set_members(
    writer: &mut Writer,
    store: &Store,
    wanted: &[kvd_raft::Member],
) -> Result<()> {
    let mut gone: BTreeSet<MemberId> =
        members(store)?.iter().map(|member| MemberId(member.id)).collect();
    for member in wanted {
        gone.remove(&member.id);
        let stored = member_record(store, member.id)?;
        let mut record = stored.clone().unwrap_or_else(|| Member {
            id: member.id.0,
            name: member.name.clone(),
            ..Member::default()
        });
        record.peer_ur_ls.clone_from(&member.peer_urls);
        record.is_learner = !member.voter;
        if stored.as_ref() != Some(&record) {
            put_record(writer, &record);
        }
        if is_removed(store, member.id) {
            writer.table_delete(Table::MembersRemoved, &key(member.id));
        }
    }
    for id in gone {
        writer.table_delete(Table::Members, &key(id));
        writer.table_put(Table::MembersRemoved, Bytes::copy_from_slice(&key(id)), Bytes::new());
    }
    Ok(())
}

/// Sets the name and client URLs of a member. Ignores a member that is not in the cluster.
///
/// Fails with [`Error::Internal`] if a stored record cannot be decoded.
pub(super) fn publish(
    writer: &mut Writer,
    store: &Store,
    request: PublishMember,
) -> Result<Applied> {
    match member_record(store, MemberId(request.member_id))? {
        Some(mut record) => {
            record.name = request.name;
            record.client_ur_ls = request.client_urls;
            put_record(writer, &record);
        }
        None => tracing::warn!(
            member_id = format!("{:x}", request.member_id),
            name = request.name,
            "ignoring the name and client URLs of a member that is not in this cluster"
        ),
    }
    Ok(Applied::Published)
}

pub(super) fn set_version(writer: &mut Writer, version: String) -> Applied {
    writer.table_put(
        Table::Cluster,
        Bytes::from_static(CLUSTER_VERSION),
        version.into_bytes().into(),
    );
    Applied::ClusterVersionSet
}

fn member_record(store: &Store, id: MemberId) -> Result<Option<Member>> {
    store.table_get(Table::Members, &key(id)).map(decode).transpose()
}

fn put_record(writer: &mut Writer, record: &Member) {
    let key = Bytes::copy_from_slice(&key(MemberId(record.id)));
    writer.table_put(Table::Members, key, record.encode_to_vec().into());
}

fn decode(record: Bytes) -> Result<Member> {
    Member::decode(record)
        .map_err(|error| Error::Internal(format!("a stored member record is damaged: {error}")))
}

fn key(id: MemberId) -> [u8; 8] {
    id.0.to_be_bytes()
}
