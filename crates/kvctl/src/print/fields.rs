//! `fields`: lines of the form `"Name" : value`.

use kvd_base::go::quote::quote;
use kvd_client::pb::response_op::Response;
use kvd_client::pb::{
    AlarmResponse, AuthRoleGetResponse, AuthRoleListResponse, DeleteRangeResponse,
    LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse,
    LeaseTimeToLiveResponse, MemberListResponse, PutResponse, ResponseHeader, TxnResponse,
};
use kvd_client::{KeyValue, RangeResponse};

use super::simple::alarm_name;
use super::{
    Confirmation, EndpointHashKv, EndpointHealth, EndpointStatus, Printer, SnapshotStatus, Streams,
    WatchOutput, decode_key_values,
};
use crate::failure::Outcome;

pub(super) struct FieldsPrinter {
    pub(super) hex: bool,
}

impl FieldsPrinter {
    fn print_header(&self, to: &mut Streams<'_>, header: Option<&ResponseHeader>) -> Outcome {
        let header = header.copied().unwrap_or_default();
        self.print_id(to, "ClusterID", header.cluster_id)?;
        self.print_id(to, "MemberID", header.member_id)?;
        if header.revision > 0 {
            writeln!(to.out, "\"Revision\" : {}", header.revision)?;
        }
        writeln!(to.out, "\"RaftTerm\" : {}", header.raft_term)?;
        Ok(())
    }

    fn print_id(&self, to: &mut Streams<'_>, name: &str, id: u64) -> Outcome {
        if self.hex {
            writeln!(to.out, "\"{name}\" : {id:x}")?;
        } else {
            writeln!(to.out, "\"{name}\" : {id}")?;
        }
        Ok(())
    }

    fn print_lease_id(&self, to: &mut Streams<'_>, id: i64) -> Outcome {
        if self.hex {
            writeln!(to.out, "\"ID\" : {id:016x}")?;
        } else {
            writeln!(to.out, "\"ID\" : {id}")?;
        }
        Ok(())
    }

    fn print_key_value(&self, to: &mut Streams<'_>, prefix: &str, kv: &KeyValue) -> Outcome {
        writeln!(to.out, "\"{prefix}Key\" : {}", quote(&kv.key))?;
        writeln!(to.out, "\"{prefix}CreateRevision\" : {}", kv.create_revision)?;
        writeln!(to.out, "\"{prefix}ModRevision\" : {}", kv.mod_revision)?;
        writeln!(to.out, "\"{prefix}Version\" : {}", kv.version)?;
        writeln!(to.out, "\"{prefix}Value\" : {}", quote(&kv.value))?;
        if self.hex {
            writeln!(to.out, "\"{prefix}Lease\" : {:016x}", kv.lease)?;
        } else {
            writeln!(to.out, "\"{prefix}Lease\" : {}", kv.lease)?;
        }
        Ok(())
    }

    fn print_endpoint_status(&self, to: &mut Streams<'_>, endpoint: &EndpointStatus) -> Outcome {
        let status = &endpoint.status;
        self.print_header(to, status.header.as_ref())?;
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        for (name, value) in [
            ("Version", quote(status.version.as_bytes())),
            ("StorageVersion", quote(status.storage_version.as_bytes())),
            ("DBSize", status.db_size.to_string()),
            ("DBSizeInUse", status.db_size_in_use.to_string()),
            ("DBSizeQuota", status.db_size_quota.to_string()),
            ("Leader", status.leader.to_string()),
            ("IsLearner", status.is_learner.to_string()),
            ("RaftIndex", status.raft_index.to_string()),
            ("RaftAppliedIndex", status.raft_applied_index.to_string()),
            ("Errors", format!("[{}]", status.errors.join(" "))),
            ("Endpoint", quote(endpoint.endpoint.as_bytes())),
            ("DowngradeTargetVersion", quote(downgrade.target_version.as_bytes())),
            ("DowngradeEnabled", downgrade.enabled.to_string()),
        ] {
            writeln!(to.out, "\"{name}\" : {value}")?;
        }
        writeln!(to.out)?;
        Ok(())
    }
}

impl Printer for FieldsPrinter {
    fn format_name(&self) -> &'static str {
        "fields"
    }

    fn put(&self, to: &mut Streams<'_>, response: &PutResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        response.prev_kv.iter().try_for_each(|kv| self.print_key_value(to, "Prev", kv))
    }

    fn get(&self, to: &mut Streams<'_>, response: &RangeResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        decode_key_values(response)?.iter().try_for_each(|kv| self.print_key_value(to, "", kv))?;
        writeln!(to.out, "\"More\" : {}", response.more)?;
        writeln!(to.out, "\"Count\" : {}", response.count)?;
        Ok(())
    }

    fn del(&self, to: &mut Streams<'_>, response: &DeleteRangeResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        writeln!(to.out, "\"Deleted\" : {}", response.deleted)?;
        response.prev_kvs.iter().try_for_each(|kv| self.print_key_value(to, "Prev", kv))
    }

    fn txn(&self, to: &mut Streams<'_>, response: &TxnResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        writeln!(to.out, "\"Succeeded\" : {}", response.succeeded)?;
        for op in &response.responses {
            match &op.response {
                Some(Response::ResponseDeleteRange(del)) => self.del(to, del)?,
                Some(Response::ResponsePut(put)) => self.put(to, put)?,
                Some(Response::ResponseRange(get)) => self.get(to, get)?,
                other => {
                    let text = quote(format!("{other:?}").as_bytes());
                    writeln!(to.out, "\"Unknown\" : {text}")?;
                }
            }
        }
        Ok(())
    }

    fn watch(&self, to: &mut Streams<'_>, response: &WatchOutput) -> Outcome {
        self.print_header(to, Some(&response.header))?;
        for event in &response.events {
            writeln!(to.out, "\"Type\" : {}", event.r#type().as_str_name())?;
            event.prev_kv.iter().try_for_each(|kv| self.print_key_value(to, "Prev", kv))?;
            self.print_key_value(to, "", &event.kv.clone().unwrap_or_default())?;
        }
        Ok(())
    }

    fn alarm(&self, to: &mut Streams<'_>, response: &AlarmResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        for alarm in &response.alarms {
            self.print_id(to, "MemberID", alarm.member_id)?;
            writeln!(to.out, "\"AlarmType\" : {}", alarm_name(alarm.alarm))?;
            writeln!(to.out)?;
        }
        Ok(())
    }

    fn lease_grant(&self, to: &mut Streams<'_>, response: &LeaseGrantResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        self.print_lease_id(to, response.id)?;
        writeln!(to.out, "\"TTL\" : {}", response.ttl)?;
        Ok(())
    }

    fn lease_revoke(
        &self,
        to: &mut Streams<'_>,
        _: i64,
        response: &LeaseRevokeResponse,
    ) -> Outcome {
        self.print_header(to, response.header.as_ref())
    }

    fn lease_keep_alive(&self, to: &mut Streams<'_>, response: &LeaseKeepAliveResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        self.print_lease_id(to, response.id)?;
        writeln!(to.out, "\"TTL\" : {}", response.ttl)?;
        Ok(())
    }

    fn lease_time_to_live(
        &self,
        to: &mut Streams<'_>,
        response: &LeaseTimeToLiveResponse,
        _: bool,
    ) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        self.print_lease_id(to, response.id)?;
        writeln!(to.out, "\"TTL\" : {}", response.ttl)?;
        writeln!(to.out, "\"GrantedTTL\" : {}", response.granted_ttl)?;
        for key in &response.keys {
            writeln!(to.out, "\"Key\" : {}", quote(key))?;
        }
        Ok(())
    }

    fn lease_list(&self, to: &mut Streams<'_>, response: &LeaseLeasesResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        for lease in &response.leases {
            self.print_lease_id(to, lease.id)?;
        }
        Ok(())
    }

    fn confirmation(&self, to: &mut Streams<'_>, confirmation: &Confirmation) -> Outcome {
        if !confirmation.has_fields {
            return self.refuse_unsupported_format();
        }
        self.print_header(to, confirmation.header.as_ref())
    }

    fn member_list(&self, to: &mut Streams<'_>, response: &MemberListResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        for member in &response.members {
            self.print_id(to, "ID", member.id)?;
            writeln!(to.out, "\"Name\" : {}", quote(member.name.as_bytes()))?;
            for url in &member.peer_ur_ls {
                writeln!(to.out, "\"PeerURL\" : {}", quote(url.as_bytes()))?;
            }
            for url in &member.client_ur_ls {
                writeln!(to.out, "\"ClientURL\" : {}", quote(url.as_bytes()))?;
            }
            writeln!(to.out, "\"IsLearner\" : {}", member.is_learner)?;
            writeln!(to.out)?;
        }
        Ok(())
    }

    fn role_get(&self, to: &mut Streams<'_>, _: &str, response: &AuthRoleGetResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        for permission in &response.perm {
            let kind = permission.perm_type().as_str_name();
            // The two spaces after the colon are deliberate: they match etcdctl's output.
            writeln!(to.out, "\"PermType\" :  {kind}")?;
            writeln!(to.out, "\"Key\" : {}", quote(&permission.key))?;
            writeln!(to.out, "\"RangeEnd\" : {}", quote(&permission.range_end))?;
        }
        Ok(())
    }

    fn role_list(&self, to: &mut Streams<'_>, response: &AuthRoleListResponse) -> Outcome {
        self.print_header(to, response.header.as_ref())?;
        let roles: String =
            response.roles.iter().map(|role| format!(" {}", quote(role.as_bytes()))).collect();
        writeln!(to.out, "\"Roles\" :{roles}")?;
        Ok(())
    }

    fn endpoint_health(&self, to: &mut Streams<'_>, endpoints: &[EndpointHealth]) -> Outcome {
        for endpoint in endpoints {
            writeln!(to.out, "\"Endpoint\" : {}", quote(endpoint.endpoint.as_bytes()))?;
            writeln!(to.out, "\"Health\" : {}", endpoint.is_healthy)?;
            writeln!(to.out, "\"Took\" : {}", endpoint.took)?;
            writeln!(to.out, "\"Error\" : {}", endpoint.error)?;
            writeln!(to.out)?;
        }
        Ok(())
    }

    fn endpoint_status(&self, to: &mut Streams<'_>, endpoints: &[EndpointStatus]) -> Outcome {
        endpoints.iter().try_for_each(|endpoint| self.print_endpoint_status(to, endpoint))
    }

    fn snapshot_status(&self, to: &mut Streams<'_>, status: &SnapshotStatus) -> Outcome {
        writeln!(to.out, "\"Hash\" : {}", status.hash)?;
        writeln!(to.out, "\"Revision\" : {}", status.revision)?;
        writeln!(to.out, "\"Keys\" : {}", status.keys)?;
        writeln!(to.out, "\"Size\" : {}", status.size)?;
        writeln!(to.out, "\"Version\" : {}", status.version)?;
        Ok(())
    }

    fn endpoint_hashkv(&self, to: &mut Streams<'_>, endpoints: &[EndpointHashKv]) -> Outcome {
        for endpoint in endpoints {
            self.print_header(to, endpoint.hash.header.as_ref())?;
            writeln!(to.out, "\"Endpoint\" : {}", quote(endpoint.endpoint.as_bytes()))?;
            writeln!(to.out, "\"Hash\" : {}", endpoint.hash.hash)?;
            writeln!(to.out, "\"HashRevision\" : {}", endpoint.hash.hash_revision)?;
            writeln!(to.out)?;
        }
        Ok(())
    }
}
