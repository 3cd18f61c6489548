//! Asks running members about their cluster, on their peer ports: `GET /members`, `/version`,
//! `/downgrade/enabled`.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use http::{HeaderMap, HeaderName, StatusCode};
use kvd_base::ids::MemberId;
use kvd_gateway::{FROM_MEMBER, KVD_VERSION};
use kvd_raft::Dialer;
use serde_json::Value;
use tokio::time::timeout;

use crate::request::{HttpResponse, Request};

/// The header with the cluster's ID.
const CLUSTER_ID_HEADER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// If a member has not answered within this time, the next one is asked in parallel.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// A cluster's ID and membership, as reported by one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// The peer URL that answered.
    pub url: String,
    /// The cluster ID, from the response's header.
    pub id: u64,
    /// True if the member that answered runs kvd, and not etcd.
    pub is_kvd: bool,
    /// The cluster's members. Never empty.
    pub members: Vec<Member>,
}

impl Cluster {
    /// Returns the members that have started. They publish their URLs once the cluster has a leader.
    pub fn started(&self) -> Vec<MemberId> {
        self.members.iter().filter(|it| !it.client_urls.is_empty()).map(|it| it.id).collect()
    }
}

/// A member of a running cluster.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Member {
    /// The ID that the member was assigned when it was added.
    pub id: MemberId,
    /// Empty until the member has started.
    pub name: String,
    /// The URLs at which peers reach this member.
    pub peer_urls: Vec<String>,
    /// URLs for clients. Empty until the member has started.
    pub client_urls: Vec<String>,
}

/// Calls `ask` for each URL in turn, and returns the first successful response. If a request is still pending
/// after [`HEDGE_DELAY`], the next one starts in parallel.
///
/// The error lists each URL with its failure.
pub async fn first_answer<'a, T, F>(
    urls: &'a [String],
    ask: impl Fn(&'a str) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    let mut urls = urls.iter();
    let mut in_flight = FuturesUnordered::new();
    let mut failures = Vec::new();
    loop {
        if let Some(url) = urls.next() {
            let response = ask(url);
            in_flight.push(async move { response.await.map_err(|why| format!("{url}: {why}")) });
        }
        match timeout(HEDGE_DELAY, in_flight.next()).await {
            Ok(Some(Ok(response))) => return Ok(response),
            Ok(Some(Err(failure))) => failures.push(failure),
            Ok(None) => return Err(failures.join("; ")),
            Err(_elapsed) => {}
        }
    }
}

/// Asks the member at `url` for its cluster's ID and membership.
///
/// Fails if there is no response, or it cannot be used.
pub async fn cluster(
    dialer: &dyn Dialer,
    url: &str,
    response_timeout: Duration,
) -> Result<Cluster, String> {
    let HttpResponse { status, headers, body } =
        ask(dialer, url, Request::get(url, "/members"), response_timeout).await?;
    if status != StatusCode::OK {
        return Err(format!("the peer returned {status}"));
    }
    let id = cluster_id(&headers).ok_or("the peer's response has no cluster ID")?;
    let members = parse_members(&body).ok_or("the peer's response is not a list of members")?;
    if members.is_empty() {
        return Err("the peer's member list is still empty".to_owned());
    }
    Ok(Cluster { url: url.to_owned(), id, is_kvd: headers.contains_key(KVD_VERSION), members })
}

/// Asks the member at `url` if `member` was removed from `cluster`.
///
/// Fails like [`cluster`].
pub async fn has_removed(
    dialer: &dyn Dialer,
    url: &str,
    cluster: u64,
    member: MemberId,
    response_timeout: Duration,
) -> Result<bool, String> {
    let request = Request::get(url, "/members")
        .header(CLUSTER_ID_HEADER, format!("{cluster:x}"))
        .header(FROM_MEMBER, format!("{member:x}"));
    let response = ask(dialer, url, request, response_timeout).await?;
    let is_same_cluster = cluster_id(&response.headers) == Some(cluster);
    match response.status {
        _ if !is_same_cluster => Err("the peer belongs to another cluster".to_owned()),
        StatusCode::GONE => Ok(true),
        StatusCode::OK => Ok(false),
        status => Err(format!("the peer returned {status}")),
    }
}

/// Asks the member at `url` for the cluster's version, which is `not_decided` at first.
///
/// Fails like [`cluster`].
pub async fn cluster_version(
    dialer: &dyn Dialer,
    url: &str,
    response_timeout: Duration,
) -> Result<String, String> {
    let response = ask(dialer, url, Request::get(url, "/version"), response_timeout).await?;
    let versions: Option<Value> = serde_json::from_slice(&response.body).ok();
    let version = versions.and_then(|versions| Some(versions["etcdcluster"].as_str()?.to_owned()));
    version.ok_or_else(|| format!("the peer returned {} without a version", response.status))
}

/// Asks the member at `url` if a downgrade of the cluster is enabled.
///
/// Fails like [`cluster`].
pub async fn is_downgrading(
    dialer: &dyn Dialer,
    url: &str,
    response_timeout: Duration,
) -> Result<bool, String> {
    let response =
        ask(dialer, url, Request::get(url, "/downgrade/enabled"), response_timeout).await?;
    match (response.status, &*response.body) {
        (StatusCode::OK, b"true") => Ok(true),
        (StatusCode::OK, b"false") => Ok(false),
        (status, _) => Err(format!("the peer returned {status}")),
    }
}

fn cluster_id(headers: &HeaderMap) -> Option<u64> {
    u64::from_str_radix(headers.get(CLUSTER_ID_HEADER)?.to_str().ok()?, 16).ok()
}

/// Sends `request` to the member at `url`. Strips the URL from a dialer's error, because callers add it.
async fn ask(
    dialer: &dyn Dialer,
    url: &str,
    request: Request<'_>,
    response_timeout: Duration,
) -> Result<HttpResponse, String> {
    let connect = dialer.dial(MemberId::NONE, vec![url.to_owned()]);
    request
        .send(connect, response_timeout)
        .await
        .map_err(|why| why.trim_start_matches(&format!("{url}: ")).to_owned())
}

fn parse_members(body: &[u8]) -> Option<Vec<Member>> {
    let list: Value = serde_json::from_slice(body).ok()?;
    list.as_array()?.iter().map(parse_member).collect()
}

fn parse_member(value: &Value) -> Option<Member> {
    Some(Member {
        id: MemberId(value["id"].as_u64()?),
        name: value["name"].as_str().unwrap_or_default().to_owned(),
        peer_urls: parse_string_array(&value["peerURLs"])?,
        client_urls: parse_string_array(&value["clientURLs"])?,
    })
}

fn parse_string_array(value: &Value) -> Option<Vec<String>> {
    if value.is_null() {
        return Some(Vec::new());
    }
    value.as_array()?.iter().map(|item| item.as_str().map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_etcd_and_of_kvd_is_read() {
        let body = br#"[{"id":9532542574593476645,"peerURLs":["http://a:1"],"name":"a",
            "clientURLs":["http://a:2"]},{"id":7,"peerURLs":["http://b:1"],"isLearner":true}]"#;
        let members = parse_members(body).expect("a list");
        assert_eq!(members[0].id, MemberId(9_532_542_574_593_476_645));
        assert_eq!(members[0].client_urls, ["http://a:2"]);
        assert_eq!(members[1].name, "");
        assert!(members[1].client_urls.is_empty());
        assert_eq!(parse_members(b"{}"), None);
        assert_eq!(parse_members(b"[1]"), None);
        assert_eq!(parse_members(b"<html>"), None);
    }
}
