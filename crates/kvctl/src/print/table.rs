//! The `table` format, with ASCII borders. The simple format prints the same rows, separated by commas.

use kvd_autopilot::status::Status;
use kvd_base::go;
use kvd_client::pb::MemberListResponse;

use super::autopilot;
use super::{EndpointHashKv, EndpointHealth, EndpointStatus, Printer, SnapshotStatus, Streams};
use crate::failure::Outcome;

pub(super) struct TablePrinter;

impl Printer for TablePrinter {
    fn format_name(&self) -> &'static str {
        "table"
    }

    fn member_list(&self, to: &mut Streams<'_>, response: &MemberListResponse) -> Outcome {
        let header = ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
        print_table(to, &header, &member_rows(response))
    }

    fn endpoint_health(&self, to: &mut Streams<'_>, endpoints: &[EndpointHealth]) -> Outcome {
        let rows: Vec<Vec<String>> = endpoints
            .iter()
            .map(|endpoint| {
                vec![
                    endpoint.endpoint.clone(),
                    endpoint.is_healthy.to_string(),
                    endpoint.took.clone(),
                    endpoint.error.clone(),
                ]
            })
            .collect();
        print_table(to, &["ENDPOINT", "HEALTH", "TOOK", "ERROR"], &rows)
    }

    fn endpoint_status(&self, to: &mut Streams<'_>, endpoints: &[EndpointStatus]) -> Outcome {
        let header = [
            "ENDPOINT",
            "ID",
            "VERSION",
            "STORAGE VERSION",
            "DB SIZE",
            "IN USE",
            "PERCENTAGE NOT IN USE",
            "QUOTA",
            "IS LEADER",
            "IS LEARNER",
            "RAFT TERM",
            "RAFT INDEX",
            "RAFT APPLIED INDEX",
            "ERRORS",
            "DOWNGRADE TARGET VERSION",
            "DOWNGRADE ENABLED",
        ];
        print_table(to, &header, &endpoint_status_rows(endpoints))
    }

    fn autopilot_status(&self, to: &mut Streams<'_>, status: &Status) -> Outcome {
        autopilot::print_summary(to, status)?;
        if status.members.is_empty() {
            Ok(())
        } else {
            print_table(to, &autopilot::MEMBER_TABLE_HEADER, &autopilot::member_rows(status))
        }
    }

    fn snapshot_status(&self, to: &mut Streams<'_>, status: &SnapshotStatus) -> Outcome {
        let header = ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
        print_table(to, &header, &[snapshot_status_row(status)])
    }

    fn endpoint_hashkv(&self, to: &mut Streams<'_>, endpoints: &[EndpointHashKv]) -> Outcome {
        print_table(to, &["ENDPOINT", "HASH", "HASH REVISION"], &hashkv_rows(endpoints))
    }
}

pub(super) fn snapshot_status_row(status: &SnapshotStatus) -> Vec<String> {
    vec![
        format!("{:x}", status.hash),
        status.revision.to_string(),
        status.keys.to_string(),
        go::size(status.size),
        status.version.clone(),
    ]
}

pub(super) fn member_rows(response: &MemberListResponse) -> Vec<Vec<String>> {
    response
        .members
        .iter()
        .map(|member| {
            let status = if member.name.is_empty() { "unstarted" } else { "started" };
            vec![
                format!("{:x}", member.id),
                status.to_owned(),
                member.name.clone(),
                member.peer_ur_ls.join(","),
                member.client_ur_ls.join(","),
                member.is_learner.to_string(),
            ]
        })
        .collect()
}

pub(super) fn endpoint_status_rows(endpoints: &[EndpointStatus]) -> Vec<Vec<String>> {
    endpoints
        .iter()
        .map(|endpoint| {
            let status = &endpoint.status;
            let member_id = status.header.as_ref().map_or(0, |header| header.member_id);
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            vec![
                endpoint.endpoint.clone(),
                format!("{member_id:x}"),
                status.version.clone(),
                status.storage_version.clone(),
                format_byte_size(status.db_size),
                format_byte_size(status.db_size_in_use),
                format!("{}%", percentage_not_in_use(status.db_size, status.db_size_in_use)),
                format_byte_size(status.db_size_quota),
                (status.leader == member_id).to_string(),
                status.is_learner.to_string(),
                status.raft_term.to_string(),
                status.raft_index.to_string(),
                status.raft_applied_index.to_string(),
                status.errors.join(", "),
                downgrade.target_version,
                downgrade.enabled.to_string(),
            ]
        })
        .collect()
}

pub(super) fn hashkv_rows(endpoints: &[EndpointHashKv]) -> Vec<Vec<String>> {
    endpoints
        .iter()
        .map(|endpoint| {
            vec![
                endpoint.endpoint.clone(),
                endpoint.hash.hash.to_string(),
                endpoint.hash.hash_revision.to_string(),
            ]
        })
        .collect()
}

/// Returns the percentage of the database size that is unused, or 0 if the size is 0.
fn percentage_not_in_use(size: i64, in_use: i64) -> i64 {
    in_use.saturating_mul(100).checked_div(size).map_or(0, |used| 100 - used)
}

/// Formats a size. As in etcdctl, a negative value wraps around to a huge one.
fn format_byte_size(bytes: i64) -> String {
    go::size(bytes as u64)
}

fn print_table(to: &mut Streams<'_>, header: &[&str], rows: &[Vec<String>]) -> Outcome {
    write!(to.out, "{}", go::table(header, rows))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unused_share_of_an_empty_store_is_nothing() {
        assert_eq!(percentage_not_in_use(20_480, 16_384), 20);
        assert_eq!(percentage_not_in_use(0, 0), 0);
    }
}
