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
pub(super) struct PendingConnectionLimiter {
    capacity: usize,
    waiting: Mutex<PendingConnections>,
}

#[derive(Debug, Default)]
struct PendingConnections {
    next: u64,
    evictions: BTreeMap<u64, CancellationToken>,
}

/// A guard that counts one connection towards the limit on connections without a request, until it is
/// dropped.
#[derive(Debug)]
pub(super) struct PendingConnectionGuard {
    number: u64,
    eviction: CancellationToken,
    pending: Arc<PendingConnectionLimiter>,
}

impl PendingConnectionLimiter {
    pub(super) fn new(capacity: usize) -> Arc<PendingConnectionLimiter> {
        Arc::new(PendingConnectionLimiter { capacity: capacity.max(1), waiting: Mutex::default() })
    }

    /// Registers a new connection that has sent nothing. If there are too many, tells the oldest to close.
    pub(super) fn register(self: &Arc<Self>) -> PendingConnectionGuard {
        let eviction = CancellationToken::new();
        let mut waiting = self.waiting.lock();
        waiting.next += 1;
        let number = waiting.next;
        waiting.evictions.insert(number, eviction.clone());
        if waiting.evictions.len() > self.capacity
            && let Some((_, oldest)) = waiting.evictions.pop_first()
        {
            oldest.cancel();
        }
        PendingConnectionGuard { number, eviction, pending: Arc::clone(self) }
    }
}

impl PendingConnectionGuard {
    /// Returns the token that is cancelled when this connection must close to make room for a newer one.
    pub(super) fn eviction_token(&self) -> CancellationToken {
        self.eviction.clone()
    }

    /// Resolves when this connection must close to make room for a newer one.
    pub(super) async fn wait_for_eviction(&self) {
        self.eviction.cancelled().await;
    }
}

impl Drop for PendingConnectionGuard {
    fn drop(&mut self) {
        self.pending.waiting.lock().evictions.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_is_evicted_at_capacity() {
        let pending = PendingConnectionLimiter::new(2);
        let first = pending.register();
        let second = pending.register();
        drop(second);
        let third = pending.register();
        assert!(!first.eviction.is_cancelled());
        let fourth = pending.register();
        assert!(first.eviction.is_cancelled());
        assert!(!third.eviction.is_cancelled() && !fourth.eviction.is_cancelled());
        drop((first, third, fourth));
        assert!(pending.waiting.lock().evictions.is_empty());
    }
}
