//! The v2 command `cluster-health`, which checks the `/health` route of every member.

use std::time::Duration;

use http::Method;
use serde::Deserialize;

use super::args::CommandLine;
use super::client::{Client, Member};
use super::exchange::{self, Credentials, HttpRequest};
use super::failure::{EXIT_CLUSTER_NOT_HEALTHY, EXIT_SERVER_ERROR, Failure, Outcome};
use crate::print::Streams;

/// Time between checks with `--forever`.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for one member's response to `/health`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The response of `/health`. Its field is a string, or a boolean before etcd 3.0.
#[derive(Deserialize)]
#[serde(untagged)]
enum HealthResponse {
    Text { health: String },
    Flag { health: bool },
}

/// Runs `cluster-health`, which exits with code 5 unless all members are healthy.
pub(super) async fn cluster_health(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    let mut client = Client::new_without_member_sync(command_line, to).await?;
    let members = match client.fetch_members(to).await {
        Ok(members) => members,
        Err(error) => {
            writeln!(to.out, "cluster may be unhealthy: failed to list members")?;
            return Err(error.into_failure(EXIT_SERVER_ERROR));
        }
    };
    // `/health` requires no login.
    let credentials = Credentials { tls: client.tls().clone(), authorization: None };
    loop {
        let mut healthy = 0;
        for member in &members {
            healthy += usize::from(report_member_health(member, &credentials, to).await?);
        }
        let all = healthy == members.len();
        writeln!(
            to.out,
            "cluster is {}",
            match healthy {
                _ if all => "healthy",
                0 => "unavailable",
                _ => "degraded",
            }
        )?;
        to.out.flush()?;
        if !command_line.is_set("forever") {
            return if all { Ok(()) } else { Err(Failure::new(EXIT_CLUSTER_NOT_HEALTHY, "")) };
        }
        writeln!(to.out, "\nnext check after 10 second...\n")?;
        to.out.flush()?;
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => return Ok(()),
        }
    }
}

/// Prints a member's health, trying each of its client URLs until one responds. Returns true if it is
/// healthy.
async fn report_member_health(
    member: &Member,
    credentials: &Credentials,
    to: &mut Streams<'_>,
) -> Outcome<bool> {
    let id = &member.id;
    if member.client_urls.is_empty() {
        writeln!(to.out, "member {id} is unreachable: no available published client urls")?;
        return Ok(false);
    }
    for url in &member.client_urls {
        match fetch_is_healthy(url, credentials).await {
            Ok(true) => {
                writeln!(to.out, "member {id} is healthy: got healthy result from {url}")?;
                return Ok(true);
            }
            Ok(false) => {
                writeln!(to.out, "member {id} is unhealthy: got unhealthy result from {url}")?;
                return Ok(false);
            }
            Err(error) => {
                writeln!(to.out, "failed to check the health of member {id} on {url}: {error}")?
            }
        }
    }
    let urls = member.client_urls.join(" ");
    writeln!(to.out, "member {id} is unreachable: [{urls}] are all unreachable")?;
    Ok(false)
}

async fn fetch_is_healthy(url: &str, credentials: &Credentials) -> Result<bool, String> {
    let request = HttpRequest::new(Method::GET, "/health");
    let response = exchange::send(url, &request, credentials, Some(RESPONSE_TIMEOUT))
        .await
        .map_err(|error| format!("Get \"{url}/health\": {}", error.text))?;
    match serde_json::from_slice(&response.body) {
        Ok(HealthResponse::Text { health }) => Ok(health == "true"),
        Ok(HealthResponse::Flag { health }) => Ok(health),
        Err(error) => Err(error.to_string()),
    }
}
