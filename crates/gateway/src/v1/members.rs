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
//! A member that receives the store, because it is new or was away for long, has `received_percent`.
//! A member that does not answer has `silent_seconds`, unless it has not answered since this one started.
//! `conditions` are those of `/v1/conditions`; members of older versions have none.
//! Every member reports all alarms, but an alarm is listed only with the member that raised it.
//! With `?findings`, the answer also has the `findings` of `kvctl doctor`.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use http::Method;
use kvd_api::pb::etcdserverpb::StatusRequest;
use kvd_api::standing::Standing;
use kvd_base::ids::MemberId;
use serde_json::{Value, json};
use tonic::Code;

use super::context::V1;
use super::findings;
use crate::error::{self, Error, Result, uncached_json};

/// The RPC whose permission a caller needs.
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

pub(super) async fn members(State(v1): State<Arc<V1>>, request: Request) -> Response {
    if request.method() != Method::GET {
        return error::only_get();
    }
    match standings(&v1, request).await {
        Ok(body) => uncached_json(&body),
        Err(error) => error.into_response(),
    }
}

/// Answers `/v1/history`. A caller who may not see the members gets only what `/metrics` would have told it.
pub(super) async fn history(State(v1): State<Arc<V1>>, request: Request) -> Response {
    if request.method() != Method::GET {
        return error::only_get();
    }
    let (head, _) = request.into_parts();
    let members = match v1.authorize(&head, STATUS, &StatusRequest {}).await {
        Ok(()) => v1.member.histories().await,
        Err(_) => Ok(vec![json!({ "history": v1.member.history() })]),
    };
    match members {
        Ok(members) => uncached_json(&json!({ "members": members })),
        Err(message) => unavailable(message).into_response(),
    }
}

fn unavailable(message: String) -> Error {
    let code = Code::Unavailable;
    Error::Rpc { code, message }
}

async fn standings(v1: &V1, request: Request) -> Result<Value> {
    let (head, _) = request.into_parts();
    v1.authorize(&head, STATUS, &StatusRequest {}).await?;
    let standings = v1.member.standings().await.map_err(unavailable)?;
    let mut body = json!({
        "cluster_id": id(v1.member.cluster_id()),
        "member_id": id(v1.member.id().0),
        "leader_id": id(v1.member.leader().unwrap_or(MemberId::NONE).0),
        "alarms": alarms(&standings),
        "members": list(v1, &standings),
    });
    let mut parameters = head.uri.query().unwrap_or_default().split('&');
    if parameters.any(|it| matches!(it, "findings" | "findings=true")) {
        body["findings"] = findings::list(v1, &head, &standings).await;
    }
    Ok(body)
}

fn id(id: u64) -> String {
    format!("{id:x}")
}

fn list(v1: &V1, standings: &[Standing]) -> Vec<Value> {
    let answers =
        standings.iter().filter_map(|standing| standing.answer.as_ref().ok()?.status.as_ref());
    let committed = answers.map(|status| status.raft_index).max();
    let committed = committed.unwrap_or(0);
    standings
        .iter()
        .map(|standing| {
            let mut member = one(standing, committed);
            if let (Err(_), Some(silence)) =
                (&standing.answer, v1.member.silence(MemberId(standing.member.id)))
            {
                member["silent_seconds"] = json!(silence.as_secs());
            }
            if standing.lacks_vote && !standing.member.is_learner {
                member["lacks_vote"] = json!(true);
            }
            member
        })
        .collect()
}

/// An alarm in the text format of the errors in `Maintenance.Status`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Alarm<'a> {
    member: u64,
    kind: &'a str,
}

impl Alarm<'_> {
    /// Parses `memberID:1 alarm:NOSPACE`. The text leaves out a member ID of 0.
    fn parse(text: &str) -> Option<Alarm<'_>> {
        let (member, kind) = text.split_once("alarm:")?;
        let member = match member.trim_end() {
            "" => 0,
            text => text.strip_prefix("memberID:")?.parse().ok()?,
        };
        Some(Alarm { member, kind })
    }
}

/// Lists the alarms that any member reports, each once.
fn alarms(standings: &[Standing]) -> Vec<Value> {
    let answers =
        standings.iter().filter_map(|standing| standing.answer.as_ref().ok()?.status.as_ref());
    let alarms: BTreeSet<Alarm<'_>> =
        answers.flat_map(|status| &status.errors).filter_map(|text| Alarm::parse(text)).collect();
    alarms
        .iter()
        .map(|alarm| json!({ "member_id": id(alarm.member), "alarm": alarm.kind }))
        .collect()
}

/// Describes one member. `committed` is the highest index that any member knows to be committed.
fn one(standing: &Standing, committed: u64) -> Value {
    let member = &standing.member;
    let answer = match &standing.answer {
        Ok(answer) => answer,
        Err(problem) => {
            return json!({
                "id": id(member.id),
                "name": member.name,
                "role": if member.is_learner { "learner" } else { "unknown" },
                "healthy": false,
                "problems": [problem],
            });
        }
    };
    let status = answer.status.clone().unwrap_or_default();
    let problems: Vec<String> = status
        .errors
        .iter()
        .filter_map(|text| match Alarm::parse(text) {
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
    let mut one = json!({
        "id": id(member.id),
        "name": member.name,
        "role": role,
        "healthy": problems.is_empty(),
        "problems": problems,
        "version": status.version,
        "kvd_version": answer.kvd_version,
        "revision": revision,
        "db_size": status.db_size,
        "db_size_in_use": status.db_size_in_use,
        "db_size_quota": status.db_size_quota,
        "raft_term": status.raft_term,
        "raft_index": status.raft_index,
        "raft_applied_index": status.raft_applied_index,
        "lag": committed.saturating_sub(status.raft_applied_index),
    });
    if !answer.conditions.is_empty() {
        let conditions = answer.conditions.iter();
        one["conditions"] =
            conditions.map(|it| Value::from_iter(it.fields_with_runbook())).collect();
    }
    if let Some(percent) = answer.received_percent {
        one["received_percent"] = json!(percent);
    }
    one
}
