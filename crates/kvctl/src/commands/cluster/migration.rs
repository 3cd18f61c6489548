//! The `follow` subcommands (`status`, `check`, `take-over`, `give-back`, `finish`), which control a live
//! migration from a source cluster to this one.

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use kvd_api::follow::{Status, millis};
use kvd_api::health::{Condition, State};
use kvd_base::escape;
use kvd_client::{Client, Code, Error, Subject};
use serde_json::{Value, json};

use crate::args::{FollowCommand, Globals, TakeOverArgs};
use crate::commands::session::parse_status_report;
use crate::commands::{Session, progress};
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

pub(crate) async fn run(
    globals: &Globals,
    command: &FollowCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    let session = Session::open(globals, to).await?;
    let client = session.without_default_timeout(globals);
    match command {
        FollowCommand::Status(_) => {
            let spinner =
                progress::elapsed_time_spinner("counting writes on both clusters".to_owned());
            let report = fetch_status(&client).await.map_err(to_failure)?;
            drop(spinner);
            let status: Status = parse_status_report(&report)?;
            let cannot_copy = status.taken_over_at.is_none() && !status.trouble.is_empty();
            if globals.write_out == "json" {
                write!(to.out, "{}", escape::json(&report))?
            } else {
                writeln!(to.out, "{}", StatusDisplay(status))?
            }
            if cannot_copy {
                return Err(Failure::silent(failure::ERROR));
            }
        }
        FollowCommand::Check(args) => {
            check_cutover_readiness(&client, globals, args.quiet_for, to).await?
        }
        FollowCommand::TakeOver(args) => take_over(&client, args, to).await?,
        FollowCommand::Finish(_) => {
            client.finish_follow().await.map_err(to_failure)?;
            writeln!(
                to.out,
                "The migration is finished: this cluster leaves the source cluster alone."
            )?;
        }
        FollowCommand::GiveBack(_) => {
            client.give_back().await.map_err(to_failure)?;
            writeln!(to.out, "The source cluster continues, and this one follows it.")?;
        }
    }
    Ok(())
}

/// Fetches the migration status. Tries without a login first, because a cluster refuses all logins until it
/// has copied the source cluster's users.
async fn fetch_status(client: &Client) -> Result<String, Error> {
    match client.with_token(None).report(Subject::Follow).await {
        Err(error) if error.is_permission_denied() => client.report(Subject::Follow).await,
        report => report,
    }
}

async fn check_cutover_readiness(
    client: &Client,
    globals: &Globals,
    quiet_for: Duration,
    to: &mut Streams<'_>,
) -> Outcome {
    let checking = client.check_follow(quiet_for);
    let mut conditions =
        await_with_progress(client, quiet_for, "checking both clusters", checking, to).await?;
    // The checks finish in any order, so sort them for stable output.
    conditions.sort_by(|a, b| a.name.cmp(&b.name));
    if globals.write_out == "json" {
        let fields = conditions.iter().map(|it| Value::from_iter(it.json_fields()));
        let report = json!({ "conditions": Value::from_iter(fields) }).to_string();
        writeln!(to.out, "{}", escape::json(&report))?;
    } else {
        for condition in &conditions {
            writeln!(to.out, "{}", escape::line(&format_condition_line(condition)))?;
        }
    }
    if conditions.iter().all(|it| it.state() == State::Good) {
        Ok(())
    } else {
        Err(Failure::error("a cutover would be refused"))
    }
}

fn format_condition_line(condition: &Condition) -> String {
    let Condition { name, cause, remedy, .. } = condition;
    match condition.state() {
        State::Good => format!("ok      {name}"),
        State::Bad => format!("FAILED  {name}: {cause}: {remedy}"),
        State::Unknown => format!("UNKNOWN {name}: {cause}"),
    }
}

/// Awaits the response to `follow check` or `follow take-over`, while showing a spinner and the reason for
/// the wait. The server responds only after the migration's source cluster has had no direct client writes
/// for the duration `quiet_for`.
async fn await_with_progress<T>(
    client: &Client,
    quiet_for: Duration,
    what: &str,
    request: impl Future<Output = Result<T, Error>>,
    to: &mut Streams<'_>,
) -> Result<T, Failure> {
    let spinner = progress::elapsed_time_spinner(what.to_owned());
    let mut request = pin!(request);
    let report = tokio::select! {
        answer = &mut request => return answer.map_err(to_failure),
        report = fetch_status(client) => report,
    };
    // Ignore errors here: the main request reports an unreachable cluster.
    let status = report.ok().and_then(|report| parse_status_report(&report).ok());
    if let Some(notice) = status.and_then(|status| describe_wait_reason(&status, quiet_for)) {
        spinner.suspend(|| writeln!(to.err, "{notice}"))?;
    }
    request.await.map_err(to_failure)
}

/// Returns a message that says what `follow check` or `follow take-over` is waiting for, or `None` if
/// `status` shows no reason.
fn describe_wait_reason(status: &Status, quiet_for: Duration) -> Option<String> {
    let quiet_for_ms = millis(quiet_for);
    let quiet = status.quiet_ms.unwrap_or(u64::MAX);
    let quiet_for_text = kvd_base::go::format_duration(quiet_for);
    let seconds_left = quiet_for_ms.saturating_sub(quiet).div_ceil(1000);
    match &status.last_direct_write {
        _ if quiet_for_ms == 0 || status.phase != "following" => None,
        _ if seconds_left == 0 => Some(format!(
            "Comparing the histories of both clusters, and checking for leases that clients renew \
             directly at the source cluster (--quiet-for={quiet_for_text}, at least 5s)."
        )),
        Some(last) if last.ago_ms < quiet_for_ms => Some(format!(
            "Waiting {seconds_left} s, until the last direct write (to {}) on the source cluster is \
             {quiet_for_text} old (--quiet-for).",
            escape::line(&last.prefix)
        )),
        _ => Some(format!(
            "Waiting {seconds_left} s, until this member has seen no direct write to the source cluster for \
             {quiet_for_text} (--quiet-for)."
        )),
    }
}

async fn take_over(client: &Client, args: &TakeOverArgs, to: &mut Streams<'_>) -> Outcome {
    let TakeOverArgs { force, old_cluster_lost, quiet } = args;
    let what = "checking both clusters, then taking over";
    let revision = if *force || *old_cluster_lost {
        let _spinner = progress::elapsed_time_spinner(what.to_owned());
        client.take_over(*force, *old_cluster_lost).await.map_err(to_failure)?
    } else {
        let taking = client.take_over_after(quiet.quiet_for);
        await_with_progress(client, quiet.quiet_for, what, taking, to).await?
    };
    writeln!(to.out, "This cluster has taken over at revision {revision}.")?;
    if !old_cluster_lost {
        writeln!(to.out, "Stop the old members now.")?;
    }
    Ok(())
}

/// Converts an error. If the cluster refused the request, its reason becomes the whole message.
fn to_failure(error: Error) -> Failure {
    match error {
        Error::Etcd { code: Code::FailedPrecondition, message } => Failure::error(message),
        other => other.into(),
    }
}

/// Formats a migration's status as sentences.
struct StatusDisplay(Status);

impl fmt::Display for StatusDisplay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StatusDisplay(status) = self;
        let revision = status.revision;
        match (status.phase.as_str(), status.taken_over_at, status.old_revision) {
            ("none", ..) if status.trouble.is_empty() => {
                write!(f, "This cluster follows no other one.")?;
            }
            ("none", ..) => write!(f, "The initial copy from the source has not started.")?,
            (_, Some(at), old) => {
                write!(f, "This cluster has taken over at revision {at}.")?;
                if status.can_give_back {
                    write!(f, " It has changed nothing since, so it can be given back.")?;
                }
                if let Some(old) = old.filter(|old| *old > at) {
                    write!(
                        f,
                        "\nThe source cluster has advanced to revision {old}. Those changes are \
                         missing from this cluster: stop the source cluster's members."
                    )?;
                }
            }
            (phase, _, Some(old)) => {
                write!(f, "{phase}: revision {revision} of {old}")?;
                match status.behind_ms {
                    Some(behind) => write!(f, ", {behind} ms behind")?,
                    None if old < revision => {}
                    None => write!(f, ", too far behind to take over")?,
                }
            }
            (phase, ..) => write!(
                f,
                "{phase}: revision {revision}; the source cluster does not answer, or refuses this one"
            )?,
        }
        self.write_details(f)
    }
}

impl StatusDisplay {
    /// Writes the warnings and other details that follow the migration's summary line.
    fn write_details(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StatusDisplay(status) = self;
        if !status.source_alarm.is_empty() {
            write!(f, "\nWarning: {}", escape::line(&status.source_alarm))?;
        }
        if !status.trouble.is_empty() {
            match status.taken_over_at {
                Some(_) => write!(f, "\nWarning: {}", status.trouble)?,
                None => write!(f, "\nIt cannot be copied: {}", status.trouble)?,
            }
        }
        for skipped in &status.skipped_endpoints {
            write!(f, "\nAn endpoint of --follow is skipped: {}", escape::line(skipped))?;
        }
        if status.direct_writes > 0 {
            let direct = status.direct_writes;
            let writes = status.writes;
            write!(f, "\n{direct} of {writes} changes in 2 s did not come through this cluster.")?;
        }
        if let Some(last) = &status.last_direct_write {
            let ago = last.ago_ms / 1000;
            let prefix = escape::line(&last.prefix);
            write!(
                f,
                "\nThe last direct write was {ago} s ago, to {prefix} (revision {}).",
                last.revision
            )?;
        }
        if !status.failure.is_empty() {
            write!(f, "\nThe last cutover was given up: {}", status.failure)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(body: &str) -> Result<String, Failure> {
        parse_status_report(body).map(|status| StatusDisplay(status).to_string())
    }

    #[test]
    fn the_state_is_told_in_a_line() {
        let text = answer(
            r#"{"phase":"following","revision":7,"old_revision":9,"behind_ms":12,"trouble":"","writes":10,
                "direct_writes":2,"taken_over_at":null,"can_give_back":false,"failure":""}"#,
        );
        assert_eq!(
            text.expect("a status"),
            "following: revision 7 of 9, 12 ms behind\n2 of 10 changes in 2 s did not come through \
             this cluster."
        );
        let text = answer(
            r#"{"phase":"open","revision":9,"old_revision":11,"behind_ms":null,"trouble":"","writes":0,
                "direct_writes":0,"taken_over_at":9,"can_give_back":true,"failure":""}"#,
        );
        assert_eq!(
            text.expect("a status"),
            "This cluster has taken over at revision 9. It has changed nothing since, so it can be given back.\n\
             The source cluster has advanced to revision 11. Those changes are missing from this \
             cluster: stop the source cluster's members."
        );
    }

    #[test]
    fn a_refusal_is_the_reason_alone() {
        let error = Error::Etcd {
            code: Code::FailedPrecondition,
            message: "the copy is 4 revisions behind".to_owned(),
        };
        assert_eq!(to_failure(error).stderr_text(), "Error: the copy is 4 revisions behind\n");
    }
}
