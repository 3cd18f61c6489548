//! Prints responses, with one implementation of [`Printer`] per output format.
//!
//! The output matches etcdctl's byte for byte. As in etcdctl, a format that a response does not support is
//! refused only after the request was made, with a distinct exit code.

use std::io::Write;

use kvd_autopilot::status::Status;
use kvd_bbolt::SnapshotStatus;
use kvd_client::pb::{
    AlarmResponse, AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse,
    AuthUserGetResponse, AuthUserListResponse, DeleteRangeResponse, HashKvResponse,
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse, MemberAddResponse, MemberListResponse, PutResponse, ResponseHeader,
    StatusResponse, TxnResponse,
};
use kvd_client::{Event, GetResponse, KeyValue, RangeResponse};
use prost::Message as _;

use crate::failure::{Failure, Outcome};

mod autopilot;
mod escaping;
mod fields;
mod json;
mod messages;
mod protobuf;
mod simple;
mod table;

#[cfg(test)]
mod tests;

pub(crate) use escaping::EscapingWriter;
pub(crate) use messages::{MessageWriter, VerdictWriter};

/// The output streams: data goes to `out`, and messages go to `err`.
pub(crate) struct Streams<'s> {
    pub(crate) out: &'s mut dyn Write,
    pub(crate) err: &'s mut dyn Write,
}

/// The result of a health check of one endpoint.
#[derive(Clone, Debug)]
pub(crate) struct EndpointHealth {
    pub(crate) endpoint: String,
    pub(crate) is_healthy: bool,
    pub(crate) took: String,
    pub(crate) error: String,
}

#[derive(Clone, Debug)]
pub(crate) struct EndpointStatus {
    pub(crate) endpoint: String,
    pub(crate) status: StatusResponse,
}

#[derive(Clone, Debug)]
pub(crate) struct EndpointHashKv {
    pub(crate) endpoint: String,
    pub(crate) hash: HashKvResponse,
}

/// A watch response, which may also report that the watch was cancelled.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatchOutput {
    pub(crate) header: ResponseHeader,
    pub(crate) events: Vec<Event>,
    pub(crate) compact_revision: i64,
    pub(crate) is_canceled: bool,
    pub(crate) cancel_reason: String,
}

/// A response that only confirms success.
#[derive(Clone, Debug, Default)]
pub(crate) struct Confirmation {
    /// The text that the simple format prints.
    line: String,
    header: Option<ResponseHeader>,
    /// The cluster's version in the response to a downgrade.
    pub(crate) version: String,
    /// True if etcdctl supports the `fields` format for this response.
    has_fields: bool,
}

impl Confirmation {
    pub(crate) fn new(line: impl Into<String>, header: Option<ResponseHeader>) -> Self {
        Confirmation { line: line.into(), header, version: String::new(), has_fields: true }
    }

    pub(crate) fn without_fields_format(line: String, header: Option<ResponseHeader>) -> Self {
        Confirmation { has_fields: false, ..Confirmation::new(line, header) }
    }
}

pub(crate) trait Printer {
    /// Returns the format's name, as in `--write-out`.
    fn format_name(&self) -> &'static str;

    /// Omits the keys from later output. Returns false if the format does not support that.
    fn try_enable_values_only(&mut self) -> bool {
        false
    }

    fn put(&self, _to: &mut Streams<'_>, _response: &PutResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn get(&self, _to: &mut Streams<'_>, _response: &RangeResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn del(&self, _to: &mut Streams<'_>, _response: &DeleteRangeResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn txn(&self, _to: &mut Streams<'_>, _response: &TxnResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn watch(&self, _to: &mut Streams<'_>, _response: &WatchOutput) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn alarm(&self, _to: &mut Streams<'_>, _response: &AlarmResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn lease_grant(&self, _to: &mut Streams<'_>, _response: &LeaseGrantResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn lease_revoke(
        &self,
        _to: &mut Streams<'_>,
        _id: i64,
        _response: &LeaseRevokeResponse,
    ) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn lease_keep_alive(
        &self,
        _to: &mut Streams<'_>,
        _response: &LeaseKeepAliveResponse,
    ) -> Outcome {
        self.refuse_unsupported_format()
    }

    /// Prints the response to `lease timetolive`. `with_keys` is true if the request asked for the keys.
    fn lease_time_to_live(
        &self,
        _to: &mut Streams<'_>,
        _response: &LeaseTimeToLiveResponse,
        _with_keys: bool,
    ) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn lease_list(&self, _to: &mut Streams<'_>, _response: &LeaseLeasesResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn confirmation(&self, _to: &mut Streams<'_>, _confirmation: &Confirmation) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn member_add(&self, _to: &mut Streams<'_>, _response: &MemberAddResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    /// Prints the response to a membership change. The `simple` format prints only `line`.
    fn member_change(
        &self,
        _to: &mut Streams<'_>,
        _line: &str,
        _response: &MemberListResponse,
    ) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn member_list(&self, _to: &mut Streams<'_>, _response: &MemberListResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn auth_status(&self, _to: &mut Streams<'_>, _response: &AuthStatusResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn user_get(&self, _to: &mut Streams<'_>, _name: &str, _: &AuthUserGetResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn user_list(&self, _to: &mut Streams<'_>, _response: &AuthUserListResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn role_get(&self, _to: &mut Streams<'_>, _name: &str, _: &AuthRoleGetResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn role_list(&self, _to: &mut Streams<'_>, _response: &AuthRoleListResponse) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn endpoint_health(&self, _to: &mut Streams<'_>, _endpoints: &[EndpointHealth]) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn endpoint_status(&self, _to: &mut Streams<'_>, _endpoints: &[EndpointStatus]) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn endpoint_hashkv(&self, _to: &mut Streams<'_>, _endpoints: &[EndpointHashKv]) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn autopilot_status(&self, _to: &mut Streams<'_>, _status: &Status) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn snapshot_status(&self, _to: &mut Streams<'_>, _status: &SnapshotStatus) -> Outcome {
        self.refuse_unsupported_format()
    }

    fn refuse_unsupported_format(&self) -> Outcome {
        Err(Failure::bad_feature(format!("{} not supported as output format", self.format_name())))
    }
}

/// Returns the printer for a format by its name on the command line.
pub(crate) fn printer(format: &str, hex: bool) -> Result<Box<dyn Printer>, Failure> {
    Ok(match format {
        "simple" => Box::new(simple::SimplePrinter::new(hex)),
        "json" => Box::new(json::JsonPrinter { hex }),
        "fields" => Box::new(fields::FieldsPrinter { hex }),
        "table" => Box::new(table::TablePrinter),
        "protobuf" => Box::new(protobuf::ProtobufPrinter),
        _ => return Err(Failure::bad_feature("unsupported output format")),
    })
}

/// Converts `kvd_client`'s get response back to the wire message, which the printers expect.
pub(crate) fn to_range_response(response: GetResponse) -> RangeResponse {
    RangeResponse {
        header: response.header,
        kvs: response.kvs.iter().map(|kv| kv.encode_to_vec().into()).collect(),
        more: response.more,
        count: response.count,
    }
}

fn decode_key_values(response: &RangeResponse) -> Result<Vec<KeyValue>, Failure> {
    response
        .decode_kvs()
        .map_err(|err| Failure::error(format!("the response could not be decoded: {err}")))
}
