//! Parses a request's key, parameters and conditions. Anything that would have no effect is rejected rather
//! than ignored.

use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, StatusCode, Uri, header};
use kvd_api::folders::{SEPARATOR_BYTES_MAX, prefix_range};
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_base::go::{parse_bool, parse_duration};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::condition::Condition;
use super::problem::{METHODS, Problem, Result, bad_value};
use crate::form::{Form, unescape};
use crate::paths::KV_PATH;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Get,
    List,
    Watch,
    Put,
    Delete,
}

impl Operation {
    fn parameters(self) -> &'static [&'static str] {
        match self {
            Operation::Get => &["key", "prefix", "watch", "revision", "wait", "after"],
            Operation::List => &[
                "key",
                "prefix",
                "watch",
                "initial",
                "revision",
                "keys_only",
                "limit",
                "from",
                "separator",
                "wait",
                "after",
            ],
            Operation::Watch => &["key", "prefix", "watch", "initial", "revision", "keys_only"],
            Operation::Put => &["key", "ttl"],
            Operation::Delete => &["key", "prefix", "all"],
        }
    }
}

/// The `wait` and `after` parameters of a long-polling read.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) timeout: Duration,
    /// The read waits for a change after this revision. `None` means the current revision.
    pub(super) after: Option<i64>,
}

/// A parsed and validated `/v1/kv` request.
pub(super) struct Query {
    pub(super) operation: Operation,
    pub(super) key: Bytes,
    /// The path as the client wrote it.
    path: String,
    has_key_parameter: bool,
    pub(super) is_prefix: bool,
    /// True if a watch should first send the current keys (`?initial`).
    pub(super) wants_initial: bool,
    pub(super) is_keys_only: bool,
    /// The revision to read at or watch from, or 0 for the current revision.
    pub(super) revision: i64,
    /// The maximum number of keys to return, or 0 for no limit.
    pub(super) limit: i64,
    /// The first key of a page.
    pub(super) from: Bytes,
    pub(super) ttl_seconds: Option<i64>,
    pub(super) separator: Option<Bytes>,
    pub(super) wait: Option<Wait>,
    pub(super) condition: Condition,
}

/// Returns true if a request waits for changes.
pub(crate) fn may_wait(uri: &Uri) -> bool {
    is_watch(uri) || parameters(uri).is_ok_and(|form| form.get("wait").is_some())
}

/// Returns true if a request asks for a watch.
pub(super) fn is_watch(uri: &Uri) -> bool {
    matches!(parameters(uri).and_then(|form| parse_flag(&form, "watch")), Ok(true))
}

fn wrong_method(method: &Method) -> Problem {
    let meant = METHODS.split(", ").find(|name| name.eq_ignore_ascii_case(method.as_str()));
    let message = match meant {
        Some(name) => format!("HTTP methods are case-sensitive: use {name}"),
        None => format!("the method must be one of {METHODS}: to store a value, use curl -X PUT"),
    };
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, message)
}

impl Query {
    pub(super) fn read(head: &Parts) -> Result<Query> {
        let form = parameters(&head.uri)?;
        let is_prefix = parse_flag(&form, "prefix")?;
        let operation = match head.method {
            Method::GET | Method::HEAD if parse_flag(&form, "watch")? => Operation::Watch,
            Method::GET | Method::HEAD if is_prefix => Operation::List,
            Method::GET | Method::HEAD => Operation::Get,
            Method::PUT => Operation::Put,
            Method::DELETE => Operation::Delete,
            _ => return Err(wrong_method(&head.method)),
        };
        if operation == Operation::Get && form.get("separator").is_some() {
            return Err(Problem::invalid("separator requires a prefix: add &prefix"));
        }
        check_parameter_names(&form, operation.parameters())?;
        reject_likely_mistakes(head)?;
        let separator = parse_separator(&form)?;
        let query = Query {
            operation,
            key: parse_key(&head.uri, &form)?,
            path: head.uri.path().to_owned(),
            has_key_parameter: form.get("key").is_some(),
            is_prefix,
            wants_initial: parse_flag(&form, "initial")?,
            is_keys_only: parse_flag(&form, "keys_only")? || separator.is_some(),
            revision: parse_number(&form, "revision")?,
            limit: parse_number(&form, "limit")?,
            from: form.get("from").cloned().unwrap_or_default(),
            ttl_seconds: form.get("ttl").map(|text| parse_ttl_seconds(text)).transpose()?,
            separator,
            wait: parse_wait(&form)?,
            condition: Condition::read(&head.headers)?,
        };
        query.check_combinations(parse_flag(&form, "all")?)?;
        Ok(query)
    }

    fn check_combinations(&self, may_delete_all: bool) -> Result<()> {
        let may_match_all_keys = self.is_prefix && self.key.iter().all(|byte| *byte == b'/');
        let message = if self.key.is_empty() && !self.is_prefix {
            "the key is empty: write /v1/kv/KEY or /v1/kv?key=KEY, or list the keys with GET /v1/kv/?prefix"
        } else if self.condition.is_set() && (self.is_prefix || self.operation == Operation::Watch)
        {
            "If-Match and If-None-Match apply to a single key: use them without prefix and watch"
        } else if self.operation == Operation::Delete && may_match_all_keys && !may_delete_all {
            "the prefix is empty or only slashes, so it may match every key: add &all to confirm the delete"
        } else if may_delete_all && !self.is_prefix {
            "all requires a prefix: write ?prefix&all"
        } else if self.wants_initial && self.operation != Operation::Watch {
            "initial requires a watch: write ?prefix&watch&initial"
        } else if self.wants_initial && self.revision != 0 {
            "the parameter initial cannot be combined with revision: remove \
             revision, or resume with Last-Event-ID"
        } else if self.wait.is_some() && self.revision != 0 {
            "the parameter wait cannot be combined with revision: write ?wait=30s&after=REVISION"
        } else {
            return Ok(());
        };
        Err(Problem::invalid(message))
    }

    /// Returns the request that reads the keys.
    pub(super) fn range(&self) -> RangeRequest {
        let (key, range_end) = self.bounds();
        RangeRequest {
            key,
            range_end,
            revision: self.revision,
            limit: self.limit,
            keys_only: self.is_keys_only,
            ..RangeRequest::default()
        }
    }

    /// Returns the URL of the result page that starts at the key `from`. Like the request, it has the prefix
    /// either in the path or in the `key` parameter.
    pub(super) fn link(&self, revision: i64, from: &[u8]) -> String {
        let mut link = format!("{}?", self.path);
        if self.has_key_parameter {
            link += &format!("key={}&", percent_encode(&self.key, NON_ALPHANUMERIC));
        }
        link += "prefix";
        if let Some(separator) = &self.separator {
            link += &format!("&separator={}", percent_encode(separator, NON_ALPHANUMERIC));
        } else if self.is_keys_only {
            link += "&keys_only";
        }
        let from = percent_encode(from, NON_ALPHANUMERIC);
        format!("{link}&limit={}&revision={revision}&from={from}", self.limit)
    }

    /// Returns the `key` and `range_end` fields for the gRPC request.
    pub(super) fn bounds(&self) -> (Bytes, Bytes) {
        if !self.is_prefix {
            return (self.key.clone(), Bytes::new());
        }
        prefix_range(&self.key, &self.from)
    }
}

/// Rejects requests that are probably mistakes and could destroy data, such as a put with `Content-Range`.
fn reject_likely_mistakes(head: &Parts) -> Result<()> {
    // `all=` is what an unset shell variable produces, so it must not confirm a delete.
    if head.uri.query().unwrap_or_default().split('&').any(|part| part == "all=") {
        return Err(bad_value("all", b"", "true or false, or &all without the equals sign"));
    }
    if head.headers.contains_key(header::CONTENT_RANGE) {
        return Err(Problem::invalid(
            "a put replaces the whole value: send all of it, without Content-Range",
        ));
    }
    if head.method == Method::PUT {
        check_not_encoded(head)?;
    }
    Ok(())
}

fn check_not_encoded(head: &Parts) -> Result<()> {
    for name in [header::CONTENT_ENCODING, header::TRANSFER_ENCODING] {
        for line in head.headers.get_all(&name) {
            let codings = String::from_utf8_lossy(line.as_bytes()).to_lowercase();
            // Accept `utf-8` too. Some clients wrongly send their charset as the encoding, but their body is
            // not transformed.
            let identity_codings = ["", "identity", "chunked", "utf-8", "utf8"];
            if !codings.split(',').all(|coding| identity_codings.contains(&coding.trim())) {
                let message = format!(
                    "{name} is {codings:?}, but the body is stored as it arrives: send the value \
                     uncompressed, or remove the header to store the compressed bytes"
                );
                return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
            }
        }
    }
    Ok(())
}

fn parse_key(uri: &Uri, form: &Form) -> Result<Bytes> {
    let key_in_path = uri.path().get(KV_PATH.len() + 1..).unwrap_or_default();
    match form.get("key") {
        None => Ok(unescape(key_in_path.as_bytes(), false).map_err(invalid_escape_error)?.into()),
        Some(key) if key_in_path.is_empty() => Ok(key.clone()),
        Some(_) => Err(Problem::invalid(
            "the key is given twice, in the path and as a parameter: write /v1/kv?key=KEY",
        )),
    }
}

fn parse_separator(form: &Form) -> Result<Option<Bytes>> {
    match form.get("separator") {
        Some(text) if text.is_empty() || text.len() > SEPARATOR_BYTES_MAX => {
            let expected = format!("1 to {SEPARATOR_BYTES_MAX} bytes, such as /");
            Err(bad_value("separator", text, &expected))
        }
        separator => Ok(separator.cloned()),
    }
}

fn parse_wait(form: &Form) -> Result<Option<Wait>> {
    let after = form.get("after").map(|_| parse_number(form, "after")).transpose()?;
    let Some(value) = form.get("wait") else {
        return match after {
            Some(_) => Err(Problem::invalid("after requires wait: add &wait=30s")),
            None => Ok(None),
        };
    };
    let text = String::from_utf8_lossy(value);
    let timeout = match (text.parse::<u32>(), parse_duration(&text)) {
        (Ok(seconds), _) => Duration::from_secs(seconds.into()),
        (_, Ok(nanos @ 0..)) => Duration::from_nanos(nanos.unsigned_abs()),
        _ => return Err(bad_value("wait", value, "a duration, such as 30s or 5m")),
    };
    Ok(Some(Wait { timeout, after }))
}

fn invalid_escape_error(reason: String) -> Problem {
    Problem::invalid(format!("{reason}: write % as %25, and ; as %3B"))
}

fn parameters(uri: &Uri) -> Result<Form> {
    let mut form = Form::default();
    form.parse(uri.query().unwrap_or_default().as_bytes()).map_err(invalid_escape_error)?;
    Ok(form)
}

fn check_parameter_names(form: &Form, allowed: &[&str]) -> Result<()> {
    let mut seen_names = Vec::new();
    for name in form.names().map(String::from_utf8_lossy) {
        if !allowed.contains(&&*name) {
            let allowed = allowed.join(", ");
            return Err(Problem::invalid(format!(
                "unknown parameter {name:?}: this request accepts {allowed}"
            )));
        }
        if seen_names.contains(&name) {
            return Err(Problem::invalid(format!("{name} is given twice: remove one")));
        }
        seen_names.push(name);
    }
    Ok(())
}

fn parse_flag(form: &Form, name: &str) -> Result<bool> {
    match form.get(name) {
        None => Ok(false),
        Some(text) if text.is_empty() => Ok(true),
        Some(text) => {
            parse_bool(text).ok_or_else(|| bad_value(name, text, "true, false or no value"))
        }
    }
}

fn parse_number(form: &Form, name: &str) -> Result<i64> {
    let Some(text) = form.get(name) else {
        return Ok(0);
    };
    match String::from_utf8_lossy(text).parse() {
        Ok(number @ 0..) => Ok(number),
        _ => Err(bad_value(name, text, "a whole number, 0 or more")),
    }
}

/// Parses a TTL such as `30` or `5m`, rounded up to whole seconds.
fn parse_ttl_seconds(value: &[u8]) -> Result<i64> {
    let text = String::from_utf8_lossy(value);
    match (text.parse(), parse_duration(&text)) {
        (Ok(seconds @ 1..), _) => Ok(seconds),
        (_, Ok(nanos @ 1..)) => Ok((nanos - 1) / 1_000_000_000 + 1),
        _ => Err(bad_value("ttl", value, "a duration above 0, such as 30s, 5m or 24h")),
    }
}
