//! Cuts long values into pieces that fill redb's pages.
//!
//! redb gives a pair that is longer than a page a page of its own, whose size is the next power of
//! two. A value of 4.1 KiB would take 8 KiB. So a long value is cut:
//!
//! ```text
//! table "kvd"       key ─► the first piece, which fills its page
//! table "kvd.rest"  key 0 ─► the next one, key 1 ─► …         short ones share a page
//! ```
//!
//! A piece that fills its page may have a successor, and any other is the last. A value that nearly
//! fills its page is not cut.

use ::redb::{Error, ReadableTable, Table, TableDefinition};

/// The pieces after the first.
pub(super) const REST: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("kvd.rest");

/// Size of redb's smallest page.
const PAGE: usize = 4096;
/// Number of bytes in a page with a single pair that are neither its key nor its value.
const PAGE_HEAD: usize = 12;

type Bytes = &'static [u8];

/// Returns the length of the value that fills a page of `PAGE << order` bytes, beside its key.
fn capacity(key: &[u8], order: u32) -> usize {
    (PAGE << order).saturating_sub(PAGE_HEAD + key.len())
}

/// Returns the length of the first piece of `value`. `key` is the key of that piece.
fn cut(key: &[u8], value: &[u8]) -> usize {
    let mut order = 0;
    while capacity(key, order) < value.len() {
        order += 1;
    }
    let wasted = capacity(key, order) - value.len();
    if order == 0 || wasted <= (PAGE << order) / 8 {
        value.len()
    } else {
        capacity(key, order - 1)
    }
}

/// Returns true if the value that begins with this piece may have another one.
pub(super) fn may_continue(key: &[u8], piece: &[u8]) -> bool {
    let page = PAGE_HEAD + key.len() + piece.len();
    page >= PAGE && page.is_power_of_two()
}

/// Returns the key of a piece after the first.
fn rest_key(key: &[u8], number: u8) -> Vec<u8> {
    [key, &[number]].concat()
}

/// Adds the pieces after the first to `value`, which is that first piece.
pub(super) fn read_rest(
    rest: &impl ReadableTable<Bytes, Bytes>,
    key: &[u8],
    value: &mut Vec<u8>,
) -> Result<(), Error> {
    for number in 0.. {
        let key = rest_key(key, number);
        let Some(piece) = rest.get(&key[..])? else {
            break;
        };
        let piece = piece.value();
        value.extend_from_slice(piece);
        if !may_continue(&key, piece) {
            break;
        }
    }
    Ok(())
}

/// The two tables, for writing.
pub(super) struct Tables<'t> {
    pub(super) first: Table<'t, Bytes, Bytes>,
    pub(super) rest: Table<'t, Bytes, Bytes>,
}

impl Tables<'_> {
    /// Sets `key` to `value`, or removes it.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), Error> {
        let (first, mut others) = match value {
            Some(value) => {
                let (first, others) = value.split_at(cut(key, value));
                (Some(first), others)
            }
            None => (None, &[][..]),
        };
        let before = match first {
            Some(first) => self.first.insert(key, first)?,
            None => self.first.remove(key)?,
        };
        let went_on = before.is_some_and(|before| may_continue(key, before.value()));
        if went_on {
            self.remove_rest(key)?;
        }
        for number in 0.. {
            if others.is_empty() {
                break;
            }
            let key = rest_key(key, number);
            let (piece, more) = others.split_at(cut(&key, others));
            self.rest.insert(&key[..], piece)?;
            others = more;
        }
        Ok(())
    }

    fn remove_rest(&mut self, key: &[u8]) -> Result<(), Error> {
        for number in 0.. {
            let key = rest_key(key, number);
            let piece = self.rest.remove(&key[..])?;
            if !piece.is_some_and(|piece| may_continue(&key, piece.value())) {
                break;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_fill_their_pages() {
        let key = [b'k'; 18];
        for length in (0..200_000).step_by(97).chain([4066, 4067, 8162, 8163]) {
            let value = vec![7; length];
            let (mut left, mut number, mut pages, mut key) = (&value[..], 0, 0, key.to_vec());
            loop {
                let (piece, more) = left.split_at(cut(&key, left));
                let used = PAGE_HEAD + key.len() + piece.len();
                // The last piece shares its page if it is short.
                pages += match used <= PAGE {
                    true if more.is_empty() => used,
                    _ => used.next_power_of_two(),
                };
                assert!(more.is_empty() || may_continue(&key, piece), "{length}");
                if more.is_empty() {
                    break;
                }
                left = more;
                key = rest_key(&[b'k'; 18], number);
                number += 1;
            }
            assert!(number <= 6, "{length} bytes are in {number} pieces");
            assert!(pages <= length + length / 6 + 200, "{length} takes {pages}");
        }
    }
}
