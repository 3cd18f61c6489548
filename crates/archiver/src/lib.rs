//! The [continuous backup](kvd_backup) of a member.
//!
//! | Module | Job |
//! |---|---|
//! | `feature` | holds the settings and the status, and starts the task |
//! | `recovery` | restores a backup at the first start of a cluster |
//! | `schedule` | decides what to upload, and when |
//! | `uploader` | runs the uploads, and records their progress in the Raft log |
//! | `upload_order` | decides which member uploads |
//! | `upload` | writes full backups and deltas |
//! | `monitor` | audits the destination, and removes expired objects |
//! | `ownership` | keeps the cluster out of another owner's history |
//! | `survey` | reports other histories that have missing writes, or would stop a restore |
//! | `mismatch` | notices members with different keys or destinations |
//! | `key_file` | notices a key file that has lost the key in use |
//! | `history_ends` | finds the newest revision in the backup after a quorum loss |
//! | `verification` | replays the backup up to the current state and compares it |
//! | `requests` | uploads or verifies immediately, on an operator's request or at shutdown |
//! | `upload_rate` | limits the rate of uploads |
//! | `threads` | runs all of this at a low priority |
//! | `status` | keeps the last audit and the last failure |
//! | `age` | computes how much a restore could lose |
//! | `report` | reports the state as JSON and metrics |
//! | `conditions` | derives the backup's health conditions |

mod age;
mod conditions;
mod feature;
mod history_ends;
mod key_file;
mod mismatch;
mod monitor;
mod ownership;
mod recovery;
mod report;
mod requests;
mod schedule;
mod status;
mod survey;
mod threads;
mod upload;
mod upload_order;
mod upload_rate;
mod uploader;
mod verification;

pub use feature::{AutoRestore, Backup, Settings};
pub use recovery::Recovery;
