//! Reads nodes in order. A few pieces are fetched ahead.

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use tokio::runtime::Handle;

use crate::depot::Depot;
use crate::error::Result;
use crate::piece::{self, Entry};
use crate::stored::Stored;

/// Number of pieces that are fetched at once.
const AHEAD: usize = 8;

/// The entries of some nodes, piece by piece.
pub struct Pages {
    runtime: Handle,
    pieces: BoxStream<'static, Result<Vec<Entry>>>,
}

impl Pages {
    /// Reads `nodes` of a history in this order. `runtime` does the requests.
    pub fn new(depot: &Depot, history: &str, nodes: Vec<Stored>, runtime: Handle) -> Pages {
        let (depot, history) = (depot.clone(), history.to_owned());
        let names = nodes.into_iter().flat_map(|node| node.pieces());
        let pieces = stream::iter(names).map(move |name| {
            let (depot, path) = (depot.clone(), format!("{history}/{name}"));
            async move {
                let object = depot.objects.get(&path).await?;
                piece::open(&name, object, depot.key.as_deref())
            }
        });
        Pages {
            runtime,
            pieces: pieces.buffered(AHEAD).boxed(),
        }
    }

    /// Returns the entries of the next piece, or `None` after the last.
    ///
    /// Errors: those of [`next_page`](Pages::next_page).
    pub async fn next(&mut self) -> Result<Option<Vec<Entry>>> {
        self.pieces.try_next().await
    }

    /// The same as [`next`](Pages::next). Blocks, so async threads must not
    /// call it.
    ///
    /// Errors: a piece is missing or damaged, or the store does not answer.
    pub fn next_page(&mut self) -> Result<Option<Vec<Entry>>> {
        self.runtime.block_on(self.pieces.try_next())
    }
}
