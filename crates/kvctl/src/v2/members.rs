//! `member list`, `add`, `remove`, `update`.

use http::Method;
use kvd_base::urls::Url;
use serde::Deserialize;

use super::args::Words;
use super::client::{Client, Error, Member, expect};
use super::exchange::{Action, path};
use super::failure::{BAD_ARGS, Failure, Outcome};
use crate::go_text::json::{Object, array, string};
use crate::print::Streams;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Refusal {
    message: String,
}

/// Prints the error without `Error:`, as these commands of etcdctl do.
fn bare(error: Error) -> Failure {
    Failure::new(BAD_ARGS, format!("{}\n", error.text()))
}

fn failure(text: impl Into<String>) -> Failure {
    Failure::new(BAD_ARGS, text.into() + "\n")
}

/// `member list`.
pub(super) async fn list(words: &Words, to: &mut Streams<'_>) -> Outcome {
    if !words.args.is_empty() {
        return Err(failure("No arguments accepted"));
    }
    let mut client = Client::new(words, to).await?;
    let members = client.members(to).await.map_err(bare)?;
    let leader = leader(&mut client, to).await.map_err(|error| {
        Failure::new(BAD_ARGS, format!("Failed to get leader:  {}\n", error.text()))
    })?;
    for member in members {
        let Member { id, name, .. } = &member;
        let peers = member.peer_urls.join(",");
        if name.is_empty() {
            writeln!(to.out, "{id}[unstarted]: peerURLs={peers}")?;
        } else {
            let clients = member.client_urls.join(",");
            let leads = *id == leader.id;
            writeln!(
                to.out,
                "{id}: name={name} peerURLs={peers} clientURLs={clients} isLeader={leads}"
            )?;
        }
    }
    Ok(())
}

async fn leader(client: &mut Client, to: &mut Streams<'_>) -> Result<Member, Error> {
    let action = Action::new(Method::GET, "/v2/members/leader");
    let response = client.send(&action, false, to).await?;
    expect(&response, &[200])?;
    serde_json::from_slice(&response.body).map_err(|error| Error::other(error.to_string()))
}

/// `member add NAME URL`.
pub(super) async fn add(words: &Words, to: &mut Streams<'_>) -> Outcome {
    let [name, url] = &words.args[..] else {
        return Err(failure("Provide a name and a single member peerURL"));
    };
    let mut client = Client::new(words, to).await?;
    check_url(url)?;
    let mut action = Action::new(Method::POST, "/v2/members");
    action.body = Some(("application/json", urls([url.as_str()])));
    let response = client.send(&action, false, to).await.map_err(bare)?;
    expect(&response, &[201, 409]).map_err(bare)?;
    if response.status.as_u16() != 201 {
        return Err(refused(&response.body));
    }
    let added: Member =
        serde_json::from_slice(&response.body).map_err(|error| failure(error.to_string()))?;
    writeln!(to.out, "Added member named {name} with ID {} to cluster", added.id)?;
    let mut initial = Vec::new();
    for member in client.members(to).await.map_err(bare)? {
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

/// `member remove ID`.
pub(super) async fn remove(words: &Words, to: &mut Streams<'_>) -> Outcome {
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
    let action = Action::new(Method::DELETE, format!("/v2/members/{}", path(id)));
    client
        .send(&action, false, to)
        .await
        .and_then(|response| expect(&response, &[204, 410]))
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

/// `member update ID URLS`.
pub(super) async fn update(words: &Words, to: &mut Streams<'_>) -> Outcome {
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
    let mut action = Action::new(Method::PUT, format!("/v2/members/{}", path(id)));
    action.body = Some(("application/json", urls(peer_urls.split(','))));
    let response = client.send(&action, false, to).await.map_err(bare)?;
    expect(&response, &[204, 404, 409]).map_err(bare)?;
    if response.status.as_u16() != 204 {
        return Err(refused(&response.body));
    }
    writeln!(to.out, "Updated member with ID {id} in cluster")?;
    Ok(())
}

fn check_url(url: &str) -> Outcome {
    Url::parse(url).map_err(|error| failure(error.to_string())).map(drop)
}

fn refused(body: &[u8]) -> Failure {
    match serde_json::from_slice::<Refusal>(body) {
        Ok(refusal) => failure(refusal.message),
        Err(error) => failure(error.to_string()),
    }
}

fn urls<'a>(urls: impl IntoIterator<Item = &'a str>) -> String {
    let list = array(urls.into_iter().map(string));
    Object::new().raw("peerURLs", &list).finish()
}
