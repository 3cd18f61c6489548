//! Durations whose unit was forgotten.
//!
//! As in etcd, a bare number in the file is a number of nanoseconds. Nobody who writes `backup-keep: 30`
//! means 30 ns, so in kvd's own settings a very small number is a [mistake](crate::misspelled).

use std::time::Duration;

use tracing::warn;

use crate::flags::parse::Assignments;
use crate::flags::table::{Flag, Group, Kind};
use crate::misspelled::Misspelled;

/// Returns true if `number` is too small to be meant as nanoseconds.
pub(super) fn is_unit_forgotten(flag: &Flag, number: &str) -> bool {
    let shortest_plausible = match flag.name {
        "backup-keep" => Duration::from_secs(60),
        _ => Duration::from_millis(1),
    };
    flag.group == Group::Own
        && matches!(flag.kind, Kind::Duration)
        && number
            .parse()
            .is_ok_and(|nanos: f64| nanos > 0.0 && nanos < shortest_plausible.as_nanos() as f64)
}

/// Records that the duration lacks a unit, and returns the value to use instead. That is normally the flag's
/// default. For flags that delete backups or finalize an upgrade it is 0, which disables the irreversible
/// action.
pub(super) fn record_and_substitute(
    assignments: &mut Assignments,
    flag: &Flag,
    number: &str,
) -> &'static str {
    let Flag { name, default, .. } = *flag;
    assignments.record_mistake(Misspelled {
        name: format!("{name}: {number}"),
        correct: format!("a duration with a unit (such as {default})"),
        lacks_unit: true,
    });
    let effect = match name {
        "backup-keep" => "this member deletes no backups",
        "auto-finalize-upgrade-after" => "no upgrade is finalized automatically",
        _ => return default,
    };
    assignments.defer_log(move || warn!("until {name} has a unit, {effect}"));
    "0"
}
