//! `member list`, `add`, `remove`, `update`.

use http::Method;
use kvd_base::urls::Url;
use serde::Deserialize;

use super::args::CommandLine;
use super::client::{Client, Error, Member, expect_status};
use super::exchange::{HttpRequest, encode_key_path};
use super::failure::{BAD_ARGS, Failure, Outcome};
use crate::go_text::json::{Object, array, string};
use crate::print::Streams;

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorResponse {
    message: String,
}

/// Converts an error to a failure without the prefix `Error:`, as etcdctl's member commands print it.
fn unprefixed_failure(error: Error) -> Failure {
    Failure::new(BAD_ARGS, format!("{}\n", error.text()))
}

fn failure(text: impl Into<String>) -> Failure {
    Failure::new(BAD_ARGS, text.into() + "\n")
}

/// Runs `member list`, which prints each member's URLs and whether it is the leader.
pub(super) async fn list(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    if !words.args.is_empty() {
        return Err(failure("No arguments accepted"));
    }
    let mut client = Client::new(words, to).await?;
    let members = client.members(to).await.map_err(unprefixed_failure)?;
    let leader = fetch_leader(&mut client, to).await.map_err(|error| {
        Failure::new(BAD_ARGS, format!("Failed to get leader:  {}\n", error.text()))
    })?;
    for member in members {
        let Member { id, name, .. } = &member;
        let peers = member.peer_urls.join(",");
        if name.is_empty() {
            writeln!(to.out, "{id}[unstarted]: peerURLs={peers}")?;
        } else {
            let clients = member.client_urls.join(",");
            let is_leader = *id == leader.id;
            writeln!(
                to.out,
                "{id}: name={name} peerURLs={peers} clientURLs={clients} isLeader={is_leader}"
            )?;
        }
    }
    Ok(())
}

async fn fetch_leader(client: &mut Client, to: &mut Streams<'_>) -> Result<Member, Error> {
    let request = HttpRequest::new(Method::GET, "/v2/members/leader");
    let response = client.send(&request, false, to).await?;
    expect_status(&response, &[200])?;
    serde_json::from_slice(&response.body).map_err(|error| Error::other(error.to_string()))
}

/// Runs `member add NAME URL`, and prints the environment variables to start the new member with.
pub(super) async fn add(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let [name, url] = &words.args[..] else {
        return Err(failure("Provide a name and a single member peerURL"));
    };
    let mut client = Client::new(words, to).await?;
    check_url(url)?;
    let mut request = HttpRequest::new(Method::POST, "/v2/members");
    request.body = Some(("application/json", peer_urls_json([url.as_str()])));
    let response = client.send(&request, false, to).await.map_err(unprefixed_failure)?;
    expect_status(&response, &[201, 409]).map_err(unprefixed_failure)?;
    if response.status.as_u16() != 201 {
        return Err(refusal_failure(&response.body));
    }
    let added: Member =
        serde_json::from_slice(&response.body).map_err(|error| failure(error.to_string()))?;
    writeln!(to.out, "Added member named {name} with ID {} to cluster", added.id)?;
    let mut initial = Vec::new();
    for member in client.members(to).await.map_err(unprefixed_failure)? {
        let member_name = if member.id == added.id { name } else { &member.name };
        for url in &member.peer_urls {
            initial.push(format!("{member_name}={url}"));
        }
    }
    writeln!(
        to.out,
        "\nETCD_NAME={name:?}\nETCD_INITIAL_CLUSTER={:?}\nETCD_INITIAL_CLUSTER_STATE=\"existing\"",
        initial.join(",")
    )?;
    Ok(())
}

/// Runs `member remove ID`, which does not accept a member's name in place of its ID.
pub(super) async fn remove(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let [id] = &words.args[..] else {
        return Err(failure("Provide a single member ID"));
    };
    let mut client = Client::new(words, to).await?;
    let members = client.members(to).await.map_err(|error| {
        failure(format!("Error while verifying ID against known members: {}", error.text()))
    })?;
    for member in members.iter().filter(|member| member.name == *id) {
        writeln!(
            to.err,
            "Found a member named {}; if this is correct, please use its ID, eg:\n\tkvctl member \
             remove {}\n",
            member.name, member.id
        )?;
    }
    if !members.iter().any(|member| member.id == *id) {
        return Err(failure(format!("Couldn't find a member in the cluster with an ID of {id}.")));
    }
    let request = HttpRequest::new(Method::DELETE, format!("/v2/members/{}", encode_key_path(id)));
    client
        .send(&request, false, to)
        .await
        .and_then(|response| expect_status(&response, &[204, 410]))
        .map_err(|error| {
            let reason = error.text();
            Failure::new(
                BAD_ARGS,
                format!("Received an error trying to remove member {id}: {reason}"),
            )
        })?;
    writeln!(to.out, "Removed member {id} from cluster")?;
    Ok(())
}

/// Runs `member update ID URLS`, which replaces a member's peer URLs.
pub(super) async fn update(words: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let [id, peer_urls] = &words.args[..] else {
        return Err(failure(
            "Provide an ID and a list of comma separated peerURL (0xabcd \
             http://example.com,http://example1.com)",
        ));
    };
    let mut client = Client::new(words, to).await?;
    for url in peer_urls.split(',') {
        check_url(url)?;
    }
    let mut request = HttpRequest::new(Method::PUT, format!("/v2/members/{}", encode_key_path(id)));
    request.body = Some(("application/json", peer_urls_json(peer_urls.split(','))));
    let response = client.send(&request, false, to).await.map_err(unprefixed_failure)?;
    expect_status(&response, &[204, 404, 409]).map_err(unprefixed_failure)?;
    if response.status.as_u16() != 204 {
        return Err(refusal_failure(&response.body));
    }
    writeln!(to.out, "Updated member with ID {id} in cluster")?;
    Ok(())
}

fn check_url(url: &str) -> Outcome {
    Url::parse(url).map_err(|error| failure(error.to_string())).map(drop)
}

fn refusal_failure(body: &[u8]) -> Failure {
    match serde_json::from_slice::<ErrorResponse>(body) {
        Ok(refusal) => failure(refusal.message),
        Err(error) => failure(error.to_string()),
    }
}

fn peer_urls_json<'a>(urls: impl IntoIterator<Item = &'a str>) -> String {
    let list = array(urls.into_iter().map(string));
    Object::new().raw("peerURLs", &list).finish()
}
