//! The [continuous backup](kvd_backup) of a member.
//!
//! | Module | Job |
//! |---|---|
//! | `feature` | holds the settings and the status, and starts the task |
//! | `point` | reads a point of the backup for a restore |
//! | `schedule` | decides what to upload, and when |
//! | `uploader` | uploads it, and notes that in the log |
//! | `turns` | decides which member uploads |
//! | `upload` | writes full backups and deltas |
//! | `verification` | rebuilds the newest point beside the data and compares it |
//! | `throttle` | limits the rate of uploads |
//! | `threads` | runs all of this at a low priority |
//! | `report` | tells the state, as JSON and metrics |

mod conditions;
mod feature;
mod point;
mod report;
mod schedule;
mod threads;
mod throttle;
mod turns;
mod upload;
mod uploader;
mod verification;

pub use feature::{Backup, Settings};
pub use point::{Notes, Point};
