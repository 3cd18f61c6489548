//! restore: makes a data directory, or a snapshot file, from any moment of a continuous backup.
//!
//! It prints which revision it restored. If anything before that revision is missing in the backup, it fails
//! and says what can be restored.

use std::io::Write;
use std::path::Path;
use std::time::SystemTime;

use kvd_backup::{
    Choice, History, Keyring, Location, Repository, Restored, Segment, TIME_FORMS, Tables, Target,
    read_time, time,
};
use kvd_state::backup::point;
use kvd_state::datadir::snapshot::Restore;
use tokio::runtime::Runtime;

use super::restore::{bump, cluster, may_have_old_token, new_member, warn_of_old_ids};
use super::save;
use crate::args::{FromBackup, NewMember};
use crate::failure::{BAD_ARGS, Failure, Outcome};

/// Makes the runtime for the requests to a destination.
pub(super) fn runtime() -> Outcome<Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?)
}

pub(crate) fn run(args: &FromBackup, out: &mut dyn Write) -> Outcome {
    let runtime = runtime()?;
    let target = match (&args.at, args.revision) {
        (Some(text), _) => Target::Time(seconds(text, SystemTime::now())?),
        // As in every request, 0 is the newest revision.
        (None, None | Some(0)) => Target::Newest,
        (None, Some(revision)) => Target::Revision(revision),
    };
    let keys = Keyring::read(&args.backup_key_file)?.allow_unencrypted(args.allow_unencrypted);
    let repository = Repository::new(Location::parse(&args.url)?.open()?, keys);
    let choice = Choice {
        history: args.history.as_deref(),
        branch: args.branch.as_deref(),
        flag_prefix: "",
    };
    let mut history = runtime.block_on(History::open(&repository, choice))?;
    let newest = history.planner.newest().map(|newest| newest.segment);
    if let Some(index) = args.log_index {
        history = runtime.block_on(history.up_to(index))?;
    }
    let to_directory = |member: &NewMember| {
        let restore = Restore {
            bump_revision: bump(&args.bump)?,
            ..new_member(Path::new(&args.url), member)?
        };
        Ok(point::restore(&history, target, &restore, runtime.handle())?)
    };
    let restored = match &args.to_file {
        Some(file) => to_file(&args.member, file, to_directory)?,
        None => to_directory(&args.member)?,
    };
    print(&history.name, newest, &restored, out)?;
    let has_others = cluster(&args.member.initial_cluster)?.len() > 1;
    if has_others && args.to_file.is_none() && may_have_old_token(&args.member) {
        warn_of_old_ids(&args.member);
    }
    if let Some(file) = &args.to_file {
        tracing::info!(file = %file.display(), "saved a snapshot: restore it with `kvutl snapshot restore`");
    }
    if has_others && args.to_file.is_none() && args.log_index.is_none() {
        // Leases and users change without a new revision.
        let Restored { revision, index, .. } = restored;
        // The first members add a history once they run, perhaps before the last one is restored.
        let history = if args.history.is_none() {
            format!(" --history={}", history.name)
        } else {
            String::new()
        };
        writeln!(
            out,
            "Restore the other members with --revision={revision} --log-index={index}{history}"
        )?;
    }
    Ok(())
}

/// Restores to a temporary directory beside the file, and saves a snapshot from there.
fn to_file(
    member: &NewMember,
    file: &Path,
    to_directory: impl Fn(&NewMember) -> Outcome<Restored<Tables>>,
) -> Outcome<Restored<Tables>> {
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
    let scratch = tempfile::tempdir_in(folder.unwrap_or(Path::new(".")))?;
    let restored = to_directory(&NewMember {
        data_dir: Some(scratch.path().join("data")),
        wal_dir: None,
        ..member.clone()
    })?;
    save::from_directory(&scratch.path().join("data"), file)?;
    Ok(restored)
}

fn print(
    history: &str,
    newest: Option<Segment>,
    restored: &Restored<Tables>,
    out: &mut dyn Write,
) -> Outcome {
    writeln!(out, "Restored revision {} of history {}", restored.revision, history)?;
    if let Some(written_at) = restored.written_at {
        writeln!(out, "Revision {} was written at {}", restored.revision, time(written_at))?;
    }
    if let Some(newest) = newest {
        let last = newest.revision;
        let time = time(newest.seconds);
        writeln!(out, "The backup ends with revision {last} of {time}")?;
    }
    for warning in &restored.warnings {
        writeln!(out, "Note: {warning}")?;
    }
    Ok(())
}

/// Reads a date, a time before `now` such as `10m`, or `@` and seconds. Returns seconds since 1970.
fn seconds(text: &str, now: SystemTime) -> Outcome<i64> {
    read_time(text, now).ok_or_else(|| {
        let message = format!("--at {text:?} is not a valid time: use {TIME_FORMS}");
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
        assert_eq!(read("10m ago"), Ok(999_400));
        assert_eq!(read("@77"), Ok(77));
        assert_eq!(read("now"), Ok(1_000_000));
        let morning = read("07:00").expect("a time of day");
        assert!((0..86_400).contains(&(1_000_000 - morning)) && morning % 900 == 0);
        for wrong in ["", "yesterday", "24:00", "1969-01-01", "100y"] {
            let error = read(wrong).expect_err(wrong);
            assert!(error.contains("2026-12-24 11:59"), "{error}");
        }
    }
}
