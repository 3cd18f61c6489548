//! Quotas by prefix.
//!
//! The store keeps the [usage](kvd_mvcc::Usage) of each prefix that has a quota. Before a put or a
//! transaction is written, [`forecast`] computes its net change below each of these prefixes, and [`rules`]
//! decides. All of it depends on the replicated state alone, so all members decide alike.
//!
//! Counting a million keys at once would stall all writes. So the member that sets a quota first proposes
//! `CountPrefix` until it has counted all keys. These commands change no replicated state. A member that has
//! restarted between them counts the rest when it applies `SetQuota`.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`kvd_mvcc::Table::Quotas`] | prefix | encoded `QuotaRecord` |

mod forecast;
mod records;
mod rules;

pub(super) use forecast::Write;
pub use records::quotas;
pub(super) use records::{count, delete, set};
pub(super) use rules::admit;
