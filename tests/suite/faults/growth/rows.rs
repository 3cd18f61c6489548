//! Everything that clients or time can make grow in a member, with the fields that hold it.
//!
//! Add a row for each new collection in a long-lived struct, unless it has a fixed limit or one entry per
//! member. Requests and responses in flight are the subject of `clients/hogs.rs`.

use super::clients::Held;
use super::stored::Data;

/// The memory that the manual recommends for a member without data or clients.
const BASE_MIB: u64 = 160;

pub struct Row {
    pub name: &'static str,
    pub growth: Growth,
    /// The memory of each member. Data that is slow to write gets less, so that it reaches NOSPACE sooner.
    pub mib: u64,
}

#[derive(Clone, Copy)]
pub enum Growth {
    /// Grows until NOSPACE.
    Stored(Data),
    /// Grows to `count` on one member.
    Unlimited { held: Held, count: u64 },
}

const fn stored(name: &'static str, data: Data, mib: u64) -> Row {
    Row { name, growth: Growth::Stored(data), mib }
}

/// `kib_each` is the memory that `docs/sizing.md` recommends.
const fn unlimited(name: &'static str, held: Held, count: u64, kib_each: u64) -> Row {
    Row { name, growth: Growth::Unlimited { held, count }, mib: BASE_MIB + count * kib_each / 1024 }
}

pub const ROWS: &[Row] = &[
    // IndexContent::keys, Segment::slots
    stored("keys", Data::Keys, 256),
    stored("tombstones", Data::Tombstones, 256),
    stored("v2-keys", Data::V2Keys, 256),
    // History::puts, Chain::older, Garbage::runs
    stored("revisions-of-500-keys", Data::Revisions { keys: 500 }, 256),
    stored("revisions-of-20000-keys", Data::Revisions { keys: 20_000 }, 256),
    // Also Meter::history
    stored("revisions-of-one-key-with-quotas", Data::MeteredRevisions, 160),
    // Also Table::Meta
    stored("revisions-with-times", Data::DatedRevisions, 160),
    // Lessor::leases, RenewalTimes::renewed, Expiry, Table::Lease
    stored("leases", Data::Leases { keys_each: 0 }, 160),
    stored("leases-with-a-key", Data::Leases { keys_each: 1 }, 192),
    // KeySet::keys
    stored("leases-with-two-keys", Data::Leases { keys_each: 2 }, 192),
    stored("keys-of-one-lease", Data::KeysOfOneLease, 256),
    // View::users, View::roles, the shards of the simple tokens
    unlimited("users", Held::Users, 5000, 4),
    unlimited("roles", Held::Roles, 5000, 4),
    unlimited("tokens", Held::Tokens, 20_000, 1),
    // Meters, RateLimits::buckets
    unlimited("quotas", Held::Quotas, 1000, 16),
    unlimited("rate-limits", Held::RateLimits, 1000, 16),
    // Group, Session::watchers, Batch::parts, Hub::outboxes
    unlimited("watchers", Held::Watchers { per_stream: 1000 }, 100_000, 2),
    unlimited("watchers-of-one-prefix", Held::WatchersOfOnePrefix, 10_000, 2),
    unlimited("watch-streams", Held::Watchers { per_stream: 1 }, 10_000, 16),
    // WriteTxn::records, Tail::open, Staged::batch. Values need no memory of their own.
    unlimited("values-moved-to-a-lease", Held::MovedValues, 200, 2),
    // The streams and connections of `http2` and `net`
    unlimited("keep-alive-streams", Held::KeepAlives, 10_000, 16),
    unlimited("lock-waiters", Held::LockWaiters, 2000, 48),
    unlimited("connections", Held::Connections, 5000, 48),
];
