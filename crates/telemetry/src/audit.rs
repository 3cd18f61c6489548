//! The audit log: one line of JSON per request, with its caller and result. It never contains values,
//! passwords or tokens.
//!
//! ```text
//!   serve/count: PendingRecord (RPC, time, caller; keys, names and lease of the message)
//!        │ at the end of the call
//!        ▼
//!   one line ─► a buffer ─► the writer thread ─► the file
//! ```
//!
//! | Field | Content |
//! |---|---|
//! | `ts` | time of arrival |
//! | `rpc`, `ms` | RPC, or method and path of another HTTP request; duration |
//! | `user`, `cn`, `client` | user, common name of the client's certificate, client's address |
//! | `gateway` | `true` for a request in JSON |
//! | `ops` | a list of `{op, key, range_end}`; binary keys are `key64` and `range_end64` |
//! | `names` | users and roles |
//! | `lease` | a lease ID in hexadecimal |
//! | `truncated` | `true` if a key or a name is truncated |
//! | `status` | the status of an HTTP request that is not an RPC |
//! | `code` | gRPC's code; absent if the client went away before the response |
//!
//! Refused calls are logged too. A response stream gets one line when it opens, and another if it ends with
//! an error. A request stream gets one line per watcher or lease renewal, and one when it ends.
//!
//! The writer batches lines for a few milliseconds, so a crash may lose the latest ones. Lines are also
//! dropped if the buffer fills up because the file is slow, or if the disk is nearly full. Both the member's
//! log and the audit log then report how many were lost.

mod entry;
mod line;
mod needs;
mod pending;
mod sink;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use entry::{Auditable, KeyOperation, RequestSummary};
pub use needs::RequiredAccess;
pub use pending::PendingRecord;

use sink::Sink;

/// Settings of the audit log (`--audit-log-level`).
#[derive(Clone, Debug, Default)]
pub enum Settings {
    /// No audit log.
    #[default]
    Off,
    /// Logs each request, without its values, to this file. To rotate the log, rename the file: the writer
    /// then creates a new one at this path.
    Metadata(PathBuf),
}

/// Returns true if the file's disk has room for this many more bytes.
pub type DiskSpaceCheck = Box<dyn Fn(&File, u64) -> bool + Send>;

/// The audit log of a member. Cheap to clone.
#[derive(Clone, Default)]
pub struct AuditLog {
    sink: Option<Arc<Sink>>,
}

impl AuditLog {
    /// Opens the audit log at `path` for appending. Lines are dropped while `has_room` returns false.
    pub fn open(path: &Path, has_room: DiskSpaceCheck) -> std::io::Result<AuditLog> {
        let sink = Some(Arc::new(Sink::open(path, has_room)?));
        Ok(AuditLog { sink })
    }

    /// Returns true if the audit log is enabled.
    pub fn is_enabled(&self) -> bool {
        self.sink.is_some()
    }

    fn write(&self, line: &str) {
        if let Some(sink) = &self.sink {
            sink.write(line);
        }
    }
}
