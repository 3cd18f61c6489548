//! Reads segments in order. A few chunks are fetched ahead.

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use tokio::runtime::Handle;

use crate::chunk::{self, Entry};
use crate::error::Result;
use crate::repository::Repository;
use crate::stored::StoredSegment;

/// Number of chunks that are fetched at once.
const AHEAD: usize = 8;

/// The entries of some segments, chunk by chunk.
pub struct Pages {
    runtime: Handle,
    chunks: BoxStream<'static, Result<Vec<Entry>>>,
}

impl Pages {
    /// Reads `segments` of a history in this order. `runtime` does the requests.
    pub fn new(
        repository: &Repository,
        history: &str,
        segments: Vec<StoredSegment>,
        runtime: Handle,
    ) -> Pages {
        let (repository, history) = (repository.clone(), history.to_owned());
        let names = segments.into_iter().flat_map(|segment| segment.chunks());
        let chunks = stream::iter(names).map(move |name| {
            let (repository, path) = (repository.clone(), format!("{history}/{name}"));
            async move {
                let object = repository.objects.get(&path).await?;
                chunk::open(&name, object, repository.key.as_deref())
            }
        });
        Pages {
            runtime,
            chunks: chunks.buffered(AHEAD).boxed(),
        }
    }

    /// Returns the entries of the next chunk, or `None` after the last.
    ///
    /// Errors: those of [`next_page`](Pages::next_page).
    pub async fn next(&mut self) -> Result<Option<Vec<Entry>>> {
        self.chunks.try_next().await
    }

    /// The same as [`next`](Pages::next). Blocks, so async threads must not
    /// call it.
    ///
    /// Errors: a chunk is missing or damaged, or the store does not answer.
    pub fn next_page(&mut self) -> Result<Option<Vec<Entry>>> {
        self.runtime.block_on(self.chunks.try_next())
    }
}
