//! Decoders of the v2 API's requests and stored events, for [`crate::fuzzing`].

use http::Method;
use kvd_api::pb::kvdcommandpb::V2Event;
use prost::Message;

use super::{json, request};
use crate::form::{self, Form};

const METHODS: [Method; 5] = [Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE];

/// Reads `PATH?QUERY`, a newline and a form as `/v2/keys` does, or writes a stored event as JSON.
/// The first byte selects the method or the event.
pub(crate) fn v2_request(data: &[u8]) {
    let Some((kind, data)) = data.split_first() else {
        return;
    };
    let Some(method) = METHODS.get(usize::from(*kind) % (METHODS.len() + 1)) else {
        return v2_event(data);
    };
    let mut halves = data.splitn(2, |byte| *byte == b'\n');
    let line = halves.next().unwrap_or_default();
    let body = halves.next().unwrap_or_default();
    let mut parts = line.splitn(2, |byte| *byte == b'?');
    let path = parts.next().unwrap_or_default();
    let query = parts.next().unwrap_or_default();
    let mut form = Form::default();
    if form.parse(body).is_err() || form.parse(query).is_err() {
        return;
    }
    if let Ok(path) = form::unescape(path, false) {
        // An invalid request results in an error.
        let _request = request::parse(method, path.into(), &form);
    }
}

fn v2_event(data: &[u8]) {
    let Ok(event) = V2Event::decode(data) else {
        return;
    };
    for no_value in [true, false] {
        let written = json::event(&event, no_value);
        let read: Result<serde_json::Value, _> = serde_json::from_str(&written);
        // Trees are as deep as their paths have elements, but serde_json reads only 128 levels.
        if data.len() < 128 {
            read.expect("an event is written as valid JSON");
        }
    }
}
