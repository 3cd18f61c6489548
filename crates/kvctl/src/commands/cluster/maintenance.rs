//! defrag, move-leader, downgrade.
//!
//! Source: etcd `etcdctl/ctlv3/command/{defrag,move_leader,downgrade}_command.go`.

use std::ffi::OsString;
use std::time::Instant;

use kvd_api::error::WireError;
use kvd_base::go::format_duration;
use kvd_base::go::number;
use kvd_client::DowngradeAction;
use kvd_client::pb::ResponseHeader;

use super::endpoint::resolve_endpoint_contacts;
use super::member;
use super::roster::{self, MemberContact};
use crate::args::{DefragArgs, DowngradeCommand, Globals};
use crate::commands::{Session, progress};
use crate::failure::{self, Failure, Outcome};
use crate::print::{Confirmation, Streams};

pub(crate) async fn defrag(globals: &Globals, args: &DefragArgs, to: &mut Streams<'_>) -> Outcome {
    let session = Session::open(globals, to).await?;
    let without_default_timeout = session.without_default_timeout(globals);
    let mut has_failed = false;
    let mut is_denied = false;
    // With `--cluster`, listing the members requires a quorum, as it does in etcdctl.
    for (endpoint, contact) in resolve_endpoint_contacts(&session, args.cluster, true).await? {
        let started = Instant::now();
        let bar = progress::elapsed_time_spinner(format!("defragmenting {endpoint}"));
        let response = match contact.as_ref().filter(|it| it.status().is_some()) {
            Some(contact) => contact.defragment(&without_default_timeout).await,
            None => without_default_timeout.defragment(&endpoint).await.map(drop),
        };
        drop(bar);
        let took = format_duration(started.elapsed());
        match response {
            Ok(()) => {
                let text = format!("Finished defragmenting etcd member[{endpoint}]. took {took}");
                writeln!(to.out, "{text}")?;
                to.out.flush()?;
            }
            Err(err) if failure::is_refused_login(&err) => return Err(err.into()),
            Err(err) => {
                has_failed = true;
                is_denied |= err.wire() == Some(WireError::PermissionDenied);
                let why = failure::etcdctl_error_text(&err);
                let text = format!("Failed to defragment etcd member[{endpoint}]. took {took}.");
                writeln!(to.err, "{text} ({why})")?;
                let advice = contact
                    .as_ref()
                    .and_then(MemberContact::explain_unreachable)
                    .unwrap_or_else(|| failure::advice_for_endpoint(&err));
                if failure::is_unanswered(&err) {
                    writeln!(to.err, "The member may still complete the defragmentation.")?;
                }
                to.err.write_all(advice.as_bytes())?;
            }
        }
    }
    if has_failed {
        return Err(Failure::silent(failure::ERROR).mark_permission_denied_if(is_denied));
    }
    Ok(())
}

pub(crate) async fn move_leader(
    globals: &Globals,
    words: &[OsString],
    to: &mut Streams<'_>,
) -> Outcome {
    let [word] = words else {
        return Err(Failure::bad_args("move-leader command needs 1 argument"));
    };
    let word = word.to_string_lossy();
    let session = Session::open(globals, to).await?;
    let target = member::resolve_member_id(&session.client, &word).await?;
    // If the user specified the new leader by name, search the whole cluster for the current leader. If by
    // ID, the current leader must be among `--endpoints`, as in etcdctl.
    if number::parse_uint(&word, 16) != Ok(target) {
        let contacts = roster::contact_members(&session.client).await?;
        if let Some(leader) = contacts.iter().find(|contact| contact.is_leader()) {
            leader.move_leader(&session.client, target).await?;
            return session
                .printer
                .confirmation(to, &leader_transfer_confirmation(leader.member.id, target, None));
        }
    }
    let endpoints: Vec<String> = session.client.endpoints().map(str::to_owned).collect();
    for endpoint in &endpoints {
        let status = session.client.status(endpoint).await?;
        let member = status.header.map_or(0, |header| header.member_id);
        if member != status.leader {
            continue;
        }
        let leader = session.client.only(endpoint)?;
        let response = leader.move_leader(target).await?;
        return session
            .printer
            .confirmation(to, &leader_transfer_confirmation(member, target, response.header));
    }
    let endpoints = endpoints.join(" ");
    Err(Failure::bad_args(format!("no leader endpoint given at [{endpoints}]")))
}

fn leader_transfer_confirmation(
    from: u64,
    target: u64,
    header: Option<ResponseHeader>,
) -> Confirmation {
    let line = format!("Leadership transferred from {from:x} to {target:x}");
    Confirmation::without_fields_format(line, header)
}

pub(crate) async fn downgrade(
    globals: &Globals,
    command: &DowngradeCommand,
    to: &mut Streams<'_>,
) -> Outcome {
    let (action, name, version) = match command {
        DowngradeCommand::Validate(args) => {
            (DowngradeAction::Validate, "validate", parse_target_version(&args.words)?)
        }
        DowngradeCommand::Enable(args) => {
            (DowngradeAction::Enable, "enable", parse_target_version(&args.words)?)
        }
        DowngradeCommand::Cancel(_) => (DowngradeAction::Cancel, "cancel", String::new()),
    };
    let session = Session::open(globals, to).await?;
    let response = session.client.downgrade(action, &version).await?;
    let now = &response.version;
    let line = format!("Downgrade {name} success, cluster version {now}");
    let mut done = Confirmation::without_fields_format(line, response.header);
    done.version = response.version;
    session.printer.confirmation(to, &done)
}

fn parse_target_version(words: &[OsString]) -> Result<String, Failure> {
    match words {
        [] => Err(Failure::bad_args("TARGET_VERSION not provided")),
        [word] if word.is_empty() => Err(Failure::bad_args("target version not provided")),
        [word] => Ok(word.to_string_lossy().into_owned()),
        _ => Err(Failure::bad_args("too many arguments")),
    }
}
