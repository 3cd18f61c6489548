//! backup status, backup now, backup verify.

use chrono::Utc;
use kvd_api::health::CHECK_DESTINATION;
use kvd_backup::time;
use kvd_client::{Code, Error, Subject};
use serde_json::Value;

use super::{Session, wants_json};
use crate::args::{BackupCommand, Globals};
use crate::commands::progress;
use crate::commands::session::read_report;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// Runs a command, and prints the state as the member knows it afterwards.
pub(crate) async fn backup(
    globals: &Globals,
    command: &BackupCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    let json = wants_json(globals)?;
    let session = Session::open(globals, to).await?;
    let patient = session.without_default_timeout(globals);
    let report = match command {
        BackupCommand::Status(_) => Ok(session.client.report(Subject::Backup).await?),
        BackupCommand::Now(_) => {
            progress::during("uploading a full backup", patient.backup_now()).await
        }
        BackupCommand::Verify(_) => {
            progress::during("verifying the backup", patient.verify_backup()).await
        }
    };
    let report = report.map_err(|error| match error {
        Error::Etcd { code: Code::Unimplemented, .. } => {
            Failure::error("this member does not know the command: it needs a newer kvd")
        }
        Error::Etcd { code: Code::Internal, message } => {
            Failure::error(message).with_details(format!("{CHECK_DESTINATION}\n"))
        }
        _ => error.into(),
    })?;
    let status: Value = read_report(&report)?;
    if json {
        return Ok(writeln!(to.out, "{status}")?);
    }
    if status["enabled"] != true {
        return Err(Failure::error(
            "this member has no continuous backup: start all members with --backup-to",
        ));
    }
    for (name, value) in rows(&status, Utc::now().timestamp()) {
        writeln!(to.out, "{name:<11} {value}")?;
    }
    Ok(())
}

/// Returns the lines of the answer. `now` is in seconds since 1970.
fn rows(status: &Value, now: i64) -> Vec<(&'static str, String)> {
    let mut rows = vec![("place", text_of(&status["to"]))];
    let newest = &status["newest"];
    let revision = &newest["revision"];
    let age = &status["age_seconds"];
    rows.push((
        "newest",
        match (newest.is_null(), status["is_complete"] == true) {
            _ if status["waits_for_take_over"] == true => {
                "nothing: the backup waits for the copy of the source cluster".to_owned()
            }
            (true, _) => format!("nothing so far, {age} s after the start"),
            (_, true) => format!("revision {revision}, complete"),
            _ if status["problem"].is_string() => {
                format!("revision {revision}, NOT RESTORABLE: {}", text_of(&status["problem"]))
            }
            _ if age == 0 && status["is_checked"] == false => {
                format!("revision {revision}, being checked")
            }
            _ => format!("revision {revision}, {age} s behind"),
        },
    ));
    let copy = &status["full_copy"];
    let since = status["restorable_since"].as_i64();
    rows.push((
        "full copy",
        match copy["time"].as_i64() {
            Some(at) => format!("revision {} of {}", copy["revision"], time(at)),
            None if since.is_some() => "a new one follows".to_owned(),
            None => "none so far: nothing can be restored before it is uploaded".to_owned(),
        },
    ));
    if let Some(since) = since {
        rows.push(("restorable", format!("since {}", time(since))));
    }
    rows.extend(ranges(status));
    if let Some(branch) = status["branch"].as_str() {
        let text =
            format!("a clone has written here too: restore this cluster with --branch {branch}");
        rows.push(("branch", text));
    }
    if let Some(key) = status["key"].as_str() {
        rows.push(("key", key.to_owned()));
    }
    let verification = &status["proof"];
    rows.push((
        "proof",
        match verification["time"].as_i64() {
            Some(at) if verification["ok"] == true => format!("{}, equal", time(at)),
            Some(at) => format!("{}, FAILED: {}", time(at), text_of(&verification["error"])),
            None => "none so far".to_owned(),
        },
    ));
    rows.extend(describe_failure(&status["failure"], now).map(|text| ("failure", text)));
    rows
}

fn describe_failure(failure: &Value, now: i64) -> Option<String> {
    let age = (now - failure["time"].as_i64()?).max(0);
    let action = text_of(&failure["action"]);
    let error = text_of(&failure["error"]);
    let member = failure["member_name"].as_str();
    let member = member.map_or_else(String::new, |name| format!(" (on {name})"));
    Some(format!("{age} s ago, cannot {action}: {error}{member}"))
}

fn text_of(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Returns a line for each restorable range, and for each gap between them.
fn ranges(status: &Value) -> Vec<(&'static str, String)> {
    let mut spans = Vec::new();
    for (name, field) in [("range", "ranges"), ("gap", "gaps")] {
        let all = status[field].as_array().into_iter().flatten();
        spans.extend(all.map(|span| (name, span)));
    }
    spans.sort_by_key(|(_, span)| span["first_revision"].as_i64());
    spans
        .into_iter()
        .map(|(name, span)| {
            let [from, until] = ["from", "until"].map(|end| time(span[end].as_i64().unwrap_or(0)));
            let first = &span["first_revision"];
            let last = &span["last_revision"];
            (name, format!("revisions {first} to {last}, {from} to {until}"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn lines(status: &Value) -> String {
        let rows = rows(status, 1_000_010);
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
    fn a_backup_that_has_nothing_says_so() {
        let text = lines(&json!({ "to": "file:///mnt", "age_seconds": 30 }));
        assert!(text.contains("nothing so far, 30 s"), "{text}");
        assert!(text.contains("nothing can be restored"), "{text}");
        // After a failed verification.
        let text = lines(&json!({ "to": "file:///mnt", "restorable_since": 5 }));
        assert!(text.contains("a new one follows"), "{text}");
    }
}
