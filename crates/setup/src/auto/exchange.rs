//! Asks another member about autopilot, on its peer port.

use std::time::Duration;

use http::StatusCode;
use kvd_raft::Dialing;
use serde::de::DeserializeOwned;

use crate::request::Request;

/// Sends `request` over the connection that `dialing` makes, and reads the JSON of the answer.
///
/// Errors: there was no answer within `limit`, or it cannot be used.
pub async fn json<T: DeserializeOwned>(
    dialing: Dialing,
    request: Request<'_>,
    limit: Duration,
) -> Result<T, String> {
    let answer = request.send(dialing, limit).await?;
    match answer.status {
        StatusCode::OK => {}
        StatusCode::NOT_FOUND => {
            return Err("the peer does not support autopilot (HTTP 404)".to_owned());
        }
        status => {
            let text = String::from_utf8_lossy(&answer.body);
            return Err(format!("the peer answered {status}: {}", text.trim()));
        }
    }
    serde_json::from_slice(&answer.body)
        .map_err(|error| format!("the peer's answer cannot be read: {error}"))
}
