//! `doctor --production`: checks the cluster against the checklist in `docs/production.md`.
//!
//! Members report their settings as metrics. A setting that cannot be read counts as a problem too, so that
//! exit code 0 means that every check has passed.

use std::collections::BTreeSet;

use kvd_base::amounts::counted;
use kvd_base::escape;
use kvd_base::urls::Url;
use kvd_client::{Client, GetOptions};
use kvd_health::Finding;

use super::ClusterExamination;
use crate::commands::cluster::metrics::Metrics;
use crate::commands::cluster::roster::MemberContact;

const CHECKLIST_DOC_LINK: &str = "docs/production.md#checklist";
/// kube-apiserver writes this key each time that it compacts the store.
const KUBERNETES_COMPACTION_KEY: &str = "compact_rev_key";

/// Runs the production checklist, and adds the problems and informational notes to `examination`.
pub(super) async fn run_checklist(client: &Client, examination: &mut ClusterExamination) {
    let members =
        Vec::from_iter(examination.contacts.iter().map(|it| MemberSettings::new(it, examination)));
    let mut findings = Vec::from_iter(check_voter_count(&examination.contacts));
    findings.extend(members.iter().filter_map(check_initial_cluster));
    findings.extend(check_compaction(client, &members, &mut examination.notes).await);
    let authentication = check_authentication(client).await;
    let has_authentication = authentication.is_none();
    findings.extend(check_production_settings(&members, has_authentication));
    if has_authentication {
        findings.extend(check_peer_port_rejects_clients(&members));
    }
    findings.extend(authentication);
    findings.extend(members.iter().flat_map(find_misspelled_settings));
    examination.findings.extend(
        findings
            .into_iter()
            .map(|finding| Finding { runbook: Some(CHECKLIST_DOC_LINK.to_owned()), ..finding }),
    );
    // A shared host may just be a proxy in front of separate machines, so print a note instead of reporting a
    // problem.
    if let Some(host) = find_shared_host(&examination.contacts) {
        examination.notes.push(format!(
            "several members share the host {}: make sure that they run on separate machines",
            escape::line(&host)
        ));
    }
    examination.notes.push(
        "check these yourself: SSDs, a copy of the backup key, a restore drill, alerts, client endpoints \
         and tenant limits".to_owned(),
    );
}

struct MemberSettings {
    name: String,
    /// Empty if the member has not answered.
    metrics: Metrics,
}

impl MemberSettings {
    fn new(contact: &MemberContact, examination: &ClusterExamination) -> MemberSettings {
        let report = examination.reports.iter().find(|it| it.view.member.id == contact.member.id);
        let metrics = match report {
            // The member's metrics could not be fetched over HTTP, so use the metrics from its Inspect RPC
            // response.
            Some(report) if report.metrics.0.is_empty() => {
                Metrics(report.view.inspection.metrics.clone())
            }
            Some(report) => report.metrics.clone(),
            None => Metrics::default(),
        };
        MemberSettings { name: contact.name(), metrics }
    }

    /// Returns true if the member reports its settings. etcd and unreachable members do not.
    fn exposes_settings(&self) -> bool {
        self.metrics.samples_with_label("kvd_setting_enabled", "setting").next().is_some()
    }

    fn is_setting_off(&self, setting: &str) -> bool {
        self.setting_enabled(setting) == Some(false)
    }

    /// Returns whether the setting `name` is enabled, or `None` if the member does not report it.
    fn setting_enabled(&self, name: &str) -> Option<bool> {
        self.metrics
            .sums_by_label("kvd_setting_enabled", "setting")
            .get(name)
            .map(|value| *value > 0.0)
    }
}

/// Reports `problem` once, naming all members for which `is_affected` is true. Returns `None` if there are
/// none.
fn report_affected_members(
    members: &[MemberSettings],
    is_affected: impl Fn(&MemberSettings) -> bool,
    problem: &str,
    remedy: &str,
) -> Option<Finding> {
    let names = Vec::from_iter(members.iter().filter(|it| is_affected(it)).map(|it| &it.name[..]));
    (!names.is_empty()).then(|| Finding::new(format!("{}: {problem}", names.join(", ")), remedy))
}

fn check_voter_count(contacts: &[MemberContact]) -> Option<Finding> {
    let voters = contacts.iter().filter(|it| !it.member.is_learner && !it.lacks_vote).count();
    let consequence = match voters {
        0..3 => "so it cannot survive a member failure".to_owned(),
        _ if voters.is_multiple_of(2) => {
            format!("which tolerate no more failures than {}", voters - 1)
        }
        _ => return None,
    };
    Some(Finding::new(
        format!("the cluster has {}, {consequence}", counted(voters as u64, "voting member")),
        "Run three or five members on separate machines.",
    ))
}

fn check_initial_cluster(member: &MemberSettings) -> Option<Finding> {
    let names = member.metrics.samples_with_label("kvd_setting_unknown_member", "name");
    let names = Vec::from_iter(names.map(|(name, _)| name)).join(", ");
    (!names.is_empty()).then(|| {
        Finding::new(
            format!(
                "{} is alone in its cluster, although its --initial-cluster also lists {}",
                member.name,
                escape::line(&names)
            ),
            "This member's data directory was created for a single member, so --initial-cluster is \
             ignored. If the other listed members are running, each may have its own data: run this \
             command again with all of them in --endpoints. Otherwise add them with `kvctl member add`, or \
             remove them from the list.",
        )
    })
}

/// Checks that automatic compaction is on for every member. Only the leader compacts, but any member can
/// become the leader.
async fn check_compaction(
    client: &Client,
    members: &[MemberSettings],
    notes: &mut Vec<String>,
) -> Option<Finding> {
    let finding = report_affected_members(
        members,
        |it| it.is_setting_off("auto_compaction"),
        "automatic compaction is off",
        "Set --auto-compaction-retention=1h on every member, unless kube-apiserver compacts the store. \
         Without compaction, the history grows until the store is full.",
    )?;
    match client.get(KUBERNETES_COMPACTION_KEY, GetOptions::new().serializable()).await {
        Ok(response) if response.kvs.is_empty() => {}
        Ok(_) => {
            notes.push(format!(
                "{}, but kube-apiserver has compacted this store. No action is needed while it does so",
                finding.problem
            ));
            return None;
        }
        Err(error) => {
            notes.push(format!("cannot tell whether kube-apiserver compacts the store: {error}"))
        }
    }
    Some(finding)
}

fn check_production_settings(
    members: &[MemberSettings],
    has_authentication: bool,
) -> impl Iterator<Item = Finding> {
    let findings = [
        report_affected_members(
            members,
            |it| it.setting_enabled("data_in_container_layer") == Some(true),
            "the store is in the container's own layer, and is lost when the container is replaced",
            "First save a snapshot outside the container with `kvctl snapshot save`, because adding a \
             volume replaces the container. Then mount a volume at the data directory, and restore the \
             snapshot there. With three or more members, replace one member at a time instead.",
        ),
        report_affected_members(
            members,
            |it| !it.exposes_settings(),
            "the compaction, backup and TLS settings cannot be checked",
            "Only running kvd members report their settings. Start these members, or check their settings by \
             hand.",
        ),
        report_affected_members(
            members,
            |it| it.exposes_settings() && it.metrics.sum("kvd_backup_enabled") == 0.0,
            "continuous backup is off",
            "Set --backup-to to the same destination on every member.",
        ),
        report_affected_members(
            members,
            // Client certificates are not required if authentication is on and the client port uses TLS.
            |it| {
                it.is_setting_off("client_mtls")
                    && !(has_authentication && it.setting_enabled("client_tls") == Some(true))
            },
            "the client port accepts connections without mTLS",
            "Listen only on https:// client URLs, and set --cert-file, --key-file, --trusted-ca-file and \
             --client-cert-auth. `kvctl certs member NAME HOST` creates the files.",
        ),
        report_affected_members(
            members,
            |it| it.is_setting_off("peer_mtls"),
            "the peer port accepts connections without mTLS",
            "Anyone who reaches that port can read the whole store. Listen only on https:// peer URLs, and \
             set --peer-cert-file, --peer-key-file, --peer-trusted-ca-file and --peer-client-cert-auth.",
        ),
    ];
    findings.into_iter().flatten()
}

/// Checks that the peer port rejects client certificates. That port enforces no permissions, so a client that
/// could connect to it would have access to all data.
fn check_peer_port_rejects_clients(members: &[MemberSettings]) -> Option<Finding> {
    report_affected_members(
        members,
        |member| member.setting_enabled("peer_trusts_clients") == Some(true),
        "the peer port admits client certificates, whose holders can read and write all data there",
        "Set --peer-cert-allowed-cn to the common names in the members' peer certificates, and restart one \
         member at a time. Or give the peers a CA of their own.",
    )
}

async fn check_authentication(client: &Client) -> Option<Finding> {
    match client.auth_status().await {
        Ok(status) if status.enabled => None,
        Ok(_) => Some(Finding::new(
            "authentication is off, so every client can read and change all keys".to_owned(),
            "Create users and roles for your clients. Then run `kvctl user add root` and `kvctl auth enable`.",
        )),
        Err(error) => Some(Finding::new(
            format!("cannot check whether authentication is on: {error}"),
            "Run this command again as root, while the cluster has a quorum.",
        )),
    }
}

fn find_misspelled_settings(member: &MemberSettings) -> impl Iterator<Item = Finding> {
    let names = member.metrics.samples_with_label("kvd_setting_misspelled", "name");
    let corrections = member.metrics.samples_with_label("kvd_setting_misspelled", "correct");
    names.zip(corrections).map(|((name, _), (correct, _))| {
        Finding::new(
            format!("{} ignores the setting {}", member.name, escape::line(&name)),
            format!(
                "Correct it to {} after checking what that would change, or remove it if you want the \
                 default. Then restart the member.",
                escape::line(&correct)
            ),
        )
    })
}

/// Returns a host that is in the peer URLs of several members.
fn find_shared_host(contacts: &[MemberContact]) -> Option<String> {
    let mut seen = BTreeSet::new();
    contacts
        .iter()
        .filter_map(|it| Url::parse(it.member.peer_ur_ls.first()?).ok())
        .filter_map(|url| Some(url.host_and_port()?.0.to_owned()))
        .find(|host| !seen.insert(host.clone()))
}
