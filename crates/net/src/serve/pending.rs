//! Limits the connections that have sent no request.
//!
//! A connection is *pending* during its TLS handshake and until its first bytes arrive. At the limit, a new
//! connection evicts the oldest pending one. A working client is pending for only milliseconds, so silent
//! clients cannot lock it out.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// A port's pending connections: those that are in a TLS handshake or have sent no request.
#[derive(Debug)]
pub(super) struct Pending {
    capacity: usize,
    waiting: Mutex<PendingConnections>,
}

#[derive(Debug, Default)]
struct PendingConnections {
    next: u64,
    tickets: BTreeMap<u64, CancellationToken>,
}

/// A guard that counts one connection towards the limit on connections without a request, until it is
/// dropped.
#[derive(Debug)]
pub(super) struct Ticket {
    number: u64,
    eviction: CancellationToken,
    pending: Arc<Pending>,
}

impl Pending {
    pub(super) fn new(capacity: usize) -> Arc<Pending> {
        Arc::new(Pending { capacity: capacity.max(1), waiting: Mutex::default() })
    }

    /// Registers a new connection that has sent nothing. If there are too many, tells the oldest to close.
    pub(super) fn enter(self: &Arc<Self>) -> Ticket {
        let eviction = CancellationToken::new();
        let mut waiting = self.waiting.lock();
        waiting.next += 1;
        let number = waiting.next;
        waiting.tickets.insert(number, eviction.clone());
        if waiting.tickets.len() > self.capacity
            && let Some((_, oldest)) = waiting.tickets.pop_first()
        {
            oldest.cancel();
        }
        Ticket { number, eviction, pending: Arc::clone(self) }
    }
}

impl Ticket {
    /// Returns the token that is cancelled when this connection must close to make room for a newer one.
    pub(super) fn eviction(&self) -> CancellationToken {
        self.eviction.clone()
    }

    /// Resolves when this connection must close to make room for a newer one.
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
    fn the_oldest_is_evicted_at_capacity() {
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
