//! Remembers data that peers have had on disk, to notice a disk that was replaced by an older copy.
//!
//! ```text
//!   leader                                   follower
//!     │ ── entries 10..12, term 5 ──────────▶  │
//!     │ ◀───────────────────────── success ──  │   evidence: term 5, entry 12
//!     │                                        ╳   its disk is replaced by a copy from yesterday
//!     │ ◀─────────────────────────── probe ──  │
//!     │ ── evidence: term 5, entry 12 ──────▶  │   the log ends at entry 7: the member stops
//! ```
//! A member's votes and acknowledged entries count towards quorums. A member that has lost one of them could
//! help to elect a leader that lacks committed entries, or vote twice in a term. So it must stop permanently
//! and be replaced by a new member.
//!
//! A member that is [in doubt](crate::election::doubt) knows of its loss, and is caught up instead.
//!
//! Evidence is kept only in memory. So if the disks of all members are restored together, the cluster starts
//! as usual.

use kvd_api::pb::kvdpeerpb as pb;
use parking_lot::Mutex;

use super::codec;
use crate::adapter::type_config::LogId;

/// The newest vote and entry that one peer is known to have stored. If the peer later lacks them, it has lost
/// data.
#[derive(Debug, Default)]
pub(crate) struct Evidence(Mutex<Newest>);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Newest {
    /// The newest term in which the peer has stored a vote.
    term: u64,
    /// The last entry that the peer has acknowledged to this member as the leader of `term`.
    last: Option<LogId>,
}

impl Newest {
    fn raise(&mut self, term: u64) {
        if term > self.term {
            *self = Newest { term, last: None };
        }
    }
}

impl Evidence {
    /// Records that the peer has granted or requested a vote in `term`.
    pub(crate) fn voted(&self, term: u64) {
        self.0.lock().raise(term);
    }

    /// Records that the peer has stored the entries up to `last`, which this member sent as leader of `term`.
    pub(crate) fn acknowledged(&self, term: u64, last: Option<LogId>) {
        let mut newest = self.0.lock();
        newest.raise(term);
        if newest.term == term {
            newest.last = newest.last.max(last);
        }
    }

    /// Returns true if the peer has acknowledged the entry `id` to this member as leader of `term`.
    pub(crate) fn covers(&self, term: u64, id: LogId) -> bool {
        let newest = *self.0.lock();
        newest.term == term && newest.last.is_some_and(|last| last.index >= id.index)
    }

    /// Returns the newest vote and entry that the peer is known to have stored, as a message that lets the
    /// peer check its own log. Returns `None` if nothing is known.
    pub(crate) fn message(&self) -> Option<pb::Evidence> {
        let Newest { term, last } = *self.0.lock();
        (term > 0).then(|| pb::Evidence { term, last: last.as_ref().map(codec::log_id_out) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapter::type_config::log_id;

    #[test]
    fn only_the_newest_term_counts() {
        let evidence = Evidence::default();
        assert_eq!(evidence.message(), None);
        evidence.acknowledged(3, Some(log_id(2, 9)));
        evidence.acknowledged(3, Some(log_id(2, 7)));
        evidence.voted(3);
        assert!(evidence.covers(3, log_id(2, 9)));
        assert!(!evidence.covers(3, log_id(3, 10)));
        evidence.voted(4);
        evidence.acknowledged(3, Some(log_id(3, 20)));
        assert!(!evidence.covers(3, log_id(2, 9)));
        let message = evidence.message().expect("of term 4");
        assert_eq!((message.term, message.last), (4, None));
    }
}
