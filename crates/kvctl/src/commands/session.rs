//! The client and the printer that commands use to talk to a server.

use std::sync::OnceLock;
use std::time::Duration;

use kvd_base::go::format_duration;
use kvd_client::{Client, TlsOptions};
use kvd_tls::Certificate;
use serde::de::DeserializeOwned;

use super::{discovery, prompt};
use crate::args::{
    Globals, MirrorArgs, TlsFiles, command, is_called_as_etcdctl, variable_for_flag,
};
use crate::failure::Failure;
use crate::print::{Printer, Streams, printer};

/// The endpoints and login of the first session. They are kept so that diagnosing a failure need not repeat
/// the DNS lookup or the password prompt.
static LOGIN: OnceLock<(Vec<String>, Identity)> = OnceLock::new();

pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) printer: Box<dyn Printer>,
    pub(crate) identity: Identity,
    tls: Option<TlsOptions>,
}

impl Session {
    pub(crate) async fn open(globals: &Globals, to: &mut Streams<'_>) -> Result<Self, Failure> {
        let tls = globals.tls()?;
        if globals.debug {
            print_debug_settings(globals, to)?;
        }
        let identity = Identity::from_globals(globals, to).await?;
        let printer = printer(&globals.write_out, globals.hex)?;
        let mut endpoints = match globals.discovery() {
            Some(discovery) => discovery::discover_endpoints(discovery, to).await?,
            None => Vec::new(),
        };
        if endpoints.is_empty() {
            endpoints = globals.endpoints();
        }
        LOGIN.get_or_init(|| (endpoints.clone(), identity.clone()));
        let client = build_client(globals, endpoints, &identity, tls.clone())?;
        Ok(Session { client, printer, identity, tls })
    }

    /// Creates a client with the endpoints and identity of the command's session, to diagnose a failure.
    /// Returns `None` if the command opened no session.
    pub(crate) fn client_for_diagnosis(globals: &Globals) -> Option<(Client, &'static Identity)> {
        let (endpoints, identity) = LOGIN.get()?;
        Some((
            build_client(globals, endpoints.clone(), identity, globals.tls().ok()?).ok()?,
            identity,
        ))
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.client.endpoints().map(str::to_owned).collect()
    }

    /// Returns a client for long-running requests, which time out only if the user set `--command-timeout`.
    /// Connecting keeps its usual time limit.
    pub(crate) fn without_default_timeout(&self, globals: &Globals) -> Client {
        let limit = globals.explicit_command_timeout();
        self.client.with_timeout(limit.unwrap_or(UNLIMITED_TIMEOUT))
    }

    /// Creates a client that shares no connections with any other.
    pub(crate) fn new_client(
        &self,
        globals: &Globals,
        endpoints: Vec<String>,
    ) -> Result<Client, Failure> {
        build_client(globals, endpoints, &self.identity, self.tls.clone())
    }

    /// Makes a client for another cluster. The user and the TLS options default to those of this session.
    pub(crate) fn client_for_cluster(
        &self,
        globals: &Globals,
        endpoints: Vec<String>,
        identity: Option<&Identity>,
        tls: Option<TlsOptions>,
    ) -> Result<Client, Failure> {
        let identity = identity.unwrap_or(&self.identity);
        build_client(globals, endpoints, identity, tls.or(self.tls.clone()))
    }
}

/// The user, or the token, that a client logs in with.
#[derive(Clone)]
pub(crate) enum Identity {
    Anonymous,
    User { name: String, password: String },
    Token(String),
}

impl Identity {
    /// Reads `--user`, `--password` and `--auth-jwt-token`. Asks for a missing password.
    async fn from_globals(globals: &Globals, to: &mut Streams<'_>) -> Result<Self, Failure> {
        if let Some(token) = globals.auth_jwt_token() {
            return Ok(Identity::Token(token.to_owned()));
        }
        match globals.user() {
            None => Ok(Identity::Anonymous),
            Some(user) => {
                Self::from_user_or_prompt(user, globals.password(), "Password: ", to).await
            }
        }
    }

    /// Returns the identity for `user`. With a `password`, `user` is a plain name. Otherwise it may be
    /// `name:password`.
    pub(crate) async fn from_user_or_prompt(
        user: &str,
        password: Option<&str>,
        prompt: &str,
        to: &mut Streams<'_>,
    ) -> Result<Self, Failure> {
        if let Some(identity) = Self::with_password(user, password) {
            return Ok(identity);
        }
        Ok(Identity::User {
            name: user.to_owned(),
            password: prompt::ask_password(prompt, to).await?,
        })
    }

    /// Builds an identity from `user` and `password`, or from `name:password` in `user`. Returns `None` if
    /// neither provides a password.
    fn with_password(user: &str, password: Option<&str>) -> Option<Self> {
        let (name, password) = match (password, prompt::split_user_and_password(user)) {
            (Some(password), _) => (user, password),
            (None, (name, password)) => (name, password?),
        };
        Some(Identity::User { name: name.to_owned(), password: password.to_owned() })
    }
}

/// Returns the common name of the certificate in `--cert`. Returns `None` if the file is unusable, which
/// opening the session has already reported.
pub(crate) fn client_cert_common_name(globals: &Globals) -> Option<String> {
    let text = std::fs::read(globals.cert.as_ref()?).ok()?;
    Certificate::read(kvd_tls::pem::certificates(&text).ok()?.first()?).ok()?.common_name
}

/// kvctl retries for this long after `connection refused`, unless the user set a time limit or calls it as
/// `etcdctl`. This gives a server that has just been started time to open its port.
const CONNECT_RETRY_TIMEOUT: Duration = Duration::from_millis(750);
/// A timeout that is effectively infinite.
const UNLIMITED_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Creates a client for auxiliary requests, which gives up after `time_limit` and never prompts. Returns
/// `None` if the flags are invalid or the password is missing.
pub(crate) fn non_interactive_client(globals: &Globals, time_limit: Duration) -> Option<Client> {
    let identity = match (globals.auth_jwt_token(), globals.user()) {
        (Some(token), _) => Identity::Token(token.to_owned()),
        (None, None) => Identity::Anonymous,
        (None, Some(user)) => Identity::with_password(user, globals.password())?,
    };
    client_with_time_limit(globals, time_limit, &identity)
}

/// Creates an unauthenticated client that gives up after `time_limit`. Returns `None` if the flags are
/// invalid.
pub(crate) fn anonymous_client(globals: &Globals, time_limit: Duration) -> Option<Client> {
    client_with_time_limit(globals, time_limit, &Identity::Anonymous)
}

fn client_with_time_limit(
    globals: &Globals,
    time_limit: Duration,
    identity: &Identity,
) -> Option<Client> {
    let mut globals = globals.clone();
    globals.command_timeout = time_limit;
    globals.dial_timeout = time_limit;
    build_client(&globals, globals.endpoints(), identity, globals.tls().ok()?).ok()
}

/// Creates a client that shares no connections with any other.
pub(crate) fn build_client(
    globals: &Globals,
    endpoints: Vec<String>,
    identity: &Identity,
    tls: Option<TlsOptions>,
) -> Result<Client, Failure> {
    // As in etcdctl, 0 means no limit for dialling, so only the command's limit counts.
    let dial_timeout = if globals.dial_timeout.is_zero() {
        globals.command_timeout.max(UNLIMITED_TIMEOUT)
    } else {
        globals.dial_timeout
    };
    let mut builder = Client::builder(endpoints)
        .dial_timeout(dial_timeout)
        .connect_timeout(globals.command_timeout.max(globals.dial_timeout))
        .request_timeout(globals.command_timeout)
        .keep_alive(globals.keepalive_time, globals.keepalive_timeout);
    let has_time_limit =
        globals.explicit_command_timeout().is_some() || globals.is_dial_timeout_given;
    if !has_time_limit && !is_called_as_etcdctl() {
        builder = builder.refused_max(CONNECT_RETRY_TIMEOUT);
    }
    if let Some(bytes) = size_limit_from_flag(globals.max_request_bytes) {
        builder = builder.send_bytes_max(bytes);
    }
    if let Some(bytes) = size_limit_from_flag(globals.max_recv_bytes) {
        builder = builder.receive_bytes_max(bytes);
    }
    if let Some(tls) = tls {
        builder = builder.tls(tls);
    }
    builder = match identity {
        Identity::Anonymous => builder,
        Identity::User { name, password } => builder.user(name, password),
        Identity::Token(token) => builder.token(token),
    };
    Ok(builder.build()?)
}

/// Makes the client for make-mirror's destination.
pub(crate) async fn mirror_destination_client(
    globals: &Globals,
    args: &MirrorArgs,
    endpoint: String,
    to: &mut Streams<'_>,
) -> Result<Client, Failure> {
    let password = Some(&args.dest_password[..]).filter(|password| !password.is_empty());
    let identity = match &args.dest_user[..] {
        "" => Identity::Anonymous,
        user => Identity::from_user_or_prompt(user, password, "Destination Password: ", to).await?,
    };
    fn non_empty(flag: &str) -> Option<&str> {
        Some(flag).filter(|value| !value.is_empty())
    }
    let files = TlsFiles {
        cert: non_empty(&args.dest_cert),
        key: non_empty(&args.dest_key),
        cacert: non_empty(&args.dest_cacert),
    };
    let tls = files.options(args.dest_insecure_transport)?;
    build_client(globals, vec![endpoint], &identity, tls)
}

/// Parses a JSON status report that a server has returned.
pub(crate) fn parse_status_report<T: DeserializeOwned>(text: &str) -> Result<T, Failure> {
    serde_json::from_str(text)
        .map_err(|error| Failure::error(format!("cannot parse the server's response: {error}")))
}

/// Converts `--max-request-bytes` or `--max-recv-bytes` to a limit. Returns `None` for 0 or less, which
/// selects the default.
fn size_limit_from_flag(bytes: i64) -> Option<usize> {
    usize::try_from(bytes).ok().filter(|bytes| *bytes > 0)
}

/// For `--debug`, prints the global flags in environment variable form, such as `KVCTL_HEX=false`.
fn print_debug_settings(globals: &Globals, to: &mut Streams<'_>) -> Result<(), Failure> {
    let root = command();
    let mut names: Vec<&str> = root
        .get_arguments()
        .filter(|arg| arg.is_global_set())
        .filter_map(|arg| arg.get_long())
        .collect();
    names.sort_unstable();
    for name in names {
        let value = match name {
            "endpoints" => format!("[{}]", globals.endpoints().join(" ")),
            "debug" => globals.debug.to_string(),
            "hex" => globals.hex.to_string(),
            "write-out" => globals.write_out.clone(),
            "dial-timeout" => format_duration(globals.dial_timeout),
            "command-timeout" => format_duration(globals.command_timeout),
            "keepalive-time" => format_duration(globals.keepalive_time),
            "keepalive-timeout" => format_duration(globals.keepalive_timeout),
            "max-request-bytes" => globals.max_request_bytes.to_string(),
            "max-recv-bytes" => globals.max_recv_bytes.to_string(),
            // Print no other flags, because they may contain secrets or have no default value.
            _ => continue,
        };
        writeln!(to.err, "{}={value}", variable_for_flag("KVCTL_", name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Environment, ParsedCommandLine, parse};

    #[tokio::test]
    async fn only_a_given_limit_ends_a_long_request() {
        let flag = "--command-timeout=7s";
        for (words, limit) in
            [(&["defrag"][..], UNLIMITED_TIMEOUT), (&["defrag", flag], Duration::from_secs(7))]
        {
            let words: Vec<_> = words.iter().map(Into::into).collect();
            let parsed = parse(&words, &Environment::default(), &mut |_| {});
            let Ok(ParsedCommandLine::Run(globals, _)) = parsed else { panic!("{parsed:?}") };
            let mut out = Vec::new();
            let mut err = Vec::new();
            let mut to = Streams { out: &mut out, err: &mut err };
            let session = Session::open(&globals, &mut to).await.unwrap();
            assert_eq!(session.without_default_timeout(&globals).request_timeout(), limit);
        }
    }
}
