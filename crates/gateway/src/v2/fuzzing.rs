//! Decoders of the v2 API's requests and stored events, for [`crate::fuzzing`].

use http::Method;
use kvd_api::pb::kvdcommandpb::V2Event;
use prost::Message;

use super::{json, request};
use crate::form::{self, Form};

const METHODS: [Method; 5] = [Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE];

/// Fuzzes the request parser or the event encoder, depending on the first byte, which also selects the HTTP
/// method. For a request, the remaining bytes have the format `PATH?QUERY\nFORM_BODY`. For an event, they are
/// its protobuf encoding.
pub(crate) fn v2_request(data: &[u8]) {
    let Some((kind, data)) = data.split_first() else {
        return;
    };
    let Some(method) = METHODS.get(usize::from(*kind) % (METHODS.len() + 1)) else {
        return v2_event(data);
    };
    let mut target_and_body = data.splitn(2, |byte| *byte == b'\n');
    let request_target = target_and_body.next().unwrap_or_default();
    let body = target_and_body.next().unwrap_or_default();
    let mut parts = request_target.splitn(2, |byte| *byte == b'?');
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
        let event_json = json::event(&event, no_value);
        let parse_result: Result<serde_json::Value, _> = serde_json::from_str(&event_json);
        // Check only short inputs. A longer one can nest nodes deeper than the 128 levels that serde_json
        // parses.
        if data.len() < 128 {
            parse_result.expect("an event is written as valid JSON");
        }
    }
}
