//! Limits the connections that have sent no request.
//!
//! A connection has a place here during its TLS handshake and until its first bytes. If all places are
//! taken, a new connection evicts the oldest one. A working client needs its place for milliseconds, so
//! silent clients cannot keep it out.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The places of silent connections.
#[derive(Debug)]
pub(super) struct Pending {
    places: usize,
    waiting: Mutex<PendingConnections>,
}

#[derive(Debug, Default)]
struct PendingConnections {
    next: u64,
    tickets: BTreeMap<u64, CancellationToken>,
}

/// The place of one connection. Dropping this frees it.
#[derive(Debug)]
pub(super) struct Ticket {
    number: u64,
    eviction: CancellationToken,
    pending: Arc<Pending>,
}

impl Pending {
    pub(super) fn new(places: usize) -> Arc<Pending> {
        Arc::new(Pending { places: places.max(1), waiting: Mutex::default() })
    }

    /// Takes a place. Evicts the oldest connection if there are too many.
    pub(super) fn enter(self: &Arc<Self>) -> Ticket {
        let eviction = CancellationToken::new();
        let mut waiting = self.waiting.lock();
        waiting.next += 1;
        let number = waiting.next;
        waiting.tickets.insert(number, eviction.clone());
        if waiting.tickets.len() > self.places
            && let Some((_, oldest)) = waiting.tickets.pop_first()
        {
            oldest.cancel();
        }
        Ticket { number, eviction, pending: Arc::clone(self) }
    }
}

impl Ticket {
    /// Returns the token that is cancelled when a newer connection takes the place.
    pub(super) fn eviction(&self) -> CancellationToken {
        self.eviction.clone()
    }

    /// Returns when a newer connection takes the place.
    pub(super) async fn evicted(&self) {
        self.eviction.cancelled().await;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.pending.waiting.lock().tickets.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_is_evicted_when_all_places_are_taken() {
        let pending = Pending::new(2);
        let first = pending.enter();
        let second = pending.enter();
        drop(second);
        let third = pending.enter();
        assert!(!first.eviction.is_cancelled());
        let fourth = pending.enter();
        assert!(first.eviction.is_cancelled());
        assert!(!third.eviction.is_cancelled() && !fourth.eviction.is_cancelled());
        drop((first, third, fourth));
        assert!(pending.waiting.lock().tickets.is_empty());
    }
}
