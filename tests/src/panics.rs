//! Fails a test if one of its programs has panicked.
//!
//! A member survives most panics, so only its log shows them. These checks are assertions, because a test may
//! expect an error or retry after one. A test that provokes a panic declares it with
//! [`Member::allow_panics`](crate::member::Member::allow_panics).

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::{Command, Output};

/// The source paths at which a storage engine panics if its files are damaged. The last is the standard
/// library's.
pub const IN_ENGINES: [&str; 3] = ["/redb-", "/sled-", "/rustc/"];

/// The panic of 0.9.0 and earlier releases if they stop during a backup upload.
const IN_EARLIER_RELEASES: &str = "A Tokio 1.x context was found, but it is being shutdown";

/// The texts that begin a panic in kvd's JSON, console and plain logs, and in Rust's own reports.
const MARKS: [&str; 5] = [
    "\"msg\":\"panic: ",
    "\tpanic: ",
    " error: panic: ",
    " panicked at ",
    " has overflowed its stack",
];
/// Part of the line in which kvd logs a backtrace.
const BACKTRACE: &str = "backtrace of the first panic";

/// Returns the lines about the panics in `text`, or an empty string if each panic's line contains one of the
/// `allowed` texts.
fn report(text: &str, allowed: &[String]) -> String {
    let mut lines = Vec::new();
    let mut is_message_next = false;
    for line in text.lines() {
        let is_unexpected = MARKS.iter().any(|mark| line.contains(mark))
            && !allowed.iter().any(|text| line.contains(text));
        if is_unexpected || is_message_next {
            lines.push(line.to_owned());
        } else if !lines.is_empty() && line.contains(BACKTRACE) {
            lines.push(line.replace("\\n", "\n"));
        }
        // Rust's own report has the message on a second line.
        is_message_next = is_unexpected && line.ends_with(':');
    }
    lines.iter().take(10).flat_map(|line| [line, "\n"]).collect()
}

fn fail_unless_empty(name: &str, report: &str) {
    if report.is_empty() {
        return;
    }
    // A second panic would abort the whole suite.
    assert!(std::thread::panicking(), "{name} has panicked:\n{report}");
    eprintln!("{name} has panicked:\n{report}");
}

/// Fails the test if `text`, which the program `name` has printed, reports a panic.
pub fn assert_none(name: &str, text: &str) {
    fail_unless_empty(name, &report(text, &[]));
}

/// Fails the test if the standard output or error of the program `name` reports a panic.
pub fn assert_none_in_output(name: &str, output: &Output) {
    for bytes in [&output.stdout, &output.stderr] {
        assert_none(name, &String::from_utf8_lossy(bytes));
    }
}

/// Runs commands that may start kvd, kvctl or kvutl.
pub trait CheckedOutput {
    /// As [`Command::output`], and fails the test if the output reports a panic.
    fn checked_output(&mut self) -> io::Result<Output>;
}

impl CheckedOutput for Command {
    fn checked_output(&mut self) -> io::Result<Output> {
        let output = self.output()?;
        assert_none_in_output(&format!("{self:?}"), &output);
        Ok(output)
    }
}

/// The logs of a program's successive processes. Dropping it fails the test if one of them reports an
/// unexpected panic.
#[derive(Debug)]
pub struct CheckedLogs {
    name: String,
    allowed: Vec<String>,
    /// The latest log. It stays open, because a test may remove its folder first.
    latest: Option<File>,
    is_latest_of_earlier_release: bool,
    report: String,
}

impl CheckedLogs {
    /// Prepares the logs of the program `name`.
    pub fn new(name: &str) -> CheckedLogs {
        let name = name.to_owned();
        CheckedLogs {
            name,
            allowed: Vec::new(),
            latest: None,
            is_latest_of_earlier_release: false,
            report: String::new(),
        }
    }

    /// Accepts a panic if its line contains one of `texts`. Does not apply to the logs before the latest.
    pub fn allow(&mut self, texts: &[&str]) {
        self.allowed.extend(texts.iter().map(|text| (*text).to_owned()));
    }

    /// Creates the log of the next process, once the previous process has ended.
    pub fn create(&mut self, path: &Path) -> io::Result<File> {
        self.read_latest()?;
        // Truncating the file would hide its content from another value that has it open.
        if path.exists() {
            fs::remove_file(path)?;
        }
        let log = File::create(path)?;
        self.latest = Some(File::open(path)?);
        Ok(log)
    }

    /// Accepts the known panic of earlier releases, in the latest log only.
    pub fn mark_earlier_release(&mut self) {
        self.is_latest_of_earlier_release = true;
    }

    fn read_latest(&mut self) -> io::Result<()> {
        let mut allowed = self.allowed.clone();
        if std::mem::take(&mut self.is_latest_of_earlier_release) {
            allowed.push(IN_EARLIER_RELEASES.to_owned());
        }
        if let Some(mut log) = self.latest.take() {
            let mut bytes = Vec::new();
            log.read_to_end(&mut bytes)?;
            self.report += &report(&String::from_utf8_lossy(&bytes), &allowed);
        }
        Ok(())
    }
}

impl Drop for CheckedLogs {
    fn drop(&mut self) {
        if let Err(error) = self.read_latest() {
            self.report += &format!("perhaps, because its log cannot be read: {error}");
        }
        fail_unless_empty(&self.name, &self.report);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const IN_REDB: &str = r#"{"level":"fatal","msg":"panic: bad page","file":"/a/redb-3.1/b.rs"}"#;

    #[test]
    fn only_the_declared_panics_are_accepted() {
        assert_eq!(report(IN_REDB, &IN_ENGINES.map(str::to_owned)), "");
        assert_ne!(report(IN_REDB, &["/sled-".to_owned()]), "");
    }

    #[test]
    #[should_panic(expected = "bad page")]
    fn a_panic_is_found_after_a_restart_and_the_removal_of_the_folder() {
        let mut logs = CheckedLogs::new("m0");
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("log");
        writeln!(logs.create(&path).expect("a log"), "{IN_REDB}").expect("written");
        logs.create(&path).expect("a log");
    }
}
