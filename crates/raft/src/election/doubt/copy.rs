//! Keeps a copy of this member's [`Memberships`] beside its vote, where it outlives log and store.
//!
//! The copy is queued for the disk before the entry that changes it, so it is durable when that entry is
//! acknowledged. A member that may have lost memberships writes no copy until its doubt has ended.

use bytes::Bytes;
use kvd_api::pb::kvdpeerpb as pb;
use parking_lot::Mutex;
use prost::Message;

use super::Memberships;
use crate::wal::{self, Wal};

/// The memberships that this member has had in its log or its store.
#[derive(Debug)]
pub(crate) struct MembershipCopy {
    wal: Wal,
    content: Mutex<Recollection>,
}

/// The memberships that a member remembers.
#[derive(Debug, Clone)]
pub(crate) struct Recollection {
    pub(crate) memberships: Memberships,
    /// True if they include all that the member has acknowledged.
    pub(crate) is_whole: bool,
}

/// Reads a saved copy. Returns `None` if there is none.
pub(crate) fn decode(bytes: Bytes) -> Option<Memberships> {
    Memberships::from_message(pb::Memberships::decode(bytes).ok()?)
}

impl MembershipCopy {
    /// Continues with the copy that the start of `wal` has found.
    pub(crate) fn new(wal: Wal) -> MembershipCopy {
        let saved = decode(wal.memberships());
        let content = Mutex::new(Recollection {
            is_whole: saved.is_some(),
            memberships: saved.unwrap_or_default(),
        });
        MembershipCopy { wal, content }
    }

    pub(crate) fn get(&self) -> Recollection {
        self.content.lock().clone()
    }

    /// Changes the memberships, and queues them for the disk if one has come or gone.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Memberships)) -> wal::Result<()> {
        let mut content = self.content.lock();
        let before = content.memberships.ids();
        change(&mut content.memberships);
        if content.is_whole && content.memberships.ids() != before {
            self.save(&content.memberships)?;
        }
        Ok(())
    }

    /// Begins to keep the copy, if the log has all entries that it is known to have synced.
    pub(crate) fn resume(&self) -> wal::Result<()> {
        let synced = self.wal.doubt().and_then(|doubt| doubt.synced);
        let mut content = self.content.lock();
        if !content.is_whole && synced <= self.wal.bounds().1 {
            content.is_whole = true;
            self.save(&content.memberships)?;
        }
        Ok(())
    }

    fn save(&self, memberships: &Memberships) -> wal::Result<()> {
        let bytes = memberships.to_message().encode_to_vec();
        self.wal.save_memberships(bytes.into())
    }
}
