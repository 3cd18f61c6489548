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
    WatchOutput, decode,
};
use crate::failure::{Failure, Outcome};
use crate::go_text::json::{Object, array, base64, string};

pub(super) struct Json {
    /// True to print IDs as hexadecimal strings. As in etcdctl, this affects only the member commands.
    pub(super) hex: bool,
}

impl Json {
    /// Formats the response of a `member` command as JSON. Only these responses print IDs in hexadecimal with
    /// `--hex`.
    fn format_members(
        &self,
        response_header: Option<&ResponseHeader>,
        added: Option<String>,
        members: &[Member],
    ) -> String {
        let members = members.iter().map(|one| format_member(one, self.hex));
        let text = Object::new();
        if self.hex {
            text.raw("header", &response_header.map_or("null".to_owned(), format_hex_header))
                .optional("member", added)
                .raw("members", &array(members))
        } else {
            text.optional("header", format_header(response_header))
                .optional("member", added)
                .list("members", members)
        }
        .finish()
    }
}

impl Printer for Json {
    fn name(&self) -> &'static str {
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
            events => array(events.iter().map(format_event)),
        };
        let text = Object::new()
            .raw("Header", &header)
            .raw("Events", &events)
            .raw("CompactRevision", &response.compact_revision.to_string())
            .raw("Canceled", &response.is_canceled.to_string())
            .raw("Created", "false")
            .raw("CancelReason", &string(&response.cancel_reason));
        print_line(to, &text.finish())
    }

    fn alarm(&self, to: &mut Streams<'_>, response: &AlarmResponse) -> Outcome {
        let text = Object::new()
            .optional("header", format_header(response.header.as_ref()))
            .list("alarms", response.alarms.iter().map(format_alarm));
        print_line(to, &text.finish())
    }

    fn lease_grant(&self, to: &mut Streams<'_>, response: &LeaseGrantResponse) -> Outcome {
        let text = object_with_header(response.header.as_ref())
            .raw("ID", &response.id.to_string())
            .raw("TTL", &response.ttl.to_string())
            .raw("Error", &string(&response.error));
        print_line(to, &text.finish())
    }

    fn lease_revoke(
        &self,
        to: &mut Streams<'_>,
        _: i64,
        response: &LeaseRevokeResponse,
    ) -> Outcome {
        let text = Object::new().optional("header", format_header(response.header.as_ref()));
        print_line(to, &text.finish())
    }

    fn lease_keep_alive(&self, to: &mut Streams<'_>, response: &LeaseKeepAliveResponse) -> Outcome {
        let text = object_with_header(response.header.as_ref())
            .raw("ID", &response.id.to_string())
            .raw("TTL", &response.ttl.to_string());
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
            array(response.keys.iter().map(|key| base64(key)))
        };
        let text = object_with_header(response.header.as_ref())
            .raw("id", &response.id.to_string())
            .raw("ttl", &response.ttl.to_string())
            .raw("granted-ttl", &response.granted_ttl.to_string())
            .raw("keys", &keys);
        print_line(to, &text.finish())
    }

    fn leases(&self, to: &mut Streams<'_>, response: &LeaseLeasesResponse) -> Outcome {
        let leases = response
            .leases
            .iter()
            .map(|lease| Object::new().raw("id", &lease.id.to_string()).finish());
        let text = object_with_header(response.header.as_ref()).raw("leases", &array(leases));
        print_line(to, &text.finish())
    }

    fn confirmation(&self, to: &mut Streams<'_>, done: &Confirmation) -> Outcome {
        let text = Object::new()
            .optional("header", format_header(done.header.as_ref()))
            .string("version", &done.version);
        print_line(to, &text.finish())
    }

    fn member_add(&self, to: &mut Streams<'_>, response: &MemberAddResponse) -> Outcome {
        let added = response.member.as_ref().map(|one| format_member(one, self.hex));
        let text = self.format_members(response.header.as_ref(), added, &response.members);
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
        let text = self.format_members(response.header.as_ref(), None, &response.members);
        print_line(to, &text)
    }

    fn auth_status(&self, to: &mut Streams<'_>, response: &AuthStatusResponse) -> Outcome {
        let text = Object::new()
            .optional("header", format_header(response.header.as_ref()))
            .bool("enabled", response.enabled)
            .uint("authRevision", response.auth_revision);
        print_line(to, &text.finish())
    }

    fn user_get(&self, to: &mut Streams<'_>, _: &str, response: &AuthUserGetResponse) -> Outcome {
        print_names(to, response.header.as_ref(), "roles", &response.roles)
    }

    fn user_list(&self, to: &mut Streams<'_>, response: &AuthUserListResponse) -> Outcome {
        print_names(to, response.header.as_ref(), "users", &response.users)
    }

    fn role_get(&self, to: &mut Streams<'_>, _: &str, response: &AuthRoleGetResponse) -> Outcome {
        let text = Object::new()
            .optional("header", format_header(response.header.as_ref()))
            .list("perm", response.perm.iter().map(format_permission));
        print_line(to, &text.finish())
    }

    fn role_list(&self, to: &mut Streams<'_>, response: &AuthRoleListResponse) -> Outcome {
        print_names(to, response.header.as_ref(), "roles", &response.roles)
    }

    fn endpoint_health(&self, to: &mut Streams<'_>, endpoints: &[EndpointHealth]) -> Outcome {
        print_list(to, endpoints, |endpoint| {
            Object::new()
                .raw("endpoint", &string(&endpoint.endpoint))
                .raw("health", &endpoint.is_healthy.to_string())
                .raw("took", &string(&endpoint.took))
                .string("error", &endpoint.error)
                .finish()
        })
    }

    fn endpoint_status(&self, to: &mut Streams<'_>, endpoints: &[EndpointStatus]) -> Outcome {
        print_list(to, endpoints, |endpoint| {
            Object::new()
                .raw("Endpoint", &string(&endpoint.endpoint))
                .raw("Status", &format_status(&endpoint.status))
                .finish()
        })
    }

    fn autopilot(&self, to: &mut Streams<'_>, status: &Status) -> Outcome {
        let text = serde_json::to_string(status).map_err(|error| {
            Failure::error(format!("cannot encode the output as JSON: {error}"))
        })?;
        print_line(to, &text)
    }

    fn snapshot_status(&self, to: &mut Streams<'_>, status: &SnapshotStatus) -> Outcome {
        let text = Object::new()
            .raw("hash", &status.hash.to_string())
            .raw("revision", &status.revision.to_string())
            .raw("totalKey", &status.keys.to_string())
            .raw("totalSize", &status.size.to_string())
            .raw("version", &string(&status.version));
        print_line(to, &text.finish())
    }

    fn endpoint_hashkv(&self, to: &mut Streams<'_>, endpoints: &[EndpointHashKv]) -> Outcome {
        print_list(to, endpoints, |endpoint| {
            Object::new()
                .raw("Endpoint", &string(&endpoint.endpoint))
                .raw("HashKV", &format_hashkv(&endpoint.hash))
                .finish()
        })
    }
}

fn format_permission(permission: &Permission) -> String {
    Object::new()
        .int("permType", permission.perm_type.into())
        .bytes("key", &permission.key)
        .bytes("range_end", &permission.range_end)
        .finish()
}

fn format_alarm(alarm: &AlarmMember) -> String {
    Object::new().uint("memberID", alarm.member_id).int("alarm", alarm.alarm.into()).finish()
}

fn print_line(to: &mut Streams<'_>, text: &str) -> Outcome {
    writeln!(to.out, "{text}")?;
    Ok(())
}

fn print_names(
    to: &mut Streams<'_>,
    response_header: Option<&ResponseHeader>,
    name: &str,
    names: &[String],
) -> Outcome {
    let text = Object::new()
        .optional("header", format_header(response_header))
        .list(name, names.iter().map(|name| string(name)));
    print_line(to, &text.finish())
}

/// Prints a list, or `null` if it is empty, as Go does for a nil slice.
fn print_list<T>(to: &mut Streams<'_>, all: &[T], each: impl Fn(&T) -> String) -> Outcome {
    let text = if all.is_empty() { "null".to_owned() } else { array(all.iter().map(each)) };
    print_line(to, &text)
}

fn format_header(header: Option<&ResponseHeader>) -> Option<String> {
    header.map(|header| {
        Object::new()
            .uint("cluster_id", header.cluster_id)
            .uint("member_id", header.member_id)
            .int("revision", header.revision)
            .uint("raft_term", header.raft_term)
            .finish()
    })
}

/// Starts a JSON object with the header's fields at its top level, as Go encodes an embedded struct.
fn object_with_header(header: Option<&ResponseHeader>) -> Object {
    let header = header.copied().unwrap_or_default();
    Object::new()
        .uint("cluster_id", header.cluster_id)
        .uint("member_id", header.member_id)
        .int("revision", header.revision)
        .uint("raft_term", header.raft_term)
}

fn format_hex_header(header: &ResponseHeader) -> String {
    Object::new()
        .raw("cluster_id", &format!("\"{:x}\"", header.cluster_id))
        .raw("member_id", &format!("\"{:x}\"", header.member_id))
        .int("revision", header.revision)
        .uint("raft_term", header.raft_term)
        .finish()
}

fn format_member(member: &Member, hex: bool) -> String {
    let object = if hex {
        Object::new().raw("ID", &format!("\"{:x}\"", member.id))
    } else {
        Object::new().uint("ID", member.id)
    };
    object
        .string("name", &member.name)
        .list("peerURLs", member.peer_ur_ls.iter().map(|url| string(url)))
        .list("clientURLs", member.client_ur_ls.iter().map(|url| string(url)))
        .bool("isLearner", member.is_learner)
        .finish()
}

fn format_pair(kv: &KeyValue) -> String {
    Object::new()
        .bytes("key", &kv.key)
        .int("create_revision", kv.create_revision)
        .int("mod_revision", kv.mod_revision)
        .int("version", kv.version)
        .bytes("value", &kv.value)
        .int("lease", kv.lease)
        .finish()
}

fn format_event(event: &Event) -> String {
    Object::new()
        .int("type", event.r#type.into())
        .optional("kv", event.kv.as_ref().map(format_pair))
        .optional("prev_kv", event.prev_kv.as_ref().map(format_pair))
        .finish()
}

fn format_put(response: &PutResponse) -> String {
    Object::new()
        .optional("header", format_header(response.header.as_ref()))
        .optional("prev_kv", response.prev_kv.as_ref().map(format_pair))
        .finish()
}

fn format_get(response: &RangeResponse) -> Result<String, Failure> {
    let kvs = decode(response)?;
    Ok(Object::new()
        .optional("header", format_header(response.header.as_ref()))
        .list("kvs", kvs.iter().map(format_pair))
        .bool("more", response.more)
        .int("count", response.count)
        .finish())
}

fn format_del(response: &DeleteRangeResponse) -> String {
    Object::new()
        .optional("header", format_header(response.header.as_ref()))
        .int("deleted", response.deleted)
        .list("prev_kvs", response.prev_kvs.iter().map(format_pair))
        .finish()
}

fn format_txn(response: &TxnResponse) -> Result<String, Failure> {
    let responses = response.responses.iter().map(format_op).collect::<Result<Vec<_>, _>>()?;
    Ok(Object::new()
        .optional("header", format_header(response.header.as_ref()))
        .bool("succeeded", response.succeeded)
        .list("responses", responses)
        .finish())
}

/// Formats the response to one operation of a transaction. As in etcdctl, it is wrapped in an extra
/// `Response` object.
fn format_op(op: &ResponseOp) -> Result<String, Failure> {
    let object = Object::new();
    let inner = match &op.response {
        Some(Response::ResponseRange(response)) => {
            object.raw("response_range", &format_get(response)?)
        }
        Some(Response::ResponsePut(response)) => object.raw("response_put", &format_put(response)),
        Some(Response::ResponseDeleteRange(response)) => {
            object.raw("response_delete_range", &format_del(response))
        }
        Some(Response::ResponseTxn(response)) => object.raw("response_txn", &format_txn(response)?),
        None => object,
    };
    Ok(Object::new().raw("Response", &inner.finish()).finish())
}

fn format_status(status: &StatusResponse) -> String {
    let downgrade = status.downgrade_info.as_ref().map(|info| {
        Object::new()
            .bool("enabled", info.enabled)
            .string("targetVersion", &info.target_version)
            .finish()
    });
    Object::new()
        .optional("header", format_header(status.header.as_ref()))
        .string("version", &status.version)
        .int("dbSize", status.db_size)
        .uint("leader", status.leader)
        .uint("raftIndex", status.raft_index)
        .uint("raftTerm", status.raft_term)
        .uint("raftAppliedIndex", status.raft_applied_index)
        .list("errors", status.errors.iter().map(|text| string(text)))
        .int("dbSizeInUse", status.db_size_in_use)
        .bool("isLearner", status.is_learner)
        .string("storageVersion", &status.storage_version)
        .int("dbSizeQuota", status.db_size_quota)
        .optional("downgradeInfo", downgrade)
        .finish()
}

fn format_hashkv(hash: &HashKvResponse) -> String {
    Object::new()
        .optional("header", format_header(hash.header.as_ref()))
        .uint("hash", hash.hash.into())
        .int("compact_revision", hash.compact_revision)
        .int("hash_revision", hash.hash_revision)
        .finish()
}
