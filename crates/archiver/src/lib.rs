//! The [continuous backup](kvd_backup) of a member.
//!
//! | Module | Job |
//! |---|---|
//! | `feature` | holds the settings and the status, and starts the task |
//! | `recovery` | restores a point at the first start of a cluster |
//! | `predecessor` | notices an empty or forced cluster that lacks the writes of an earlier history |
//! | `schedule` | decides what to upload, and when |
//! | `uploader` | uploads it, and notes that in the log |
//! | `turns` | decides which member uploads |
//! | `upload` | writes full backups and deltas |
//! | `monitor` | audits the destination, and removes expired objects |
//! | `mismatch` | notices members with different keys or destinations |
//! | `ends` | tells how far the destination goes after a quorum loss |
//! | `verification` | replays the backup up to the current state and compares it |
//! | `requests` | uploads or verifies at once, for an operator or a stop |
//! | `upload_rate` | limits the rate of uploads |
//! | `threads` | runs all of this at a low priority |
//! | `status` | keeps the last audit and the last failure |
//! | `report` | tells the state, as JSON and metrics |
//! | `conditions` | judges it for the list of health conditions |

mod conditions;
mod ends;
mod feature;
mod mismatch;
mod monitor;
mod predecessor;
mod recovery;
mod report;
mod requests;
mod schedule;
mod status;
mod threads;
mod turns;
mod upload;
mod upload_rate;
mod uploader;
mod verification;

pub use feature::{Backup, Settings};
pub use recovery::Recovery;
