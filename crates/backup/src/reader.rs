//! Reads segments in order. A few chunks are fetched ahead.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use crate::chunk::{self, Entry};
use crate::error::Result;
use crate::repository::Repository;
use crate::stored::StoredSegment;

/// Number of chunks that are fetched at once.
const AHEAD: usize = 8;

/// The entries of some segments, chunk by chunk.
pub struct Pages(BoxStream<'static, Result<Vec<Entry>>>);

impl Pages {
    /// Reads `segments` of a history in this order.
    pub fn new(repository: &Repository, history: &str, segments: Vec<Arc<StoredSegment>>) -> Pages {
        let repository = repository.clone();
        let history = history.to_owned();
        let mut names = Vec::new();
        for stored in segments {
            names.extend(
                stored
                    .chunks()
                    .into_iter()
                    .map(|name| (name, stored.segment.key())),
            );
        }
        let chunks = stream::iter(names).map(move |(name, key)| {
            let repository = repository.clone();
            let path = format!("{history}/{name}");
            async move {
                let object = repository.objects.get(&path).await?;
                chunk::open(&name, object, repository.keys(), key)
            }
        });
        Pages(chunks.buffered(AHEAD).boxed())
    }

    /// Returns the entries of the next chunk, or `None` after the last.
    ///
    /// Errors: a chunk is missing or damaged, its key was not given, or the destination does not answer.
    pub async fn next(&mut self) -> Result<Option<Vec<Entry>>> {
        self.0.try_next().await
    }

    /// Reads all chunks for their checksums.
    ///
    /// Errors: those of [`Pages::next`].
    pub async fn check(mut self) -> Result<()> {
        while self.next().await?.is_some() {}
        Ok(())
    }
}
