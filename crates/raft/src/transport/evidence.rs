//! Remembers the data that each peer has had on disk, so that the peer can [notice its loss](super::loss).
//!
//! Votes and acknowledged entries are remembered only in memory. So if the disks of all members are reverted
//! together, the cluster starts as usual. That a peer has started is recorded in the state machine, and
//! survives a restart.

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

    /// Returns the message against which the peer checks its own log, or `None` if nothing is known.
    pub(crate) fn message(&self, has_started: bool) -> Option<pb::Evidence> {
        let Newest { term, last } = *self.0.lock();
        let last = last.as_ref().map(codec::log_id_out);
        (term > 0 || has_started).then_some(pb::Evidence { term, last, has_started })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapter::type_config::log_id;

    #[test]
    fn only_the_newest_term_counts() {
        let evidence = Evidence::default();
        assert_eq!(evidence.message(false), None);
        evidence.acknowledged(3, Some(log_id(2, 9)));
        evidence.acknowledged(3, Some(log_id(2, 7)));
        evidence.voted(3);
        assert!(evidence.covers(3, log_id(2, 9)));
        assert!(!evidence.covers(3, log_id(3, 10)));
        evidence.voted(4);
        evidence.acknowledged(3, Some(log_id(3, 20)));
        assert!(!evidence.covers(3, log_id(2, 9)));
        let message = evidence.message(false).expect("of term 4");
        assert_eq!((message.term, message.last), (4, None));
    }
}
