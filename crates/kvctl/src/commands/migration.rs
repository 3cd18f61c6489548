//! follow status, follow take-over, follow give-back, follow finish.

use kvd_client::{Client, Code, Error, Subject};
use serde::Deserialize;

use super::session::read_report;
use super::{Session, progress};
use crate::args::{FollowCommand, Globals, TakeOverArgs};
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// The report about following.
#[derive(Deserialize)]
struct Status {
    phase: String,
    revision: i64,
    old_revision: Option<i64>,
    behind_ms: Option<u64>,
    trouble: String,
    writes: i64,
    direct_writes: i64,
    taken_over_at: Option<i64>,
    can_give_back: bool,
    failure: String,
}

pub(super) async fn run(
    globals: &Globals,
    command: &FollowCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    let session = Session::open(globals, to).await?;
    let client = session.without_default_timeout(globals);
    match command {
        FollowCommand::Status(_) => {
            let sign = progress::busy("counting the writes of both clusters".to_owned());
            let report = status(&client).await.map_err(refusal)?;
            drop(sign);
            match globals.write_out == "json" {
                true => write!(to.out, "{report}")?,
                false => writeln!(to.out, "{}", read_report::<Status>(&report)?)?,
            }
        }
        FollowCommand::TakeOver(args) => take_over(&client, args, to).await?,
        FollowCommand::Finish(_) => {
            client.finish_follow().await.map_err(refusal)?;
            writeln!(
                to.out,
                "The migration is finished: this cluster leaves the old one alone."
            )?;
        }
        FollowCommand::GiveBack(_) => {
            client.give_back().await.map_err(refusal)?;
            writeln!(
                to.out,
                "The old cluster continues, and this one follows it."
            )?;
        }
    }
    Ok(())
}

/// Asks without a login first, because a cluster that does not know its users takes none.
async fn status(client: &Client) -> Result<String, Error> {
    match client.with_token(None).report(Subject::Follow).await {
        Err(error) if error.is_permission_denied() => client.report(Subject::Follow).await,
        report => report,
    }
}

async fn take_over(client: &Client, args: &TakeOverArgs, to: &mut Streams<'_>) -> Outcome {
    let TakeOverArgs {
        force,
        old_cluster_lost,
        ..
    } = args;
    let sign = progress::busy("checking both clusters, then taking over".to_owned());
    let taking = client.take_over(*force, *old_cluster_lost);
    let revision = taking.await.map_err(refusal)?;
    drop(sign);
    writeln!(
        to.out,
        "This cluster has taken over at revision {revision}."
    )?;
    if !old_cluster_lost {
        writeln!(to.out, "Stop the old members now.")?;
    }
    Ok(())
}

/// Returns the reason alone if the cluster has refused.
fn refusal(error: Error) -> Failure {
    match error {
        Error::Etcd {
            code: Code::FailedPrecondition,
            message,
        } => Failure::error(message),
        other => other.into(),
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let revision = self.revision;
        match (self.phase.as_str(), self.taken_over_at, self.old_revision) {
            ("none", ..) if self.trouble.is_empty() => {
                write!(f, "This cluster follows no other one.")?;
            }
            ("none", ..) => write!(f, "This cluster has copied nothing of the other one.")?,
            (_, Some(at), old) => {
                write!(f, "This cluster has taken over at revision {at}.")?;
                if self.can_give_back {
                    write!(f, " It has changed nothing since, so it can be given back.")?;
                }
                if let Some(old) = old.filter(|old| *old > at) {
                    write!(
                        f,
                        "\nThe old cluster went on to revision {old}. Its changes are not here: stop its members."
                    )?;
                }
            }
            (phase, _, Some(old)) => {
                write!(f, "{phase}: revision {revision} of {old}")?;
                match self.behind_ms {
                    Some(behind) => write!(f, ", {behind} ms behind")?,
                    None => write!(f, ", too far behind to take over")?,
                }
            }
            (phase, ..) => write!(
                f,
                "{phase}: revision {revision}; the old cluster does not answer"
            )?,
        }
        if !self.trouble.is_empty() {
            write!(f, "\nIt cannot be copied: {}", self.trouble)?;
        }
        if self.direct_writes > 0 {
            let (direct, writes) = (self.direct_writes, self.writes);
            write!(
                f,
                "\n{direct} of {writes} changes in 2 s did not come through this cluster."
            )?;
        }
        if !self.failure.is_empty() {
            write!(f, "\nThe last take-over was given up: {}", self.failure)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(body: &str) -> Result<String, Failure> {
        read_report(body).map(|status: Status| status.to_string())
    }

    #[test]
    fn the_state_is_told_in_a_line() {
        let text = answer(
            r#"{"phase":"following","revision":7,"old_revision":9,"behind_ms":12,"trouble":"","writes":10,
                "direct_writes":2,"taken_over_at":null,"can_give_back":false,"failure":""}"#,
        );
        assert_eq!(
            text.expect("a status"),
            "following: revision 7 of 9, 12 ms behind\n2 of 10 changes in 2 s did not come through this cluster."
        );
        let text = answer(
            r#"{"phase":"open","revision":9,"old_revision":11,"behind_ms":null,"trouble":"","writes":0,
                "direct_writes":0,"taken_over_at":9,"can_give_back":true,"failure":""}"#,
        );
        assert_eq!(
            text.expect("a status"),
            "This cluster has taken over at revision 9. It has changed nothing since, so it can be given back.\n\
             The old cluster went on to revision 11. Its changes are not here: stop its members."
        );
    }

    #[test]
    fn a_refusal_is_the_reason_alone() {
        let error = Error::Etcd {
            code: Code::FailedPrecondition,
            message: "the copy is 4 revisions behind".to_owned(),
        };
        assert_eq!(
            refusal(error).report(),
            "Error: the copy is 4 revisions behind\n"
        );
    }
}
