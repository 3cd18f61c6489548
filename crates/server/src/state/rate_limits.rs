//! The rate limits of users and addresses, and how much of them each has used on this member.
//!
//! The limits are replicated. The usage is not, so each member grants the whole rate.
//!
//! A rate is a token bucket, kept as the time until which its work is paid for. Each request moves that time
//! on by its cost. A request waits until the earlier ones are paid for, less [`RATE_BURST`]. So a large
//! request or answer passes, and the requests after it wait.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::RateLimits`] | `user/NAME` or `address/IP` | encoded `RateLimit` |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvd_api::pb::kvdpb::RateLimit;
use kvd_mvcc::{Store, Table};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::limits::RATE_BURST;

/// The client of a request. The limits of both its names apply.
#[derive(Clone, Debug, Default)]
pub struct Sender {
    /// The user, or else the name in the certificate.
    pub user: Option<Arc<str>>,
    /// `None` on a Unix socket.
    pub address: Option<IpAddr>,
}

/// A name that can have a limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    User(Arc<str>),
    Address(IpAddr),
}

impl Sender {
    fn names(&self) -> impl Iterator<Item = Name> {
        let address = self.address.map(|it| Name::Address(it.to_canonical()));
        self.user.clone().map(Name::User).into_iter().chain(address)
    }
}

/// One rate of a client.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    /// Units a second. `None` for no limit.
    rate: Option<u64>,
    paid_until: Option<Instant>,
}

impl Bucket {
    /// Returns the delay of the next request, which is endless at rate 0.
    fn delay(&self, now: Instant) -> Duration {
        match (self.rate, self.paid_until) {
            (Some(0), _) => Duration::MAX,
            (_, Some(paid_until)) => paid_until.saturating_duration_since(now + RATE_BURST),
            (_, None) => Duration::ZERO,
        }
    }

    fn charge(&mut self, units: u64, now: Instant) {
        if let Some(rate @ 1..) = self.rate {
            let cost = Duration::from_nanos(units.saturating_mul(1_000_000_000) / rate);
            self.paid_until = Some(self.paid_until.map_or(now, |it| it.max(now)) + cost);
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Buckets {
    requests: Bucket,
    bytes: Bucket,
}

impl Buckets {
    fn delay(&self, now: Instant) -> Duration {
        self.requests.delay(now).max(self.bytes.delay(now))
    }
}

/// All rate limits.
#[derive(Debug, Default)]
pub struct RateLimits {
    /// True if there is a limit. Requests read only this otherwise.
    is_any: AtomicBool,
    buckets: Mutex<BTreeMap<Name, Buckets>>,
}

/// Returns the key of a limit in its table.
pub(crate) fn key(limit: &RateLimit) -> Bytes {
    if limit.user.is_empty() {
        format!("address/{}", limit.address).into()
    } else {
        format!("user/{}", limit.user).into()
    }
}

/// Returns the limits in the store.
///
/// Errors: [`Error::Internal`] if one cannot be decoded.
pub(crate) fn stored(store: &Store) -> Result<Vec<RateLimit>> {
    let records = store.table_scan(Table::RateLimits).into_iter();
    let limits = records.map(|(_, record)| RateLimit::decode(record));
    let limits: Result<_, _> = limits.collect();
    limits.map_err(|error| Error::Internal(format!("a stored rate limit: {error}")))
}

impl RateLimits {
    /// Reads the limits from the store.
    ///
    /// Errors: [`Error::Internal`] if one cannot be decoded.
    pub fn restore(store: &Store) -> Result<RateLimits> {
        let limits = RateLimits::default();
        limits.replace(&stored(store)?);
        Ok(limits)
    }

    /// Replaces all limits. Only a rate that stays the same keeps its usage.
    pub(crate) fn replace(&self, limits: &[RateLimit]) {
        let mut buckets = self.buckets.lock();
        let previous = std::mem::take(&mut *buckets);
        let bucket = |previous: Option<Bucket>, rate| {
            let paid_until = previous
                .filter(|it| it.rate == rate)
                .and_then(|it| it.paid_until);
            Bucket { rate, paid_until }
        };
        for limit in limits {
            let name = match limit.address.parse() {
                Ok(address) => Name::Address(address),
                Err(_) => Name::User(limit.user.as_str().into()),
            };
            let previous = previous.get(&name);
            let requests = bucket(previous.map(|it| it.requests), limit.requests);
            let bytes = bucket(previous.map(|it| it.bytes), limit.bytes);
            buckets.insert(name, Buckets { requests, bytes });
        }
        self.is_any.store(!buckets.is_empty(), Ordering::Relaxed);
    }

    /// Returns true if any client has a limit.
    pub fn is_any(&self) -> bool {
        self.is_any.load(Ordering::Relaxed)
    }

    /// Returns true if one of the sender's rates is 0.
    pub(crate) fn shuts_out(&self, sender: &Sender) -> bool {
        let buckets = self.buckets.lock();
        let mut own = sender.names().filter_map(|name| buckets.get(&name));
        own.any(|it| it.requests.rate == Some(0) || it.bytes.rate == Some(0))
    }

    /// Charges a request of `bytes`, and returns its delay. Returns `None` and charges nothing if the delay
    /// would be above `delay_max`.
    pub(crate) fn reserve(
        &self,
        sender: &Sender,
        bytes: u64,
        now: Instant,
        delay_max: Duration,
    ) -> Option<Duration> {
        self.reserve_units(sender, 1, bytes, now, delay_max)
    }

    /// Does the same for the bytes of an answer. Only the rate of bytes delays it.
    pub(crate) fn reserve_answer(
        &self,
        sender: &Sender,
        bytes: u64,
        now: Instant,
        delay_max: Duration,
    ) -> Option<Duration> {
        self.reserve_units(sender, 0, bytes, now, delay_max)
    }

    fn reserve_units(
        &self,
        sender: &Sender,
        requests: u64,
        bytes: u64,
        now: Instant,
        delay_max: Duration,
    ) -> Option<Duration> {
        let mut buckets = self.buckets.lock();
        let own = sender.names().filter_map(|name| buckets.get(&name));
        let delays = own.map(|own| match requests {
            0 => own.bytes.delay(now),
            _ => own.delay(now),
        });
        let delay = delays.max().unwrap_or_default();
        if delay > delay_max {
            return None;
        }
        for name in sender.names() {
            if let Some(own) = buckets.get_mut(&name) {
                own.requests.charge(requests, now);
                own.bytes.charge(bytes, now);
            }
        }
        Some(delay)
    }

    /// Charges the bytes of an answer.
    pub(crate) fn charge(&self, sender: &Sender, bytes: u64, now: Instant) {
        let mut buckets = self.buckets.lock();
        for name in sender.names() {
            if let Some(own) = buckets.get_mut(&name) {
                own.bytes.charge(bytes, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_client_gets_a_burst_then_delays_then_refusals_by_its_tightest_limit() {
        let limits = RateLimits::default();
        let user = RateLimit {
            user: "batch".into(),
            requests: Some(10),
            ..RateLimit::default()
        };
        let address = RateLimit {
            address: "10.0.0.7".into(),
            bytes: Some(1000),
            ..RateLimit::default()
        };
        limits.replace(&[user.clone(), address]);
        let sender = Sender {
            user: Some("batch".into()),
            address: "::ffff:10.0.0.7".parse().ok(),
        };
        let now = Instant::now();
        let delays: Vec<_> = (0..30)
            .map_while(|_| limits.reserve(&sender, 1, now, SECOND))
            .collect();
        assert_eq!(delays.len(), 21);
        assert_eq!((delays[10], delays[15]), (Duration::ZERO, SECOND / 2));

        let later = now + 60 * SECOND;
        limits.charge(&sender, 4000, later);
        assert_eq!(limits.reserve(&sender, 0, later, SECOND), None);
        assert_eq!(
            limits.reserve(&sender, 0, later, 5 * SECOND),
            Some(3 * SECOND)
        );
        assert_eq!(
            limits.reserve(&Sender::default(), 1 << 30, later, SECOND),
            Some(Duration::ZERO)
        );

        assert!(!limits.shuts_out(&sender));
        limits.replace(&[RateLimit {
            requests: Some(0),
            ..user
        }]);
        assert!(limits.shuts_out(&sender));
        assert_eq!(limits.reserve(&sender, 0, later, 3600 * SECOND), None);
    }
}
