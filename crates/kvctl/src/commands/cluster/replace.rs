//! `member replace`: re-adds a member whose data is lost or damaged, under a new member ID.
//!
//! It removes the member, adds one with the same URLs, and prints the flags to start it with. It changes no
//! files.

use std::time::Duration;

use kvd_base::escape::shell_word;
use kvd_client::pb::{AlarmType, Member};
use kvd_client::{Client, Error, WireError};
use kvd_health::initial_cluster;
use tokio::time::{Instant, sleep};

use super::member::{find_member_id, parse_member_argument, parse_peer_urls};
use super::roster::{self, MemberContact};
use crate::args::{Globals, MemberReplaceArgs};
use crate::commands::{Session, progress};
use crate::failure::{Failure, Outcome, is_unanswered};
use crate::print::Streams;

/// How long a refused membership change is retried. The cluster accepts one only after its members have been
/// connected for 5 s.
const MEMBERSHIP_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const MEMBERSHIP_RETRY_PAUSE: Duration = Duration::from_millis(250);
const UNSTARTED_MEMBER_HINT: &str = "A replaced member has no name until it starts. `kvctl doctor` prints \
    its flags again, so that you can start it.\n";

pub(crate) async fn replace(
    globals: &Globals,
    args: &MemberReplaceArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let word = parse_member_argument(&args.words)?;
    let new_urls = args.peer_urls.as_deref().map(parse_peer_urls).transpose()?;
    let session = Session::open(globals, to).await?;
    let contacts = roster::contact_members(&session.client).await?;
    let members: Vec<Member> = contacts.iter().map(|it| it.member.clone()).collect();
    let has_unstarted = members.iter().any(|member| member.name.is_empty());
    let id = find_member_id(&members, &word).map_err(|failure| {
        if has_unstarted { failure.append_details(UNSTARTED_MEMBER_HINT) } else { failure }
    })?;
    let old = members
        .iter()
        .find(|member| member.id == id)
        .ok_or_else(|| Failure::error(WireError::MemberNotFound.message()))?;
    let peer_urls = new_urls.unwrap_or_else(|| old.peer_ur_ls.clone());
    let client = session.new_client(globals, remaining_voter_urls(&contacts, old, &peer_urls)?)?;
    let name = shell_word(&old.name);
    let urls = shell_word(peer_urls.join(","));
    let learner = if old.is_learner { " --learner" } else { "" };
    let add_command = format!("`kvctl member add{learner} --peer-urls={urls} -- {name}`");
    retry_membership_change(|| client.member_remove(id)).await.map_err(|error| {
        let advice =
            format!("If `kvctl member list` no longer shows {name}, add it with {add_command}.\n");
        let advice = if is_unanswered(&error) { &advice } else { "" };
        Failure::of_write(error).append_details(advice)
    })?;
    writeln!(to.err, "Removed {name}, which had the ID {id:x}.")?;
    let added = retry_membership_change(|| client.member_add(peer_urls.clone(), old.is_learner))
        .await
        .map_err(|error| failed_addition(&name, &add_command, &error))?;
    let new_id = added.member.map_or(0, |member| member.id);
    writeln!(
        to.err,
        "Added it with the ID {new_id:x}. Stop the member if it is running, and move its data \
         directory (and its --wal-dir, if any) aside. Keep them until you have checked the cluster's \
         data. Then start the member with its usual flags, plus these:"
    )?;
    let cluster = initial_cluster(&added.members, new_id, &old.name);
    let settings = [
        ("name", &old.name[..]),
        ("initial-cluster", &cluster),
        ("initial-advertise-peer-urls", &peer_urls.join(",")),
        ("initial-cluster-state", "existing"),
    ];
    let flags = settings.map(|(name, value)| format!("--{name}={}", shell_word(value)));
    writeln!(to.out, "{}", flags.join(" "))?;
    to.out.flush()?;
    writeln!(
        to.err,
        "A member with a config file ignores flags. Set these keys in the file instead:"
    )?;
    for (key, value) in settings {
        writeln!(to.err, "{key}: {}", serde_json::Value::from(value))?;
    }
    disarm_corrupt_alarm(&client, id, to).await.map_err(|failure| {
        failure.append_details(
            "The member was replaced, but its alarm may remain: see `kvctl alarm list`.\n",
        )
    })
}

fn failed_addition(name: &str, add_command: &str, error: &Error) -> Failure {
    let (outcome, advice) = if is_unanswered(error) {
        ("and may have been added again", "Unless `kvctl member list` shows it as unstarted, add")
    } else {
        ("but not added again", "Add")
    };
    Failure::with_context(&format!("{name} was removed, {outcome}"), error)
        .append_details(&format!("{advice} it with {add_command}.\n"))
}

/// Checks that the cluster keeps its quorum without `old`, and returns the URLs at which the other voters
/// respond.
fn remaining_voter_urls(
    contacts: &[MemberContact],
    old: &Member,
    peer_urls: &[String],
) -> Result<Vec<String>, Failure> {
    if old.name.is_empty() {
        return refuse_replacement(format!(
            "member {:x} was never started: start it, or remove it",
            old.id
        ));
    }
    let others = || contacts.iter().filter(|it| it.member.id != old.id);
    let url_holder =
        others().find(|it| it.member.peer_ur_ls.iter().any(|url| peer_urls.contains(url)));
    if let Some(other) = url_holder {
        return refuse_replacement(format!("member {} already uses that peer URL", other.name()));
    }
    let voters = || others().filter(|it| !it.lacks_vote);
    let running = voters().filter(|it| it.is_running()).count();
    let all = contacts.iter().filter(|it| !it.lacks_vote).count();
    // A cluster of two running voters is an exception: both commit the removal, and the remaining voter is
    // then a quorum by itself.
    let is_pair = all == 2 && contacts.iter().all(MemberContact::is_running);
    if running <= all / 2 && !is_pair {
        return refuse_replacement(format!(
            "without {}, {running} of {all} voting members are running, which is not a quorum: \
             see `kvctl doctor`",
            old.name
        ));
    }
    let endpoints: Vec<String> = voters().filter_map(|it| it.url.clone()).collect();
    if endpoints.is_empty() {
        refuse_replacement(format!(
            "only {} is reachable from this machine, and that member exits once it is removed, so kvctl \
             could not add it again: specify another member with --endpoints, or forward another member's \
             port",
            old.name
        ))
    } else {
        Ok(endpoints)
    }
}

fn refuse_replacement<T>(why: String) -> Result<T, Failure> {
    Err(Failure::error(format!("{why}; nothing was changed")))
}

/// Makes a membership change, and retries while the cluster refuses it temporarily.
async fn retry_membership_change<T, F: Future<Output = Result<T, Error>>>(
    change: impl Fn() -> F,
) -> Result<T, Error> {
    let deadline = Instant::now() + MEMBERSHIP_RETRY_TIMEOUT;
    let attempts = async {
        loop {
            match change().await {
                Err(error) if is_temporary_refusal(&error) && Instant::now() < deadline => {
                    sleep(MEMBERSHIP_RETRY_PAUSE).await
                }
                outcome => return outcome,
            }
        }
    };
    progress::with_spinner("changing the membership", attempts).await
}

fn is_temporary_refusal(error: &Error) -> bool {
    matches!(error.wire(), Some(WireError::UnhealthyCluster | WireError::NoLeader))
}

/// Disarms a removed member's CORRUPT alarm, which would otherwise keep blocking all writes.
async fn disarm_corrupt_alarm(client: &Client, id: u64, to: &mut Streams<'_>) -> Outcome {
    for alarm in client.alarm_list().await?.alarms {
        if alarm.member_id == id && alarm.alarm() == AlarmType::Corrupt {
            client.alarm_disarm(&alarm).await?;
            to.out.flush()?;
            writeln!(to.err, "Disarmed the removed member's CORRUPT alarm.")?;
        }
    }
    Ok(())
}
