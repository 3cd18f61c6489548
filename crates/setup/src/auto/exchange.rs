//! Sends autopilot requests to another member's peer port.

use std::time::Duration;

use http::StatusCode;
use kvd_raft::Dialing;
use serde::de::DeserializeOwned;

use crate::request::Request;

/// Waits for `dialing` to connect, sends `request`, and parses the JSON response.
///
/// Fails unless a 200 response with valid JSON arrives within `timeout`.
pub async fn json<T: DeserializeOwned>(
    dialing: Dialing,
    request: Request<'_>,
    timeout: Duration,
) -> Result<T, String> {
    let response = request.send(dialing, timeout).await?;
    match response.status {
        StatusCode::OK => {}
        StatusCode::NOT_FOUND => {
            return Err("the peer does not support autopilot (HTTP 404)".to_owned());
        }
        status => {
            let text = String::from_utf8_lossy(&response.body);
            return Err(format!("the peer returned {status}: {}", text.trim()));
        }
    }
    serde_json::from_slice(&response.body)
        .map_err(|error| format!("cannot parse the peer's response: {error}"))
}
