//! Finds the first difference between two histories, which may be compacted and end at different revisions.
//!
//! ```text
//!   one     ····· compacted ├─────────────────────┤
//!   other   ········· compacted ├──────────────────────┤
//!           the pairs that live ▲ every record    ▲ nothing from here on
//! ```

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::RevKey;
use kvd_state::error::Result;
use prost::Message;

use crate::steps::failed;

type Record = (RevKey, Bytes);

/// The records of a store. They may include obsolete records that an unfinished compaction has not removed.
pub(crate) struct History<'a> {
    pub(crate) compacted: i64,
    /// Returns the records in order, and then `None`.
    pub(crate) next_record: &'a mut dyn FnMut() -> Result<Option<Record>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HistoryMatch {
    Equal,
    /// The first difference is in the revisions `after + 1..=until`.
    Differ {
        after: i64,
        until: i64,
    },
    /// One history ends before the other one begins.
    Incomparable,
}

/// Decodes a record's key-value pair, and returns the user's key.
pub(crate) fn key_of((position, pair): &Record) -> Result<Bytes> {
    Ok(KeyValue::decode(pair.clone())
        .map_err(|error| failed(format!("cannot decode the record of {position:?}: {error}")))?
        .key)
}

impl History<'_> {
    /// Reads up to `revision`. Returns a hash of the pairs that exist at that revision, and the next record.
    /// Returns `None` if the history ends earlier.
    fn read_up_to(
        &mut self,
        revision: i64,
        hasher: &RandomState,
    ) -> Result<Option<(u64, Option<Record>)>> {
        let mut live_pairs = HashMap::new();
        let mut last_revision = self.compacted;
        let first_later_record = loop {
            let Some(record) = (self.next_record)()? else {
                break None;
            };
            let (position, pair) = &record;
            last_revision = last_revision.max(position.revision().main);
            if position.revision().main > revision {
                break Some(record);
            }
            let key_hash = hasher.hash_one(key_of(&record)?);
            if position.is_tombstone() {
                live_pairs.remove(&key_hash)
            } else {
                live_pairs.insert(key_hash, hasher.hash_one((position.as_bytes(), pair)))
            };
        };
        let hash = live_pairs.into_values().fold(0, u64::wrapping_add);
        // An empty store is at revision 1 although it contains no records.
        Ok((last_revision.max(1) >= revision).then_some((hash, first_later_record)))
    }
}

/// Compares the revisions that both histories have.
pub(crate) fn compare(mut one: History<'_>, mut other: History<'_>) -> Result<HistoryMatch> {
    let compacted = one.compacted.max(other.compacted);
    let hasher = RandomState::new();
    let initial_states =
        (one.read_up_to(compacted, &hasher)?, other.read_up_to(compacted, &hasher)?);
    let (Some((one_hash, one_next)), Some((other_hash, other_next))) = initial_states else {
        return Ok(HistoryMatch::Incomparable);
    };
    if one_hash != other_hash {
        return Ok(HistoryMatch::Differ { after: 0, until: compacted });
    }
    let mut record_pair = one_next.zip(other_next);
    while let Some((left, right)) = record_pair {
        if left != right {
            let differing_revision = left.0.revision().min(right.0.revision()).main;
            return Ok(HistoryMatch::Differ {
                after: differing_revision - 1,
                until: differing_revision,
            });
        }
        record_pair = (one.next_record)()?.zip((other.next_record)()?);
    }
    Ok(HistoryMatch::Equal)
}

#[cfg(test)]
mod tests {
    use kvd_mvcc::Revision;

    use super::*;

    /// Reads records such as `2a=x`, and `3a` for a deletion.
    fn records(text: &'static str) -> impl FnMut() -> Result<Option<Record>> {
        let mut records = text.split_whitespace().map(|word| {
            let revision = Revision::new(word[..1].parse().expect("a revision"), 0);
            let pair =
                KeyValue { key: word[1..2].into(), value: word[2..].into(), ..KeyValue::default() };
            (RevKey::new(revision, word.len() == 2), pair.encode_to_vec().into())
        });
        move || Ok(records.next())
    }

    #[test]
    fn only_what_both_should_have_is_compared() {
        let differ = |after, until| HistoryMatch::Differ { after, until };
        for (compacted, text, expected) in [
            (0, "2a=x 3b=x", HistoryMatch::Equal),
            (5, "4a=y 6c=x 7d=x", HistoryMatch::Equal),
            (5, "3b=x 4a=y 5b", HistoryMatch::Equal),
            (7, "4a=y 6c=x 7d=x", HistoryMatch::Incomparable),
            (5, "6c=x", differ(0, 5)),
            (5, "3b=x 4a=y 6c=x", differ(0, 5)),
            (0, "2a=x 3b=x 4a=z 5b", differ(3, 4)),
            (0, "2a=x 4a=y 5b", differ(2, 3)),
        ] {
            let whole =
                History { compacted: 0, next_record: &mut records("2a=x 3b=x 4a=y 5b 6c=x") };
            let other = History { compacted, next_record: &mut records(text) };
            assert_eq!(compare(whole, other).expect("readable"), expected, "{text}");
        }
    }
}
