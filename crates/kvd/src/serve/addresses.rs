//! Limits the connections of each address while the process is short of memory.
//!
//! Each connection takes some memory that no budget counts. So a new connection of an address that has many
//! evicts another one of that address. Refusing it would lock out all programs there, also `kvctl limit`. The
//! victim is a recent connection, but not one of the newest, so old and brief connections both go on.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::warn;

use super::stop::Stop;

/// Number of connections that an address may always have.
const CONNECTIONS_MIN: usize = 512;
/// Number of the newest connections of an address that are not evicted.
const SPARED: usize = 16;

/// The open connections of a listener.
#[derive(Default)]
pub(super) struct Addresses(Mutex<Open>);

#[derive(Default)]
struct Open {
    next: u64,
    /// The connections by address and number. `None` stands for a Unix socket.
    stops: HashMap<Option<IpAddr>, BTreeMap<u64, Stop>>,
}

/// Counts one connection until it is dropped.
pub(super) struct Admitted {
    addresses: Arc<Addresses>,
    address: Option<IpAddr>,
    number: u64,
}

impl Addresses {
    /// Counts a new connection that `stop` ends. Evicts another one if necessary.
    pub(super) fn admit(
        self: &Arc<Self>,
        address: Option<IpAddr>,
        stop: Stop,
        is_exhausted: impl FnOnce() -> bool,
    ) -> Admitted {
        let mut open = self.0.lock();
        open.next += 1;
        let number = open.next;
        let stops = open.stops.entry(address).or_default();
        if stops.len() >= CONNECTIONS_MIN
            && is_exhausted()
            && let Some(victim) = stops.keys().nth_back(SPARED).copied()
            && let Some(Stop { drain, cut }) = stops.remove(&victim)
        {
            warn!(
                address = address.map(tracing::field::display),
                "connection closed: its address has many, and the member is above its --memory-limit"
            );
            drain.cancel();
            cut.cancel();
        }
        stops.insert(number, stop);
        Admitted {
            addresses: Arc::clone(self),
            address,
            number,
        }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let all = &mut self.addresses.0.lock().stops;
        if let Some(stops) = all.get_mut(&self.address) {
            stops.remove(&self.number);
            if stops.is_empty() {
                all.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_with_many_connections_loses_one_and_only_without_memory() {
        let addresses = Arc::new(Addresses::default());
        let mut open = Vec::new();
        let mut evicted_after = |address: &str, is_exhausted| {
            let stop = Stop::default();
            let admitted = addresses.admit(address.parse().ok(), stop.clone(), || is_exhausted);
            open.push((stop, admitted));
            open.iter().position(|(stop, _)| stop.cut.is_cancelled())
        };
        for _ in 0..CONNECTIONS_MIN {
            assert_eq!(evicted_after("10.0.0.1", true), None);
        }
        assert_eq!(evicted_after("10.0.0.1", false), None);
        let victim = evicted_after("10.0.0.1", true);
        assert_eq!(victim, Some(CONNECTIONS_MIN - SPARED));
        assert_eq!(evicted_after("10.0.0.2", true), victim);
        drop(open);
        assert!(addresses.0.lock().stops.is_empty());
    }
}
