//! The rare paths that a run has reached. Most are known by a line in a member's log.
//!
//! A path that a long run never reaches is a hole in the simulation, or its line has changed.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Mutex;

use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use crate::net::lock;

/// The name of each path, and a part of its line.
const LOGGED: [(&str, &str); 22] = [
    ("installed snapshot", "installed a snapshot"),
    ("interrupted snapshot", "receiving a snapshot: interrupted"),
    ("resumed snapshot", "resuming the transfer of a snapshot"),
    ("cut log", "log was torn or damaged"),
    ("log behind store", "the log is behind the store"),
    ("ended doubt", "this member votes again"),
    ("late vote", "a new member got its vote"),
    ("leader without quorum", "has lost contact with a quorum"),
    ("handover for disk", "handed over because the disk is stalling"),
    ("handover for record", "an entry needs a damaged record"),
    ("handover for removal", "this member is being removed"),
    ("damaged segment", "keeps serving and rewrites the segment"),
    ("fetched record", "fetched copies of damaged records"),
    ("missing record", "no other member could supply"),
    ("passed recheck", "own files passed verification"),
    ("failed repair", "the store is not repaired"),
    ("resumed repair", "resuming the transfer of the store"),
    ("replaced store", "replaced the damaged store"),
    ("outvoted store", "set the outvoted store aside"),
    ("full store", "raising NOSPACE"),
    ("rewrite during a snapshot", "is_streamed=true"),
    ("action of autopilot", "autopilot acted"),
];
pub const DOUBT_IN_CHANGE: &str = "doubt during a membership change";
pub const LIVE_MAJORITY: &str = "writes beside a broken minority";
pub const RESUMED_WRITES: &str = "writes after a transient event under lasting faults";
pub const EXCUSED_MAJORITY: &str = "majority that may wait";
pub const SECOND_CHANGE: &str = "change while a vote is pending";
pub const SWAPPED_MAJORITY: &str = "majority that shares one member with the last";
pub const LEADING_ARBITER: &str = "arbiter that leads";
pub const STANDBY: &str = "standby with all data";
pub const LONG_FAULT: &str = "long fault";
pub const ONE_EMPTIED: &str = "one emptied directory";
pub const LOST_WRITE: &str = "writes after others were forgotten";

static REACHED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Notes that this run has reached a path.
pub fn reach(name: &str) {
    lock(&REACHED).insert(format!("[{name}]"));
}

/// Returns the paths of this run, for its summary.
pub fn reached() -> String {
    lock(&REACHED).iter().map(String::as_str).collect()
}

/// Prints the number of `summaries` that have each of the `events` and each path.
pub fn report(events: &[String], summaries: &[String]) {
    println!("of {} seeds, so many have reached:", summaries.len());
    let names = events.iter().map(String::as_str).chain(LOGGED.map(|(name, _)| name));
    for name in names.chain([
        DOUBT_IN_CHANGE,
        LIVE_MAJORITY,
        RESUMED_WRITES,
        EXCUSED_MAJORITY,
        SECOND_CHANGE,
        SWAPPED_MAJORITY,
        LEADING_ARBITER,
        STANDBY,
        LONG_FAULT,
        ONE_EMPTIED,
        LOST_WRITE,
    ]) {
        println!("{:6} {name}", count(name, summaries));
    }
}

/// Returns the number of `summaries` that have the event or path `name`.
pub fn count(name: &str, summaries: &[String]) -> usize {
    let mark = format!("[{name}]");
    summaries.iter().filter(|it| it.contains(&mark)).count()
}

/// Reads the logs of the members, and prints the lines that `KVD_SIM_LOG` selects.
pub fn listen() {
    // Reading the clock would change the run.
    let printer = tracing_subscriber::fmt::layer()
        .without_time()
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .with_filter(EnvFilter::new(std::env::var("KVD_SIM_LOG").unwrap_or_else(|_| "off".into())));
    let of_members = filter_fn(|it| {
        it.target().starts_with("kvd")
            && (*it.level() <= Level::INFO || it.target().ends_with("rewrite"))
    });
    tracing_subscriber::registry()
        .with(printer)
        .with(PathFinder.with_filter(of_members.with_max_level_hint(Level::DEBUG)))
        .init();
}

struct PathFinder;

impl<S: Subscriber> Layer<S> for PathFinder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if matches!(field.name(), "message" | "is_streamed") {
                let line = format!("{field}={value:?}");
                for (name, _) in LOGGED.iter().filter(|(_, part)| line.contains(part)) {
                    eprintln!("{name}");
                    reach(name);
                }
            }
        });
    }
}
