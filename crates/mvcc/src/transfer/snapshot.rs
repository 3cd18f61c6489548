//! Writes the whole content at one revision as a [snapshot file](crate::transfer::snapshot_file), in chunks.
//!
//! This is the copy of the store that a member receives if it is far behind. The receiver builds a new
//! generation of its store from the stream, and switches to it with a rename.

use bytes::{BufMut, Bytes, BytesMut};

use crate::backend::schema::Table;
use crate::error::Result;
use crate::options::Position;
use crate::transfer::content::Content;
use crate::transfer::snapshot_file::{END, Frame, Frames, HEAD, RECORDS, TABLES, put_bytes};

/// Maximum size of a chunk from [`SnapshotReader::next_chunk`].
const CHUNK_BYTES: usize = 1 << 20;
/// Size at which a frame ends. It may be longer by one page of records.
const FRAME_BYTES: usize = 256 << 10;
/// Records are read in pages of this many bytes, small enough to stay in the CPU cache until they are copied.
const PAGE_BYTES: usize = 128 << 10;

/// Reads the store's content as of the time when the reader was created, in chunks.
///
/// Compaction removes no records while this exists. The methods block on the disk, so async threads
/// must not call them.
pub struct SnapshotReader {
    content: Content,
    /// The table entries that are not yet in a frame.
    entries: Box<dyn Iterator<Item = (Table, Bytes, Bytes)> + Send + Sync>,
    stage: Stage,
    frames: Frames,
    ready: Bytes,
    records_count: u64,
    tables_count: u64,
}

#[derive(PartialEq)]
enum Stage {
    Head,
    Tables,
    Records,
    End,
    Done,
}

impl SnapshotReader {
    pub(crate) fn new(content: Content) -> Self {
        SnapshotReader {
            entries: Box::new(content.tables().entries()),
            content,
            stage: Stage::Head,
            frames: Frames::default(),
            ready: Bytes::new(),
            records_count: 0,
            tables_count: 0,
        }
    }

    /// Returns the next chunk of at most 1 MiB, or `None` after the last. The chunks in order are
    /// the snapshot file.
    ///
    /// Fails with [`Error::Corrupt`](crate::Error::Corrupt) if a record is damaged. The caller must then
    /// discard the snapshot.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        while self.ready.is_empty() {
            if self.stage == Stage::Done {
                return Ok(None);
            }
            self.ready = self.next_frame()?;
        }
        Ok(Some(self.ready.split_to(self.ready.len().min(CHUNK_BYTES))))
    }

    pub fn position(&self) -> &Position {
        self.content.position()
    }

    /// Approximate size of all chunks together.
    pub fn size_hint(&self) -> u64 {
        self.content.size_hint()
    }

    /// Returns the next encoded frame of the snapshot. It may be empty when one section of the snapshot ends.
    fn next_frame(&mut self) -> Result<Bytes> {
        match self.stage {
            Stage::Head => {
                self.stage = Stage::Tables;
                Ok(self.head())
            }
            Stage::Tables => Ok(self.table_frame()),
            Stage::Records => self.record_frame(),
            Stage::End => {
                self.stage = Stage::Done;
                let mut body = BytesMut::new();
                body.put_u64(self.records_count);
                body.put_u64(self.tables_count);
                body.put_u64(self.frames.count);
                Ok(self.frames.seal(END, &body))
            }
            Stage::Done => Ok(Bytes::new()),
        }
    }

    fn head(&mut self) -> Bytes {
        let position = self.content.position();
        let revision = self.content.last();
        let mut body = BytesMut::new();
        body.put_u64(position.index);
        body.put_i64(revision.main);
        body.put_i64(revision.sub);
        body.put_slice(&position.bytes);
        let mut start = Frames::start();
        start.put(self.frames.seal(HEAD, &body));
        start.freeze()
    }

    fn table_frame(&mut self) -> Bytes {
        let mut body = BytesMut::new();
        for (table, key, value) in &mut self.entries {
            body.put_u8(table as u8);
            put_bytes(&mut body, &key);
            put_bytes(&mut body, &value);
            self.tables_count += 1;
            if body.len() >= FRAME_BYTES {
                return self.frames.seal(TABLES, &body);
            }
        }
        self.stage = Stage::Records;
        if body.is_empty() { Bytes::new() } else { self.frames.seal(TABLES, &body) }
    }

    fn record_frame(&mut self) -> Result<Bytes> {
        let mut frame = Frame::with_capacity(FRAME_BYTES + PAGE_BYTES);
        while frame.entries_bytes() < FRAME_BYTES {
            let page = self.content.next_page(PAGE_BYTES)?;
            if page.is_empty() {
                self.stage = Stage::End;
                break;
            }
            for (summary, pair) in page {
                frame.put_record(summary, &pair);
                self.records_count += 1;
            }
        }
        Ok(if frame.entries_bytes() == 0 {
            Bytes::new()
        } else {
            self.frames.finish(RECORDS, frame)
        })
    }
}

#[cfg(test)]
mod tests;
