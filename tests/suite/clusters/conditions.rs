//! The list of health conditions is the same on the member's page, in its metrics and in `kvctl doctor`.

use anyhow::{Context, Result, ensure};
use kvd_client::pb::{AlarmMember, AlarmType};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::member::Member;
use serde_json::Value;

use super::follow::client;

/// Returns a condition of `/v1/conditions`, after checking that the metrics agree.
fn condition(member: &Member, name: &str) -> Result<Value> {
    let page = http::get(&member.client_address(), "/v1/conditions")?.json()?;
    let mut conditions = page["conditions"].as_array().context("a list")?.iter();
    let condition = conditions
        .find(|it| it["name"] == name)
        .with_context(|| format!("{name} in {page}"))?;
    for state in ["good", "bad", "unknown"] {
        let gauge = member.metric(&format!(
            "kvd_health_condition{{condition=\"{name}\",state=\"{state}\"}}"
        ))?;
        ensure!(
            (gauge == 1.0) == (condition["state"] == state),
            "{state}: {condition}"
        );
    }
    Ok(condition.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn page_metrics_and_doctor_show_one_list() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    for name in ["leader", "alarms", "quota", "disk_space", "backup_task"] {
        ensure!(condition(member, name)?["state"] == "good", "{name}");
    }
    ensure!(condition(member, "disk_latency")?["state"] == "unknown");

    let alarm = AlarmMember {
        member_id: member.status().await?.header.context("a header")?.member_id,
        alarm: AlarmType::Nospace.into(),
    };
    client(&cluster)?.alarm_raise(&alarm).await?;
    let alarms = condition(member, "alarms")?;
    ensure!(alarms["state"] == "bad", "{alarms}");
    let members = http::get(&member.client_address(), "/v1/members")?.json()?;
    let listed = members["members"][0]["conditions"]
        .as_array()
        .context("conditions")?;
    ensure!(listed.contains(&alarms), "{members}");
    let doctor = member.kvctl(&["doctor", "--all"])?;
    let text = String::from_utf8(doctor.stdout)?;
    for expected in [
        alarms["cause"].as_str(),
        alarms["remedy"].as_str(),
        alarms["runbook"].as_str(),
        Some("Runbook: docs/runbooks.md#alarms\n"),
        Some("m0  unknown  disk_latency"),
    ] {
        ensure!(text.contains(expected.context("a text")?), "{text}");
    }
    ensure!(!doctor.status.success());
    Ok(())
}
