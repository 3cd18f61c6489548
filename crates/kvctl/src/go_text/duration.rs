//! Durations of flags.

use std::time::Duration;

use kvd_base::go::parse_duration;

/// Reads a duration. A negative one counts as 0. The error is Go's.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let nanos = parse_duration(text)?;
    Ok(Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)))
}
