//! `/v1/members`: the state of every member, as JSON.
//!
//! A web page reaches only the member that it came from, so this member asks the others.
//!
//! ```text
//! {"cluster_id":"ea3…","member_id":"8e9…","leader_id":"8e9…","alarms":[{"member_id":"91b…","alarm":"NOSPACE"}],"members":[
//!   {"id":"8e9…","name":"m0","role":"leader","healthy":true,"problems":[],"version":"3.7.4",
//!    "kvd_version":"0.1.0","revision":7,"db_size":73728,"db_size_in_use":24576,
//!    "db_size_quota":2147483648,"raft_term":2,"raft_index":9,"raft_applied_index":9,"lag":0},
//!   {"id":"91b…","name":"m1","role":"unknown","healthy":false,"problems":["cannot connect"]}]}
//! ```
//!
//! IDs are hexadecimal, as `etcdctl member list` prints them, because browsers cannot represent
//! 64-bit numbers. Sizes are in bytes. `lag` is the number of log entries that the member has not
//! applied, out of those that any member knows to be committed. `problems` are the member's own.
//! A member that is receiving a snapshot has `received_percent`.
//! A member that does not answer has `silent_seconds`, unless it has not answered since the serving member
//! started. `conditions` are those of `/v1/conditions`; members of older versions have none. Every member
//! reports all alarms, but an alarm is listed only with the member that raised it. With `?findings`, the
//! response also has the `findings` of `kvctl doctor`.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::Method;
use kvd_api::alarm::ReportedAlarm;
use kvd_api::member_status::PolledMember;
use kvd_api::pb::etcdserverpb::{StatusRequest, StatusResponse};
use kvd_base::ids::MemberId;
use serde_json::{Value, json};
use tonic::Code;

use super::context::V1;
use super::findings;
use crate::error::{self, Error, Result, uncached_json};
use crate::member::MemberError;
use crate::metadata;

/// A caller must be allowed to call this RPC in order to see the other members' state.
const STATUS_RPC: &str = "/etcdserverpb.Maintenance/Status";

pub(super) async fn members(State(v1): State<Arc<V1>>, request: Request) -> Response {
    if request.method() != Method::GET {
        return error::method_not_get();
    }
    match build_members_report(&v1, request).await {
        Ok(body) => uncached_json(&body),
        Err(error) => error.into_response(),
    }
}

/// Answers `/v1/history`. A caller without permission gets only this member's history, which `/metrics`
/// exposes anyway.
pub(super) async fn history(State(v1): State<Arc<V1>>, request: Request) -> Response {
    if request.method() != Method::GET {
        return error::method_not_get();
    }
    let (head, _) = request.into_parts();
    // Check the token first, because a refused RPC would count as a failed request in these very charts.
    let may_see_others = v1.member.accepts_token(&metadata::from_headers(&head.headers)).await
        && v1.authorize(&head, STATUS_RPC, &StatusRequest {}).await.is_ok();
    let histories = if may_see_others {
        v1.member.histories().await
    } else {
        Ok(vec![json!({ "history": v1.member.history() })])
    };
    match histories {
        Ok(histories) => uncached_json(&json!({ "members": histories })),
        Err(error) => unavailable_error(error).into_response(),
    }
}

fn unavailable_error(error: MemberError) -> Error {
    Error::Rpc { code: Code::Unavailable, message: error.to_string() }
}

async fn build_members_report(v1: &V1, request: Request) -> Result<Value> {
    let (head, _) = request.into_parts();
    v1.authorize(&head, STATUS_RPC, &StatusRequest {}).await?;
    let statuses = v1.member.member_statuses().await.map_err(unavailable_error)?;
    let mut body = json!({
        "cluster_id": hex_id(v1.member.cluster_id()),
        "member_id": hex_id(v1.member.id().0),
        "leader_id": hex_id(v1.member.leader().unwrap_or(MemberId::NONE).0),
        "alarms": alarms(&statuses),
        "members": describe_members(v1, &statuses),
    });
    let query = head.uri.query().unwrap_or_default();
    if query.split('&').any(|it| matches!(it, "findings" | "findings=true")) {
        body["findings"] = findings::list(v1, &head, &statuses).await;
    }
    Ok(body)
}

fn hex_id(id: u64) -> String {
    format!("{id:x}")
}

/// Returns the `Maintenance.Status` responses of the members that answered.
fn received_statuses(statuses: &[PolledMember]) -> impl Iterator<Item = &StatusResponse> {
    statuses.iter().filter_map(|it| it.answer.as_ref().ok()?.status.as_ref())
}

fn describe_members(v1: &V1, statuses: &[PolledMember]) -> Vec<Value> {
    let commit_index =
        received_statuses(statuses).map(|status| status.raft_index).max().unwrap_or(0);
    statuses
        .iter()
        .map(|member_status| {
            let mut member = describe_member(member_status, commit_index);
            if let (Err(_), Some(silence)) =
                (&member_status.answer, v1.member.silence(MemberId(member_status.member.id)))
            {
                member["silent_seconds"] = json!(silence.as_secs());
            }
            if member_status.lacks_vote && !member_status.member.is_learner {
                member["lacks_vote"] = json!(true);
            }
            member
        })
        .collect()
}

/// Lists the alarms that any member reports, each once.
fn alarms(statuses: &[PolledMember]) -> Vec<Value> {
    let alarms: BTreeSet<ReportedAlarm<'_>> = received_statuses(statuses)
        .flat_map(|status| &status.errors)
        .filter_map(|text| ReportedAlarm::parse(text))
        .collect();
    alarms
        .iter()
        .map(|alarm| json!({ "member_id": hex_id(alarm.member), "alarm": alarm.kind }))
        .collect()
}

/// Describes one member. `commit_index` is the highest index that any member knows to be committed.
fn describe_member(member_status: &PolledMember, commit_index: u64) -> Value {
    let member = &member_status.member;
    let reply = match &member_status.answer {
        Ok(reply) => reply,
        Err(problem) => {
            return json!({
                "id": hex_id(member.id),
                "name": member.name,
                "role": if member.is_learner { "learner" } else { "unknown" },
                "healthy": false,
                "problems": [problem],
            });
        }
    };
    let status = reply.status.clone().unwrap_or_default();
    let problems: Vec<String> = status
        .errors
        .iter()
        .filter_map(|text| match ReportedAlarm::parse(text) {
            Some(alarm) => (alarm.member == member.id).then(|| format!("alarm {}", alarm.kind)),
            None => Some(text.clone()),
        })
        .collect();
    let role = match status.leader {
        leader if leader == member.id => "leader",
        _ if status.is_learner => "learner",
        _ => "follower",
    };
    let revision = status.header.as_ref().map_or(0, |header| header.revision);
    let mut fields = json!({
        "id": hex_id(member.id),
        "name": member.name,
        "role": role,
        "healthy": problems.is_empty(),
        "problems": problems,
        "version": status.version,
        "kvd_version": reply.kvd_version,
        "revision": revision,
        "db_size": status.db_size,
        "db_size_in_use": status.db_size_in_use,
        "db_size_quota": status.db_size_quota,
        "raft_term": status.raft_term,
        "raft_index": status.raft_index,
        "raft_applied_index": status.raft_applied_index,
        "lag": commit_index.saturating_sub(status.raft_applied_index),
    });
    if !reply.conditions.is_empty() {
        fields["conditions"] =
            reply.conditions.iter().map(|it| Value::from_iter(it.fields_with_runbook())).collect();
    }
    if let Some(percent) = reply.received_percent {
        fields["received_percent"] = json!(percent);
    }
    fields
}
