//! Creates the log of a member whose store comes from a backup, and reads stored positions. Works
//! offline.
//!
//! For a restored cluster, etcd writes one entry per member, followed by a snapshot. kvd writes no entries:
//! the log begins as if all of them were purged, and the store's position says that they were applied. All
//! members of the new cluster are seeded in the same way, so they agree on their position.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc;

use bytes::Bytes;
use kvd_base::ids::{LogIndex, MemberId, Term};

use crate::adapter::type_config::{EntryPayload, Membership, StoredMembership, log_id};
use crate::error::{Error, Result};
use crate::log_store::entry_in;
use crate::membership::{self, Member};
use crate::state_machine::{Payload, Position};
use crate::transport::codec::{PositionEncoder, decode_position};
use crate::wal::{self, Wal};

/// The term in which a restored cluster starts, before its first election.
const TERM: u64 = 1;

/// The last log entry that the state machine has applied, and the members at that entry. The state machine
/// stores this with its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredPosition {
    /// The index of the last entry applied.
    pub index: LogIndex,
    /// The term of the last entry applied.
    pub term: Term,
    /// The members as of the last entry applied, sorted by ID.
    pub members: Vec<Member>,
}

/// Decodes the last applied entry and the members from the bytes that
/// [`StateMachine::position`](crate::StateMachine::position) returned.
///
/// Fails with [`Error::Unusable`] if the bytes are malformed.
pub fn read_position(bytes: Bytes) -> Result<StoredPosition> {
    let (applied, stored) = decode_position(bytes).map_err(Error::position)?;
    Ok(StoredPosition {
        index: LogIndex(applied.map_or(0, |id| id.index)),
        term: Term(applied.map_or(0, |id| id.leader_id.term)),
        members: membership::to_members(stored.membership()),
    })
}

/// Returns true if the store has applied nothing since it was restored. `bytes` is the store's encoded log
/// position, which in that case is still the one that [`seed_log`] created.
pub fn is_seeded(bytes: Bytes) -> bool {
    decode_position(bytes).is_ok_and(|(applied, stored)| {
        let seeded = Some(log_id(TERM, stored.membership().nodes().count() as u64));
        applied == seeded && *stored.log_id() == seeded
    })
}

/// Decodes an entry of the log.
///
/// Fails with [`Error::Unusable`] if its format is unknown.
pub fn read_entry(entry: wal::Entry) -> Result<Payload> {
    let entry = entry_in(entry).map_err(Error::position)?;
    Ok(match entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(commands) => Payload::Commands(commands),
        EntryPayload::Membership(members) => Payload::Membership(membership::to_members(&members)),
    })
}

/// Creates the log of `member_id` for a new cluster of `members`. `dir` must not contain a log. Returns the
/// position that the store must start with. Blocks until the log is durable.
///
/// Fails with [`Error::Membership`] if the members cannot form a cluster, and with [`Error::Wal`] on an I/O
/// error.
pub fn seed_log(
    dir: &Path,
    cluster_id: u64,
    member_id: MemberId,
    members: &[Member],
) -> Result<Position> {
    if !members.iter().any(|member| member.voter) {
        return Err(Error::Membership("a cluster needs a voter".into()));
    }
    let nodes: BTreeMap<_, _> = members.iter().map(|m| (m.id, m.node())).collect();
    let voters = members.iter().filter(|m| m.voter).map(|m| m.id).collect();
    let membership = Membership::new(vec![voters], nodes)
        .map_err(|error| Error::Membership(error.to_string()))?;
    let last = log_id(TERM, members.len() as u64);
    let stored = StoredMembership::new(Some(last), membership);
    let wal = Wal::open(wal::Options::new(dir, cluster_id, member_id.0))?;
    // A term's vote must be durable before its entries. As in etcd, all members vote for the lowest member
    // ID. The vote is not committed, so no member starts as leader.
    let vote = wal::Vote {
        term: TERM,
        node: members.iter().map(|member| member.id.0).min().unwrap_or(0),
        committed: false,
    };
    let (done, durable) = mpsc::sync_channel(1);
    wal.save_vote(
        vote,
        Box::new(move |outcome| {
            // This cannot fail, because the receiver is waiting below.
            let _ = done.send(outcome);
        }),
    )?;
    durable
        .recv()
        .map_err(|_| Error::Stopped { fault: None })?
        .map_err(|error| Error::Stopped { fault: Some(error.to_string()) })?;
    wal.purge(wal::LogId { term: TERM, index: last.index })?;
    wal.close()?;
    Ok(Position { index: LogIndex(last.index), bytes: PositionEncoder::new(&stored).encode(&last) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seeded_log_is_empty_after_the_position_it_gave() {
        let dir = tempfile::tempdir().unwrap();
        let member = |id: u64| Member {
            id: MemberId(id),
            name: format!("m{id}"),
            peer_urls: vec![format!("http://m{id}:2380")],
            voter: true,
        };
        let members = [member(3), member(1), member(2)];
        let position = seed_log(dir.path(), 7, MemberId(2), &members).unwrap();
        let location = read_position(position.bytes).unwrap();
        assert_eq!((location.index, location.term), (LogIndex(3), Term(1)));
        assert_eq!(location.members, [member(1), member(2), member(3)]);
        let wal = Wal::open(wal::Options::new(dir.path(), 7, 2)).unwrap();
        let id = wal::LogId { term: 1, index: 3 };
        assert_eq!(wal.bounds(), (Some(id), Some(id)));
        assert_eq!(wal.vote().unwrap().term, 1);
        assert!(Wal::open(wal::Options::new(dir.path(), 8, 2)).is_err());
        assert!(seed_log(&dir.path().join("other"), 7, MemberId(2), &[]).is_err());
    }
}
