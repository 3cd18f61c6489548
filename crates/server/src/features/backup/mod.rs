//! The [continuous backup](kvd_backup) of a member.
//!
//! | Module | Job |
//! |---|---|
//! | `point` | reads a point of the backup for a restore |
//! | `schedule` | decides what to upload, and when |
//! | `uploader` | uploads it, and notes that in the log |
//! | `turns` | decides which member uploads |
//! | `upload` | writes full copies and parts |
//! | `proof` | rebuilds the newest point beside the data and compares it |
//! | `line` | the threads and the rate of uploads |
//! | `report` | tells the state, as JSON and metrics |

mod line;
mod point;
mod proof;
mod report;
mod schedule;
mod turns;
mod upload;
mod uploader;

pub use point::{Notes, Point};
pub use report::{Status, collect, report};
pub use schedule::run;
pub use uploader::Settings;
