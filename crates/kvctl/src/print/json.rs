//! The `json` format: one line per response, as Go's `encoding/json` encodes etcd's messages.

use kvd_autopilot::status::Status;
use kvd_client::pb::response_op::Response;
use kvd_client::pb::{
    AlarmMember, AlarmResponse, AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse,
    AuthUserGetResponse, AuthUserListResponse, DeleteRangeResponse, HashKvResponse,
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse, Member, MemberAddResponse, MemberListResponse, PutResponse,
    ResponseHeader, ResponseOp, StatusResponse, TxnResponse,
};
use kvd_client::{Event, KeyValue, Permission, RangeResponse};

use super::{
    Confirmation, EndpointHashKv, EndpointHealth, EndpointStatus, Printer, SnapshotStatus, Streams,
    WatchOutput, decode_key_values,
};
use crate::failure::{Failure, Outcome};
use crate::go_text::json::{Object, encode_array, encode_base64, encode_string};

pub(super) struct JsonPrinter {
    /// True to print IDs as hexadecimal strings. As in etcdctl, this affects only the member commands.
    pub(super) hex: bool,
}

impl JsonPrinter {
    /// Formats the response of a `member` command as JSON. Only these responses print IDs in hexadecimal with
    /// `--hex`.
    fn format_member_response(
        &self,
        response_header: Option<&ResponseHeader>,
        added: Option<String>,
        members: &[Member],
    ) -> String {
        let members = members.iter().map(|one| format_member(one, self.hex));
        let text = Object::new();
        if self.hex {
            text.raw_field("header", &response_header.map_or("null".to_owned(), format_hex_header))
                .optional_field("member", added)
                .raw_field("members", &encode_array(members))
        } else {
            text.optional_field("header", format_header(response_header))
                .optional_field("member", added)
                .list_field("members", members)
        }
        .finish()
    }
}

impl Printer for JsonPrinter {
    fn format_name(&self) -> &'static str {
        "json"
    }

    fn put(&self, to: &mut Streams<'_>, response: &PutResponse) -> Outcome {
        print_line(to, &format_put(response))
    }

    fn get(&self, to: &mut Streams<'_>, response: &RangeResponse) -> Outcome {
        print_line(to, &format_get(response)?)
    }

    fn del(&self, to: &mut Streams<'_>, response: &DeleteRangeResponse) -> Outcome {
        print_line(to, &format_del(response))
    }

    fn txn(&self, to: &mut Streams<'_>, response: &TxnResponse) -> Outcome {
        print_line(to, &format_txn(response)?)
    }

    fn watch(&self, to: &mut Streams<'_>, response: &WatchOutput) -> Outcome {
        let header = format_header(Some(&response.header)).unwrap_or_default();
        let events = match &response.events[..] {
            [] => "null".to_owned(),
            events => encode_array(events.iter().map(format_event)),
        };
        let text = Object::new()
            .raw_field("Header", &header)
            .raw_field("Events", &events)
            .raw_field("CompactRevision", &response.compact_revision.to_string())
            .raw_field("Canceled", &response.is_canceled.to_string())
            .raw_field("Created", "false")
            .raw_field("CancelReason", &encode_string(&response.cancel_reason));
        print_line(to, &text.finish())
    }

    fn alarm(&self, to: &mut Streams<'_>, response: &AlarmResponse) -> Outcome {
        let text = Object::new()
            .optional_field("header", format_header(response.header.as_ref()))
            .list_field("alarms", response.alarms.iter().map(format_alarm));
        print_line(to, &text.finish())
    }

    fn lease_grant(&self, to: &mut Streams<'_>, response: &LeaseGrantResponse) -> Outcome {
        let text = object_with_inlined_header(response.header.as_ref())
            .raw_field("ID", &response.id.to_string())
            .raw_field("TTL", &response.ttl.to_string())
            .raw_field("Error", &encode_string(&response.error));
        print_line(to, &text.finish())
    }

    fn lease_revoke(
        &self,
        to: &mut Streams<'_>,
        _: i64,
        response: &LeaseRevokeResponse,
    ) -> Outcome {
        let text = Object::new().optional_field("header", format_header(response.header.as_ref()));
        print_line(to, &text.finish())
    }

    fn lease_keep_alive(&self, to: &mut Streams<'_>, response: &LeaseKeepAliveResponse) -> Outcome {
        let text = object_with_inlined_header(response.header.as_ref())
            .raw_field("ID", &response.id.to_string())
            .raw_field("TTL", &response.ttl.to_string());
        print_line(to, &text.finish())
    }

    fn lease_time_to_live(
        &self,
        to: &mut Streams<'_>,
        response: &LeaseTimeToLiveResponse,
        _: bool,
    ) -> Outcome {
        let keys = if response.keys.is_empty() {
            "null".to_owned()
        } else {
            encode_array(response.keys.iter().map(|key| encode_base64(key)))
        };
        let text = object_with_inlined_header(response.header.as_ref())
            .raw_field("id", &response.id.to_string())
            .raw_field("ttl", &response.ttl.to_string())
            .raw_field("granted-ttl", &response.granted_ttl.to_string())
            .raw_field("keys", &keys);
        print_line(to, &text.finish())
    }

    fn lease_list(&self, to: &mut Streams<'_>, response: &LeaseLeasesResponse) -> Outcome {
        let leases = response
            .leases
            .iter()
            .map(|lease| Object::new().raw_field("id", &lease.id.to_string()).finish());
        let text = object_with_inlined_header(response.header.as_ref())
            .raw_field("leases", &encode_array(leases));
        print_line(to, &text.finish())
    }

    fn confirmation(&self, to: &mut Streams<'_>, confirmation: &Confirmation) -> Outcome {
        let text = Object::new()
            .optional_field("header", format_header(confirmation.header.as_ref()))
            .string_field("version", &confirmation.version);
        print_line(to, &text.finish())
    }

    fn member_add(&self, to: &mut Streams<'_>, response: &MemberAddResponse) -> Outcome {
        let added = response.member.as_ref().map(|one| format_member(one, self.hex));
        let text = self.format_member_response(response.header.as_ref(), added, &response.members);
        print_line(to, &text)
    }

    fn member_change(
        &self,
        to: &mut Streams<'_>,
        _: &str,
        response: &MemberListResponse,
    ) -> Outcome {
        self.member_list(to, response)
    }

    fn member_list(&self, to: &mut Streams<'_>, response: &MemberListResponse) -> Outcome {
        let text = self.format_member_response(response.header.as_ref(), None, &response.members);
        print_line(to, &text)
    }

    fn auth_status(&self, to: &mut Streams<'_>, response: &AuthStatusResponse) -> Outcome {
        let text = Object::new()
            .optional_field("header", format_header(response.header.as_ref()))
            .bool_field("enabled", response.enabled)
            .uint_field("authRevision", response.auth_revision);
        print_line(to, &text.finish())
    }

    fn user_get(&self, to: &mut Streams<'_>, _: &str, response: &AuthUserGetResponse) -> Outcome {
        print_name_list(to, response.header.as_ref(), "roles", &response.roles)
    }

    fn user_list(&self, to: &mut Streams<'_>, response: &AuthUserListResponse) -> Outcome {
        print_name_list(to, response.header.as_ref(), "users", &response.users)
    }

    fn role_get(&self, to: &mut Streams<'_>, _: &str, response: &AuthRoleGetResponse) -> Outcome {
        let text = Object::new()
            .optional_field("header", format_header(response.header.as_ref()))
            .list_field("perm", response.perm.iter().map(format_permission));
        print_line(to, &text.finish())
    }

    fn role_list(&self, to: &mut Streams<'_>, response: &AuthRoleListResponse) -> Outcome {
        print_name_list(to, response.header.as_ref(), "roles", &response.roles)
    }

    fn endpoint_health(&self, to: &mut Streams<'_>, endpoints: &[EndpointHealth]) -> Outcome {
        print_array_or_null(to, endpoints, |endpoint| {
            Object::new()
                .raw_field("endpoint", &encode_string(&endpoint.endpoint))
                .raw_field("health", &endpoint.is_healthy.to_string())
                .raw_field("took", &encode_string(&endpoint.took))
                .string_field("error", &endpoint.error)
                .finish()
        })
    }

    fn endpoint_status(&self, to: &mut Streams<'_>, endpoints: &[EndpointStatus]) -> Outcome {
        print_array_or_null(to, endpoints, |endpoint| {
            Object::new()
                .raw_field("Endpoint", &encode_string(&endpoint.endpoint))
                .raw_field("Status", &format_status(&endpoint.status))
                .finish()
        })
    }

    fn autopilot_status(&self, to: &mut Streams<'_>, status: &Status) -> Outcome {
        let text = serde_json::to_string(status).map_err(|error| {
            Failure::error(format!("cannot encode the output as JSON: {error}"))
        })?;
        print_line(to, &text)
    }

    fn snapshot_status(&self, to: &mut Streams<'_>, status: &SnapshotStatus) -> Outcome {
        let text = Object::new()
            .raw_field("hash", &status.hash.to_string())
            .raw_field("revision", &status.revision.to_string())
            .raw_field("totalKey", &status.keys.to_string())
            .raw_field("totalSize", &status.size.to_string())
            .raw_field("version", &encode_string(&status.version));
        print_line(to, &text.finish())
    }

    fn endpoint_hashkv(&self, to: &mut Streams<'_>, endpoints: &[EndpointHashKv]) -> Outcome {
        print_array_or_null(to, endpoints, |endpoint| {
            Object::new()
                .raw_field("Endpoint", &encode_string(&endpoint.endpoint))
                .raw_field("HashKV", &format_hashkv(&endpoint.hash))
                .finish()
        })
    }
}

fn format_permission(permission: &Permission) -> String {
    Object::new()
        .int_field("permType", permission.perm_type.into())
        .bytes_field("key", &permission.key)
        .bytes_field("range_end", &permission.range_end)
        .finish()
}

fn format_alarm(alarm: &AlarmMember) -> String {
    Object::new()
        .uint_field("memberID", alarm.member_id)
        .int_field("alarm", alarm.alarm.into())
        .finish()
}

fn print_line(to: &mut Streams<'_>, text: &str) -> Outcome {
    writeln!(to.out, "{text}")?;
    Ok(())
}

fn print_name_list(
    to: &mut Streams<'_>,
    response_header: Option<&ResponseHeader>,
    name: &str,
    names: &[String],
) -> Outcome {
    let text = Object::new()
        .optional_field("header", format_header(response_header))
        .list_field(name, names.iter().map(|name| encode_string(name)));
    print_line(to, &text.finish())
}

/// Prints a list, or `null` if it is empty, as Go does for a nil slice.
fn print_array_or_null<T>(
    to: &mut Streams<'_>,
    items: &[T],
    to_json: impl Fn(&T) -> String,
) -> Outcome {
    let text =
        if items.is_empty() { "null".to_owned() } else { encode_array(items.iter().map(to_json)) };
    print_line(to, &text)
}

fn format_header(header: Option<&ResponseHeader>) -> Option<String> {
    header.map(|header| {
        Object::new()
            .uint_field("cluster_id", header.cluster_id)
            .uint_field("member_id", header.member_id)
            .int_field("revision", header.revision)
            .uint_field("raft_term", header.raft_term)
            .finish()
    })
}

/// Starts a JSON object with the header's fields at its top level, as Go encodes an embedded struct.
fn object_with_inlined_header(header: Option<&ResponseHeader>) -> Object {
    let header = header.copied().unwrap_or_default();
    Object::new()
        .uint_field("cluster_id", header.cluster_id)
        .uint_field("member_id", header.member_id)
        .int_field("revision", header.revision)
        .uint_field("raft_term", header.raft_term)
}

fn format_hex_header(header: &ResponseHeader) -> String {
    Object::new()
        .raw_field("cluster_id", &format!("\"{:x}\"", header.cluster_id))
        .raw_field("member_id", &format!("\"{:x}\"", header.member_id))
        .int_field("revision", header.revision)
        .uint_field("raft_term", header.raft_term)
        .finish()
}

fn format_member(member: &Member, hex: bool) -> String {
    let object = if hex {
        Object::new().raw_field("ID", &format!("\"{:x}\"", member.id))
    } else {
        Object::new().uint_field("ID", member.id)
    };
    object
        .string_field("name", &member.name)
        .list_field("peerURLs", member.peer_ur_ls.iter().map(|url| encode_string(url)))
        .list_field("clientURLs", member.client_ur_ls.iter().map(|url| encode_string(url)))
        .bool_field("isLearner", member.is_learner)
        .finish()
}

fn format_key_value(kv: &KeyValue) -> String {
    Object::new()
        .bytes_field("key", &kv.key)
        .int_field("create_revision", kv.create_revision)
        .int_field("mod_revision", kv.mod_revision)
        .int_field("version", kv.version)
        .bytes_field("value", &kv.value)
        .int_field("lease", kv.lease)
        .finish()
}

fn format_event(event: &Event) -> String {
    Object::new()
        .int_field("type", event.r#type.into())
        .optional_field("kv", event.kv.as_ref().map(format_key_value))
        .optional_field("prev_kv", event.prev_kv.as_ref().map(format_key_value))
        .finish()
}

fn format_put(response: &PutResponse) -> String {
    Object::new()
        .optional_field("header", format_header(response.header.as_ref()))
        .optional_field("prev_kv", response.prev_kv.as_ref().map(format_key_value))
        .finish()
}

fn format_get(response: &RangeResponse) -> Result<String, Failure> {
    let kvs = decode_key_values(response)?;
    Ok(Object::new()
        .optional_field("header", format_header(response.header.as_ref()))
        .list_field("kvs", kvs.iter().map(format_key_value))
        .bool_field("more", response.more)
        .int_field("count", response.count)
        .finish())
}

fn format_del(response: &DeleteRangeResponse) -> String {
    Object::new()
        .optional_field("header", format_header(response.header.as_ref()))
        .int_field("deleted", response.deleted)
        .list_field("prev_kvs", response.prev_kvs.iter().map(format_key_value))
        .finish()
}

fn format_txn(response: &TxnResponse) -> Result<String, Failure> {
    let responses =
        response.responses.iter().map(format_response_op).collect::<Result<Vec<_>, _>>()?;
    Ok(Object::new()
        .optional_field("header", format_header(response.header.as_ref()))
        .bool_field("succeeded", response.succeeded)
        .list_field("responses", responses)
        .finish())
}

/// Formats the response to one operation of a transaction. As in etcdctl, it is wrapped in an extra
/// `Response` object.
fn format_response_op(op: &ResponseOp) -> Result<String, Failure> {
    let object = Object::new();
    let inner = match &op.response {
        Some(Response::ResponseRange(response)) => {
            object.raw_field("response_range", &format_get(response)?)
        }
        Some(Response::ResponsePut(response)) => {
            object.raw_field("response_put", &format_put(response))
        }
        Some(Response::ResponseDeleteRange(response)) => {
            object.raw_field("response_delete_range", &format_del(response))
        }
        Some(Response::ResponseTxn(response)) => {
            object.raw_field("response_txn", &format_txn(response)?)
        }
        None => object,
    };
    Ok(Object::new().raw_field("Response", &inner.finish()).finish())
}

fn format_status(status: &StatusResponse) -> String {
    let downgrade = status.downgrade_info.as_ref().map(|info| {
        Object::new()
            .bool_field("enabled", info.enabled)
            .string_field("targetVersion", &info.target_version)
            .finish()
    });
    Object::new()
        .optional_field("header", format_header(status.header.as_ref()))
        .string_field("version", &status.version)
        .int_field("dbSize", status.db_size)
        .uint_field("leader", status.leader)
        .uint_field("raftIndex", status.raft_index)
        .uint_field("raftTerm", status.raft_term)
        .uint_field("raftAppliedIndex", status.raft_applied_index)
        .list_field("errors", status.errors.iter().map(|text| encode_string(text)))
        .int_field("dbSizeInUse", status.db_size_in_use)
        .bool_field("isLearner", status.is_learner)
        .string_field("storageVersion", &status.storage_version)
        .int_field("dbSizeQuota", status.db_size_quota)
        .optional_field("downgradeInfo", downgrade)
        .finish()
}

fn format_hashkv(hash: &HashKvResponse) -> String {
    Object::new()
        .optional_field("header", format_header(hash.header.as_ref()))
        .uint_field("hash", hash.hash.into())
        .int_field("compact_revision", hash.compact_revision)
        .int_field("hash_revision", hash.hash_revision)
        .finish()
}
