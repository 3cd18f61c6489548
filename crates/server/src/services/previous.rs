//! Keeps the previous pairs of a long delivery until the watcher has read them.
//!
//! They stay in the store, and a hold keeps compaction from removing them. A watcher may pause for any time,
//! and a compaction should not wait for it. So when one is due, the unsent pairs move into memory. If there
//! is none for [`limits::LONG_RANGE_HOLD`], or others need it back, they are given up and the stream ends.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvd_api::error::watch_paused;
use kvd_mvcc::{Hold, LongRange, Store};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::admission::ClientId;
use crate::admission::budget::{Budget, Share, Use};
use crate::error::{Error, Result};
use crate::limits;
use crate::replica::off_thread::in_turn;

/// Time between two looks for a compaction.
const CHECK: Duration = Duration::from_millis(500);

/// The previous pair of each event.
pub(super) struct PreviousPairs {
    range: LongRange,
    progress: Mutex<Progress>,
}

struct Progress {
    source: Source,
    /// The first place that was not read for the watcher, and the time of the last read.
    unsent: usize,
    read_at: Instant,
}

#[derive(Clone)]
enum Source {
    Store { _hold: Option<Hold> },
    Memory(Arc<Loaded>),
    GivenUp,
}

/// The pairs from the place `first` on.
struct Loaded {
    first: usize,
    pairs: Vec<Vec<u8>>,
    _share: Share,
}

impl PreviousPairs {
    /// Keeps the pairs of `range` until the result is dropped.
    pub(super) fn keep(
        mut range: LongRange,
        store: Store,
        budget: Arc<Budget>,
        client: ClientId,
    ) -> Arc<PreviousPairs> {
        let progress = Mutex::new(Progress {
            source: Source::Store {
                _hold: range.hold.take(),
            },
            unsent: 0,
            read_at: Instant::now(),
        });
        let pairs = Arc::new(PreviousPairs { range, progress });
        tokio::spawn(supervise(Arc::downgrade(&pairs), store, budget, client));
        pairs
    }

    /// Returns the length of each pair, or 0 for an event without one.
    pub(super) fn lengths(&self) -> &[u32] {
        &self.range.lengths
    }

    /// Reads like [`LongRange::read`]. Each call must begin where the last one has ended.
    ///
    /// Errors: [`watch_paused`] if the pairs were given up; faults of the store.
    pub(super) fn read(
        &self,
        places: Range<usize>,
        mut each: impl FnMut(usize, &[u8]),
    ) -> Result<()> {
        let source = {
            let mut progress = self.progress.lock();
            (progress.unsent, progress.read_at) = (places.end, Instant::now());
            progress.source.clone()
        };
        match &source {
            Source::Store { .. } => self.range.read(places, each)?,
            Source::Memory(loaded) => {
                places.for_each(|at| each(at, &loaded.pairs[at - loaded.first]))
            }
            Source::GivenUp => return Err(Error::Peer(Box::new(watch_paused()))),
        }
        Ok(())
    }

    /// Moves the unsent pairs into memory. Returns false if there is none.
    async fn load(self: Arc<Self>, budget: &Arc<Budget>, client: ClientId) -> Result<bool> {
        let places = self.progress.lock().unsent..self.lengths().len();
        let size = |length: &u32| u64::from(*length) + limits::LONG_ANSWER_KEY_BYTES;
        let bytes = self.lengths()[places.clone()].iter().map(size).sum();
        let Some(share) = budget.take(client, Use::List, bytes) else {
            return Ok(false);
        };
        let load = move || {
            let (first, mut pairs) = (places.start, vec![Vec::new(); places.len()]);
            (self.range).read(places, |at, pair| pairs[at - first] = pair.to_vec())?;
            self.progress.lock().source = Source::Memory(Arc::new(Loaded {
                first,
                pairs,
                _share: share,
            }));
            Ok(true)
        };
        in_turn(client, bytes, load).await
    }
}

/// Lets compactions pass, and gives the memory back when others need it. Ends with the pairs.
async fn supervise(kept: Weak<PreviousPairs>, store: Store, budget: Arc<Budget>, client: ClientId) {
    let (mut is_loaded, mut due_at) = (false, None);
    loop {
        sleep(CHECK).await;
        let Some(pairs) = kept.upgrade() else { return };
        let must_give_up = if is_loaded {
            let pause = pairs.progress.lock().read_at.elapsed();
            budget.is_wanted_back(pause)
        } else if store.compacted_revision() > pairs.range.revision {
            let waited = due_at.get_or_insert_with(Instant::now).elapsed();
            match Arc::clone(&pairs).load(&budget, client).await {
                Ok(has_memory) => is_loaded = has_memory,
                Err(error) => tracing::debug!(%error, "previous pairs were not read"),
            }
            !is_loaded && waited >= limits::LONG_RANGE_HOLD
        } else {
            false
        };
        if must_give_up {
            pairs.progress.lock().source = Source::GivenUp;
            return;
        }
    }
}
