//! The rate limits of users and addresses, and how much of them each has used on this member.
//!
//! The limits are replicated but the usage is not, so a client gets the full rate on each member.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::RateLimits`] | `user/NAME` or `address/IP` | encoded `RateLimit` |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_api::pb::kvdpb::RateLimit;
use kvd_base::token_bucket::TokenBucket;
use kvd_mvcc::{Store, Table};
use parking_lot::Mutex;
use prost::Message;

use crate::error::{Error, Result};
use crate::limits::RATE_BURST;

/// The client that sent a request. The rate limits for both its user and its address apply.
#[derive(Clone, Debug, Default)]
pub struct Sender {
    /// The authenticated user, or else the common name of the client certificate.
    pub user: Option<Arc<str>>,
    /// `None` on a Unix socket.
    pub address: Option<IpAddr>,
}

/// A user or an address to which a rate limit can apply.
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

/// What a client is charged against its rate limits.
#[derive(Clone, Copy, Debug)]
pub enum Cost {
    /// One request of this many bytes.
    Request(u64),
    /// This many bytes of a response, which count only against the byte rate.
    Response(u64),
}

/// The token buckets of one user or address. `None` means that the rate is unlimited.
#[derive(Clone, Copy, Debug)]
struct Buckets {
    requests: Option<TokenBucket>,
    bytes: Option<TokenBucket>,
}

impl Buckets {
    /// Returns each bucket that `cost` is charged to, with the number of tokens to take from it.
    fn charged_by(&mut self, cost: Cost) -> impl Iterator<Item = (&mut TokenBucket, u64)> {
        let (requests, bytes) = match cost {
            Cost::Request(bytes) => (Some(1), bytes),
            Cost::Response(bytes) => (None, bytes),
        };
        let of_requests = self.requests.as_mut().zip(requests);
        of_requests.into_iter().chain(self.bytes.as_mut().zip(Some(bytes)))
    }
}

/// Returns a token bucket for `rate`. Reuses `previous` if the rate is unchanged, so that it is not refilled.
fn bucket(previous: Option<TokenBucket>, rate: Option<u64>) -> Option<TokenBucket> {
    let rate = rate?;
    let same = previous.filter(|it| it.rate() == rate);
    Some(same.unwrap_or(TokenBucket::new(rate, RATE_BURST)))
}

/// The rate limits of all users and addresses, with the token buckets that enforce them on this member.
#[derive(Debug, Default)]
pub struct RateLimits {
    /// True if any limit exists. While it is false, requests do not need to lock `buckets`.
    is_any: AtomicBool,
    buckets: Mutex<BTreeMap<Name, Buckets>>,
}

/// Returns the key under which a rate limit is stored: `user/NAME` or `address/IP`.
pub fn key(limit: &RateLimit) -> Bytes {
    if limit.user.is_empty() {
        format!("address/{}", limit.address).into()
    } else {
        format!("user/{}", limit.user).into()
    }
}

/// Reads all rate limits from the store. Fails if one cannot be decoded.
pub fn stored(store: &Store) -> Result<Vec<RateLimit>> {
    store
        .table_scan(Table::RateLimits)
        .into_iter()
        .map(|(_, record)| RateLimit::decode(record))
        .collect::<Result<_, _>>()
        .map_err(|error| Error::Internal(format!("a stored rate limit is damaged: {error}")))
}

impl RateLimits {
    /// Loads the stored rate limits, with full token buckets. Fails if one cannot be decoded.
    pub fn restore(store: &Store) -> Result<RateLimits> {
        let limits = RateLimits::default();
        limits.replace(&stored(store)?);
        Ok(limits)
    }

    /// Replaces all rate limits. A token bucket keeps its tokens if its rate is unchanged, and is otherwise
    /// refilled.
    pub fn replace(&self, limits: &[RateLimit]) {
        let mut buckets = self.buckets.lock();
        let previous = std::mem::take(&mut *buckets);
        for limit in limits {
            let name = match limit.address.parse() {
                Ok(address) => Name::Address(address),
                Err(_) => Name::User(limit.user.as_str().into()),
            };
            let previous = previous.get(&name);
            let requests = bucket(previous.and_then(|it| it.requests), limit.requests);
            let bytes = bucket(previous.and_then(|it| it.bytes), limit.bytes);
            buckets.insert(name, Buckets { requests, bytes });
        }
        self.is_any.store(!buckets.is_empty(), Ordering::Relaxed);
    }

    pub fn is_any(&self) -> bool {
        self.is_any.load(Ordering::Relaxed)
    }

    /// Returns true if the sender is blocked entirely, because one of its rate limits is 0.
    pub fn shuts_out(&self, sender: &Sender) -> bool {
        let buckets = self.buckets.lock();
        sender
            .names()
            .filter_map(|name| buckets.get(&name))
            .flat_map(|it| [it.requests, it.bytes])
            .flatten()
            .any(|it| it.rate() == 0)
    }

    /// Charges `cost` to the sender, and returns how long the sender must wait first. Returns `None` and
    /// charges nothing if that wait would exceed `delay_max`.
    pub fn reserve(
        &self,
        sender: &Sender,
        cost: Cost,
        now: Instant,
        delay_max: Duration,
    ) -> Option<Duration> {
        let mut buckets = self.buckets.lock();
        let delays = sender.names().filter_map(|name| {
            buckets.get_mut(&name)?.charged_by(cost).map(|(bucket, _)| bucket.delay(now)).max()
        });
        let delay = delays.max().unwrap_or_default();
        if delay > delay_max {
            return None;
        }
        for name in sender.names() {
            if let Some(own) = buckets.get_mut(&name) {
                own.charged_by(cost).for_each(|(bucket, units)| bucket.charge(units, now));
            }
        }
        Some(delay)
    }

    /// Undoes the charge for one request without bytes.
    pub fn refund_request(&self, sender: &Sender) {
        let mut buckets = self.buckets.lock();
        for name in sender.names() {
            if let Some(Buckets { requests: Some(bucket), .. }) = buckets.get_mut(&name) {
                bucket.refund_one();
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
        let user = RateLimit { user: "batch".into(), requests: Some(10), ..RateLimit::default() };
        let address =
            RateLimit { address: "10.0.0.7".into(), bytes: Some(1000), ..RateLimit::default() };
        limits.replace(&[user.clone(), address]);
        let sender = Sender { user: Some("batch".into()), address: "::ffff:10.0.0.7".parse().ok() };
        let now = Instant::now();
        let delays: Vec<_> =
            (0..30).map_while(|_| limits.reserve(&sender, Cost::Request(1), now, SECOND)).collect();
        assert_eq!(delays.len(), 21);
        assert_eq!((delays[10], delays[15]), (Duration::ZERO, SECOND / 2));

        let later = now + 60 * SECOND;
        limits.reserve(&sender, Cost::Response(4000), later, SECOND);
        assert_eq!(limits.reserve(&sender, Cost::Request(0), later, SECOND), None);
        assert_eq!(limits.reserve(&sender, Cost::Request(0), later, 5 * SECOND), Some(3 * SECOND));
        assert_eq!(
            limits.reserve(&Sender::default(), Cost::Request(1 << 30), later, SECOND),
            Some(Duration::ZERO)
        );

        assert!(!limits.shuts_out(&sender));
        limits.replace(&[RateLimit { requests: Some(0), ..user }]);
        assert!(limits.shuts_out(&sender));
        assert_eq!(limits.reserve(&sender, Cost::Request(0), later, 3600 * SECOND), None);
    }
}
