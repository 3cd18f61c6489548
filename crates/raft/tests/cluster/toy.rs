//! A state machine that remembers every command and keeps its content over restarts.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kvd_base::ids::{LogIndex, MemberId};
use kvd_raft::{
    Committed, Fault, Loaded, Loader, Member, Payload, Position, SnapshotSource, StateMachine,
};
use parking_lot::Mutex;

/// The toy's "disk".
#[derive(Default)]
pub(crate) struct ToyState {
    pub(crate) content: Mutex<Content>,
    /// The durable index that the node gets.
    pub(crate) purgeable: Arc<AtomicU64>,
    pub(crate) installs: AtomicU64,
    /// Makes the next apply fail.
    pub(crate) broken: AtomicBool,
    /// Members that this member believes to be removed.
    pub(crate) removed: Mutex<HashSet<MemberId>>,
    /// Time that each apply waits for a slow disk, in milliseconds.
    pub(crate) stall: AtomicU64,
}

#[derive(Default, Clone)]
pub(crate) struct Content {
    pub(crate) position: Option<Position>,
    /// Request IDs and commands in the order in which they were applied.
    pub(crate) commands: Vec<(u64, Bytes)>,
    pub(crate) members: Vec<Member>,
}

impl ToyState {
    pub(crate) fn has(&self, request_id: u64) -> bool {
        self.content.lock().commands.iter().any(|(id, _)| *id == request_id)
    }

    pub(crate) fn count(&self) -> usize {
        self.content.lock().commands.len()
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.content.lock().commands.iter().map(|(id, _)| *id).collect()
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.content.lock().position.as_ref().map_or(LogIndex(0), |position| position.index)
    }

    /// Counts the applications of each ID.
    pub(crate) fn tally(&self) -> HashMap<u64, usize> {
        let mut tally = HashMap::new();
        for id in self.ids() {
            *tally.entry(id).or_default() += 1;
        }
        tally
    }
}

/// The state machine on that disk. Each life of the member has its own.
pub(crate) struct Toy(pub(crate) Arc<ToyState>);

impl StateMachine for Toy {
    fn position(&self) -> Option<Bytes> {
        self.0.content.lock().position.as_ref().map(|position| position.bytes.clone())
    }

    fn apply(&mut self, entries: &[Committed], position: Position) -> Result<(), Fault> {
        if self.0.broken.load(Ordering::SeqCst) {
            return Err(Fault::new("broken on purpose"));
        }
        let stall = self.0.stall.load(Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(stall));
        let mut content = self.0.content.lock();
        let mut next = content.position.as_ref().map(|position| position.index.0 + 1);
        for entry in entries {
            assert_eq!(entry.index.0, *next.get_or_insert(entry.index.0), "entries are dense");
            next = Some(entry.index.0 + 1);
            match &entry.payload {
                Payload::Blank => {}
                Payload::Commands(commands) => content.commands.extend(commands),
                Payload::Membership(members) => content.members = members.clone(),
            }
        }
        assert_eq!(Some(position.index.0 + 1), next, "the position is that of the last entry");
        self.0.purgeable.store(position.index.0, Ordering::SeqCst);
        content.position = Some(position);
        Ok(())
    }

    fn is_behind(&self) -> bool {
        self.0.stall.load(Ordering::SeqCst) > 0
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, Fault> {
        let content = self.0.content.lock().clone();
        let chunks = content.commands.into_iter().map(|(id, command)| {
            let mut chunk = BytesMut::new();
            chunk.put_u64(id);
            chunk.put_u32(command.len() as u32);
            chunk.put_slice(&command);
            chunk.freeze()
        });
        Ok(Box::new(ToySnapshot { chunks: chunks.collect::<Vec<_>>().into_iter() }))
    }

    fn loader(&self) -> Loader {
        Arc::new(|chunks, _| {
            let mut bytes = Vec::new();
            let read = chunks.read_to_end(&mut bytes);
            read.map_err(|error| Fault::with_source("read", error))?;
            Ok(Box::new(Bytes::from(bytes)))
        })
    }

    fn install(&mut self, loaded: Loaded, position: Position) -> Result<(), Fault> {
        let mut bytes: Bytes = *loaded.downcast().expect("of the loader");
        let mut commands = Vec::new();
        while bytes.has_remaining() {
            let id = bytes.get_u64();
            let len = bytes.get_u32() as usize;
            commands.push((id, bytes.split_to(len)));
        }
        let mut content = self.0.content.lock();
        self.0.purgeable.store(position.index.0, Ordering::SeqCst);
        content.commands = commands;
        content.position = Some(position);
        self.0.installs.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

struct ToySnapshot {
    chunks: std::vec::IntoIter<Bytes>,
}

impl SnapshotSource for ToySnapshot {
    fn next_chunk(&mut self) -> Result<Option<Bytes>, Fault> {
        Ok(self.chunks.next())
    }

    fn size_hint(&self) -> u64 {
        self.chunks.as_slice().iter().map(|chunk| chunk.len() as u64).sum()
    }
}
