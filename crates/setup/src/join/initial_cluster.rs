//! Compares `--initial-cluster` with the members of the running cluster.

use std::fmt::Write;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kvd_api::health::member_replace_command;
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use kvd_base::urls::{self, Members, Url};
use kvd_raft::Dialer;
use kvd_state::config::Join;
use kvd_state::datadir::identity;
use tokio::time::Instant;
use tracing::{info, warn};

use super::remote::{self, Cluster, Member};
use super::version::{self, VersionMatch};
use crate::settings::{ClusterState, Discovery, Resolve, Settings, check_same_addresses};

/// How long a joining member waits for a peer's response, as in etcd.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a founding member waits for a peer's response, as in etcd. The election timeout is used instead
/// if it is longer.
const BOOTSTRAP_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to keep retrying unreachable members. In Kubernetes, DNS records appear with a delay.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Finds this member in the running cluster that `--initial-cluster` names.
///
/// The error lists each entry that differs. A difference means that the flag is wrong or `member add` was not
/// run.
pub async fn verify(
    settings: &Settings,
    dialer: &dyn Dialer,
    resolver: &impl Resolve,
) -> Result<Join> {
    let cluster = fetch_cluster(dialer, &other_peer_urls(settings)).await?;
    ensure!(
        cluster.is_kvd,
        "the member at {} runs etcd: kvd and etcd cannot form a cluster; restore a snapshot of the \
         etcd cluster into a kvd cluster instead",
        cluster.url
    );
    let matched_members = match_members(settings, &cluster, resolver).await?;
    let this_member = matched_members
        .iter()
        .find(|(name, _)| *name == settings.member.name)
        .map(|(_, member)| *member);
    let Some(this_member) = this_member else {
        // `Settings::verify_join` found the name in the list, and every entry has a match, so this
        // does not happen.
        bail!("the cluster at {} has no member {:?}", cluster.url, settings.member.name);
    };
    ensure!(
        this_member.client_urls.is_empty(),
        "member {id:x} ({name:?}) has been started before, with data that is not in this --data-dir: \
         use the data directory that it was started with; if that is lost, run {}, and start the \
         member with the flags that it prints",
        member_replace_command(&this_member.name, this_member.id.0),
        id = this_member.id,
        name = this_member.name,
    );
    check_version(dialer, &cluster, this_member.id).await?;
    let other_members = cluster.members.iter().filter(|member| member.id != this_member.id);
    Ok(Join {
        cluster_id: cluster.id,
        member_id: this_member.id,
        peers: other_members.flat_map(|other| other.peer_urls.clone()).collect(),
    })
}

/// Refuses to join a cluster of an unsupported version.
///
/// Also fails if no member reports the cluster version despite retries for `RETRY_TIMEOUT`.
async fn check_version(dialer: &dyn Dialer, cluster: &Cluster, own_id: MemberId) -> Result<()> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match version::compare(dialer, cluster, own_id, RESPONSE_TIMEOUT).await {
            VersionMatch::Compatible => return Ok(()),
            VersionMatch::Unknown if Instant::now() < deadline => {
                tokio::time::sleep(RETRY_PAUSE).await
            }
            VersionMatch::Unknown | VersionMatch::Incompatible => bail!(
                "incompatible with current running cluster: this member does not support its version"
            ),
        }
    }
}

/// Asks the other initial members whether the cluster is already running. Returns [`ClusterState::Existing`]
/// if any of them lists a member that has started, and otherwise [`ClusterState::New`]. An unreachable member
/// is only logged, because in a new cluster it may not be running yet.
///
/// Fails if a peer reports that this member has started before, which means that its data is missing. Also
/// fails if a peer belongs to a running cluster with another ID, because bootstrapping could then create a
/// second cluster for the same clients.
pub async fn has_been_bootstrapped(
    settings: &Settings,
    dialer: &dyn Dialer,
) -> Result<ClusterState> {
    let Some(own_urls) = settings.initial_cluster.get(&settings.member.name) else {
        return Ok(ClusterState::New);
    };
    let token = &settings.member.initial_cluster_token;
    let id = identity::member_id(&urls::texts(own_urls), token);
    // With a discovery registry, the members and therefore the cluster ID are unknown at this point.
    let own_cluster_id = match settings.discovery {
        Discovery::Registry(_) => None,
        Discovery::Off | Discovery::Srv(_) => {
            let initial_members = settings
                .initial_cluster
                .iter()
                .map(|(name, urls)| (name.clone(), urls::texts(urls)));
            identity::first_cluster_id(&initial_members.collect(), token)
        }
    };
    let urls = other_peer_urls(settings);
    let response_timeout = BOOTSTRAP_CHECK_TIMEOUT.max(settings.member.election_timeout);
    let requests = urls.iter().map(|url| remote::cluster(dialer, url, response_timeout));
    let mut state = ClusterState::New;
    let mut failures = Vec::new();
    for (url, response) in urls.iter().zip(tasks::join_all(requests).await) {
        let cluster = match response {
            Ok(cluster) => cluster,
            Err(why) => {
                failures.push(format!("{url}: {why}"));
                continue;
            }
        };
        let started_ids = cluster.started();
        if !started_ids.is_empty() {
            state = ClusterState::Existing;
        }
        let url = &cluster.url;
        ensure!(!started_ids.contains(&id), already_bootstrapped(id, url));
        if let Some(own_id) =
            own_cluster_id.filter(|own_id| !started_ids.is_empty() && *own_id != cluster.id)
        {
            // A restore with a new token has changed all IDs, so only the URLs identify this member.
            let has_own_urls = |member: &&Member| are_same_url_strings(own_urls, &member.peer_urls);
            if let Some(member) = cluster.members.iter().find(has_own_urls) {
                ensure!(!started_ids.contains(&member.id), already_bootstrapped(member.id, url));
                bail!(
                    "the cluster at {url} is already running, and is waiting for this member ({:x}): to \
                     join it, start with --initial-cluster-state=existing",
                    member.id
                );
            }
            bail!(
                "the member at {url} belongs to a running cluster with the cluster id {:x}, not to the \
                 new cluster {own_id:x} that --initial-cluster defines: to join it, run `member add` \
                 and start with --initial-cluster-state=existing; to start a new, empty cluster, stop \
                 that member and move its data away",
                cluster.id
            );
        }
    }
    if !failures.is_empty() {
        info!(
            failures = failures.join("; "),
            "cannot confirm with all members that this member has never been started, because some could \
             not be queried; this is normal while a new cluster starts"
        );
    }
    Ok(state)
}

/// Returns the error for a member without data that the cluster at `url` knows as the started member `id`.
fn already_bootstrapped(id: MemberId, url: &str) -> String {
    format!(
        "member {id:x} has already been bootstrapped: the cluster at {url} knows it, but this \
         --data-dir is empty; use the data directory that it was started with, or run {}, and \
         start the member with the flags that it prints. That needs a quorum: without one, run \
         `kvctl doctor`. To found a new cluster instead, give all its members a new \
         --initial-cluster-token, and stop the old members",
        member_replace_command("", id.0)
    )
}

/// Returns the peer URLs of all other members, sorted.
fn other_peer_urls(settings: &Settings) -> Vec<String> {
    let other_members =
        settings.initial_cluster.iter().filter(|(name, _)| **name != settings.member.name);
    let mut urls: Vec<String> =
        other_members.flat_map(|(_, urls)| urls).map(Url::to_string).collect();
    urls.sort();
    urls
}

/// Fetches the cluster's membership from the first peer that responds. Retries for `RETRY_TIMEOUT`.
async fn fetch_cluster(dialer: &dyn Dialer, urls: &[String]) -> Result<Cluster> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let requests =
            remote::first_answer(urls, |url| remote::cluster(dialer, url, RESPONSE_TIMEOUT));
        let failures = match requests.await {
            Ok(cluster) => return Ok(cluster),
            Err(_) if urls.is_empty() => "--initial-cluster lists no other member".to_owned(),
            Err(failures) => failures,
        };
        if urls.is_empty() || Instant::now() >= deadline {
            bail!(
                "cannot fetch cluster info from peer urls: could not retrieve cluster information from \
                 the given URLs: {failures}"
            );
        }
        warn!(failures, "failed to get cluster response; asking again");
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Matches each entry of `--initial-cluster` with the member that has its URLs.
async fn match_members<'a>(
    settings: &'a Settings,
    cluster: &'a Cluster,
    resolver: &impl Resolve,
) -> Result<Vec<(&'a str, &'a Member)>> {
    let mut entries: Vec<(&str, &[Url])> = settings
        .initial_cluster
        .iter()
        .map(|(name, urls)| (name.as_str(), urls.as_slice()))
        .collect();
    let mut members: Vec<&Member> = cluster.members.iter().collect();
    let mut matched_members = Vec::new();
    // First match the URLs as strings, which handles most entries without a DNS lookup.
    entries.retain(|(name, urls)| {
        let Some(position) =
            members.iter().position(|member| are_same_url_strings(urls, &member.peer_urls))
        else {
            return true;
        };
        matched_members.push((*name, members.swap_remove(position)));
        false
    });
    let listed_count = settings.initial_cluster.len();
    let actual_count = cluster.members.len();
    ensure!(
        listed_count == actual_count,
        "error validating peerURLs: member count is unequal: --initial-cluster names {listed_count} members, \
         the cluster at {} has {actual_count}; {}",
        cluster.url,
        describe_differences(&entries, &members)
    );
    let mut unmatched_entries = Vec::new();
    for (name, urls) in entries {
        match position_by_address(urls, &members, resolver).await {
            Some(position) => matched_members.push((name, members.swap_remove(position))),
            None => unmatched_entries.push((name, urls)),
        }
    }
    ensure!(
        unmatched_entries.is_empty(),
        "error validating peerURLs: the cluster at {} does not match; {}",
        cluster.url,
        describe_differences(&unmatched_entries, &members)
    );
    Ok(matched_members)
}

fn are_same_url_strings(urls: &[Url], texts: &[String]) -> bool {
    let mut configured_urls: Vec<&str> = urls.iter().map(Url::as_str).collect();
    let mut member_urls: Vec<&str> = texts.iter().map(String::as_str).collect();
    configured_urls.sort_unstable();
    member_urls.sort_unstable();
    configured_urls == member_urls
}

/// Returns the index of the member whose peer URLs resolve to the same addresses as `urls`.
async fn position_by_address(
    urls: &[Url],
    members: &[&Member],
    resolver: &impl Resolve,
) -> Option<usize> {
    for (position, member) in members.iter().enumerate() {
        let member_urls: std::result::Result<Vec<Url>, _> =
            member.peer_urls.iter().map(|u| Url::parse(u)).collect();
        let Ok(member_urls) = member_urls else { continue };
        if check_same_addresses(urls, &member_urls, resolver).await.is_ok() {
            return Some(position);
        }
    }
    None
}

/// Describes the unmatched `--initial-cluster` entries and cluster members, for an error message.
fn describe_differences(entries: &[(&str, &[Url])], members: &[&Member]) -> String {
    let mut text = String::new();
    for (name, urls) in entries {
        let pair = Members::from([((*name).to_owned(), urls.to_vec())]);
        let entry = urls::join_members(&pair);
        // Writing to a string cannot fail.
        let _ = write!(
            text,
            "the cluster has no member {entry} of --initial-cluster (run `member add` first); "
        );
    }
    for member in members {
        let id = member.id;
        let urls = member.peer_urls.join(",");
        let name = match member.name.as_str() {
            "" => "not started".to_owned(),
            name => format!("{name:?}"),
        };
        let _ =
            write!(text, "member {id:x} ({name}) with {urls} is missing from --initial-cluster; ");
    }
    text.truncate(text.trim_end_matches("; ").len());
    text
}

#[cfg(test)]
mod tests {
    use kvd_raft::PlainDialer;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::command::{Command, prepare};

    /// Answers one request with a list that holds the member `id`, and closes the connection.
    async fn answer_once(listener: TcpListener, id: MemberId) {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            let byte = stream.read_u8().await.expect("a request");
            request.push(byte);
        }
        let body = format!(
            r#"[{{"id":{id},"name":"a","peerURLs":["http://127.0.0.1:1"],"clientURLs":["http://a"]}}]"#
        );
        let response = format!(
            "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 1\r\nConnection: close\r\nContent-Length: {}\r\n\
             \r\n{body}",
            body.len()
        );
        stream.write_all(response.as_bytes()).await.expect("sent");
    }

    /// Returns why a founder with the peer URL `own_url` may not start beside a cluster with other IDs.
    async fn refusal_beside_another_cluster(own_url: &str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let other = listener.local_addr().expect("bound");
        let cluster = format!("a={own_url},b=http://{other},c=http://127.0.0.1:2");
        let arguments = ["--name", "a", "--initial-cluster", &cluster].map(str::to_owned);
        let Ok(Command::Run(settings, _)) = prepare(&arguments, &Default::default()) else {
            panic!("the command line is refused");
        };
        let (outcome, ()) = tokio::join!(
            has_been_bootstrapped(&settings, &PlainDialer),
            answer_once(listener, MemberId(7))
        );
        outcome.expect_err("another cluster").to_string()
    }

    /// Otherwise two of three founders could form a second cluster next to the running one.
    #[tokio::test]
    async fn no_new_cluster_begins_with_a_member_of_a_running_one() {
        let refusal = refusal_beside_another_cluster("http://127.0.0.1:3").await;
        assert!(refusal.contains("with the cluster id 1,"), "{refusal}");
    }

    #[tokio::test]
    async fn an_emptied_member_is_recognised_by_its_url_after_a_restore_with_a_new_token() {
        let refusal = refusal_beside_another_cluster("http://127.0.0.1:1").await;
        assert!(refusal.contains("member 7 has already been bootstrapped"), "{refusal}");
        assert!(refusal.contains(&member_replace_command("", 7)), "{refusal}");
    }

    #[tokio::test]
    async fn an_answer_counts_if_the_peer_closes_the_connection_after_it() {
        for _ in 0..20 {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let other = listener.local_addr().expect("bound");
            let cluster = format!("a=http://127.0.0.1:1,b=http://{other}");
            let arguments = ["--name", "a", "--initial-cluster", &cluster].map(str::to_owned);
            let Ok(Command::Run(settings, _)) = prepare(&arguments, &Default::default()) else {
                panic!("the command line is refused");
            };
            let urls = ["http://127.0.0.1:1".to_owned()];
            let member_id = identity::member_id(&urls, &settings.member.initial_cluster_token);
            let (outcome, ()) = tokio::join!(
                has_been_bootstrapped(&settings, &PlainDialer),
                answer_once(listener, member_id)
            );
            let refusal = outcome.expect_err("it was started before").to_string();
            let reason = format!("member {member_id:x} has already been bootstrapped");
            assert!(refusal.contains(&reason), "{refusal}");
        }
    }
}
