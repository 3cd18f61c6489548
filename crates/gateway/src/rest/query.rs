//! Reads the key, the parameters and the conditions of a request. Refuses all that would be ignored.

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use kvd_api::folders::prefix_end;
use kvd_base::go::{parse_bool, parse_duration};

use super::PATH;
use super::problem::{METHODS, Problem, Result};
use crate::form::{Form, unescape};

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
            Operation::Get => &["prefix", "watch", "revision"],
            Operation::List => &["prefix", "watch", "revision", "keys_only", "limit", "from"],
            Operation::Watch => &["prefix", "watch", "revision", "keys_only"],
            Operation::Put => &["ttl"],
            Operation::Delete => &["prefix", "all"],
        }
    }
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Clone, Copy)]
pub(super) enum Tag {
    /// Any key that exists.
    Any,
    /// The key with this mod revision, which is above 0.
    Revision(i64),
}

impl Tag {
    pub(super) fn matches(self, mod_revision: i64) -> bool {
        match self {
            Tag::Any => true,
            Tag::Revision(revision) => revision == mod_revision,
        }
    }
}

/// Returns the `ETag` of a key.
pub(super) fn etag(mod_revision: i64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{mod_revision}\""))
        .expect("digits in quotes are a header value")
}

/// A valid request.
pub(super) struct Query {
    pub(super) operation: Operation,
    pub(super) key: Bytes,
    pub(super) is_prefix: bool,
    pub(super) is_keys_only: bool,
    /// 0 for the current revision.
    pub(super) revision: i64,
    /// 0 for all keys.
    pub(super) limit: i64,
    /// The first key of a page.
    from: Bytes,
    pub(super) ttl_seconds: Option<i64>,
    pub(super) if_match: Option<Tag>,
    pub(super) if_none_match: Option<Tag>,
}

/// Returns true if a request asks for a watch.
pub(crate) fn is_watch(uri: &Uri) -> bool {
    matches!(
        parameters(uri).and_then(|form| flag(&form, "watch")),
        Ok(true)
    )
}

impl Query {
    pub(super) fn read(head: &Parts) -> Result<Query> {
        let form = parameters(&head.uri)?;
        let is_prefix = flag(&form, "prefix")?;
        let operation = match head.method {
            Method::GET | Method::HEAD if flag(&form, "watch")? => Operation::Watch,
            Method::GET | Method::HEAD if is_prefix => Operation::List,
            Method::GET | Method::HEAD => Operation::Get,
            Method::PUT => Operation::Put,
            Method::DELETE => Operation::Delete,
            _ => {
                let message = format!("the method is none of {METHODS}: write with curl -X PUT");
                return Err(Problem::new(StatusCode::METHOD_NOT_ALLOWED, message));
            }
        };
        check_names(&form, operation.parameters())?;
        check_intended(head)?;
        let escaped_key = head.uri.path().get(PATH.len() + 1..).unwrap_or_default();
        let query = Query {
            operation,
            key: unescape(escaped_key.as_bytes(), false)
                .map_err(badly_escaped)?
                .into(),
            is_prefix,
            is_keys_only: flag(&form, "keys_only")?,
            revision: number(&form, "revision")?,
            limit: number(&form, "limit")?,
            from: form.get("from").cloned().unwrap_or_default(),
            ttl_seconds: form.get("ttl").map(|text| seconds(text)).transpose()?,
            if_match: tag(head, header::IF_MATCH)?,
            if_none_match: tag(head, header::IF_NONE_MATCH)?,
        };
        query.check(flag(&form, "all")?)?;
        Ok(query)
    }

    fn check(&self, may_delete_all: bool) -> Result<()> {
        let is_all = self.is_prefix && self.key.iter().all(|byte| *byte == b'/');
        let message = if self.key.is_empty() && !self.is_prefix {
            "the key is empty: write /v1/kv/KEY, or list the keys with GET /v1/kv/?prefix"
        } else if self.has_condition() && (self.is_prefix || self.operation == Operation::Watch) {
            "If-Match and If-None-Match are for one key: use them without prefix and watch"
        } else if self.operation == Operation::Delete && is_all && !may_delete_all {
            "the prefix is empty or only slashes: add &all to delete all of its keys"
        } else if may_delete_all && !self.is_prefix {
            "all is for a prefix: write ?prefix&all"
        } else {
            return Ok(());
        };
        Err(Problem::invalid(message))
    }

    pub(super) fn has_condition(&self) -> bool {
        self.if_match.is_some() || self.if_none_match.is_some()
    }

    /// Returns the first key and the end of the range, as etcd's messages have them.
    pub(super) fn bounds(&self) -> (Bytes, Bytes) {
        if !self.is_prefix {
            return (self.key.clone(), Bytes::new());
        }
        let smallest = Bytes::from_static(b"\0");
        (
            smallest.max(self.key.clone()).max(self.from.clone()),
            prefix_end(&self.key),
        )
    }
}

/// Refuses requests that would lose data by accident.
fn check_intended(head: &Parts) -> Result<()> {
    // An unset shell variable leaves this.
    if head
        .uri
        .query()
        .unwrap_or_default()
        .split('&')
        .any(|part| part == "all=")
    {
        return Err(bad_value("all", b"", "true or false, or leave out the ="));
    }
    if head.headers.contains_key(header::CONTENT_RANGE) {
        return Err(Problem::invalid(
            "a put replaces the whole value: send all of it, without Content-Range",
        ));
    }
    Ok(())
}

fn badly_escaped(reason: String) -> Problem {
    Problem::invalid(format!("{reason}: write % as %25, and ; as %3B"))
}

fn parameters(uri: &Uri) -> Result<Form> {
    let mut form = Form::default();
    form.parse(uri.query().unwrap_or_default().as_bytes())
        .map_err(badly_escaped)?;
    Ok(form)
}

fn check_names(form: &Form, allowed: &[&str]) -> Result<()> {
    let mut earlier = Vec::new();
    for name in form.names().map(String::from_utf8_lossy) {
        if !allowed.contains(&&*name) {
            let allowed = allowed.join(", ");
            return Err(Problem::invalid(format!(
                "unknown parameter {name:?}: this request takes {allowed}"
            )));
        }
        if earlier.contains(&name) {
            return Err(Problem::invalid(format!(
                "{name} is given twice: remove one"
            )));
        }
        earlier.push(name);
    }
    Ok(())
}

/// Returns the error for a value that cannot be read.
pub(super) fn bad_value(name: &str, value: &[u8], wanted: &str) -> Problem {
    Problem::invalid(format!(
        "{name} is {:?}: give {wanted}",
        String::from_utf8_lossy(value)
    ))
}

fn flag(form: &Form, name: &str) -> Result<bool> {
    match form.get(name) {
        None => Ok(false),
        Some(text) if text.is_empty() => Ok(true),
        Some(text) => {
            parse_bool(text).ok_or_else(|| bad_value(name, text, "true, false or no value"))
        }
    }
}

fn number(form: &Form, name: &str) -> Result<i64> {
    let Some(text) = form.get(name) else {
        return Ok(0);
    };
    match String::from_utf8_lossy(text).parse() {
        Ok(number @ 0..) => Ok(number),
        _ => Err(bad_value(name, text, "a whole number, 0 or more")),
    }
}

/// Reads seconds or a duration, and rounds it up.
fn seconds(value: &[u8]) -> Result<i64> {
    let text = String::from_utf8_lossy(value);
    match (text.parse(), parse_duration(&text)) {
        (Ok(seconds @ 1..), _) => Ok(seconds),
        (_, Ok(nanos @ 1..)) => Ok((nanos - 1) / 1_000_000_000 + 1),
        _ => Err(bad_value(
            "ttl",
            value,
            "a duration above 0, such as 30s, 5m or 24h",
        )),
    }
}

fn tag(head: &Parts, name: HeaderName) -> Result<Option<Tag>> {
    let values = Vec::from_iter(
        head.headers
            .get_all(&name)
            .iter()
            .map(HeaderValue::as_bytes),
    );
    if values.is_empty() {
        return Ok(None);
    }
    let value = values.join(&b',');
    // A shell removes the quotes easily, so they are optional.
    match String::from_utf8_lossy(&value).trim_matches('"').parse() {
        Ok(revision @ 1..) => Ok(Some(Tag::Revision(revision))),
        _ if value == b"*" => Ok(Some(Tag::Any)),
        _ => Err(bad_value(
            name.as_str(),
            &value,
            "one ETag, or *; If-None-Match: * creates a key",
        )),
    }
}
