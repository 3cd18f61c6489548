//! `member list`, `add`, `remove`, `update`.

use http::Method;
use kvd_base::urls::Url;
use serde::Deserialize;

use super::args::CommandLine;
use super::client::{Client, Error, Member, expect_status};
use super::exchange::{HttpRequest, encode_key_path};
use super::failure::{EXIT_BAD_ARGS, Failure, Outcome};
use crate::go_text::json::{Object, encode_array, encode_string};
use crate::print::Streams;

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorResponse {
    message: String,
}

/// Converts an error to a failure without the prefix `Error:`, as etcdctl's member commands print it.
fn failure_from_client_error(error: Error) -> Failure {
    Failure::new(EXIT_BAD_ARGS, format!("{}\n", error.text()))
}

fn failure_from_text(text: impl Into<String>) -> Failure {
    Failure::new(EXIT_BAD_ARGS, text.into() + "\n")
}

/// Runs `member list`, which prints each member's URLs and whether it is the leader.
pub(super) async fn list(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    if !command_line.args.is_empty() {
        return Err(failure_from_text("No arguments accepted"));
    }
    let mut client = Client::new(command_line, to).await?;
    let members = client.fetch_members(to).await.map_err(failure_from_client_error)?;
    let leader = fetch_leader(&mut client, to).await.map_err(|error| {
        Failure::new(EXIT_BAD_ARGS, format!("Failed to get leader:  {}\n", error.text()))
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
pub(super) async fn add(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let [name, url] = &command_line.args[..] else {
        return Err(failure_from_text("Provide a name and a single member peerURL"));
    };
    let mut client = Client::new(command_line, to).await?;
    check_peer_url(url)?;
    let mut request = HttpRequest::new(Method::POST, "/v2/members");
    request.body = Some(("application/json", peer_urls_json([url.as_str()])));
    let response = client.send(&request, false, to).await.map_err(failure_from_client_error)?;
    expect_status(&response, &[201, 409]).map_err(failure_from_client_error)?;
    if response.status.as_u16() != 201 {
        return Err(failure_from_response_body(&response.body));
    }
    let added: Member = serde_json::from_slice(&response.body)
        .map_err(|error| failure_from_text(error.to_string()))?;
    writeln!(to.out, "Added member named {name} with ID {} to cluster", added.id)?;
    let mut initial = Vec::new();
    for member in client.fetch_members(to).await.map_err(failure_from_client_error)? {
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
pub(super) async fn remove(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let [id] = &command_line.args[..] else {
        return Err(failure_from_text("Provide a single member ID"));
    };
    let mut client = Client::new(command_line, to).await?;
    let members = client.fetch_members(to).await.map_err(|error| {
        failure_from_text(format!(
            "Error while verifying ID against known members: {}",
            error.text()
        ))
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
        return Err(failure_from_text(format!(
            "Couldn't find a member in the cluster with an ID of {id}."
        )));
    }
    let request = HttpRequest::new(Method::DELETE, format!("/v2/members/{}", encode_key_path(id)));
    client
        .send(&request, false, to)
        .await
        .and_then(|response| expect_status(&response, &[204, 410]))
        .map_err(|error| {
            let reason = error.text();
            Failure::new(
                EXIT_BAD_ARGS,
                format!("Received an error trying to remove member {id}: {reason}"),
            )
        })?;
    writeln!(to.out, "Removed member {id} from cluster")?;
    Ok(())
}

/// Runs `member update ID URLS`, which replaces a member's peer URLs.
pub(super) async fn update(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let [id, peer_urls] = &command_line.args[..] else {
        return Err(failure_from_text(
            "Provide an ID and a list of comma separated peerURL (0xabcd \
             http://example.com,http://example1.com)",
        ));
    };
    let mut client = Client::new(command_line, to).await?;
    for url in peer_urls.split(',') {
        check_peer_url(url)?;
    }
    let mut request = HttpRequest::new(Method::PUT, format!("/v2/members/{}", encode_key_path(id)));
    request.body = Some(("application/json", peer_urls_json(peer_urls.split(','))));
    let response = client.send(&request, false, to).await.map_err(failure_from_client_error)?;
    expect_status(&response, &[204, 404, 409]).map_err(failure_from_client_error)?;
    if response.status.as_u16() != 204 {
        return Err(failure_from_response_body(&response.body));
    }
    writeln!(to.out, "Updated member with ID {id} in cluster")?;
    Ok(())
}

fn check_peer_url(url: &str) -> Outcome {
    Url::parse(url).map_err(|error| failure_from_text(error.to_string())).map(drop)
}

fn failure_from_response_body(body: &[u8]) -> Failure {
    match serde_json::from_slice::<ErrorResponse>(body) {
        Ok(refusal) => failure_from_text(refusal.message),
        Err(error) => failure_from_text(error.to_string()),
    }
}

fn peer_urls_json<'a>(urls: impl IntoIterator<Item = &'a str>) -> String {
    let list = encode_array(urls.into_iter().map(encode_string));
    Object::new().raw_field("peerURLs", &list).finish()
}
