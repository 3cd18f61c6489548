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

/// A second copy of the Raft membership configurations that this member has seen. It is saved in the same
/// files as the Raft vote, so that it survives the loss of the log or the store.
#[derive(Debug)]
pub(crate) struct MembershipCopy {
    wal: Wal,
    content: Mutex<KnownMemberships>,
}

/// The Raft membership configurations that this member remembers, and whether it may have forgotten any.
#[derive(Debug, Clone)]
pub(crate) struct KnownMemberships {
    pub(crate) memberships: Memberships,
    /// True if this member remembers every membership configuration that it has acknowledged to a leader.
    pub(crate) is_complete: bool,
}

/// Decodes the membership configurations that are saved on disk next to the Raft vote. Returns `None` if they
/// are absent or malformed.
pub(crate) fn decode(bytes: Bytes) -> Option<Memberships> {
    Memberships::from_message(pb::Memberships::decode(bytes).ok()?)
}

impl MembershipCopy {
    /// Loads the membership configurations that `wal` has saved next to the Raft vote. If there are none, the
    /// copy starts empty and is marked as incomplete.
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

    /// Applies `change` to the remembered membership configurations. If that adds or removes a configuration,
    /// saves the list next to the Raft vote, unless the list may be incomplete.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Memberships)) -> wal::Result<()> {
        let mut content = self.content.lock();
        let before = content.memberships.ids();
        change(&mut content.memberships);
        if content.is_complete && content.memberships.ids() != before {
            self.save(&content.memberships)?;
        }
        Ok(())
    }

    /// Marks the remembered membership configurations as complete again after a data loss, and resumes saving
    /// them to disk. Does nothing while the log lacks an entry that it is known to have synced.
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
