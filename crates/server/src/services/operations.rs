//! kvd's own Operations service: reports for operators, backups, upgrades and the cutover of a migration.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_api::busiest::{BusiestReport, NamedLoad};
use kvd_api::health::ConditionsReport;
use kvd_api::pb::kvdpb::{
    CheckFollowRequest, CheckFollowResponse, Report, ReportRequest, TakeOverRequest,
    TakeOverResponse, UpgradeStatus, ViewRequest,
};
use kvd_base::clock::unix_seconds;
use kvd_member::admission::budget::Purpose;
use kvd_member::cluster::protocol;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::off_thread::transcode;
use kvd_mvcc::Table;
use kvd_telemetry::busiest::LoadCounts;
use kvd_viewer::Viewer;
use serde_json::{Value, json};

use super::call::Call;
use super::responses::long::Payload;
use crate::error::Result;

/// Memory that the View RPC reserves per input byte, because each byte can become a node of the decoded tree.
const VIEW_MEMORY_FACTOR: u64 = 128;

/// Lists each revision whose time is known, as a line with the revision and its Unix time in seconds.
pub(crate) async fn times(call: Call, _: ReportRequest) -> Result<Payload<Report>> {
    let store = &call.member.store;
    let line = |(revision, seconds)| format!("{revision} {seconds}\n");
    let capacity =
        store.table_len(Table::Meta) * line((store.current_revision(), unix_seconds())).len();
    // The text is copied once more when the response is encoded.
    let bytes = 2 * capacity as u64;
    let client = call.client();
    let reservation =
        call.member.budget.reserve(client, Purpose::of_response(bytes), bytes).await?;
    let times = store.revision_times();
    transcode(client, bytes, move || {
        let mut text = String::with_capacity(capacity);
        text.extend(times.map(line));
        Ok(Payload::Whole(Report { text }, Some(reservation)))
    })
    .await
}

pub(crate) async fn busiest(call: Call, _: ReportRequest) -> Result<Report> {
    Ok(busiest_names(&call.member))
}

/// Reports the busiest prefixes, users and addresses. Prefixes are Base64, because they may contain any
/// bytes.
pub(crate) fn busiest_names(member: &MemberContext) -> Report {
    let busiest = member.busiest.report();
    report(&json!(BusiestReport {
        seconds: busiest.covered.as_secs_f64(),
        prefixes: loads(&busiest.prefixes, |name| STANDARD.encode(name)),
        users: loads(&busiest.users, |name| String::from_utf8_lossy(name).into_owned()),
        addresses: loads(&busiest.addresses, |name| String::from_utf8_lossy(name).into_owned()),
        expiring_clients: member.expiring_clients(),
        refusals: member.metrics.refused_clients.summary(std::time::Instant::now()),
    }))
}

pub(crate) async fn metrics(call: Call, _: ReportRequest) -> Result<Report> {
    let text = call.member.metrics_text();
    Ok(Report { text })
}

pub(crate) async fn conditions(call: Call, _: ReportRequest) -> Result<Report> {
    Ok(report(&json!(ConditionsReport::from(call.member.conditions()))))
}

pub(crate) async fn backup(call: Call, _: ReportRequest) -> Result<Report> {
    Ok(report(&call.features.backup.report().await?))
}

pub(crate) async fn backup_now(call: Call, request: ReportRequest) -> Result<Report> {
    call.features.backup.upload_now().await?;
    backup(call, request).await
}

pub(crate) async fn verify_backup(call: Call, request: ReportRequest) -> Result<Report> {
    call.features.backup.verify_now().await?;
    backup(call, request).await
}

pub(crate) async fn upgrade(call: Call, _: ReportRequest) -> Result<UpgradeStatus> {
    protocol::upgrade_status(&call.member).await
}

pub(crate) async fn finalize_upgrade(call: Call, request: ReportRequest) -> Result<UpgradeStatus> {
    protocol::finalize(&call.member).await?;
    upgrade(call, request).await
}

pub(crate) async fn follow(call: Call, _: ReportRequest) -> Result<Report> {
    Ok(report(&json!(kvd_migration::status(&call.features.migration).await?)))
}

pub(crate) async fn check_follow(
    call: Call,
    request: CheckFollowRequest,
) -> Result<CheckFollowResponse> {
    let conditions = kvd_migration::check(&call.features.migration, request.quiet_for_ms).await?;
    Ok(CheckFollowResponse { conditions })
}

/// Performs the cutover, and returns the last revision of the source cluster.
pub(crate) async fn take_over(call: Call, request: TakeOverRequest) -> Result<TakeOverResponse> {
    let revision = kvd_migration::take_over(Arc::clone(&call.features.migration), request).await?;
    Ok(TakeOverResponse { revision })
}

pub(crate) async fn give_back(call: Call, _: ReportRequest) -> Result<Report> {
    kvd_migration::give_back(&call.features.migration).await?;
    Ok(report(&json!({})))
}

pub(crate) async fn finish_follow(call: Call, _: ReportRequest) -> Result<Report> {
    kvd_migration::finish(&call.features.migration).await?;
    Ok(report(&json!({})))
}

/// Renders a stored Kubernetes object as YAML. The report's `object` is null if the value is not one.
pub(crate) async fn view(call: Call, request: ViewRequest) -> Result<Payload<Report>> {
    let client = call.client();
    let bytes = kvd_viewer::uncompressed_size(&request.value);
    let budget = &call.member.budget;
    let reservation = budget.reserve(client, Purpose::Decoded, bytes * VIEW_MEMORY_FACTOR).await?;
    transcode(client, bytes, move || {
        let viewer =
            Viewer { salt: request.salt, shows_secrets: request.show_secrets, ..Viewer::default() };
        let object = viewer.view(&request.value).map(
            |view| json!({ "yaml": view.yaml, "title": view.title, "is_secret": view.is_secret }),
        );
        Ok(Payload::Whole(report(&json!({ "object": object })), Some(reservation)))
    })
    .await
}

fn report(body: &Value) -> Report {
    Report { text: format!("{body}\n") }
}

fn loads(loads: &[(Vec<u8>, LoadCounts)], text: fn(&[u8]) -> String) -> Vec<NamedLoad> {
    loads
        .iter()
        .map(|(name, load)| NamedLoad {
            name: text(name),
            reads: load.reads,
            writes: load.writes,
            events: load.events,
            bytes: load.bytes,
            errors: load.errors,
            timed: load.timed,
            microseconds: load.microseconds,
        })
        .collect()
}
