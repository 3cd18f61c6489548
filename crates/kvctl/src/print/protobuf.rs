//! The `protobuf` format: the encoded response, with no framing.

use kvd_api::wire::WatchResponse;
use kvd_client::RangeResponse;
use kvd_client::pb::{
    AlarmResponse, AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse,
    AuthUserGetResponse, AuthUserListResponse, DeleteRangeResponse, DowngradeResponse,
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse, MemberAddResponse, MemberListResponse, PutResponse, ResponseHeader,
    TxnResponse,
};
use prost::Message;

use super::{Confirmation, Printer, Streams, WatchOutput};
use crate::failure::Outcome;

/// The number of `RangeResponse.kvs` in `rpc.proto`.
const KVS_FIELD: u32 = 2;

pub(super) struct ProtobufPrinter;

fn print_encoded(to: &mut Streams<'_>, response: &impl Message) -> Outcome {
    to.out.write_all(&response.encode_to_vec())?;
    Ok(())
}

/// Prints only the header, as etcdctl does for most lease responses.
fn print_header(to: &mut Streams<'_>, header: Option<ResponseHeader>) -> Outcome {
    print_encoded(to, &header.unwrap_or_default())
}

impl Printer for ProtobufPrinter {
    fn format_name(&self) -> &'static str {
        "protobuf"
    }

    fn put(&self, to: &mut Streams<'_>, response: &PutResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn get(&self, to: &mut Streams<'_>, response: &RangeResponse) -> Outcome {
        // Field by field, so that a long list is not in memory twice.
        print_encoded(to, &RangeResponse { header: response.header, ..RangeResponse::default() })?;
        let mut field = Vec::new();
        for pair in &response.kvs {
            field.clear();
            prost::encoding::bytes::encode(KVS_FIELD, pair, &mut field);
            to.out.write_all(&field)?;
        }
        let RangeResponse { more, count, .. } = *response;
        print_encoded(to, &RangeResponse { more, count, ..RangeResponse::default() })
    }

    fn del(&self, to: &mut Streams<'_>, response: &DeleteRangeResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn txn(&self, to: &mut Streams<'_>, response: &TxnResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn watch(&self, to: &mut Streams<'_>, response: &WatchOutput) -> Outcome {
        let message = WatchResponse {
            header: Some(response.header),
            events: response.events.iter().map(|event| event.encode_to_vec().into()).collect(),
            compact_revision: response.compact_revision,
            canceled: response.is_canceled,
            ..WatchResponse::default()
        };
        print_encoded(to, &message)
    }

    fn alarm(&self, to: &mut Streams<'_>, response: &AlarmResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn lease_grant(&self, to: &mut Streams<'_>, response: &LeaseGrantResponse) -> Outcome {
        print_header(to, response.header)
    }

    fn lease_revoke(
        &self,
        to: &mut Streams<'_>,
        _: i64,
        response: &LeaseRevokeResponse,
    ) -> Outcome {
        print_encoded(to, response)
    }

    fn lease_keep_alive(&self, to: &mut Streams<'_>, response: &LeaseKeepAliveResponse) -> Outcome {
        print_header(to, response.header)
    }

    fn lease_time_to_live(
        &self,
        to: &mut Streams<'_>,
        response: &LeaseTimeToLiveResponse,
        _: bool,
    ) -> Outcome {
        print_header(to, response.header)
    }

    fn lease_list(&self, to: &mut Streams<'_>, response: &LeaseLeasesResponse) -> Outcome {
        print_header(to, response.header)
    }

    fn confirmation(&self, to: &mut Streams<'_>, confirmation: &Confirmation) -> Outcome {
        // Encode every confirmation as a `DowngradeResponse`, which gives the same bytes as the original
        // response: the header is always field 1, and an empty version is omitted.
        let message = DowngradeResponse {
            header: confirmation.header,
            version: confirmation.version.clone(),
        };
        print_encoded(to, &message)
    }

    fn member_add(&self, to: &mut Streams<'_>, response: &MemberAddResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn member_change(
        &self,
        to: &mut Streams<'_>,
        _: &str,
        response: &MemberListResponse,
    ) -> Outcome {
        print_encoded(to, response)
    }

    fn member_list(&self, to: &mut Streams<'_>, response: &MemberListResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn auth_status(&self, to: &mut Streams<'_>, response: &AuthStatusResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn user_get(&self, to: &mut Streams<'_>, _: &str, response: &AuthUserGetResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn user_list(&self, to: &mut Streams<'_>, response: &AuthUserListResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn role_get(&self, to: &mut Streams<'_>, _: &str, response: &AuthRoleGetResponse) -> Outcome {
        print_encoded(to, response)
    }

    fn role_list(&self, to: &mut Streams<'_>, response: &AuthRoleListResponse) -> Outcome {
        print_encoded(to, response)
    }
}
