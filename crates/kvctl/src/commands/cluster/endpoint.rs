//! endpoint health, status, hashkv: one answer per endpoint.

use std::time::Instant;

use kvd_api::error::WireError;
use kvd_base::go::format_duration;
use kvd_client::pb::{AlarmType, MemberListResponse};
use kvd_client::{Client, Error, GetOptions};
use tokio::task::JoinSet;

use super::roster::{self, MemberContact};
use crate::args::{EndpointArgs, EndpointCommand, Globals, HashKvArgs};
use crate::commands::{Session, progress};
use crate::failure::{self, Failure, Outcome};
use crate::print::{EndpointHashKv, EndpointHealth, EndpointStatus, Streams};

pub(crate) async fn run(globals: &Globals, args: &EndpointArgs, to: &mut Streams<'_>) -> Outcome {
    match &args.command {
        Some(EndpointCommand::Health(_)) => print_health(globals, args.cluster, to).await,
        Some(EndpointCommand::Status(_)) => print_status(globals, args.cluster, to).await,
        Some(EndpointCommand::Hashkv(hash)) => hashkv(globals, args.cluster, hash, to).await,
        None => Err(Failure::error("a subcommand is required")),
    }
}

async fn fetch_members(
    session: &Session,
    needs_quorum: bool,
) -> Result<MemberListResponse, Failure> {
    let what = "failed to fetch endpoints from etcd cluster member list";
    session.client.member_list(needs_quorum).await.map_err(|err| Failure::with_context(what, &err))
}

/// Returns the given endpoints, or with `all_members` the client URLs of all members.
async fn resolve_endpoints(session: &Session, all_members: bool) -> Result<Vec<String>, Failure> {
    if !all_members {
        return Ok(session.endpoints());
    }
    let members = fetch_members(session, true).await?.members.into_iter();
    Ok(members.flat_map(|member| member.client_ur_ls).collect())
}

/// Returns the given endpoints, or if `all_members` is true, the client URLs of all members. In that case
/// each URL is paired with its member's [`MemberContact`], which can relay requests through another member.
///
/// Differs from etcd: with `--cluster`, kvctl relays requests for a URL that it cannot reach, whereas etcdctl
/// reports an error for that URL.
pub(crate) async fn resolve_endpoint_contacts(
    session: &Session,
    all_members: bool,
    needs_quorum: bool,
) -> Result<Vec<(String, Option<MemberContact>)>, Failure> {
    if !all_members {
        return Ok(session.endpoints().into_iter().map(|url| (url, None)).collect());
    }
    let listed = fetch_members(session, needs_quorum).await?;
    let contacts = roster::contact_listed_members(&session.client, listed).await;
    Ok(contacts
        .iter()
        .flat_map(|contact| {
            (contact.member.client_ur_ls.iter())
                .map(move |url| (url.clone(), Some(contact.clone())))
        })
        .collect())
}

/// Returns a hint that lists the running members whose URLs kvctl cannot reach. It is empty if there are
/// none.
async fn unreachable_members_hint(session: &Session, all_members: bool) -> String {
    if !all_members {
        return String::new();
    }
    // This request only serves to build a hint, so ignore its errors. The command reports its own failure.
    let client = session.client.with_timeout(roster::REQUEST_TIMEOUT);
    let contacts = roster::contact_members(&client).await.unwrap_or_default();
    let unreachable_members = (contacts.iter()).filter(|it| it.is_running() && it.url.is_none());
    match &unreachable_members.map(MemberContact::name).collect::<Vec<_>>().join(", ")[..] {
        "" => String::new(),
        names => format!(
            "These members are running, but their URLs are not reachable from this machine: {names}. \
             `kvctl doctor` can check the health and data of all members through any reachable member.\n"
        ),
    }
}

async fn print_health(globals: &Globals, all_members: bool, to: &mut Streams<'_>) -> Outcome {
    let session = Session::open(globals, to).await?;
    let mut probes = JoinSet::new();
    for endpoint in resolve_endpoints(&session, all_members).await? {
        let one = session.new_client(globals, vec![endpoint.clone()])?;
        probes.spawn(probe_health(one, endpoint));
    }
    let mut all = Vec::new();
    let mut is_unhealthy = false;
    let mut advice = String::new();
    let mut is_unreachable = false;
    while let Some(probed) = probes.join_next().await {
        let (health, error) = probed
            .map_err(|err| Failure::error(format!("a health check was interrupted: {err}")))?;
        is_unhealthy |= !health.error.is_empty();
        if let Some(error) = error {
            advice.push_str(&failure::advice_for_endpoint(&error));
            is_unreachable |=
                Failure::from(error).diagnosis == Some(failure::DiagnosisKind::Unreachable);
        }
        all.push(health);
    }
    session.printer.endpoint_health(to, &all)?;
    if is_unhealthy {
        if is_unreachable {
            advice.push_str(&unreachable_members_hint(&session, all_members).await);
        }
        let mut failure = Failure::error("unhealthy cluster").with_details(advice);
        failure.diagnosis =
            (is_unreachable && all.len() == 1).then_some(failure::DiagnosisKind::Unreachable);
        return Err(failure);
    }
    Ok(())
}

/// Checks an endpoint's health by reading a key, and then the alarms. The read is linearizable, so any
/// response shows that consensus works. Also returns the read's error, if any.
async fn probe_health(client: Client, endpoint: String) -> (EndpointHealth, Option<Error>) {
    let started = Instant::now();
    let response = client.get("health", GetOptions::new()).await;
    let took = format_duration(started.elapsed());
    let (error, cause) = match response {
        Err(err) if err.wire() != Some(WireError::PermissionDenied) => {
            (failure::etcdctl_error_text(&err), Some(err))
        }
        _ => (describe_alarms(&client).await, None),
    };
    (EndpointHealth { endpoint, is_healthy: error.is_empty(), took, error }, cause)
}

async fn describe_alarms(client: &Client) -> String {
    let Ok(response) = client.alarm_list().await else {
        return "Unable to fetch the alarm list".to_owned();
    };
    if response.alarms.is_empty() {
        return String::new();
    }
    let mut text = "Active Alarm(s): ".to_owned();
    for alarm in &response.alarms {
        text.push_str(match alarm.alarm() {
            AlarmType::Nospace => "NOSPACE ",
            AlarmType::Corrupt => "CORRUPT ",
            AlarmType::None => "UNKNOWN ",
        });
    }
    text
}

async fn print_status(globals: &Globals, all_members: bool, to: &mut Streams<'_>) -> Outcome {
    let session = Session::open(globals, to).await?;
    let mut all = Vec::new();
    let mut last_error = None;
    for (endpoint, contact) in resolve_endpoint_contacts(&session, all_members, false).await? {
        let indirect = contact.as_ref().filter(|it| !it.responds_at_client_url());
        if let Some((contact, status)) = indirect.and_then(|it| Some((it, it.status()?.clone()))) {
            if contact.url.is_none() {
                let note =
                    "is not reachable from here: its status was fetched through another member";
                writeln!(to.err, "{} at {endpoint} {note}", contact.name())?;
            }
            all.push(EndpointStatus { endpoint, status });
            continue;
        }
        match session.client.status(&endpoint).await {
            Ok(status) => all.push(EndpointStatus { endpoint, status }),
            Err(err) => {
                let absence = contact.as_ref().and_then(MemberContact::explain_unreachable);
                last_error = Some(report_endpoint_error(to, "status", &endpoint, err, absence)?);
            }
        }
    }
    session.printer.endpoint_status(to, &all)?;
    match last_error {
        Some(_) => Err(Failure::silent(failure::ERROR)),
        None => Ok(()),
    }
}

async fn hashkv(
    globals: &Globals,
    all_members: bool,
    args: &HashKvArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let session = Session::open(globals, to).await?;
    let mut all = Vec::new();
    let mut last_error = None;
    for endpoint in resolve_endpoints(&session, all_members).await? {
        let hashing = session.client.hash_kv(&endpoint, args.rev);
        match progress::with_spinner("hashing", hashing).await {
            Ok(hash) => all.push(EndpointHashKv { endpoint, hash }),
            Err(err) => last_error = Some(report_endpoint_error(to, "hash", &endpoint, err, None)?),
        }
    }
    session.printer.endpoint_hashkv(to, &all)?;
    match last_error {
        Some(err) => {
            let hint = unreachable_members_hint(&session, all_members).await;
            let is_denied = err.wire() == Some(WireError::PermissionDenied);
            Err(Failure::error(failure::etcdctl_error_text(&err))
                .with_details(hint)
                .mark_permission_denied_if(is_denied))
        }
        None => Ok(()),
    }
}

/// Prints why an endpoint failed, and returns the error so that the caller can continue with the next
/// endpoint. Fails if the login was refused, which ends the command.
fn report_endpoint_error(
    to: &mut Streams<'_>,
    what: &str,
    endpoint: &str,
    err: Error,
    absence: Option<String>,
) -> Result<Error, Failure> {
    if failure::is_refused_login(&err) {
        return Err(err.into());
    }
    let why = failure::etcdctl_error_text(&err);
    writeln!(to.err, "Failed to get the {what} of endpoint {endpoint} ({why})")?;
    let advice = absence.unwrap_or_else(|| failure::advice_for_endpoint(&err));
    to.err.write_all(advice.as_bytes())?;
    Ok(err)
}
