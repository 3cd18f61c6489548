//! The [continuous backup](kvd_backup) of a member.
//!
//! | Module | Job |
//! |---|---|
//! | `point` | reads a point of the backup for a restore |
//! | `schedule` | decides what to upload, and when |
//! | `uploader` | uploads it, and notes that in the log |
//! | `turns` | decides which member uploads |
//! | `upload` | writes full backups and deltas |
//! | `verification` | rebuilds the newest point beside the data and compares it |
//! | `throttle` | the threads and the rate of uploads |
//! | `report` | tells the state, as JSON and metrics |

mod point;
mod report;
mod schedule;
mod throttle;
mod turns;
mod upload;
mod uploader;
mod verification;

pub use point::{Notes, Point};
pub use report::{Status, collect, report};
pub use schedule::run;
pub use uploader::Settings;
