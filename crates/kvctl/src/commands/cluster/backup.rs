//! backup status, backup now, backup verify.

use chrono::Utc;
use kvd_api::backup::{BackupReport, FailedAction, LastUpload, OtherHistory, RevisionSpan};
use kvd_api::error::ErrorKind;
use kvd_api::health::BACKUP_FAILURE_REMEDY;
use kvd_backup::time;
use kvd_base::escape::{self, shell_word};
use kvd_client::{Code, Error, Subject};
use serde_json::Value;

use crate::args::{BackupCommand, Globals};
use crate::commands::Session;
use crate::commands::output::wants_json;
use crate::commands::progress;
use crate::commands::session::parse_status_report;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// Runs a backup command, then prints the backup's status as the member reports it.
pub(crate) async fn backup(
    globals: &Globals,
    command: &BackupCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    let json = wants_json(globals)?;
    let session = Session::open(globals, to).await?;
    let untimed_client = session.without_default_timeout(globals);
    let report = match command {
        BackupCommand::Status(_) => Ok(session.client.report(Subject::Backup).await?),
        BackupCommand::Now(_) => {
            progress::with_spinner("uploading a full backup", untimed_client.backup_now()).await
        }
        BackupCommand::Verify(_) => {
            progress::with_spinner("verifying the backup", untimed_client.verify_backup()).await
        }
    };
    let report = report.map_err(|error| match error {
        _ if error.is_error_page() => error.into(),
        Error::Etcd { code: Code::Unimplemented, .. } => {
            Failure::error("this member does not support the command: it needs a newer kvd")
        }
        Error::Etcd { code, message }
            if ErrorKind::of(code, &message) == ErrorKind::VerificationExceedsMemory =>
        {
            Failure::error(message)
        }
        Error::Etcd { code: Code::Internal, message } => {
            Failure::error(message).with_details(format!("{BACKUP_FAILURE_REMEDY}\n"))
        }
        Error::Etcd { code: Code::Unknown, message } if error.wire().is_none() => {
            Failure::error(message)
        }
        _ => error.into(),
    })?;
    let status: BackupReport = parse_status_report(&report)?;
    if json {
        // Parse as generic JSON. Parsing into `BackupReport` would drop any fields that a newer member adds.
        writeln!(to.out, "{}", parse_status_report::<Value>(&report)?)?;
    } else if status.enabled {
        for (name, value) in status_rows(&status, Utc::now().timestamp()) {
            writeln!(to.out, "{name:<11} {value}")?;
        }
    }
    if !status.enabled {
        return Err(Failure::error(
            "this member has no continuous backup: start all members with --backup-to",
        ));
    }
    if matches!(command, BackupCommand::Status(_)) && is_broken(&status) {
        return Err(Failure::error(
            "the backup is not restorable: `kvctl doctor` shows what to do",
        ));
    }
    Ok(())
}

/// Returns true if the first upload has failed, the newest one cannot be restored, or a verification has
/// failed and no audit has passed since.
fn is_broken(status: &BackupReport) -> bool {
    if status.newest.is_none() {
        return status.failure.is_some() && !status.waits_for_take_over;
    }
    let has_failed_verification = status.verification.as_ref().is_some_and(|last| !last.ok);
    let is_suspect =
        status.problem.is_some() || has_failed_verification && status.is_checked != Some(true);
    is_suspect && !status.is_complete && !status.waits_for_take_over
}

/// Returns the label and text of each output line. `now` is in seconds since 1970.
fn status_rows(status: &BackupReport, now: i64) -> Vec<(&'static str, String)> {
    let full_backup = match &status.full_backup {
        Some(full) => format!("revision {} of {}", full.revision, time(full.time)),
        None if status.restorable_since.is_some() || !status.ranges.is_empty() => {
            "a new one follows".to_owned()
        }
        None => "none so far: nothing can be restored before it is uploaded".to_owned(),
    };
    let mut rows = vec![
        ("place", status.to.clone()),
        ("newest", describe_last_upload(status)),
        ("full copy", full_backup),
    ];
    if let Some(since) = status.restorable_since {
        rows.push(("restorable", format!("since {}", time(since))));
    }
    rows.extend(describe_restorable_ranges(status));
    if let Some(branch) = &status.branch {
        let text = format!(
            "a clone or a rollback has forked the history: restore this cluster with --branch {branch}"
        );
        rows.push(("branch", text));
    }
    if let Some(key) = &status.key {
        rows.push(("key", key.clone()));
    }
    let verification = match &status.verification {
        Some(last) if last.ok => format!("{}, equal", time(last.time)),
        Some(last) => {
            format!("{}, FAILED: {}", time(last.time), last.error.as_deref().unwrap_or_default())
        }
        None => "none so far".to_owned(),
    };
    rows.push(("proof", verification));
    if let Some(failure) = &status.failure {
        rows.push(("failure", describe_failure(failure, now)));
    }
    if let Some(history) = status.history.as_ref().filter(|_| !status.other_histories.is_empty()) {
        rows.push(("history", history.clone()));
    }
    for other in &status.other_histories {
        rows.push(("other", escape::line(&describe_other_history(other)).into_owned()));
        let url = shell_word(&status.to);
        let name = shell_word(&other.name);
        rows.push((
            "",
            format!("if nobody needs it: `kvutl backup delete {url} --history={name}`"),
        ));
    }
    rows
}

fn describe_other_history(OtherHistory { name, owners, range }: &OtherHistory) -> String {
    let owners = if owners.is_empty() {
        "no owner".to_owned()
    } else {
        format!("owner {}", owners.join(" and "))
    };
    let range = range.as_ref().map_or_else(|| "no complete full backup".to_owned(), describe_span);
    format!("{name}, {owners}, {range}")
}

fn describe_span(span: &RevisionSpan) -> String {
    let RevisionSpan { first_revision: first, last_revision: last, from, until } = *span;
    format!("revisions {first} to {last}, {} to {}", time(from), time(until))
}

fn describe_last_upload(status: &BackupReport) -> String {
    if status.waits_for_take_over {
        return "nothing: the backup waits for the copy of the source cluster".to_owned();
    }
    let age = status.age_seconds;
    let Some(LastUpload { revision, .. }) = status.newest else {
        return format!("nothing so far, {age} s after the start");
    };
    if status.is_complete {
        format!("revision {revision}, complete")
    } else if let Some(problem) = &status.problem {
        format!("revision {revision}, NOT RESTORABLE: {problem}")
    } else if age == 0 && status.is_checked == Some(false) {
        format!("revision {revision}, being checked")
    } else {
        format!("revision {revision}, {age} s behind")
    }
}

fn describe_failure(failure: &FailedAction, now: i64) -> String {
    let FailedAction { action, error, time, member_name } = failure;
    let age = (now - time).max(0);
    let member = member_name.as_ref().map_or_else(String::new, |name| format!(" (on {name})"));
    format!("{age} s ago, cannot {action}: {error}{member}")
}

/// Returns a line for each restorable range, and for each gap between them.
fn describe_restorable_ranges(
    status: &BackupReport,
) -> impl Iterator<Item = (&'static str, String)> {
    let mut spans: Vec<_> = status.ranges.iter().map(|span| ("range", span)).collect();
    spans.extend(status.gaps.iter().map(|span| ("gap", span)));
    spans.sort_by_key(|(_, span)| span.first_revision);
    spans.into_iter().map(|(name, span)| (name, describe_span(span)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lines(status: &Value) -> String {
        let rows =
            status_rows(&parse_status_report(&status.to_string()).expect("a report"), 1_000_010);
        let lines = rows.iter().map(|(name, value)| format!("{name}: {value}\n"));
        lines.collect()
    }

    #[test]
    fn a_status_tells_age_range_and_verification() {
        let status = json!({
            "to": "s3://bucket/prod",
            "age_seconds": 2,
            "is_complete": false,
            "newest": { "revision": 1204340 },
            "full_copy": { "revision": 1200000, "time": 900_000 },
            "restorable_since": 0,
            "proof": { "time": 1_000_000, "ok": true },
            "failure": { "time": 1_000_000, "action": "upload changes", "error": "full" },
        });
        assert_eq!(
            lines(&status),
            "place: s3://bucket/prod\n\
             newest: revision 1204340, 2 s behind\n\
             full copy: revision 1200000 of 1970-01-11T10:00:00Z\n\
             restorable: since 1970-01-01T00:00:00Z\n\
             proof: 1970-01-12T13:46:40Z, equal\n\
             failure: 10 s ago, cannot upload changes: full\n"
        );
    }

    #[test]
    fn a_report_of_an_older_member_is_not_shown_as_being_checked() {
        let mut status = json!({ "age_seconds": 0, "newest": { "revision": 7 }, "proof": null });
        assert!(lines(&status).contains("revision 7, 0 s behind"));
        status["is_checked"] = json!(false);
        assert!(lines(&status).contains("revision 7, being checked"));
    }

    #[test]
    fn a_backup_that_has_nothing_says_so() {
        let text = lines(&json!({ "to": "file:///mnt", "age_seconds": 30 }));
        assert!(text.contains("nothing so far, 30 s"), "{text}");
        assert!(text.contains("nothing can be restored"), "{text}");
        // After a failed verification.
        let text = lines(&json!({ "to": "file:///mnt", "restorable_since": 5 }));
        assert!(text.contains("a new one follows"), "{text}");
    }
}
