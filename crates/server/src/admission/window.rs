//! Limits the proposals that a member has in flight, so that clients take turns before the log.
//!
//! The log is first come, first served. So each member lets only a short window of bytes into it, and keeps
//! the rest in a [fair queue](super). Followers do the same before they forward. A quiet client thus
//! waits for one window of each member, however much others have sent.
//!
//! The window must cover a round trip, or it would limit the throughput. So it grows with the shortest time
//! that a proposal has taken under this leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvd_api::error::WireError;

use crate::admission::{ClientId, Turn, Turns};
use crate::error::Result;
use crate::limits;

/// Smallest window, in bytes.
const WINDOW_MIN: u64 = 512 * 1024;
/// Largest window, in bytes: all that the log takes at once.
const WINDOW_MAX: u64 = (limits::BATCH_BYTES_MAX * limits::INFLIGHT_ENTRIES_MAX) as u64;
/// Bytes of the window for each microsecond of a round trip.
const BYTES_PER_MICROSECOND: u64 = 100;
/// Factor by which the window grows for a connection that is alone.
const ALONE_FACTOR: u64 = 8;
/// Cost of a proposal besides its bytes.
const FIXED_COST: u64 = 256;
/// Cost of a proposal that takes long to apply. It fills the smallest window.
const HEAVY_COST: u64 = WINDOW_MIN;
/// Most that any other proposal takes of the window. So one can be sent while another is synced.
const WEIGHT_MAX: u64 = WINDOW_MIN * 3 / 4;

/// The window of a member.
pub(crate) struct Window {
    turns: Arc<Turns>,
    /// The size that the fastest proposal asks for.
    bytes: AtomicU64,
    /// The term and the number of voters that the size is for.
    epoch: AtomicU64,
}

impl Window {
    pub(crate) fn new() -> Window {
        Window {
            turns: Turns::new(WINDOW_MIN, ALONE_FACTOR),
            bytes: AtomicU64::new(WINDOW_MIN),
            epoch: AtomicU64::new(0),
        }
    }

    /// Waits for the turn of a proposal of so many bytes.
    ///
    /// Errors: [`WireError::NoMemory`], which says "too many requests", if the turn does not come in time.
    pub(crate) async fn enter(
        &self,
        client: ClientId,
        bytes: usize,
        is_heavy: bool,
    ) -> Result<Turn> {
        let cost = bytes as u64 + if is_heavy { HEAVY_COST } else { FIXED_COST };
        let weight = cost.min(if is_heavy { HEAVY_COST } else { WEIGHT_MAX });
        if let Some(turn) = self.turns.try_take(client, weight) {
            return Ok(turn);
        }
        let turn = self.turns.take(client, weight, cost);
        let turn = Box::pin(tokio::time::timeout(limits::REQUEST_TIMEOUT_BASE, turn)).await;
        Ok(turn.map_err(|_| WireError::NoMemory)?)
    }

    /// Notes the time that a proposal `took`. Another `epoch` forgets all earlier times.
    pub(crate) fn observe(&self, epoch: u64, took: Duration) {
        let is_known = self.epoch.load(Ordering::Relaxed) == epoch;
        let before = self.bytes.load(Ordering::Relaxed);
        if is_known && before == WINDOW_MIN {
            return;
        }
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bytes = (micros.saturating_mul(BYTES_PER_MICROSECOND)).clamp(WINDOW_MIN, WINDOW_MAX);
        if !is_known || bytes < before {
            self.epoch.store(epoch, Ordering::Relaxed);
            self.bytes.store(bytes, Ordering::Relaxed);
            self.turns.resize(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_follows_the_fastest_proposal_of_an_epoch() {
        let window = Window::new();
        for (epoch, millis, bytes) in [
            (1, 240, WINDOW_MAX),
            (1, 20, 2_000_000),
            (1, 500, 2_000_000),
            (1, 1, WINDOW_MIN),
            (2, 30, 3_000_000),
        ] {
            window.observe(epoch, Duration::from_millis(millis));
            assert_eq!(window.bytes.load(Ordering::Relaxed), bytes);
        }
    }
}
