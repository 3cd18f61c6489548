//! lease grant, revoke, timetolive, list, keep-alive.

use std::ffi::OsString;

use kvd_base::go::number;

use crate::args::{Globals, LeaseCommand};
use crate::commands::Session;
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

pub(crate) async fn run(
    globals: &Globals,
    command: &LeaseCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    match command {
        LeaseCommand::Grant(words) => grant(globals, &words.words, to).await,
        LeaseCommand::Revoke(words) => revoke(globals, &words.words, to).await,
        LeaseCommand::Timetolive(args) => time_to_live(globals, &args.words, args.keys, to).await,
        LeaseCommand::List(_) => list(globals, to).await,
        LeaseCommand::KeepAlive(args) => keep_alive(globals, &args.words, args.once, to).await,
    }
}

async fn grant(globals: &Globals, words: &[OsString], to: &mut Streams<'_>) -> Outcome {
    let word = single_arg(words, "lease grant command needs TTL argument")?;
    let ttl = number::parse_int(&word, 10)
        .or_else(|why| crate::args::parse_time_to_live(&word).map_err(|_| why))
        .map_err(|why| Failure::bad_args(format!("bad TTL ({why})")))?;
    let session = Session::open(globals, to).await?;
    let response = session
        .client
        .lease_grant(ttl, 0)
        .await
        .map_err(|error| lease_failure("failed to grant lease", error))?;
    session.printer.lease_grant(to, &response)
}

async fn revoke(globals: &Globals, words: &[OsString], to: &mut Streams<'_>) -> Outcome {
    let id = parse_lease_id(&single_arg(words, "lease revoke command needs 1 argument")?)?;
    let session = Session::open(globals, to).await?;
    let response = session
        .client
        .lease_revoke(id)
        .await
        .map_err(|error| lease_failure("failed to revoke lease", error))?;
    session.printer.lease_revoke(to, id, &response)
}

async fn time_to_live(
    globals: &Globals,
    words: &[OsString],
    keys: bool,
    to: &mut Streams<'_>,
) -> Outcome {
    let word = single_arg(words, "lease timetolive command needs lease ID as argument")?;
    let id = parse_lease_id(&word)?;
    let session = Session::open(globals, to).await?;
    let response = session.client.lease_time_to_live(id, keys).await;
    session.printer.lease_time_to_live(to, &response.map_err(connection_failure)?, keys)
}

async fn list(globals: &Globals, to: &mut Streams<'_>) -> Outcome {
    let session = Session::open(globals, to).await?;
    let response = session.client.leases().await.map_err(connection_failure)?;
    session.printer.lease_list(to, &response)
}

async fn keep_alive(
    globals: &Globals,
    words: &[OsString],
    once: bool,
    to: &mut Streams<'_>,
) -> Outcome {
    let word = single_arg(words, "lease keep-alive command needs lease ID as argument")?;
    let id = parse_lease_id(&word)?;
    let session = Session::open(globals, to).await?;
    if once {
        let response = session.client.lease_keep_alive_once(id).await;
        return session.printer.lease_keep_alive(to, &response.map_err(connection_failure)?);
    }
    let mut renewals = session.client.lease_keep_alive(id);
    while let Some(response) = renewals.next().await {
        session.printer.lease_keep_alive(to, &response)?;
        to.out.flush()?;
    }
    if session.printer.format_name() == "simple" {
        writeln!(to.out, "lease {id:016x} expired or revoked.")?;
    }
    Ok(())
}

fn single_arg(words: &[OsString], usage_error: &str) -> Result<String, Failure> {
    match words {
        [word] => Ok(word.to_string_lossy().into_owned()),
        _ => Err(Failure::bad_args(usage_error)),
    }
}

fn parse_lease_id(word: &str) -> Result<i64, Failure> {
    number::parse_int(word, 16)
        .map_err(|why| Failure::bad_args(format!("bad lease ID arg ({why}), expecting ID in Hex")))
}

/// Formats an error as `what (error)`, as etcdctl does for leases.
fn lease_failure(what: &str, error: kvd_client::Error) -> Failure {
    if failure::is_refused_login(&error) {
        return error.into();
    }
    let failure = Failure::from(error);
    Failure { code: failure::ERROR, message: format!("{what} ({})", failure.message), ..failure }
}

/// Converts any error to a failure with the exit code `BAD_CONNECTION`, as etcdctl does for `lease
/// timetolive`, `list` and `keep-alive`.
fn connection_failure(error: kvd_client::Error) -> Failure {
    Failure { code: failure::BAD_CONNECTION, ..Failure::from(error) }
}
