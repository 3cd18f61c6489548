//! Reads segments in order. A few chunks are fetched ahead, but only one is decompressed at a time.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use crate::chunk::{self, Chunk, Entry, SMALL_OBJECT_BYTES};
use crate::error::{Error, Result};
use crate::repository::Repository;
use crate::runs::batches;
use crate::stored::StoredSegment;

/// Number of chunks that are fetched at once.
const PREFETCH_CHUNKS: usize = 8;

/// A reader that returns the entries of a list of segments in batches, called pages.
pub struct Pages {
    chunks: BoxStream<'static, Result<Chunk>>,
    current_chunk: Chunk,
}

impl Pages {
    /// Reads `segments` of a history in this order.
    pub fn new(repository: &Repository, history: &str, segments: Vec<Arc<StoredSegment>>) -> Pages {
        let repository = repository.clone();
        let history = history.to_owned();
        let chunk_streams = stream::iter(batches(&segments)).then(move |batch| {
            let repository = repository.clone();
            let history = history.clone();
            async move {
                let segments = repository.unfold(&history, &batch).await?;
                match segments.iter().find(|stored| stored.chunks.is_empty()) {
                    Some(lost) => Err(Error::Missing(format!("a delta of {}", lost.segment))),
                    None => Ok(fetch_chunks(&repository, &history, &segments, PREFETCH_CHUNKS)),
                }
            }
        });
        Pages { chunks: chunk_streams.try_flatten().boxed(), current_chunk: Chunk::default() }
    }

    /// Like [`Pages::new`], but prefetches only small segments, because a running member has little memory to
    /// spare. `segments` must be [unfolded](Repository::unfold).
    pub fn in_member(
        repository: &Repository,
        history: &str,
        segments: &[Arc<StoredSegment>],
    ) -> Pages {
        let chunk_streams = segments.chunk_by(|a, b| is_small(a) == is_small(b)).map(|run| {
            let prefetch_count = if is_small(&run[0]) { PREFETCH_CHUNKS } else { 1 };
            fetch_chunks(repository, history, run, prefetch_count)
        });
        Pages {
            chunks: stream::iter(Vec::from_iter(chunk_streams)).flatten().boxed(),
            current_chunk: Chunk::default(),
        }
    }

    /// Returns the next entries, or `None` after the last.
    ///
    /// Fails if a chunk is missing or damaged, its key was not given, or the destination does not answer.
    pub async fn next(&mut self) -> Result<Option<Vec<Entry>>> {
        loop {
            let page = self.current_chunk.next_page()?;
            if !page.is_empty() {
                return Ok(Some(page));
            }
            // Free the finished chunk before decompressing the next.
            self.current_chunk = Chunk::default();
            let Some(chunk) = self.chunks.try_next().await? else {
                return Ok(None);
            };
            self.current_chunk = chunk;
        }
    }

    /// Reads all chunks to verify their checksums.
    ///
    /// Fails with the errors of [`Pages::next`].
    pub async fn check(mut self) -> Result<()> {
        while self.next().await?.is_some() {}
        Ok(())
    }
}

fn is_small(stored: &StoredSegment) -> bool {
    stored.bytes <= SMALL_OBJECT_BYTES as u64
}

/// Fetches the chunks of `segments` in order, with up to `prefetch_count` requests in flight.
fn fetch_chunks(
    repository: &Repository,
    history: &str,
    segments: &[Arc<StoredSegment>],
    prefetch_count: usize,
) -> BoxStream<'static, Result<Chunk>> {
    let mut names = Vec::new();
    for stored in segments {
        let key_id = stored.segment.key();
        names.extend(stored.chunk_names().into_iter().map(|name| (name, key_id)));
    }
    let keys = repository.keys().clone();
    let repository = repository.clone();
    let history = history.to_owned();
    let downloads = stream::iter(names).map(move |(name, key_id)| {
        let repository = repository.clone();
        let path = format!("{history}/{name}");
        async move { (name, key_id, repository.objects.get(&path).await) }
    });
    downloads
        .buffered(prefetch_count)
        .map(move |(name, key_id, object)| chunk::open(&name, object?, &keys, key_id))
        .boxed()
}
