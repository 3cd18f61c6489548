//! Reads the desired member count from a file or over HTTP.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::StatusCode;
use kvd_base::ids::MemberId;
use kvd_base::secret::{Secret, hide_credentials};
use kvd_raft::{Dialer, PlainDialer};
use kvd_server::features::autopilot::DesiredError::{Refused, Unavailable};
use kvd_server::features::autopilot::{DesiredError, DesiredSource};
use serde_json::Value;

use super::files;
use super::kubernetes::StatefulSet;
use crate::request::Request;
use crate::settings::DesiredFrom;

/// Creates the configured source of the desired member count.
pub fn source(configured_source: &DesiredFrom) -> Arc<dyn DesiredSource> {
    match configured_source {
        DesiredFrom::File(path) => Arc::new(CountFile { path: path.clone() }),
        DesiredFrom::Url { authority, path } => {
            Arc::new(CountUrl { authority: authority.clone(), path: path.clone() })
        }
        DesiredFrom::StatefulSet { namespace, name } => {
            Arc::new(StatefulSet::in_cluster(namespace.clone(), name.clone()))
        }
    }
}

/// A file that contains the desired member count, such as a mounted ConfigMap. It is reread on every poll.
#[derive(Debug)]
struct CountFile {
    path: PathBuf,
}

impl DesiredSource for CountFile {
    fn name(&self) -> String {
        format!("file {}", self.path.display())
    }

    fn read(&self) -> BoxFuture<'_, Result<u32, DesiredError>> {
        Box::pin(async {
            let text = files::read(&self.path).await.map_err(|error| Refused(error.to_string()))?;
            let number = text.trim();
            number.parse().map_err(|_| Refused(format!("{number:?} is not a valid member count")))
        })
    }
}

/// A URL that returns either a number or a Swarm service in the Docker API's format.
#[derive(Debug)]
struct CountUrl {
    authority: String,
    path: Secret,
}

impl DesiredSource for CountUrl {
    fn name(&self) -> String {
        hide_credentials(&format!("http://{}{}", self.authority, self.path.expose()))
    }

    fn read(&self) -> BoxFuture<'_, Result<u32, DesiredError>> {
        Box::pin(async {
            let connect =
                PlainDialer.dial(MemberId::NONE, vec![format!("http://{}", self.authority)]);
            let request = Request::get(&self.authority, self.path.expose());
            let response =
                request.exchange(connect).await.map_err(|error| Unavailable(error.to_string()))?;
            match response.status {
                StatusCode::OK => parse_count(&response.body).map_err(Refused),
                status => Err(status_error(&self.name(), status)),
            }
        })
    }
}

/// Converts an HTTP failure status from `source` into an error.
pub(super) fn status_error(source: &str, status: StatusCode) -> DesiredError {
    let text = format!("{source} returned {status}");
    let is_overloaded =
        matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS);
    if is_overloaded || status.is_server_error() { Unavailable(text) } else { Refused(text) }
}

fn parse_count(body: &[u8]) -> Result<u32, String> {
    let value: Value = serde_json::from_slice(body).map_err(|_| {
        "the response with the desired replica count is neither a number nor a Swarm \
            service"
            .to_owned()
    })?;
    let number = match &value {
        Value::Number(number) => number.as_u64(),
        service if service["Spec"]["Mode"]["Global"].is_object() => {
            return Err(
                "a global Swarm service has no replica count: use a replicated service".to_owned()
            );
        }
        service => service["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64(),
    };
    number.and_then(|number| u32::try_from(number).ok()).ok_or_else(|| {
        "the response with the desired replica count is neither a number nor a Swarm \
            service"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_services_of_a_swarm_are_read() {
        assert_eq!(parse_count(b" 5\n"), Ok(5));
        let service =
            br#"{"ID":"x","Spec":{"Name":"kvd_etcd","Mode":{"Replicated":{"Replicas":3}}}}"#;
        assert_eq!(parse_count(service), Ok(3));
        for body in [
            &br#"{"Spec":{"Mode":{"Global":{}}}}"#[..],
            br#"{"message":"service kvd_etcd not found"}"#,
            b"-1",
            b"4294967296",
            b"<html>",
            b"",
        ] {
            assert!(parse_count(body).is_err(), "{body:?}");
        }
    }
}
