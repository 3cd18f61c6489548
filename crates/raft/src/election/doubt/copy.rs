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

/// The memberships that this member has seen in its log or store, persisted in the vote files.
#[derive(Debug)]
pub(crate) struct MembershipCopy {
    wal: Wal,
    content: Mutex<KnownMemberships>,
}

/// The memberships that this member remembers.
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
    /// Starts from the copy that `wal` found when it was opened, if any.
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

    /// Applies `change`. If that adds or removes a membership and the copy is complete, queues the copy for
    /// writing.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Memberships)) -> wal::Result<()> {
        let mut content = self.content.lock();
        let before = content.memberships.ids();
        change(&mut content.memberships);
        if content.is_complete && content.memberships.ids() != before {
            self.save(&content.memberships)?;
        }
        Ok(())
    }

    /// Marks the copy as complete and starts saving it, provided that the log contains every entry that it is
    /// known to have synced.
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
