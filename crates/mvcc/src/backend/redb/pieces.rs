//! Reads the long values of format 2, which are cut into pieces that fill redb's pages.
//!
//! ```text
//! table "kvd"       key ─► the first piece, which fills its page
//! table "kvd.rest"  key 0 ─► the next one, key 1 ─► …
//! ```
//!
//! A piece that fills its page may have a successor; any other piece is the last. In format 3, the second
//! table is empty.

use ::redb::{Error, ReadTransaction, ReadableTable, TableDefinition};
use bytes::Bytes;

/// Long values are split into pieces that fill redb's pages. This table stores every piece but the first.
pub(super) const REST: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("kvd.rest");

/// Size of redb's smallest page.
const PAGE: usize = 4096;
/// redb's overhead, in bytes, in a page that holds a single entry.
const PAGE_HEAD: usize = 12;

/// Returns true if `piece` exactly fills its page, in which case the value may continue in another piece.
fn may_continue(key: &[u8], piece: &[u8]) -> bool {
    let page = PAGE_HEAD + key.len() + piece.len();
    page >= PAGE && page.is_power_of_two()
}

/// Reassembles the value of `key` from its `first` piece and any further pieces.
pub(super) fn join_pieces(
    read: &ReadTransaction,
    key: &[u8],
    first: &[u8],
) -> Result<Bytes, Error> {
    let mut value = first.to_vec();
    if may_continue(key, first) {
        let rest = read.open_table(REST)?;
        for number in 0..=u8::MAX {
            let key = [key, &[number]].concat();
            let Some(piece) = rest.get(&key[..])? else {
                break;
            };
            value.extend_from_slice(piece.value());
            if !may_continue(&key, piece.value()) {
                break;
            }
        }
    }
    Ok(value.into())
}
