//! `autopilot status`: prints the state of the members, and the next steps of autopilot, kvd's automatic
//! membership management.

use kvd_autopilot::status::Status;
use kvd_client::Client;
use serde_json::Value;

use crate::args::Globals;
use crate::commands::Session;
use crate::failure::{self, Failure, Outcome};
use crate::print::Streams;

const STATUS_PATH: &str = "/v1/autopilot";

/// Prints the status from the first endpoint that responds.
pub(crate) async fn status(globals: &Globals, to: &mut Streams<'_>) -> Outcome {
    let session = Session::open(globals, to).await?;
    let mut errors = Vec::new();
    for endpoint in session.endpoints() {
        match fetch_status(&session.client, &endpoint).await {
            Ok((200, body)) => {
                if let Some(is_healthy) = parse_is_healthy(&body) {
                    match globals.write_out.as_str() {
                        "json" => writeln!(to.out, "{{\"healthy\":{is_healthy}}}")?,
                        _ => writeln!(to.out, "healthy: {is_healthy}")?,
                    }
                    writeln!(to.err, "Authentication is on: pass --user to see the details.")?;
                    return Ok(());
                }
                let status: Status = serde_json::from_slice(&body).map_err(|error| {
                    Failure::error(format!("cannot parse the response from {endpoint}: {error}"))
                })?;
                return session.printer.autopilot_status(to, &status);
            }
            Ok((code, _)) => errors.push(format!(
                "{endpoint} returned HTTP {code}: it does not support autopilot, or serves HTTP on \
                 another port (--listen-client-http-urls)"
            )),
            Err(error) => {
                errors.push(format!("{endpoint}: {}", failure::etcdctl_error_text(&error)))
            }
        }
    }
    Err(Failure::error(errors.join("; ")))
}

/// Fetches the status. Logs in only if that is needed, because a login needs a quorum.
async fn fetch_status(client: &Client, endpoint: &str) -> kvd_client::Result<(u16, Vec<u8>)> {
    let (mut code, mut body) = client.page(endpoint, STATUS_PATH).await?;
    if parse_is_healthy(&body).is_some() {
        (code, body) = client.only(endpoint)?.user_page(STATUS_PATH).await?;
    }
    Ok((code.as_u16(), body))
}

/// Parses the short response that an unauthenticated caller gets, which says only whether the cluster is
/// healthy. Returns `None` for any other response.
fn parse_is_healthy(body: &[u8]) -> Option<bool> {
    let response: Value = serde_json::from_slice(body).ok()?;
    if response["phase"].is_null() { response["healthy"].as_bool() } else { None }
}
