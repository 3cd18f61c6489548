//! Fetches a member's health conditions. etcd reports none, so they are derived from its status and
//! metrics.

use kvd_api::health::{Condition, ConditionsReport};
use kvd_client::pb::{Member, StatusResponse};
use kvd_client::{Client, Subject};
use kvd_health::{Figures, histograms};

use crate::commands::cluster::metrics::Metrics;
use crate::commands::cluster::roster::MemberContact;

/// The metric that holds the storage quota, for etcd versions whose status omits it.
pub(super) const STORAGE_QUOTA_METRIC: &str = "etcd_server_quota_backend_bytes";

/// Returns a member's health check results (conditions). If the member reports none, they are derived from
/// `status` and `metrics`.
pub(crate) async fn member_conditions(
    client: &Client,
    contact: &MemberContact,
    members: &[Member],
    status: &StatusResponse,
    metrics: &Metrics,
) -> Vec<Condition> {
    if let Some(conditions) = fetch_reported_conditions(client, contact).await {
        return conditions;
    }
    let alarms = client.alarm_list().await.ok();
    let mut status = status.clone();
    if status.db_size_quota == 0 {
        status.db_size_quota = metrics.sum(STORAGE_QUOTA_METRIC) as i64;
    }
    let figures = Figures {
        name: &contact.name(),
        status: &status,
        members,
        alarms: alarms.as_ref().map(|listed| &listed.alarms[..]),
        lagging_watchers: None,
        slow_reader: None,
    };
    let mut conditions = figures.conditions();
    let syncs = metrics.buckets("etcd_disk_wal_fsync_duration_seconds");
    conditions.push(histograms::disk_latency(figures.name, &syncs));
    if members.len() > 1 {
        let round_trips = metrics.buckets("etcd_network_peer_round_trip_time_seconds");
        conditions.push(histograms::network_latency(figures.name, &round_trips));
    }
    conditions
}

/// Returns the conditions that the member reports, or `None` if it reports none.
async fn fetch_reported_conditions(
    client: &Client,
    contact: &MemberContact,
) -> Option<Vec<Condition>> {
    if let Some(inspection) = &contact.inspection {
        return Some(inspection.conditions.clone()).filter(|it| !it.is_empty());
    }
    let client = client.only(contact.url.as_ref()?).ok()?;
    let report = client.report(Subject::Conditions).await.ok()?;
    serde_json::from_str::<ConditionsReport>(&report).ok().map(Vec::from)
}
