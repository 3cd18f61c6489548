//! Writes a segment, chunk by chunk.

use std::fs::File;
use std::io::{self, Read, Seek, Write};

use bytes::{Bytes, BytesMut};

use crate::chunk::{self, CHUNK_BYTES, Entry};
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::segment::{Kind, Segment};

/// Writes the entries of a segment. Needs memory for one chunk.
pub struct SegmentWriter {
    repository: Repository,
    history: String,
    segment: Segment,
    entries: BytesMut,
    chunks: u32,
    /// Bytes of the chunks so far.
    written: u64,
    /// The chunks that are in the destination.
    uploaded: Vec<String>,
    waiting: Option<SpooledChunks>,
}

/// Chunks that wait in a file for their upload.
struct SpooledChunks {
    file: File,
    chunks: Vec<(String, usize)>,
}

impl SegmentWriter {
    /// Begins a segment of a history. With a `file`, an empty one, the chunks wait there until
    /// [`finish`](SegmentWriter::finish). So a slow destination does not hold up the caller who reads the
    /// store.
    pub fn new(
        repository: &Repository,
        history: &str,
        segment: Segment,
        file: Option<File>,
    ) -> SegmentWriter {
        SegmentWriter {
            repository: repository.clone(),
            history: history.to_owned(),
            segment,
            entries: BytesMut::new(),
            chunks: 0,
            written: 0,
            uploaded: Vec::new(),
            waiting: file.map(|file| SpooledChunks { file, chunks: Vec::new() }),
        }
    }

    /// Adds an entry. Records come first, in order of revision.
    ///
    /// Fails with [`Error::Store`]. The segment is then useless.
    pub async fn add(&mut self, entry: &Entry) -> Result<()> {
        chunk::encode(entry, &mut self.entries);
        if self.entries.len() < CHUNK_BYTES {
            return Ok(());
        }
        self.put(false).await
    }

    /// Ends the upload, after which the segment counts. Returns the number of bytes in the store.
    ///
    /// Fails with [`Error::Store`]. The segment may count even so.
    pub async fn finish(mut self) -> Result<u64> {
        self.put(true).await?;
        if let Some(mut waiting) = self.waiting.take() {
            waiting.file.rewind().map_err(unreadable)?;
            for (name, length) in waiting.chunks {
                let mut object = vec![0; length];
                waiting.file.read_exact(&mut object).map_err(unreadable)?;
                self.upload(name, object.into()).await?;
            }
        }
        Ok(self.written)
    }

    async fn put(&mut self, is_last: bool) -> Result<()> {
        let name = self.segment.chunk(self.chunks, is_last);
        let object = chunk::seal(&name, &self.entries, self.repository.keys())?;
        self.entries.clear();
        self.chunks += 1;
        self.written += object.len() as u64;
        let Some(waiting) = &mut self.waiting else {
            return self.upload(name, object).await;
        };
        waiting.file.write_all(&object).map_err(unreadable)?;
        waiting.chunks.push((name, object.len()));
        Ok(())
    }

    /// Uploads a chunk. If that fails, it removes the earlier ones, which could fill the destination.
    async fn upload(&mut self, name: String, object: Bytes) -> Result<()> {
        let path = format!("{}/{name}", self.history);
        let Err(error) = self.repository.objects.put(&path, object).await else {
            self.uploaded.push(name);
            return Ok(());
        };
        // The last chunk may arrive after all, and the segment must then be whole.
        let is_last = name == self.segment.chunk(self.chunks - 1, true);
        let may_arrive = self.segment.kind == Kind::Delta || matches!(error, Error::Timeout { .. });
        if !(is_last && may_arrive) {
            // The first error is the one to report, and a cleanup removes what stays.
            let _ = self.repository.delete(&self.history, &self.uploaded).await;
        }
        Err(error)
    }
}

fn unreadable(error: io::Error) -> Error {
    Error::Store {
        destination: "the temporary file of a full backup".to_owned(),
        action: "write or read it".to_owned(),
        problem: error.to_string(),
    }
}
