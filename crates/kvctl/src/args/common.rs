//! Arguments and value parsers that several commands share.

use std::ffi::OsString;

use clap::Args;
use kvd_base::go::number;

pub(super) fn parse_decimal(text: &str) -> Result<i64, String> {
    number::parse_int(text, 10)
}

/// Parses a revision, where 0 means the current one.
///
/// Differs from etcd: etcdctl treats a negative number as 0.
pub(crate) fn parse_revision(text: &str) -> Result<i64, String> {
    match parse_decimal(text)? {
        ..0 => Err("revisions start at 1; use 0 for the current revision".to_owned()),
        revision => Ok(revision),
    }
}

/// Reads seconds, or a duration such as `10m` or `3d`.
pub(crate) fn parse_time_to_live(text: &str) -> Result<i64, String> {
    parse_decimal(text)
        .ok()
        .or_else(|| i64::try_from(humantime::parse_duration(text).ok()?.as_secs()).ok())
        .filter(|seconds| *seconds > 0)
        .ok_or_else(|| "expected at least one second, such as 10, 10m or 3d".to_owned())
}

/// The positional arguments of a command that has no flags. The command or [`super::surplus`] checks their
/// number.
#[derive(Args, Clone, Debug)]
pub(crate) struct PositionalArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
}

/// Reads a number of bytes, which may have a unit.
pub(super) fn parse_byte_count(text: &str) -> Result<i64, String> {
    parse_decimal(text)
        .or_else(|error| kvd_base::amounts::parse_size(text).map(u64::cast_signed).ok_or(error))
}
