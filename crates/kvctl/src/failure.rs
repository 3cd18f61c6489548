//! Failures of a command: the exit code, and the text for stderr.
//!
//! The codes are etcdctl's. Source: etcd `pkg/cobrautl/error.go`.

use std::io;

use kvd_api::error::{NotServing, WireError};
use kvd_api::health::no_space_remedy;
use kvd_api::quota::is_oversized_write;
use kvd_base::escape;
use kvd_client::{Attempt, Code, Error};

pub(crate) const SUCCESS: u8 = 0;
/// The request failed, or the command line cannot be understood.
pub(crate) const ERROR: u8 = 1;
/// No client could be made from the endpoints and limits.
pub(crate) const BAD_CONNECTION: u8 = 2;
/// Standard input cannot be understood.
pub(crate) const INVALID_INPUT: u8 = 3;
/// A valid flag has a value that is not supported.
pub(crate) const BAD_FEATURE: u8 = 4;
/// The server or a limit ended the command half-way: a watch, or a snapshot.
pub(crate) const INTERRUPTED: u8 = 5;
/// Output could not be written.
pub(crate) const IO: u8 = 6;
/// `lock --no-wait` found the lock held. Only in kvctl: `EX_TEMPFAIL` of `sysexits.h`.
pub(crate) const LOCKED: u8 = 75;
/// The arguments are wrong in number or contradict each other.
pub(crate) const BAD_ARGS: u8 = 128;

/// The result of a command or a printer.
pub(crate) type Outcome = Result<(), Failure>;

/// The reason why a command failed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    /// Printed after `Error: `. Empty if stderr has the message already.
    pub(crate) message: String,
    /// Printed as it is below the message: details, usage, advice.
    pub(crate) details: String,
    /// The question that may explain the failure.
    pub(crate) diagnosis: Option<Diagnosis>,
    /// True if the command names a time before the oldest revision.
    pub(crate) is_before_history: bool,
}

/// A question to the endpoints after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Diagnosis {
    /// No server answered. Does a member wait for the others?
    Unreached,
    /// A server could not answer. Does it have a leader?
    Silent,
    /// A server does not know the request. Is this the port for members?
    Unknown,
    /// The user lacks a permission. What may they access?
    Denied,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Into<String>) -> Self {
        Failure {
            code,
            message: message.into(),
            details: String::new(),
            diagnosis: None,
            is_before_history: false,
        }
    }

    pub(crate) fn error(message: impl Into<String>) -> Self {
        Self::new(ERROR, message)
    }

    pub(crate) fn bad_args(message: impl Into<String>) -> Self {
        Self::new(BAD_ARGS, message)
    }

    pub(crate) fn bad_feature(message: impl Into<String>) -> Self {
        Self::new(BAD_FEATURE, message)
    }

    pub(crate) fn invalid_input(message: impl Into<String>) -> Self {
        Self::new(INVALID_INPUT, message)
    }

    /// Ends the command with an exit code and no message.
    pub(crate) fn silent(code: u8) -> Self {
        Self::new(code, "")
    }

    pub(crate) fn with_details(mut self, details: impl Into<String>) -> Self {
        self.details = details.into();
        self
    }

    /// Asks for an explanation of the user's permissions if `is_denied`.
    pub(crate) fn denied_if(mut self, is_denied: bool) -> Self {
        if is_denied {
            self.diagnosis = Some(Diagnosis::Denied);
        }
        self
    }

    /// Adds a line of details.
    pub(crate) fn with_more(mut self, line: &str) -> Self {
        self.details.push_str(line);
        self
    }

    /// Adds the reason, if it is known, in place of the question for it.
    pub(crate) fn explained(mut self, why: &str) -> Self {
        if !why.is_empty() && self.details.ends_with(QUESTION) {
            let rest = self.details.len() - QUESTION.len();
            self.details.truncate(rest);
        }
        self.with_more(why)
    }

    /// Puts `what` was tried before the text of a request's error.
    pub(crate) fn because(what: &str, error: &Error) -> Self {
        let mut failure =
            Self::error(format!("{what}: {}", text(error))).with_details(advice(error));
        failure.diagnosis = diagnosis(error);
        failure
    }

    /// Returns the text for stderr.
    pub(crate) fn report(&self) -> String {
        let mut report = String::new();
        if !self.message.is_empty() {
            report = format!("Error: {}\n", self.message);
        }
        if self.diagnosis == Some(Diagnosis::Denied) {
            // Scripts recognise a refusal by the last line, as with etcdctl.
            report.insert_str(0, &self.details);
        } else {
            report.push_str(&self.details);
        }
        escape::json(&report).into_owned()
    }
}

/// Returns an error in etcdctl's words, which scripts look for.
pub(crate) fn text(error: &Error) -> String {
    match error {
        Error::Login(error) => text(error),
        Error::NoConnection { .. } => Error::DeadlineExceeded.to_string(),
        Error::ConnectionLost { .. } => {
            format!("rpc error: code = Unavailable desc = {error}")
        }
        _ => error.to_string(),
    }
}

/// Returns the cause of an error in few words.
pub(crate) fn reason(error: &Error) -> String {
    match error {
        Error::Login(error) => reason(error),
        Error::NoConnection { tried, .. } => {
            tried.first().map_or_else(|| error.to_string(), |attempt| attempt.reason.clone())
        }
        _ => error.to_string(),
    }
}

/// Reports whether the user or the password is wrong. etcdctl logs in before it asks any endpoint,
/// so this is one failure, and not one for each endpoint.
pub(crate) fn is_refused_login(error: &Error) -> bool {
    matches!(error, Error::Login(_)) && error.wire() == Some(WireError::AuthFailed)
}

fn diagnosis(error: &Error) -> Option<Diagnosis> {
    match (error, error.wire()) {
        (Error::Login(error), _) => diagnosis(error),
        (Error::NoConnection { .. }, _) => Some(Diagnosis::Unreached),
        (Error::DeadlineExceeded, _)
        | (
            _,
            Some(
                WireError::NoLeader
                | WireError::Timeout
                | WireError::TimeoutDueToLeaderFail
                | WireError::TimeoutDueToConnectionLost,
            ),
        ) => Some(Diagnosis::Silent),
        (_, Some(WireError::PermissionDenied)) => Some(Diagnosis::Denied),
        _ if error.code() == Some(Code::Unimplemented) => Some(Diagnosis::Unknown),
        _ => None,
    }
}

/// The advice if no endpoint could be reached.
const QUESTION: &str = "Is a server running there? Specify another with --endpoints or KVCTL_ENDPOINTS, \
                        or wait longer with --command-timeout.\n";

/// Lists the endpoints that were tried, with the reasons, and suggests what to do. Empty for errors
/// of other kinds.
pub(crate) fn advice(error: &Error) -> String {
    let (waited, tried) = match error {
        Error::NoConnection { waited, tried } => (waited, tried),
        Error::Login(error) => return advice(error),
        Error::Etcd { message, .. } if message.starts_with("unknown service kvdpb.") => {
            return "This server runs etcd. Point --endpoints at a kvd member.\n".to_owned();
        }
        Error::Etcd { message, .. }
            if NotServing::decode(message) == Some(NotServing::LacksRoom) =>
        {
            return "Until this member has enough disk space, point --endpoints at another member.\n"
                .to_owned();
        }
        Error::Etcd { message, .. }
            if NotServing::decode(message) == Some(NotServing::Repairing) =>
        {
            return "This member's data is damaged, and it needs a healthy member to repair its data: start \
                the others, and point --endpoints at one of them.\n"
                .to_owned();
        }
        Error::Etcd { message, .. }
            if message.starts_with(&format!("{}: ", WireError::NoSpace)) =>
        {
            if is_oversized_write(message) {
                return String::new();
            }
            return "A quota is full: see `kvctl quota list`. To get below a --bytes or --keys limit, \
                delete keys. Only a compaction frees history.\n".to_owned();
        }
        _ if error.wire() == Some(WireError::NoSpace) => {
            return format!("{}\n{WHICH_LIMIT}\n", no_space_remedy());
        }
        // tonic drops the status that follows a partial message.
        _ if error.to_string().contains("Unexpected EOF decoding") => return CUT_OFF.to_owned(),
        _ => return error.wire().and_then(remedy).unwrap_or_default().to_owned(),
    };
    let mut advice = format!("no endpoint could be reached within {:.1}s:\n", waited.as_secs_f64());
    for at in tried {
        advice.push_str(&format!("  {}: {}\n", at.endpoint, at.reason));
    }
    advice + question(tried)
}

/// Like [`advice`], for a command that asks each endpoint separately, so that others may have answered.
pub(crate) fn advice_for_endpoint(error: &Error) -> String {
    match error {
        Error::NoConnection { waited, tried } => {
            let seconds = waited.as_secs_f64();
            let lines = tried.iter().map(|at| {
                format!(
                    "{} could not be reached within {seconds:.1}s: {}\n",
                    at.endpoint, at.reason
                )
            });
            lines.collect::<String>() + question(tried)
        }
        Error::Login(error) => advice_for_endpoint(error),
        _ => advice(error),
    }
}

fn question(tried: &[Attempt]) -> &'static str {
    // Only a server fails a handshake.
    if tried.iter().any(|at| is_about_tls(&at.reason)) { "" } else { QUESTION }
}

fn is_about_tls(reason: &str) -> bool {
    reason.contains("TLS") || reason.contains("certificate")
}

/// The error of a full store, a full disk and a full memory is the same.
const WHICH_LIMIT: &str = "The same error appears when a member runs out of disk space or memory. In that \
    case, give it more instead. `kvctl doctor` shows which limit was reached.";

/// Advice for a response that ends in the middle.
const CUT_OFF: &str = "The member aborted the response; its log has the reason. A member drops slow \
    readers when it is low on memory or space. Try again, or list in pages with --limit.\n";

/// Returns what to do about a response that does not say so itself.
fn remedy(error: WireError) -> Option<&'static str> {
    Some(match error {
        WireError::UserNameIsEmpty => {
            "Authentication is required: pass --user NAME, or set KVCTL_USER.\n"
        }
        WireError::UnhealthyCluster => {
            "A membership change requires that the members have been connected for at least 5 s. Try \
             again, or find the missing member with `kvctl doctor`.\n"
        }
        WireError::TooManyRequests | WireError::NoMemory => {
            "The member is overloaded, or your user or address has a rate limit. `kvctl limit list` shows \
             the limits, and `kvctl limit delete` with --user or --address removes one. These two commands \
             are never rate-limited.\n"
        }
        WireError::NotEnoughStartedMembers => {
            "Start the members that `kvctl member list` shows as unstarted, or remove them.\n"
        }
        _ => return None,
    })
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::NoEndpoints
            | Error::BadEndpoint { .. }
            | Error::Login(_)
            | Error::BadToken
            | Error::BadLimits { .. } => BAD_CONNECTION,
            Error::Tls { .. } => BAD_ARGS,
            _ => ERROR,
        };
        let mut failure = Failure::new(code, text(&error)).with_details(advice(&error));
        failure.diagnosis = diagnosis(&error);
        failure
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // The reader has seen enough: `kvctl get | head -1`.
            io::ErrorKind::BrokenPipe => Failure::silent(SUCCESS),
            _ => Failure::new(IO, format!("output could not be written: {error}")),
        }
    }
}
