//! Auto mode (`--initial-cluster-state auto`): observes the members and carries out the decisions
//! of `kvd-autopilot`.
//!
//! ```text
//!   prober, records, log ─▶ state ─▶ a View ─▶ plan ─▶ leader: one change at a time
//!   DesiredSource ────────▶ desired ──┘   └─▶ admit ◀─ admission: a new member asks
//!                                         └─▶ leave: this member stops for good
//!                                         └─▶ report: GET /v1/autopilot
//! ```
//!
//! Every member observes, but only the leader acts. It makes a change only if a quorum has confirmed its
//! leadership and the membership is the same as when it decided.

mod admission;
mod desired;
mod leader;
mod leave;
mod report;
mod state;
mod view;

pub use admission::{identity, join};
pub use desired::{Desired, DesiredError, DesiredReading, DesiredSource};
pub(crate) use leader::run;
pub use leave::{is_surplus, leave};
pub use report::report;
pub use state::{Autopilot, Settings};
