//! Limits the input of `apply` and `import`, so that the wrong file causes an error instead of a crash.
//!
//! The limits follow what kvctl can send and how much memory it may use, so they allow large bulk copies.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::fd::AsFd;

use kvd_base::amounts::size;
use kvd_os::cgroup::Cgroups;
use rustix::process::{Resource, getrlimit};

use crate::args::Globals;

const DEFAULT_RECORD_BYTES_MAX: u64 = 64 << 20;
/// The length of JSON's longest escape for one byte.
const ESCAPE_BYTES: u64 = 6;
/// A file of this size must have a line break within its first [`FIRST_LINE_BYTES_MAX`].
const HUGE_FILE_BYTES: u64 = 2_000_000_000;
const FIRST_LINE_BYTES_MAX: u64 = 256 << 20;
pub(super) const SPLIT_REMEDY: &str =
    "use `kvctl export`, or split it into records with `jq -c '(.kvs? // .)[]'`";

#[derive(Clone, Copy, Default)]
pub(super) struct InputLimits {
    /// Maximum size of the input for one key.
    pub(super) record_bytes: u64,
    /// The memory limit of this process, or `u64::MAX` if it has none.
    pub(super) memory_bytes: u64,
}

impl InputLimits {
    pub(super) fn new(globals: &Globals) -> InputLimits {
        let request_bytes = u64::try_from(globals.max_request_bytes).unwrap_or_default();
        InputLimits {
            record_bytes: request_bytes.saturating_mul(ESCAPE_BYTES).max(DEFAULT_RECORD_BYTES_MAX),
            memory_bytes: [Resource::As, Resource::Data]
                .into_iter()
                .filter_map(|resource| getrlimit(resource).current)
                .fold(Cgroups::of_this_process().lowest_memory_limit(), u64::min),
        }
    }

    /// Returns the message for a `subject` that does not fit into the memory.
    pub(super) fn memory_refusal(self, subject: &str, remedy: &str) -> String {
        let limit = size(self.memory_bytes);
        format!("{subject} is too large for kvctl's memory limit of {limit}: {remedy}")
    }
}

/// Refuses a huge file that seems to be a single line, without parsing it. Consumes no input.
pub(super) fn check_first_line(input: impl AsFd) -> io::Result<()> {
    let mut file = File::from(input.as_fd().try_clone_to_owned()?);
    let bytes = file.metadata()?.len();
    if bytes < HUGE_FILE_BYTES {
        return Ok(());
    }
    let start = file.stream_position()?;
    let line_bytes = BufReader::new(&file).take(FIRST_LINE_BYTES_MAX).skip_until(b'\n')?;
    file.seek(SeekFrom::Start(start))?;
    if line_bytes as u64 == FIRST_LINE_BYTES_MAX {
        return Err(io::Error::other(format!(
            "line 1 exceeds the limit of {} for a file of {}: check that this is the right file. If it is, \
             {SPLIT_REMEDY}",
            size(FIRST_LINE_BYTES_MAX),
            size(bytes)
        )));
    }
    Ok(())
}
