//! A sign of life of long commands. It is drawn on a terminal alone, and vanishes at the end.

use std::fs;
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use console::Term;
use indicatif::{
    HumanBytes, ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressState, ProgressStyle,
};

use crate::args::{Command, SnapshotCommand};
use crate::commands::restore::data_dir;

const TICK: Duration = Duration::from_millis(100);
const DRAWS_A_SECOND: u8 = 20;

/// Shows what `command` does, for how long, and how much it has written. Dropping the bar ends it.
pub(crate) fn of(command: &Command) -> ProgressBar {
    let (what, target) = match command {
        Command::Snapshot(SnapshotCommand::Status { .. }) => ("reading the snapshot", None),
        Command::Snapshot(SnapshotCommand::Restore(restore)) => {
            ("restoring the snapshot", Some(data_dir(&restore.member)))
        }
        Command::Snapshot(SnapshotCommand::Save(_)) => ("saving the store", None),
        Command::Restore(restore) => ("restoring the backup", Some(data_dir(&restore.member))),
        Command::Backup(_) => ("contacting the backup destination", None),
        Command::Migrate(migrate) => ("migrating", Some(data_dir(&migrate.member))),
        Command::Hashkv { .. } => ("hashing", None),
        Command::Defrag { .. } => ("defragmenting", None),
        Command::Check(_) => ("checking", None),
        // They print while they work, or take no time.
        Command::Dump(_) | Command::Completion { .. } | Command::Version => {
            return ProgressBar::hidden();
        }
    };
    let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    // Otherwise the bar stays on standard error itself.
    if let Ok(terminal) = own_terminal() {
        bar.set_draw_target(ProgressDrawTarget::term(terminal, DRAWS_A_SECOND));
    }
    bar.set_style(style(target));
    bar.enable_steady_tick(TICK);
    bar.with_message(what)
}

/// Returns a copy of standard error, which stays open while `check` silences an engine.
fn own_terminal() -> io::Result<Term> {
    let copy = io::stderr().as_fd().try_clone_to_owned()?;
    Ok(Term::read_write_pair(io::stdin(), fs::File::from(copy)))
}

fn style(target: Option<PathBuf>) -> ProgressStyle {
    let template = match target {
        Some(_) => "{spinner} {msg}: {written} written, {elapsed}",
        None => "{spinner} {msg}: {elapsed}",
    };
    // A template that does not parse changes the look alone.
    let style =
        ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_spinner());
    style.with_key("written", move |_: &ProgressState, text: &mut dyn std::fmt::Write| {
        let bytes = target.as_deref().map_or(0, size);
        // Only a part of the bar would be missing.
        let _ = write!(text, "{}", HumanBytes(bytes));
    })
}

/// Returns the room that the files below a folder take, without holes. Files may come and go meanwhile.
fn size(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => size(&entry.path()),
            Ok(metadata) => metadata.blocks() * 512,
            Err(_) => 0,
        })
        .sum()
}

/// Writes log lines above the bar.
pub(crate) struct Above(pub(crate) ProgressBar);

impl Write for Above {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.suspend(|| io::stderr().write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_is_that_of_all_files() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(dir.path().join("wal")).expect("a folder");
        fs::write(dir.path().join("store"), [1; 8192]).expect("a file");
        fs::write(dir.path().join("wal").join("1"), [1; 16_384]).expect("a file");
        let hole = fs::File::create(dir.path().join("hole")).expect("a file");
        hole.set_len(1 << 30).expect("a hole");
        assert!((24_576..1 << 20).contains(&size(dir.path())));
        assert_eq!(size(&dir.path().join("none")), 0);
    }
}
