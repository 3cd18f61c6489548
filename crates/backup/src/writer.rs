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
    encoded_entries: BytesMut,
    chunk_count: u32,
    /// The total size of the completed chunks, after compression and encryption.
    written_bytes: u64,
    /// The chunks that are in the destination.
    uploaded_names: Vec<String>,
    spool: Option<SpooledChunks>,
}

/// Chunks that wait in a file for their upload.
struct SpooledChunks {
    file: File,
    /// The name and size in bytes of each chunk, in file order.
    chunks: Vec<(String, usize)>,
}

impl SegmentWriter {
    /// Starts a segment. If an empty `file` is given, chunks are spooled there until
    /// [`finish`](SegmentWriter::finish), so that a slow destination does not delay the caller's read of the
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
            encoded_entries: BytesMut::new(),
            chunk_count: 0,
            written_bytes: 0,
            uploaded_names: Vec::new(),
            spool: file.map(|file| SpooledChunks { file, chunks: Vec::new() }),
        }
    }

    /// Adds an entry. Records come first, in order of revision.
    ///
    /// Fails with [`Error::Store`]. The segment is then useless.
    pub async fn add(&mut self, entry: &Entry) -> Result<()> {
        chunk::encode(entry, &mut self.encoded_entries);
        if self.encoded_entries.len() < CHUNK_BYTES {
            return Ok(());
        }
        self.flush_chunk(false).await
    }

    /// Completes the upload, which makes the segment visible to restores. Returns its stored size in bytes.
    ///
    /// Fails with [`Error::Store`], in which case the upload may nevertheless have completed.
    pub async fn finish(mut self) -> Result<u64> {
        self.flush_chunk(true).await?;
        if let Some(mut spool) = self.spool.take() {
            spool.file.rewind().map_err(spool_error)?;
            for (name, length) in spool.chunks {
                let mut object = vec![0; length];
                spool.file.read_exact(&mut object).map_err(spool_error)?;
                self.upload(name, object.into()).await?;
            }
        }
        Ok(self.written_bytes)
    }

    async fn flush_chunk(&mut self, is_last: bool) -> Result<()> {
        let name = self.segment.chunk(self.chunk_count, is_last);
        let object = chunk::seal(&name, &self.encoded_entries, self.repository.keys())?;
        self.encoded_entries.clear();
        self.chunk_count += 1;
        self.written_bytes += object.len() as u64;
        let Some(spool) = &mut self.spool else {
            return self.upload(name, object).await;
        };
        spool.file.write_all(&object).map_err(spool_error)?;
        spool.chunks.push((name, object.len()));
        Ok(())
    }

    /// Uploads a chunk. After a failure, deletes the segment's earlier chunks, so that repeated failures do
    /// not fill the destination.
    async fn upload(&mut self, name: String, object: Bytes) -> Result<()> {
        let path = format!("{}/{name}", self.history);
        let Err(error) = self.repository.objects.put(&path, object).await else {
            self.uploaded_names.push(name);
            return Ok(());
        };
        // A failed write of the last chunk may still take effect, and the segment then needs its earlier
        // chunks.
        let is_last = name == self.segment.chunk(self.chunk_count - 1, true);
        let may_take_effect =
            self.segment.kind == Kind::Delta || matches!(error, Error::Timeout { .. });
        if !(is_last && may_take_effect) {
            // Ignore a failure to delete, so that the upload's error is reported. A later cleanup removes any
            // leftovers.
            let _ = self.repository.delete(&self.history, &self.uploaded_names).await;
        }
        Err(error)
    }
}

fn spool_error(error: io::Error) -> Error {
    Error::Store {
        destination: "the temporary file of a full backup".to_owned(),
        action: "write or read it".to_owned(),
        problem: error.to_string(),
    }
}
