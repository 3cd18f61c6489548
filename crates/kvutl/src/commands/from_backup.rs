//! restore: makes a data directory, or a snapshot file, from any moment of a continuous backup.
//!
//! It prints which revision it restored. If anything before that revision is missing in the backup, it fails
//! and says what can be restored.

use std::io::Write;
use std::path::Path;
use std::time::SystemTime;

use kvd_backup::{History, Key, Location, Plan, Repository, Target, read_date, time};
use kvd_server::datadir::snapshot::Restore;
use kvd_server::features::backup::{Notes, Point};
use tokio::runtime::Runtime;

use super::restore::{bump, new_member};
use super::save;
use crate::args::{FromBackup, NewMember};
use crate::failure::{BAD_ARGS, Failure, Outcome};

pub(crate) fn run(args: &FromBackup, out: &mut dyn Write) -> Outcome {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    let target = match (&args.at, args.revision) {
        (Some(text), _) => Target::Time(seconds(text, SystemTime::now())?),
        // As in every request, 0 is the newest revision.
        (None, None | Some(0)) => Target::Newest,
        (None, Some(revision)) => Target::Revision(revision),
    };
    let key = args.backup_key_file.as_deref().map(Key::read).transpose()?;
    let repository = Repository::new(Location::parse(&args.url)?.open()?, key);
    let opening = History::open(&repository, args.history.as_deref(), args.branch.as_deref());
    let history = runtime.block_on(opening)?;
    let plan = history.plan(target, runtime.handle())?;
    let revision = plan.revision;
    let notes = match &args.to_file {
        Some(file) => to_file(args, &history, plan, &runtime, file)?,
        None => to_directory(args, &args.member, &history, plan, &runtime)?,
    };
    tell(&history, revision, notes, out)
}

fn to_directory(
    args: &FromBackup,
    member: &NewMember,
    history: &History,
    plan: Plan,
    runtime: &Runtime,
) -> Outcome<Notes> {
    let restore = Restore {
        bump_revision: bump(&args.bump)?,
        ..new_member(Path::new(&args.url), member)?
    };
    let mut notes = Notes::default();
    restore.run_from(
        |_, _| Ok(()),
        || {
            let runtime = runtime.handle().clone();
            Ok(Point::new(
                &history.repository,
                &history.name,
                plan,
                runtime,
                &mut notes,
            ))
        },
    )?;
    Ok(notes)
}

/// Restores to a temporary directory beside the file, and saves a snapshot from there.
fn to_file(
    args: &FromBackup,
    history: &History,
    plan: Plan,
    runtime: &Runtime,
    file: &Path,
) -> Outcome<Notes> {
    let folder = file
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    let scratch = tempfile::tempdir_in(folder.unwrap_or(Path::new(".")))?;
    let member = NewMember {
        data_dir: Some(scratch.path().join("data")),
        wal_dir: None,
        ..args.member.clone()
    };
    let notes = to_directory(args, &member, history, plan, runtime)?;
    save::from_directory(&scratch.path().join("data"), file)?;
    Ok(notes)
}

fn tell(history: &History, revision: i64, notes: Notes, out: &mut dyn Write) -> Outcome {
    writeln!(
        out,
        "Restored revision {revision} of history {}",
        history.name
    )?;
    if let Some(newest) = history.catalog.newest().map(|newest| newest.segment) {
        let (last, time) = (newest.revision, time(newest.seconds));
        writeln!(out, "The backup ends with revision {last} of {time}")?;
    }
    if let Some(tables) = notes.tables_of {
        writeln!(
            out,
            "Note: leases, users and roles are those of revision {tables}, the nearest that the backup has"
        )?;
    }
    Ok(())
}

/// Reads a date, a time before `now` such as `10m`, or `@` and seconds. Returns seconds since 1970.
fn seconds(text: &str, now: SystemTime) -> Outcome<i64> {
    if let Some(Ok(seconds)) = text.strip_prefix('@').map(str::parse) {
        return Ok(seconds);
    }
    let ago = || {
        let time = now.checked_sub(humantime::parse_duration(text).ok()?)?;
        i64::try_from(time.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs()).ok()
    };
    read_date(text).or_else(ago).ok_or_else(|| {
        let message = format!("--at {text:?} is no time: write 2026-12-24 11:59 (in UTC), or 10m");
        Failure::with_code(BAD_ARGS, message)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_time_is_written_in_utc_or_as_an_age() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let read = |text| seconds(text, now).map_err(|failure| failure.to_string());
        assert_eq!(read("1970-01-02"), Ok(86_400));
        assert_eq!(read("1970-01-02 00:01"), Ok(86_460));
        assert_eq!(read("1970-01-02T00:01:02Z"), Ok(86_462));
        assert_eq!(read("10m"), Ok(999_400));
        assert_eq!(read("@77"), Ok(77));
        for wrong in ["", "yesterday", "11:59", "1969-01-01", "100y"] {
            let error = read(wrong).expect_err(wrong);
            assert!(error.contains("2026-12-24 11:59"), "{error}");
        }
    }
}
