//! Lists the findings of a cluster: one for each cause, and those that stop writes first.

use kvd_api::health::{Condition, State};

use crate::{ClusterView, differences, flood, quorum, quotas};

/// A problem and its remedy.
#[derive(Clone, Debug)]
pub struct Finding {
    /// Says what is wrong.
    pub problem: String,
    /// Says what to do, with commands that can be run as they are. It is complete without the manual.
    pub remedy: String,
    /// The section of the manual, if there is one.
    pub runbook: Option<String>,
}

impl Finding {
    /// Makes a finding without a runbook.
    pub fn new(problem: String, remedy: impl Into<String>) -> Finding {
        Finding {
            problem,
            remedy: remedy.into(),
            runbook: None,
        }
    }

    /// Adds another symptom of the same cause, unless it is there.
    pub(crate) fn add_symptom(&mut self, symptom: &str) {
        if !self.problem.contains(symptom) {
            self.problem = format!("{}; {symptom}", self.problem);
        }
    }
}

/// The result of [`judge`].
#[derive(Debug, Default)]
pub struct Judgement {
    /// The problems. A healthy cluster has none.
    pub findings: Vec<Finding>,
    /// Facts that may be of use, but need no action.
    pub notes: Vec<String>,
}

/// Judges a cluster.
pub fn judge(view: &ClusterView) -> Judgement {
    let outage = quorum::outage(view);
    let all = view.members.iter().flat_map(|it| it.conditions());
    let (alarms, mut others): (Vec<&Condition>, Vec<&Condition>) = all
        .filter(|it| it.state() == State::Bad)
        .partition(|it| it.name == "alarms");
    if outage.is_some() {
        others.retain(|it| it.name != "leader");
    }
    let mut alarms = merge(&alarms);
    // A single kind of alarm is the one that the statuses name.
    if let [alarm] = &mut alarms[..]
        && is_out_of_space(view)
        && let Some(full) = others.iter().find(|it| it.name == "quota")
    {
        alarm.add_symptom(&full.cause);
        alarm
            .remedy
            .push_str(" If all keys are needed, raise --quota-backend-bytes.");
        others.retain(|it| it.name != "quota" && it.name != "fragmentation");
    }
    let mut judgement = Judgement::default();
    let findings = &mut judgement.findings;
    findings.extend(outage);
    findings.extend(alarms);
    findings.extend(quorum::of_members(view));
    findings.extend(merge(&others));
    findings.extend(differences::of_members(&view.members));
    findings.extend(view.quotas.iter().filter_map(quotas::of_quota));
    flood::of_load(&view.load, &view.rate_limits, &mut judgement);
    judgement
}

/// Returns true if the statuses name the alarm NOSPACE and no other. They have alarms in etcd's text format.
fn is_out_of_space(view: &ClusterView) -> bool {
    let statuses = view.members.iter().filter_map(|it| it.presence.status());
    let mut errors = statuses.flat_map(|it| &it.errors);
    errors.clone().any(|it| it.contains("alarm:NOSPACE"))
        && !errors.any(|it| it.contains("alarm:CORRUPT"))
}

/// Makes one finding of the conditions that have the same name, and the same remedy or cause.
fn merge(conditions: &[&Condition]) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    for condition in conditions {
        let runbook = Some(condition.runbook());
        match findings.iter_mut().find(|it| {
            it.runbook == runbook
                && (it.remedy == condition.remedy || it.problem == condition.cause)
        }) {
            Some(finding) => finding.add_symptom(&condition.cause),
            None => findings.push(Finding {
                runbook,
                ..Finding::new(condition.cause.clone(), &condition.remedy)
            }),
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::etcdserverpb::StatusResponse;
    use kvd_api::pb::kvdpb::Inspection;

    use super::*;
    use crate::MemberView;

    #[test]
    fn one_cause_is_one_finding_and_the_outage_is_first() {
        let members = ["m0", "m1", "m2"].map(|name| {
            let status = StatusResponse {
                errors: vec!["memberID:1 alarm:NOSPACE".to_owned()],
                ..StatusResponse::default()
            };
            let conditions = vec![
                Condition::bad("backup_age", format!("{name} is stuck"), "Mount it."),
                Condition::bad("quota", format!("{name} is full"), "Compact."),
                Condition::bad("alarms", "no writes", format!("Compact at {name}.")),
            ];
            MemberView::answering(
                name,
                Inspection {
                    status: Some(status),
                    conditions,
                    ..Inspection::default()
                },
            )
        });
        let view = ClusterView {
            members: members.into(),
            has_quorum: true,
            ..ClusterView::default()
        };
        let problems = Vec::from_iter(judge(&view).findings.into_iter().map(|it| it.problem));
        assert_eq!(
            problems,
            [
                "no writes; m0 is full",
                "m0 is stuck; m1 is stuck; m2 is stuck"
            ]
        );
    }
}
