//! Parses requests to `/v2/keys`, and checks their parameters in etcd's order.

use bytes::Bytes;
use http::Method;
use kvd_api::pb::kvdcommandpb::v2_request::Method as Change;
use kvd_api::pb::kvdcommandpb::{V2Error, V2Request};
use kvd_base::go::parse_bool;

use super::error::{
    INDEX_NAN, INVALID_FIELD, PREV_VALUE_REQUIRED, REFRESH_TTL_REQUIRED, REFRESH_VALUE, TTL_NAN,
};
use crate::form::Form;

/// A parsed request.
#[derive(Debug, PartialEq)]
pub(super) enum KeysRequest {
    /// A read.
    Get { path: Bytes, recursive: bool, quorum: bool },
    /// A watch.
    Watch { path: Bytes, recursive: bool, stream: bool, since: u64 },
    /// A put, post or delete. The boolean is `noValueOnSuccess`, which omits the nodes from the response.
    Write(V2Request, bool),
}

/// Reads the parameters of a request to `path`.
///
/// Fails with the code and cause of the first invalid parameter.
pub(super) fn parse(method: &Method, path: Bytes, form: &Form) -> Result<KeysRequest, V2Error> {
    let prev_index = parse_index(form, "prevIndex")?;
    let wait_index = parse_index(form, "waitIndex")?;
    let recursive = parse_boolean(form, "recursive")?;
    // Checked but not used, because children are always ordered by key.
    parse_boolean(form, "sorted")?;
    let wait = parse_boolean(form, "wait")?;
    let dir = parse_boolean(form, "dir")?;
    let quorum = parse_boolean(form, "quorum")?;
    let stream = parse_boolean(form, "stream")?;
    if wait && method != Method::GET {
        return Err(error(INVALID_FIELD, "\"wait\" can only be used with GET requests"));
    }
    let prev_value = form.get("prevValue");
    if prev_value.is_some_and(Bytes::is_empty) {
        return Err(error(PREV_VALUE_REQUIRED, "\"prevValue\" cannot be empty"));
    }
    let no_value = parse_boolean(form, "noValueOnSuccess")?;
    let ttl = parse_ttl(form)?;
    let prev_exist = optional_boolean(form, "prevExist")?;
    let refresh = optional_boolean(form, "refresh")?.unwrap_or(false);
    let value = form.get("value").cloned().unwrap_or_default();
    if refresh && !value.is_empty() {
        return Err(error(REFRESH_VALUE, "A value was provided on a refresh"));
    }
    if refresh && ttl.is_none() {
        return Err(error(REFRESH_TTL_REQUIRED, "No TTL value set"));
    }
    let change = match *method {
        Method::PUT => Change::Put,
        Method::POST => Change::Post,
        Method::DELETE => Change::Delete,
        _ if wait => {
            return Ok(KeysRequest::Watch { path, recursive, stream, since: wait_index });
        }
        _ => {
            let quorum = quorum && method == Method::GET;
            return Ok(KeysRequest::Get { path, recursive, quorum });
        }
    };
    let request = V2Request {
        method: change as i32,
        path,
        value,
        dir,
        recursive,
        prev_value: prev_value.cloned().unwrap_or_default(),
        prev_index,
        prev_exist,
        refresh,
        ttl: ttl.map(|ttl| i64::try_from(ttl).unwrap_or(i64::MAX)),
        ..V2Request::default()
    };
    Ok(KeysRequest::Write(request, no_value))
}

fn error(code: u32, cause: impl Into<String>) -> V2Error {
    V2Error { code, cause: Bytes::from(cause.into()) }
}

/// Parses a number of digits only, as Go's `ParseUint` does.
fn parse_unsigned(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?;
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| text.parse().ok())?
}

fn parse_index(form: &Form, name: &str) -> Result<u64, V2Error> {
    match form.get(name) {
        Some(text) => parse_unsigned(text)
            .ok_or_else(|| error(INDEX_NAN, format!("invalid value for \"{name}\""))),
        None => Ok(0),
    }
}

/// Returns the TTL in seconds, or `None` if it is empty or missing.
fn parse_ttl(form: &Form) -> Result<Option<u64>, V2Error> {
    match form.get("ttl") {
        Some(text) if !text.is_empty() => match parse_unsigned(text) {
            Some(ttl) => Ok(Some(ttl)),
            None => Err(error(TTL_NAN, "invalid value for \"ttl\"")),
        },
        _ => Ok(None),
    }
}

fn parse_boolean(form: &Form, name: &str) -> Result<bool, V2Error> {
    match form.get(name) {
        Some(text) => parse_bool(text)
            .ok_or_else(|| error(INVALID_FIELD, format!("invalid value for \"{name}\""))),
        None => Ok(false),
    }
}

/// Like [`parse_boolean`], but returns `None` if the parameter is missing. To match etcd, its error message
/// does not quote the parameter's name.
fn optional_boolean(form: &Form, name: &str) -> Result<Option<bool>, V2Error> {
    let Some(text) = form.get(name) else {
        return Ok(None);
    };
    match parse_bool(text) {
        Some(value) => Ok(Some(value)),
        None => Err(error(INVALID_FIELD, format!("invalid value for {name}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(method: &Method, text: &str) -> Result<KeysRequest, (u32, String)> {
        let mut form = Form::default();
        form.parse(text.as_bytes()).unwrap();
        let parsed = parse(method, "/a".into(), &form);
        parsed.map_err(|error| (error.code, String::from_utf8(error.cause.to_vec()).unwrap()))
    }

    #[test]
    fn the_first_error_is_reported() {
        for (method, text, code, cause) in [
            (Method::PUT, "prevIndex=-1", 203, "invalid value for \"prevIndex\""),
            (Method::GET, "waitIndex=+1", 203, "invalid value for \"waitIndex\""),
            (Method::GET, "recursive=yes", 209, "invalid value for \"recursive\""),
            (Method::PUT, "prevExist=", 209, "invalid value for prevExist"),
            (Method::PUT, "wait=true", 209, "\"wait\" can only be used with GET requests"),
            (Method::PUT, "prevValue=", 201, "\"prevValue\" cannot be empty"),
            (Method::PUT, "ttl=x", 202, "invalid value for \"ttl\""),
            (Method::PUT, "refresh=1&value=x&ttl=1", 211, "A value was provided on a refresh"),
            (Method::PUT, "refresh=1", 212, "No TTL value set"),
        ] {
            let error = parsed(&method, text).unwrap_err();
            assert_eq!(error, (code, cause.to_owned()), "{text}");
        }
    }

    #[test]
    fn methods_and_wait_choose() {
        let request = parsed(&Method::HEAD, "quorum=true&recursive=1").unwrap();
        let path = Bytes::from("/a");
        assert_eq!(
            request,
            KeysRequest::Get { path: path.clone(), recursive: true, quorum: false }
        );
        let request = parsed(&Method::GET, "wait=T&waitIndex=7&stream=t").unwrap();
        assert_eq!(request, KeysRequest::Watch { path, recursive: false, stream: true, since: 7 });
        let request = parsed(&Method::PUT, "ttl=&value=x&noValueOnSuccess=true").unwrap();
        let KeysRequest::Write(request, true) = request else {
            panic!("{request:?}");
        };
        assert_eq!((request.ttl, &request.value[..]), (None, &b"x"[..]));
    }
}
