//! Reads the desired member count from a StatefulSet, through the Kubernetes API.
//!
//! The service account needs `get` on that StatefulSet alone. Kubernetes mounts its token and the
//! CA into the pod. The token is read for each request, because Kubernetes replaces it every hour.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::StatusCode;
use http::header::AUTHORIZATION;
use kvd_raft::{Connection, Dialing};
use kvd_server::features::autopilot::DesiredError::{Refused, Unavailable};
use kvd_server::features::autopilot::{DesiredError, DesiredSource};
use kvd_tls::{Roots, ServerTrust};
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::desired::status_error;
use super::files;
use crate::request::Request;

/// Directory with the pod's token, CA and namespace.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const UNREACHABLE: &str = "the Kubernetes API is unreachable";
/// A policy applies to the port behind the Service, which differs between distributions.
const POLICY_HINT: &str = "a likely cause is a network policy: allow egress to the port that \
    `kubectl -n default get endpointslice kubernetes` shows";

/// A StatefulSet of the cluster that this process runs in.
#[derive(Debug)]
pub struct StatefulSet {
    namespace: Option<String>,
    name: String,
    service_account_dir: PathBuf,
}

impl StatefulSet {
    /// Creates the source for the StatefulSet `name`. Without a namespace, the pod's own is used.
    pub fn in_cluster(namespace: Option<String>, name: String) -> StatefulSet {
        StatefulSet { namespace, name, service_account_dir: PathBuf::from(SERVICE_ACCOUNT_DIR) }
    }

    async fn fetch_replicas(&self) -> Result<u32, DesiredError> {
        let server = api_server().map_err(Refused)?;
        let namespace = match &self.namespace {
            Some(namespace) => namespace.clone(),
            None => read(&self.service_account_dir.join("namespace")).await?,
        };
        let token = read(&self.service_account_dir.join("token")).await?;
        let ca_pem = read(&self.service_account_dir.join("ca.crt")).await?;
        let path = format!("/apis/apps/v1/namespaces/{namespace}/statefulsets/{}", self.name);
        let host =
            if server.0.contains(':') { format!("[{}]", server.0) } else { server.0.clone() };
        let request = Request::get(&host, &path).header(AUTHORIZATION, format!("Bearer {token}"));
        let response = request
            .exchange(dial(server.clone(), ca_pem))
            .await
            .map_err(|why| Unavailable(format!("{UNREACHABLE}: {why}")))?;
        match response.status {
            StatusCode::OK => parse_replicas(&response.body).map_err(Refused),
            status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => Err(Refused(format!(
                "the Kubernetes API denies access to the StatefulSet ({status}): the service account \
                 needs a Role with get on statefulsets for {}",
                self.name
            ))),
            StatusCode::NOT_FOUND => Err(Refused(format!(
                "there is no StatefulSet {} in the namespace {namespace}",
                self.name
            ))),
            status => Err(status_error("the Kubernetes API", status)),
        }
    }
}

impl DesiredSource for StatefulSet {
    fn name(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("statefulset {namespace}/{}", self.name),
            None => format!("statefulset {}", self.name),
        }
    }

    fn read(&self) -> BoxFuture<'_, Result<u32, DesiredError>> {
        Box::pin(self.fetch_replicas())
    }

    fn explain_timeout(&self, symptom: String) -> String {
        format!("{UNREACHABLE}: {symptom}; {POLICY_HINT}")
    }
}

/// Returns the Kubernetes API server's host and port, from the environment variables that are set in every
/// pod.
fn api_server() -> Result<(String, u16), String> {
    const NOT_IN_POD: &str = "this process is not running in a Kubernetes pod";
    let host = std::env::var("KUBERNETES_SERVICE_HOST").map_err(|_| NOT_IN_POD)?;
    let port = std::env::var("KUBERNETES_SERVICE_PORT")
        .map_err(|_| NOT_IN_POD)?
        .parse()
        .map_err(|_| NOT_IN_POD)?;
    Ok((host, port))
}

async fn read(path: &Path) -> Result<String, DesiredError> {
    let text = files::read(path).await.map_err(|error| {
        Refused(format!("{}: {error}; automountServiceAccountToken must be true", path.display()))
    })?;
    Ok(text.trim().to_owned())
}

fn dial((host, port): (String, u16), ca_pem: String) -> Dialing {
    Box::pin(async move {
        let io_error = std::io::Error::other::<String>;
        let certificates = kvd_tls::pem::certificates(ca_pem.as_bytes()).map_err(|error| {
            io_error(format!("cannot load the Kubernetes API's CA certificate: {error}"))
        })?;
        let provider = kvd_tls::provider::shared();
        let trust = Roots::new(certificates)
            .and_then(|roots| ServerTrust::new(Arc::new(roots), &provider, |_, _| Ok(())))
            .map_err(|why| {
                io_error(format!("cannot load the Kubernetes API's CA certificate: {why}"))
            })?;
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| io_error(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(trust))
            .with_no_client_auth();
        let name =
            ServerName::try_from(host.clone()).map_err(|error| io_error(error.to_string()))?;
        let connection = TcpStream::connect((host.as_str(), port))
            .await
            .map_err(|error| io_error(format!("{error}; {POLICY_HINT}")))?;
        let stream = TlsConnector::from(Arc::new(config))
            .connect(name, connection)
            .await
            .map_err(|error| kvd_tls::explain_within(&error).map_or(error, io_error))?;
        Ok(Box::new(stream) as Box<dyn Connection>)
    })
}

/// Reads `spec.replicas`, which defaults to 1.
fn parse_replicas(body: &[u8]) -> Result<u32, String> {
    let stateful_set: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    if stateful_set["metadata"]["deletionTimestamp"].is_string() {
        return Err("the StatefulSet is being deleted, so no member will be removed".to_owned());
    }
    match &stateful_set["spec"]["replicas"] {
        Value::Null if stateful_set["spec"].is_object() => Ok(1),
        count => count
            .as_u64()
            .and_then(|count| u32::try_from(count).ok())
            .ok_or_else(|| "the response from the Kubernetes API is not a StatefulSet".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_are_read_and_a_set_that_goes_is_no_reason_to_leave() {
        assert_eq!(parse_replicas(br#"{"spec":{"replicas":5}}"#), Ok(5));
        assert_eq!(parse_replicas(br#"{"spec":{}}"#), Ok(1));
        for body in [
            &br#"{"spec":{"replicas":5},"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"}}"#
                [..],
            br#"{"kind":"Status"}"#,
            br#"{"spec":{"replicas":-1}}"#,
            b"<html>",
        ] {
            assert!(parse_replicas(body).is_err());
        }
    }
}
