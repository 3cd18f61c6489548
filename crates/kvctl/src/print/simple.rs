//! The `simple` format: human-readable text, with each key and each value on a separate line.

use kvd_autopilot::status::Status;
use kvd_base::go::quote::push_hex_escape;
use kvd_client::pb::response_op::Response;
use kvd_client::pb::{
    AlarmResponse, AlarmType, AuthRoleGetResponse, AuthRoleListResponse, AuthStatusResponse,
    AuthUserGetResponse, AuthUserListResponse, DeleteRangeResponse, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse, LeaseTimeToLiveResponse,
    MemberAddResponse, MemberListResponse, PutResponse, TxnResponse,
};
use kvd_client::{KeyValue, Permission, PermissionType, RangeResponse, prefix_end};

use super::{
    Confirmation, EndpointHashKv, EndpointHealth, EndpointStatus, Printer, SnapshotStatus, Streams,
    WatchOutput, autopilot, decode_key_values, table,
};
use crate::failure::Outcome;

pub(super) struct SimplePrinter {
    hex: bool,
    values_only: bool,
}

impl SimplePrinter {
    pub(super) fn new(hex: bool) -> Self {
        SimplePrinter { hex, values_only: false }
    }

    fn print_key_value(&self, to: &mut Streams<'_>, kv: &KeyValue) -> Outcome {
        if !self.values_only {
            self.print_line(to, &kv.key)?;
        }
        self.print_line(to, &kv.value)
    }

    fn print_line(&self, to: &mut Streams<'_>, bytes: &[u8]) -> Outcome {
        if self.hex {
            let mut text = String::with_capacity(4 * bytes.len());
            bytes.iter().for_each(|byte| push_hex_escape(&mut text, *byte));
            to.out.write_all(text.as_bytes())?;
        } else {
            to.out.write_all(bytes)?;
        }
        to.out.write_all(b"\n")?;
        Ok(())
    }
}

fn print_rows(to: &mut Streams<'_>, rows: Vec<Vec<String>>) -> Outcome {
    for row in rows {
        writeln!(to.out, "{}", row.join(", "))?;
    }
    Ok(())
}

fn print_lines(to: &mut Streams<'_>, names: &[String]) -> Outcome {
    for name in names {
        writeln!(to.out, "{name}")?;
    }
    Ok(())
}

fn print_permission(to: &mut Streams<'_>, permission: &Permission) -> Outcome {
    let Permission { key, range_end, .. } = permission;
    let is_open_ended = range_end[..] == b"\0"[..];
    let (left, middle, right) = match &range_end[..] {
        b"" => ("\t", "", ""),
        b"\0" => ("\t[", ", <open ended>", ""),
        _ => ("\t[", ", ", ")"),
    };
    to.out.write_all(left.as_bytes())?;
    to.out.write_all(key)?;
    to.out.write_all(middle.as_bytes())?;
    if !is_open_ended {
        to.out.write_all(range_end)?;
    }
    to.out.write_all(right.as_bytes())?;
    let is_prefix = !range_end.is_empty() && !key.is_empty() && prefix_end(key) == range_end;
    if is_prefix {
        to.out.write_all(b" (prefix ")?;
        to.out.write_all(key)?;
        to.out.write_all(b")")?;
    }
    to.out.write_all(b"\n")?;
    Ok(())
}

impl Printer for SimplePrinter {
    fn format_name(&self) -> &'static str {
        "simple"
    }

    fn try_enable_values_only(&mut self) -> bool {
        self.values_only = true;
        true
    }

    fn put(&self, to: &mut Streams<'_>, response: &PutResponse) -> Outcome {
        writeln!(to.out, "OK")?;
        response.prev_kv.iter().try_for_each(|kv| self.print_key_value(to, kv))
    }

    fn get(&self, to: &mut Streams<'_>, response: &RangeResponse) -> Outcome {
        decode_key_values(response)?.iter().try_for_each(|kv| self.print_key_value(to, kv))
    }

    fn del(&self, to: &mut Streams<'_>, response: &DeleteRangeResponse) -> Outcome {
        writeln!(to.out, "{}", response.deleted)?;
        response.prev_kvs.iter().try_for_each(|kv| self.print_key_value(to, kv))
    }

    fn txn(&self, to: &mut Streams<'_>, response: &TxnResponse) -> Outcome {
        writeln!(to.out, "{}", if response.succeeded { "SUCCESS" } else { "FAILURE" })?;
        for op in &response.responses {
            writeln!(to.out)?;
            match &op.response {
                Some(Response::ResponseDeleteRange(del)) => self.del(to, del)?,
                Some(Response::ResponsePut(put)) => self.put(to, put)?,
                Some(Response::ResponseRange(get)) => self.get(to, get)?,
                other => writeln!(to.out, "unexpected response {other:?}")?,
            }
        }
        Ok(())
    }

    fn watch(&self, to: &mut Streams<'_>, response: &WatchOutput) -> Outcome {
        for event in &response.events {
            writeln!(to.out, "{}", event.r#type().as_str_name())?;
            event.prev_kv.iter().try_for_each(|kv| self.print_key_value(to, kv))?;
            self.print_key_value(to, &event.kv.clone().unwrap_or_default())?;
        }
        Ok(())
    }

    fn alarm(&self, to: &mut Streams<'_>, response: &AlarmResponse) -> Outcome {
        for alarm in &response.alarms {
            // The text form of a protobuf message leaves zero fields out.
            let mut parts = Vec::new();
            if alarm.member_id != 0 {
                parts.push(format!("memberID:{}", alarm.member_id));
            }
            if alarm.alarm != 0 {
                parts.push(format!("alarm:{}", alarm_name(alarm.alarm)));
            }
            writeln!(to.out, "{}", parts.join(" "))?;
        }
        Ok(())
    }

    fn lease_grant(&self, to: &mut Streams<'_>, response: &LeaseGrantResponse) -> Outcome {
        let LeaseGrantResponse { id, ttl, .. } = response;
        writeln!(to.out, "lease {id:016x} granted with TTL({ttl}s)")?;
        Ok(())
    }

    fn lease_revoke(&self, to: &mut Streams<'_>, id: i64, _: &LeaseRevokeResponse) -> Outcome {
        writeln!(to.out, "lease {id:016x} revoked")?;
        Ok(())
    }

    fn lease_keep_alive(&self, to: &mut Streams<'_>, response: &LeaseKeepAliveResponse) -> Outcome {
        let LeaseKeepAliveResponse { id, ttl, .. } = response;
        writeln!(to.out, "lease {id:016x} keepalived with TTL({ttl})")?;
        Ok(())
    }

    fn lease_time_to_live(
        &self,
        to: &mut Streams<'_>,
        response: &LeaseTimeToLiveResponse,
        keys: bool,
    ) -> Outcome {
        let LeaseTimeToLiveResponse { id, ttl, granted_ttl, .. } = response;
        if *granted_ttl == 0 && *ttl == -1 {
            writeln!(to.out, "lease {id:016x} already expired")?;
            return Ok(());
        }
        write!(to.out, "lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)")?;
        if keys {
            to.out.write_all(b", attached keys([")?;
            to.out.write_all(&response.keys.join(&b' '))?;
            to.out.write_all(b"])")?;
        }
        to.out.write_all(b"\n")?;
        Ok(())
    }

    fn lease_list(&self, to: &mut Streams<'_>, response: &LeaseLeasesResponse) -> Outcome {
        writeln!(to.out, "found {} leases", response.leases.len())?;
        for lease in &response.leases {
            writeln!(to.out, "{:016x}", lease.id)?;
        }
        Ok(())
    }

    fn confirmation(&self, to: &mut Streams<'_>, confirmation: &Confirmation) -> Outcome {
        writeln!(to.out, "{}", confirmation.line)?;
        Ok(())
    }

    fn member_add(&self, to: &mut Streams<'_>, response: &MemberAddResponse) -> Outcome {
        let member = response.member.clone().unwrap_or_default();
        let role = if member.is_learner { " as learner" } else { "" };
        let cluster = response.header.map_or(0, |header| header.cluster_id);
        let id = member.id;
        writeln!(to.out, "Member {id:16x} added{role} to cluster {cluster:16x}")?;
        Ok(())
    }

    fn member_change(&self, to: &mut Streams<'_>, line: &str, _: &MemberListResponse) -> Outcome {
        writeln!(to.out, "{line}")?;
        Ok(())
    }

    fn member_list(&self, to: &mut Streams<'_>, response: &MemberListResponse) -> Outcome {
        print_rows(to, table::member_rows(response))
    }

    fn auth_status(&self, to: &mut Streams<'_>, response: &AuthStatusResponse) -> Outcome {
        writeln!(to.out, "Authentication Status: {}", response.enabled)?;
        writeln!(to.out, "AuthRevision: {}", response.auth_revision)?;
        Ok(())
    }

    fn user_get(
        &self,
        to: &mut Streams<'_>,
        name: &str,
        response: &AuthUserGetResponse,
    ) -> Outcome {
        writeln!(to.out, "User: {name}")?;
        let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
        writeln!(to.out, "Roles:{roles}")?;
        Ok(())
    }

    fn user_list(&self, to: &mut Streams<'_>, response: &AuthUserListResponse) -> Outcome {
        print_lines(to, &response.users)
    }

    fn role_get(
        &self,
        to: &mut Streams<'_>,
        name: &str,
        response: &AuthRoleGetResponse,
    ) -> Outcome {
        writeln!(to.out, "Role {name}")?;
        for (title, access) in
            [("KV Read:", PermissionType::Read), ("KV Write:", PermissionType::Write)]
        {
            writeln!(to.out, "{title}")?;
            if name == "root" && response.perm.is_empty() {
                writeln!(to.out, "\t[, <open ended>")?;
            }
            for permission in &response.perm {
                let kind = permission.perm_type();
                if kind == access || kind == PermissionType::Readwrite {
                    print_permission(to, permission)?;
                }
            }
        }
        Ok(())
    }

    fn role_list(&self, to: &mut Streams<'_>, response: &AuthRoleListResponse) -> Outcome {
        print_lines(to, &response.roles)
    }

    fn endpoint_health(&self, to: &mut Streams<'_>, endpoints: &[EndpointHealth]) -> Outcome {
        for EndpointHealth { endpoint, took, error, .. } in endpoints {
            if error.is_empty() {
                writeln!(
                    to.out,
                    "{endpoint} is healthy: successfully committed proposal: took = {took}"
                )?;
            } else {
                writeln!(to.err, "{endpoint} is unhealthy: failed to commit proposal: {error}")?;
            }
        }
        Ok(())
    }

    fn endpoint_status(&self, to: &mut Streams<'_>, endpoints: &[EndpointStatus]) -> Outcome {
        print_rows(to, table::endpoint_status_rows(endpoints))
    }

    fn autopilot_status(&self, to: &mut Streams<'_>, status: &Status) -> Outcome {
        autopilot::print_summary(to, status)?;
        print_rows(to, autopilot::member_rows(status))
    }

    fn snapshot_status(&self, to: &mut Streams<'_>, status: &SnapshotStatus) -> Outcome {
        print_rows(to, vec![table::snapshot_status_row(status)])
    }

    fn endpoint_hashkv(&self, to: &mut Streams<'_>, endpoints: &[EndpointHashKv]) -> Outcome {
        print_rows(to, table::hashkv_rows(endpoints))
    }
}

/// Returns the name of an alarm, or its number if it is unknown.
pub(super) fn alarm_name(alarm: i32) -> String {
    match AlarmType::try_from(alarm) {
        Ok(alarm) => alarm.as_str_name().to_owned(),
        Err(_) => alarm.to_string(),
    }
}
