//! The row that records the [`Incarnation`] of recovered data.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Meta`] | `incarnation` | encoded `Incarnation`, after a restore or `--force-new-cluster` |
//!
//! No command changes the row. Snapshots between members carry it, also through releases that do not know it.

use bytes::Bytes;
use kvd_base::ids::MemberId;
use kvd_mvcc::{Store, Table, Tables};
use kvd_raft::Incarnation;
use prost::Message;

use super::cluster;

const KEY: &[u8] = b"incarnation";

/// Returns the incarnation of the member `own_id`, which is zero without the row.
///
/// Returns `None` if the store has no row and has never listed another member. A blank joiner must accept its
/// first snapshot, and an emptied founder must hear from its former peers that it has lost its data.
pub fn incarnation(store: &Store, own_id: MemberId) -> Option<Incarnation> {
    // Read the row last. In the other order, a snapshot in between could make it appear to be missing.
    let has_known_others = cluster::has_known_others(store, own_id);
    let row = decode(store.table_get(Table::Meta, KEY));
    row.or(has_known_others.then(Incarnation::default))
}

/// Returns the incarnation in the `tables` of a snapshot, which is zero without the row.
pub fn incarnation_in(tables: &Tables) -> Incarnation {
    decode(tables.get(Table::Meta, KEY)).unwrap_or_default()
}

/// Returns the row for data that was just restored.
pub(crate) fn restored_entry(restored: u64) -> (Table, Bytes, Bytes) {
    entry(Incarnation { restored, forced: 0 })
}

/// Returns the row for a forced start on `store`.
pub(super) fn forced_entry(store: &Store, forced: u64) -> (Table, Bytes, Bytes) {
    let before = decode(store.table_get(Table::Meta, KEY)).unwrap_or_default();
    entry(Incarnation { forced, ..before })
}

fn entry(incarnation: Incarnation) -> (Table, Bytes, Bytes) {
    (Table::Meta, Bytes::from_static(KEY), incarnation.encode_to_vec().into())
}

/// The store's checksums cover the row, so it can always be decoded.
fn decode(row: Option<Bytes>) -> Option<Incarnation> {
    Incarnation::decode(row?).ok()
}
