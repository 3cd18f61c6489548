//! The limit on open files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit on file descriptors as far as the system allows, and returns the limit in effect.
pub fn raise_open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let highest = Rlimit { current: crate::open_files_max(), ..limit };
    let is_raised = setrlimit(Resource::Nofile, highest).is_ok();
    if is_raised { highest.current } else { limit.current }.unwrap_or(u64::MAX)
}
