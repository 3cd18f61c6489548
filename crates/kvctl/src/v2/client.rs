//! The API 2 client, which tries each endpoint in turn until one responds.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use kvd_client::TlsOptions;
use rand::seq::SliceRandom;
use serde::Deserialize;
use tokio::time::Instant;

use super::args::CommandLine;
use super::exchange::{self, Credentials, HttpRequest, HttpResponse, RequestError};
use super::failure::{EXIT_BAD_CONNECTION, EXIT_SERVER_ERROR, Failure, Outcome};
use crate::args::SrvDiscovery;
use crate::commands::{discovery, prompt};
use crate::print::Streams;

/// etcdctl's default of `--endpoints`.
const DEFAULT_ENDPOINTS: &str = "http://127.0.0.1:2379,http://127.0.0.1:4001";
/// etcdctl's default of `--timeout`.
const DEFAULT_HEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// etcdctl's default of `--total-timeout`.
const DEFAULT_TOTAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A member in the response of `/v2/members`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Member {
    pub(super) id: String,
    pub(super) name: String,
    #[serde(rename = "peerURLs")]
    pub(super) peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    pub(super) client_urls: Vec<String>,
}

/// The reason why a request failed.
#[derive(Clone, Debug)]
pub(super) enum Error {
    /// The error of one endpoint, or an error about its response.
    One(RequestError),
    /// The error of each endpoint.
    All(Vec<RequestError>),
}

impl Error {
    pub(super) fn other(text: impl Into<String>) -> Error {
        Error::One(RequestError::other(text))
    }

    fn is_connection_error(&self) -> bool {
        match self {
            Error::One(error) => error.is_connection,
            Error::All(errors) => errors.iter().all(|error| error.is_connection),
        }
    }

    /// Returns the text that etcdctl prints after `Error:`.
    pub(super) fn text(&self) -> String {
        match self {
            Error::One(error) => error.text.clone(),
            Error::All(errors) => {
                let mut text = "client: etcd cluster is unavailable or misconfigured".to_owned();
                for (number, error) in errors.iter().enumerate() {
                    text.push_str(&format!("; error #{number}: {}\n", error.text));
                }
                text
            }
        }
    }

    /// Converts the error to the failure with which etcdctl would exit.
    pub(super) fn into_failure(self, code: u8) -> Failure {
        let mut failure = Failure::with_error_prefix(code, &self.text());
        if let Error::All(errors) = &self {
            for (number, error) in errors.iter().enumerate() {
                let line = format!("error #{number}: {}\n", error.text);
                failure.text.push_str(&line);
            }
            failure.text.push('\n');
        }
        failure
    }
}

/// An HTTP client for etcd's v2 API. It tries the endpoint that responded last before the others.
pub(super) struct Client {
    endpoints: Vec<String>,
    pinned: usize,
    credentials: Credentials,
    limit: Option<Duration>,
    total: Option<Duration>,
    debug: bool,
}

impl Client {
    /// Creates a client for the endpoints from the flags or from DNS, without fetching the member list.
    ///
    /// Fails if the domain has no endpoints, only one of the certificate and its key is given, or the
    /// password is missing.
    pub(super) async fn new_without_member_sync(
        command_line: &CommandLine,
        to: &mut Streams<'_>,
    ) -> Outcome<Client> {
        let mut endpoints = discover_endpoints(command_line, to).await?;
        if endpoints.is_empty() {
            endpoints = endpoints_from_flags(command_line);
        }
        endpoints.shuffle(&mut rand::rng());
        let credentials = Credentials {
            tls: tls_from_flags(command_line)?,
            authorization: authorization_header(command_line, to).await?,
        };
        let client = Client {
            endpoints,
            pinned: 0,
            credentials,
            limit: command_line.timeout_flag("timeout", DEFAULT_HEADER_TIMEOUT),
            total: command_line.timeout_flag("total-timeout", DEFAULT_TOTAL_TIMEOUT),
            debug: command_line.is_set("debug"),
        };
        if client.debug && command_line.command == "cluster-health" {
            let endpoints = client.endpoints.join(", ");
            writeln!(to.err, "Cluster-Endpoints: {endpoints}")?;
        }
        Ok(client)
    }

    /// Returns the TLS settings for `https://` endpoints.
    pub(super) fn tls(&self) -> &TlsOptions {
        &self.credentials.tls
    }

    /// Creates a client for the endpoints of all members, or only for the given endpoints with `--no-sync`.
    ///
    /// Fails if no endpoint can be reached, or the members publish none.
    pub(super) async fn new(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome<Client> {
        let mut client = Client::new_without_member_sync(command_line, to).await?;
        if !command_line.is_set("no-sync") {
            if client.debug {
                let endpoints = client.endpoints.join(",");
                writeln!(to.err, "start to sync cluster using endpoints({endpoints})")?;
            }
            match client.fetch_members(to).await {
                Ok(members) => {
                    let mut urls: Vec<String> =
                        members.into_iter().flat_map(|member| member.client_urls).collect();
                    if urls.is_empty() {
                        let endpoints = client.endpoints.join(",");
                        return Err(Failure::new(
                            EXIT_SERVER_ERROR,
                            format!(
                                "etcd cluster has no published client endpoints.\nTry '--no-sync' \
                                 if you want to access non-published client \
                                 endpoints({endpoints}).\nError:  client: no endpoints available\n"
                            ),
                        ));
                    }
                    urls.shuffle(&mut rand::rng());
                    client.endpoints = urls;
                    client.pinned = 0;
                }
                Err(error) if error.is_connection_error() => {
                    return Err(error.into_failure(EXIT_BAD_CONNECTION));
                }
                // As in etcdctl, ignore other errors from listing the members, and keep the given endpoints.
                Err(_) => {}
            }
            if client.debug {
                let endpoints = client.endpoints.join(",");
                writeln!(to.err, "got endpoints({endpoints}) after sync")?;
            }
        }
        if client.debug {
            let endpoints = client.endpoints.join(", ");
            writeln!(to.err, "Cluster-Endpoints: {endpoints}")?;
        }
        Ok(client)
    }

    /// Sends a request to each endpoint in turn until one responds. With `at_most_once`, the request is not
    /// retried, because it could take effect twice.
    pub(super) async fn send(
        &mut self,
        request: &HttpRequest,
        at_most_once: bool,
        to: &mut Streams<'_>,
    ) -> Result<HttpResponse, Error> {
        let deadline = if request.is_long_poll {
            None
        } else {
            self.total.map(|total| Instant::now() + total)
        };
        let mut errors = Vec::new();
        for attempt in 0..self.endpoints.len() {
            let position = (self.pinned + attempt) % self.endpoints.len();
            let endpoint = self.endpoints[position].clone();
            if self.debug {
                // Ignore a write error, because failing to print debug output should not fail the command.
                let _ = writeln!(to.err, "cURL Command: {}", curl_command(&endpoint, request));
            }
            let sent = exchange::send(&endpoint, request, &self.credentials, self.limit);
            let response = match deadline {
                Some(deadline) => match tokio::time::timeout_at(deadline, sent).await {
                    Ok(response) => response,
                    Err(_) => {
                        warn_if_write(request, to);
                        return Err(Error::other("context deadline exceeded"));
                    }
                },
                None => sent.await,
            };
            let error = match response {
                Ok(response) if !response.status.is_server_error() => {
                    self.pinned = position;
                    return Ok(response);
                }
                Ok(response) => RequestError::other(match response.status.as_u16() {
                    500 | 503 => format!("client: etcd member {endpoint} has no leader"),
                    _ => format!(
                        "client: etcd member {endpoint} returns server error [{}]",
                        response.status.canonical_reason().unwrap_or_default()
                    ),
                })
                .after_sending(),
                Err(error) => error,
            };
            if error.may_be_sent {
                warn_if_write(request, to);
            }
            if at_most_once {
                self.pinned = (position + 1) % self.endpoints.len();
                return Err(Error::One(error));
            }
            errors.push(error);
        }
        Err(Error::All(errors))
    }

    /// Lists the members in the order of their IDs.
    pub(super) async fn fetch_members(
        &mut self,
        to: &mut Streams<'_>,
    ) -> Result<Vec<Member>, Error> {
        #[derive(Deserialize)]
        struct MembersResponse {
            members: Vec<Member>,
        }
        let request = HttpRequest::new(Method::GET, "/v2/members");
        let response = self.send(&request, false, to).await?;
        expect_status(&response, &[200])?;
        let members: MembersResponse = serde_json::from_slice(&response.body)
            .map_err(|error| Error::other(error.to_string()))?;
        Ok(members.members)
    }
}

/// Looks up the endpoints of `--discovery-srv`. Empty without the flag.
async fn discover_endpoints(
    command_line: &CommandLine,
    to: &mut Streams<'_>,
) -> Outcome<Vec<String>> {
    let domain = command_line.flag_text("discovery-srv");
    if domain.is_empty() {
        return Ok(Vec::new());
    }
    let discovery =
        SrvDiscovery { domain, name: "", is_insecure: command_line.is_set("insecure-discovery") };
    discovery::discover_endpoints(discovery, to)
        .await
        .map_err(|failure| Failure::bad_args(failure.message))
}

/// Returns the endpoints of `--endpoints` and its old names, or etcdctl's default.
fn endpoints_from_flags(command_line: &CommandLine) -> Vec<String> {
    let list = ["endpoints", "endpoint", "peers"]
        .into_iter()
        .map(|flag| command_line.flag_text(flag))
        .find(|text| !text.is_empty());
    let endpoints = list.unwrap_or(DEFAULT_ENDPOINTS).split(',').map(|endpoint| {
        let endpoint = endpoint.trim().trim_end_matches('/');
        // Differs from etcdctl, which refuses an address without `http://`.
        if endpoint.contains("://") { endpoint.to_owned() } else { format!("http://{endpoint}") }
    });
    endpoints.collect()
}

/// Warns that an attempt may have taken effect, even if the next endpoint then refuses the request.
fn warn_if_write(request: &HttpRequest, to: &mut Streams<'_>) {
    if request.method != Method::GET {
        // A failed write to standard error cannot be reported anywhere.
        let _ = to.err.write_all(crate::failure::UNKNOWN_OUTCOME_WARNING.as_bytes());
    }
}

/// Reads `--ca-file`, `--cert-file` and `--key-file`.
fn tls_from_flags(command_line: &CommandLine) -> Outcome<TlsOptions> {
    let mut tls = TlsOptions::new();
    let [ca, cert, key] =
        ["ca-file", "cert-file", "key-file"].map(|flag| command_line.flag_text(flag));
    if !ca.is_empty() {
        tls = tls.ca(ca);
    }
    match (cert, key) {
        ("", "") => {}
        ("", _) | (_, "") => {
            return Err(Failure::bad_args(format!(
                "KeyFile and CertFile must both be present[key: {key}, cert: {cert}]"
            )));
        }
        (cert, key) => tls = tls.identity(cert, key),
    }
    Ok(tls)
}

/// Reads `--username` and asks for a missing password.
async fn authorization_header(
    command_line: &CommandLine,
    to: &mut Streams<'_>,
) -> Outcome<Option<String>> {
    let user = match command_line.flag_text("username") {
        "" => return Ok(None),
        user if user.contains(':') => user.to_owned(),
        name => {
            let password = prompt::ask_password("Password: ", to).await.map_err(|failure| {
                if failure.message.is_empty() {
                    Failure::new(failure.code, "")
                } else {
                    Failure::bad_args(failure.message)
                }
            })?;
            format!("{name}:{password}")
        }
    };
    Ok(Some(format!("Basic {}", STANDARD.encode(user))))
}

/// Fails unless the response has one of `statuses`.
pub(super) fn expect_status(response: &HttpResponse, statuses: &[u16]) -> Result<(), Error> {
    let status = response.status.as_u16();
    if statuses.contains(&status) {
        Ok(())
    } else {
        Err(Error::other(format!("unexpected status code {status}")))
    }
}

fn curl_command(endpoint: &str, request: &HttpRequest) -> String {
    let method = &request.method;
    let target = &request.target;
    let mut command = format!("curl -X {method} {endpoint}{target}");
    if let Some((_, body)) = request.body.as_ref().filter(|(_, body)| !body.is_empty()) {
        command.push_str(&format!(" -d {body:?}"));
    }
    command
}
