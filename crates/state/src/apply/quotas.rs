//! Quotas by prefix.
//!
//! The store tracks the [usage](kvd_mvcc::Usage) of each prefix that has a quota. Before a put or transaction
//! is written, [`forecast`] computes its net effect on those prefixes, and [`rules`] accepts or rejects it.
//! Both depend only on replicated state, so all members reach the same decision.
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
