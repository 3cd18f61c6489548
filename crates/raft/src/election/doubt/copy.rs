//! Keeps a copy of this member's [`Memberships`] next to its vote, where it survives the loss of the log or
//! the store.
//!
//! The copy is queued for writing before the entry that changes it, so it is durable by the time that entry
//! is acknowledged. A member that may have lost memberships writes no copy until its doubt has ended.

use bytes::Bytes;
use kvd_api::pb::kvdpeerpb as pb;
use parking_lot::Mutex;
use prost::Message;

use super::Memberships;
use crate::wal::{self, Wal};

/// A copy of the cluster memberships that this member has seen. It is saved in the same files as the Raft
/// vote, so that it survives the loss of the log or the store.
#[derive(Debug)]
pub(crate) struct MembershipCopy {
    wal: Wal,
    content: Mutex<KnownMemberships>,
}

/// The cluster memberships (sets of members) that this member remembers, and whether it may have forgotten
/// any.
#[derive(Debug, Clone)]
pub(crate) struct KnownMemberships {
    pub(crate) memberships: Memberships,
    /// True if no membership that this member has acknowledged is missing.
    pub(crate) is_complete: bool,
}

/// Decodes the memberships saved in a vote file. Returns `None` if they are absent or malformed.
pub(crate) fn decode(bytes: Bytes) -> Option<Memberships> {
    Memberships::from_message(pb::Memberships::decode(bytes).ok()?)
}

impl MembershipCopy {
    /// Loads the memberships that `wal` found in its vote files. If there were none, the copy starts empty
    /// and is marked as incomplete.
    pub(crate) fn new(wal: Wal) -> MembershipCopy {
        let saved = decode(wal.memberships());
        let content = Mutex::new(KnownMemberships {
            is_complete: saved.is_some(),
            memberships: saved.unwrap_or_default(),
        });
        MembershipCopy { wal, content }
    }

    pub(crate) fn get(&self) -> KnownMemberships {
        self.content.lock().clone()
    }

    /// Applies `change` to the remembered memberships. If that adds or removes one, queues them for writing
    /// to the vote files. They are not written while some may be missing.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Memberships)) -> wal::Result<()> {
        let mut content = self.content.lock();
        let before = content.memberships.ids();
        change(&mut content.memberships);
        if content.is_complete && content.memberships.ids() != before {
            self.save(&content.memberships)?;
        }
        Ok(())
    }

    /// Declares that no membership is missing any more, and resumes saving them to the vote files. Does
    /// nothing while the log lacks an entry that it is known to have synced.
    pub(crate) fn resume(&self) -> wal::Result<()> {
        let synced = self.wal.doubt().and_then(|doubt| doubt.synced);
        let mut content = self.content.lock();
        if !content.is_complete && synced <= self.wal.bounds().1 {
            content.is_complete = true;
            self.save(&content.memberships)?;
        }
        Ok(())
    }

    fn save(&self, memberships: &Memberships) -> wal::Result<()> {
        self.wal.save_memberships(memberships.to_message().encode_to_vec().into())
    }
}
