//! check: reports whether a stopped member's data directory is undamaged, and otherwise each fault
//! with its location.
//!
//! It checks in this order: the identity; the vote files; each frame and record of the log; the checksums
//! and the digests of the store; whether log and store belong together; the hash of the history.
//! It changes nothing. An error of the machine, such as a lack of permissions or file descriptors, says
//! nothing about the data, and ends the check without a verdict.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use kvd_mvcc::backend::is_damage;
use kvd_raft::wal::{self, Inspection};
use kvd_state::datadir::identity::{self, Identity};
use kvd_state::datadir::{damage, lock, log_location, spare};
use rustix::stdio::{dup2_stderr, dup2_stdout};

use super::scratch::Scratch;
use super::store::store_dir;
use crate::failure::{Failure, Outcome};

pub(crate) fn run(data_dir: &Path, wal_dir: Option<&PathBuf>, out: &mut dyn Write) -> Outcome {
    if lock::is_store_in_use(data_dir) {
        return Err(in_use(data_dir));
    }
    let mut report = Report { out, problems: 0 };
    let own_wal = data_dir.join("member").join("wal");
    let wal_dir = wal_dir.unwrap_or(&own_wal);
    let member_dir = data_dir.join("member");
    ensure_accessible(&member_dir)?;
    for (path, _) in spare::damaged_files(&member_dir) {
        let problem = format!(
            "{} differs from its spare copy, a duplicate kept for repairs; the member restores the file \
             from that copy at the next start",
            path.display()
        );
        report.wrong("files", &problem)?;
    }
    if let Some(path) = spare::unreadable(&member_dir) {
        let problem =
            format!("{} cannot be read; the member rewrites it at the next start", path.display());
        report.wrong("files", &problem)?;
    }
    if let Some(damage) = damage::unrepaired(&member_dir) {
        report.wrong("store", &format!("the member has found that {damage}"))?;
    }
    let identity = match identity::load(data_dir) {
        Ok(Some(identity)) => Some(identity),
        Ok(None) if report.problems > 0 => None,
        Ok(None) => {
            return Err(Failure::new(format!(
                "{}: this is not the data directory of a kvd member",
                data_dir.display()
            )));
        }
        Err(error) => {
            report.wrong("identity", &error)?;
            None
        }
    };
    let mut log = None;
    if let Some(identity) = &identity {
        report.good(
            "identity",
            &format!("member {:x} of cluster {:x}", identity.member_id, identity.cluster_id),
        )?;
        log = check_log(data_dir, wal_dir, identity, &mut report)?;
    }
    check_store(data_dir, log.as_ref(), &mut report)?;
    match report.problems {
        0 => Ok(()),
        1 => Err(Failure::new("1 problem was found")),
        problems => Err(Failure::new(format!("{problems} problems were found"))),
    }
}

fn in_use(dir: &Path) -> Failure {
    Failure::new(format!(
        "the directory {} is in use by another process: stop the member first, or check the running member \
         with `kvctl doctor`",
        dir.display()
    ))
}

fn inconclusive(error: &dyn std::fmt::Display) -> Failure {
    Failure::new(format!(
        "the check could not be completed, which does not mean that the data is bad: {error}"
    ))
}

/// Fails if the machine denies access to a small file whose reader would take that for damage.
fn ensure_accessible(member_dir: &Path) -> Outcome {
    for name in ["identity", "origin", "spare", "damaged"] {
        let path = member_dir.join(name);
        if let Err(error) = File::open(&path)
            && is_of_machine(&error)
        {
            return Err(inconclusive(&format!("{}: {error}", path.display())));
        }
    }
    Ok(())
}

/// Returns false if a file is missing, malformed or unreadable on its disk.
fn is_of_machine(error: &io::Error) -> bool {
    use io::ErrorKind::{IsADirectory, NotADirectory};
    !is_damage(error, true) && !matches!(error.kind(), IsADirectory | NotADirectory)
}

/// Returns true if an error of the store says nothing about its data.
fn is_inconclusive(error: &kvd_mvcc::Error) -> bool {
    use kvd_mvcc::Error::{Engine, Io, NoRoom, ReadOnly};
    matches!(error, Engine { .. } | Io { .. } | NoRoom { .. } | ReadOnly { .. })
}

/// Prints one line for each check, and counts the problems.
struct Report<'a> {
    out: &'a mut dyn Write,
    problems: usize,
}

impl Report<'_> {
    fn good(&mut self, what: &str, text: &str) -> Outcome {
        writeln!(self.out, "{what}: ok, {text}")?;
        Ok(())
    }

    fn wrong(&mut self, what: &str, error: &dyn std::fmt::Display) -> Outcome {
        self.problems += 1;
        writeln!(self.out, "{what}: DAMAGED, {error}")?;
        Ok(())
    }
}

fn check_log(
    data_dir: &Path,
    dir: &Path,
    identity: &Identity,
    report: &mut Report<'_>,
) -> Outcome<Option<Inspection>> {
    let mut unreadable = Vec::new();
    let mut options = wal::Options::new(dir, identity.cluster_id, identity.member_id.0);
    options.vote_copy = Some(data_dir.join("member").join(log_location::VOTE_COPY));
    let read = wal::examine(options, &mut |path, at, record| {
        if let wal::Record::Entry(entry) = record
            && let Err(error) = kvd_raft::read_entry(entry.clone())
        {
            unreadable.push(format!("{}: byte {at}: {error}", path.display()));
        }
    });
    for problem in &unreadable {
        report.wrong("log", problem)?;
    }
    let log = match read {
        Ok(log) => log,
        Err(wal::Error::Locked { .. }) => return Err(in_use(dir)),
        Err(ref error @ wal::Error::Io { ref source, .. }) if is_of_machine(source) => {
            return Err(inconclusive(error));
        }
        Err(error) => return report.wrong("log", &error).map(|()| None),
    };
    for finding in &log.damaged_votes {
        report.wrong("vote", finding)?;
    }
    for finding in &log.damage {
        report.wrong("log", finding)?;
    }
    if let Some(doubt) = log.doubt {
        let text = format!(
            "the write-ahead log may have lost {doubt}, and the member is waiting to recover from the \
             other members"
        );
        report.wrong("log", &text)?;
    }
    if !log.damage.is_empty() {
        return Ok(None);
    }
    if log.segments.is_empty() {
        let text = format!("{}: the write-ahead log is missing; check --wal-dir", dir.display());
        return report.wrong("log", &text).map(|()| None);
    }
    let mut text = format!(
        "{} entries after {} up to {}, term {}, committed {}, {} segments",
        log.entries,
        index_of(log.purged),
        index_of(log.last),
        log.vote.map_or(0, |vote| vote.term),
        index_of(log.committed),
        log.segments.len()
    );
    if let Some(torn) = &log.torn {
        text = format!("{text}; the next start cuts a torn write, as after a power cut: {torn}");
    }
    report.good("log", &text)?;
    Ok(Some(log))
}

fn index_of(id: Option<wal::LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

/// Runs `work`, and discards what it prints. A damaged engine panics, and sled prints a backtrace for each
/// short read. The result of an inspection has the same faults as problems.
fn quietly<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    let null = File::options().write(true).open("/dev/null")?;
    let out = io::stdout().as_fd().try_clone_to_owned()?;
    let err = io::stderr().as_fd().try_clone_to_owned()?;
    io::stdout().flush()?;
    dup2_stdout(&null)?;
    dup2_stderr(&null)?;
    let result = work();
    dup2_stderr(err)?;
    dup2_stdout(out)?;
    Ok(result)
}

fn check_store(data_dir: &Path, log: Option<&Inspection>, report: &mut Report<'_>) -> Outcome {
    if !store_dir(data_dir).exists() {
        return report.wrong("store", &"its directory is missing");
    }
    let scratch = Scratch::of(data_dir)?;
    let original = store_dir(data_dir);
    let dir = scratch.as_ref().map_or(&*original, Scratch::store);
    let located =
        |problem: &str| problem.replace(&*dir.to_string_lossy(), &original.to_string_lossy());
    let inspection = match quietly(|| kvd_mvcc::inspect(dir))? {
        Err(kvd_mvcc::Error::Locked { .. }) => return Err(in_use(data_dir)),
        Ok(inspection) => inspection,
        Err(kvd_mvcc::Error::ReadOnly { path, source }) => {
            return Err(inconclusive(&located(&format!("{}: {source}", path.display()))));
        }
        Err(error) if is_inconclusive(&error) => {
            return Err(inconclusive(&located(&error.to_string())));
        }
        Err(error) => return report.wrong("store", &located(&error.to_string())),
    };
    for problem in &inspection.problems {
        report.wrong("store", &located(problem))?;
    }
    if !inspection.problems.is_empty() {
        return Ok(());
    }
    let text = format!(
        "{} records of {} bytes, revision {}, engine {}, {}",
        inspection.records,
        inspection.bytes,
        inspection.revision.main,
        inspection.engine,
        if inspection.is_clean { "closed in order" } else { "not closed in order" }
    );
    report.good("store", &text)?;
    check_position(inspection.position.as_ref(), log, report)?;
    let options = kvd_mvcc::Options {
        engine: inspection.engine,
        access: kvd_mvcc::Access::Read,
        ..kvd_mvcc::Options::default()
    };
    let hash = kvd_mvcc::open(dir, options).and_then(|(store, _writer)| {
        let hash = store.hash_kv(0);
        store.close();
        hash
    });
    match hash {
        Ok(hash) => report.good(
            "hash",
            &format!(
                "{} at revision {}, compacted {}",
                hash.hash, hash.revision, hash.compact_revision
            ),
        ),
        Err(kvd_mvcc::Error::Locked { .. }) => Err(in_use(data_dir)),
        Err(error) if is_inconclusive(&error) => Err(inconclusive(&error)),
        Err(error) => report.wrong("hash", &error),
    }
}

/// Checks that the log has the entry up to which the store has applied, or has purged it.
fn check_position(
    position: Option<&kvd_mvcc::Position>,
    log: Option<&Inspection>,
    report: &mut Report<'_>,
) -> Outcome {
    let applied = match position {
        None => None,
        Some(position) => match kvd_raft::read_position(position.bytes.clone()) {
            Ok(log_position) => Some(log_position),
            Err(error) => return report.wrong("applied index", &error),
        },
    };
    let (index, term) =
        applied.map_or((0, 0), |log_position| (log_position.index.0, log_position.term.0));
    let Some(log) = log else {
        return report.good("applied index", &format!("{index}, term {term}"));
    };
    let purged = log.purged.map_or(0, |id| id.index);
    if purged > index {
        return report.wrong(
            "applied index",
            &format!(
                "the store has applied entry {index}, but the log begins after entry {purged}: the \
                 store's files are missing or older than the log"
            ),
        );
    }
    if log.vote.is_some_and(|vote| vote.term < term) {
        return report.wrong(
            "applied index",
            &format!(
                "the store has entries of term {term}, but the write-ahead log has not reached that term: \
                 the log may be older than the store"
            ),
        );
    }
    let last = log.last.map_or(0, |id| id.index);
    let more = match last.checked_sub(index) {
        Some(0) => "all of the log".to_owned(),
        Some(left) => format!("{left} entries of the log follow"),
        None => "the log ends earlier and will continue after it".to_owned(),
    };
    report.good("applied index", &format!("{index}, term {term}: {more}"))
}
