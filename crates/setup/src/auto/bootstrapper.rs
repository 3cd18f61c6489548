//! Polls the other members until this one knows whether to found, restore or join a cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvd_autopilot::bootstrap::{
    self, Desired as DesiredCount, Founder, JoinReply, JoinRequest, PeerIdentity, Promise, Round,
    Started, Step, ThisMember,
};
use kvd_autopilot::name;
use kvd_autopilot::status::{Phase, Status};
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use kvd_base::urls::Url;
use kvd_net::tls::PeerDialer;
use kvd_raft::Dialer;
use kvd_server::features::autopilot::Desired;
use kvd_state::datadir::identity::{self, Identity};

use super::board::StatusBoard;
use super::disk::Disk;
use super::exchange;
use super::find;
use super::lookup;
use crate::request::Request;
use crate::settings::{Autopilot, Settings};

/// How long to wait for a peer's response. The election timeout is used instead if it is longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the leader has to add this member, which may take two membership changes.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two rounds of polling the peers.
const ROUND_PAUSE: Duration = Duration::from_millis(300);
/// The interval between tries to read the backup.
const BACKUP_RETRY_PAUSE: Duration = Duration::from_secs(3);
/// The interval between reads of the desired member count.
const DESIRED_COUNT_INTERVAL: Duration = Duration::from_secs(2);

/// How a member without data enters its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapOutcome {
    /// The member founds a new cluster. The `Promise` is the agreed list of founding members.
    Founders(Promise),
    /// The member restores a backup as a single-member cluster, which the other founders then join.
    Restorer(Promise),
    /// The member has joined a running cluster as a learner.
    Joined {
        /// The ID of that cluster.
        cluster_id: u64,
        /// The ID that the leader assigned to this member.
        member_id: MemberId,
        /// The peer URLs of the other members.
        peers: Vec<String>,
    },
}

/// Polls the other members, either to bootstrap an empty disk or to check that existing data belongs to their
/// cluster.
pub struct Bootstrapper<'a> {
    settings: &'a Settings,
    auto: &'a Autopilot,
    dialer: PeerDialer,
    disk: Arc<Disk>,
    desired: &'a Desired,
    board: Arc<StatusBoard>,
    peer_urls: Vec<String>,
    port: u16,
    scheme: &'static str,
}

impl<'a> Bootstrapper<'a> {
    /// Creates a bootstrapper. `identity` is the member that the data directory belongs to, or `None` if it
    /// is empty.
    pub fn new(
        settings: &'a Settings,
        auto: &'a Autopilot,
        dialer: PeerDialer,
        disk: Arc<Disk>,
        desired: &'a Desired,
        identity: Option<&Identity>,
    ) -> Bootstrapper<'a> {
        let mut peer_urls: Vec<String> =
            settings.advertise_peer_urls.iter().map(Url::to_string).collect();
        peer_urls.sort();
        let (port, scheme) = find::own_port_and_scheme(settings);
        let own_identity = PeerIdentity {
            token: settings.member.initial_cluster_token.clone(),
            name: settings.member.name.clone(),
            peer_urls: peer_urls.clone(),
            nonce: disk.nonce(),
            promise: match identity {
                Some(identity) => {
                    founding_promise(&disk, identity, &settings.member.initial_cluster_token)
                }
                None => disk.promise(),
            },
            started: identity.map(|identity| Started {
                cluster_id: format!("{:x}", identity.cluster_id),
                member_id: format!("{:x}", identity.member_id),
                ..Started::default()
            }),
        };
        let status = Status {
            enabled: true,
            auth_enabled: settings.root_password.is_some(),
            name: settings.member.name.clone(),
            cluster_id: own_identity.started.clone().unwrap_or_default().cluster_id,
            member_id: own_identity.started.clone().unwrap_or_default().member_id,
            desired_source: desired.source(),
            reason: "looking for other members".to_owned(),
            ..Status::default()
        };
        Bootstrapper {
            settings,
            auto,
            dialer,
            disk,
            desired,
            board: StatusBoard::new(own_identity, status),
            peer_urls,
            port,
            scheme,
        }
    }

    /// Returns the `StatusBoard` through which the bootstrap's progress is published.
    pub fn board(&self) -> &Arc<StatusBoard> {
        &self.board
    }

    /// Polls the other members until this one, whose disk is empty, can found, restore or join a cluster.
    ///
    /// Fails if the agreed list of founders cannot be saved, or if a new cluster would start with a
    /// misspelled setting.
    pub async fn found_or_join(&self) -> anyhow::Result<BootstrapOutcome> {
        // Read the desired member count concurrently. Joining does not need it, so a slow source must not
        // delay the polling.
        let refresh_desired_count = async {
            loop {
                self.desired.refresh().await;
                tokio::time::sleep(DESIRED_COUNT_INTERVAL).await;
            }
        };
        tokio::select! {
            never = refresh_desired_count => never,
            outcome = self.run_rounds() => outcome,
        }
    }

    async fn run_rounds(&self) -> anyhow::Result<BootstrapOutcome> {
        loop {
            let round = self.poll_peers().await;
            self.board.record_auth_enabled(&round);
            let this_member = self.this_member();
            self.board.set_seen(bootstrap::seen(&this_member, &round), &self.desired.last());
            match bootstrap::decide(&this_member, &round) {
                Step::Wait(explanation) => self.board.set_phase(Phase::Waiting, &explanation),
                Step::Refuse(explanation) => self.board.set_phase(Phase::Refused, &explanation),
                Step::Promise(promise) => {
                    tracing::info!(
                        epoch = promise.epoch,
                        founders = ?founder_names(&promise),
                        "agreed to bootstrap a cluster with these members"
                    );
                    self.disk.set_promise(&promise)?;
                    self.board.update_identity(|response| response.promise = Some(promise));
                    continue;
                }
                Step::Start(promise) => {
                    if let Some(outcome) = self.found_cluster(promise, &round).await? {
                        return Ok(outcome);
                    }
                }
                Step::Join { cluster_id, leader } => {
                    let peers = member_peer_urls(&round, &cluster_id);
                    if let Some(outcome) = self.join(cluster_id, leader, peers).await? {
                        return Ok(outcome);
                    }
                }
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    /// Founds the cluster that all founders have agreed on. Returns `None` if this member must wait.
    ///
    /// Only the first founder checks for a backup. The others wait until it has either restored the backup or
    /// started without one.
    async fn found_cluster(
        &self,
        promise: Promise,
        round: &Round,
    ) -> anyhow::Result<Option<BootstrapOutcome>> {
        if let Some(recovery) = &self.settings.recovery
            && !self.has_any_peer_started(round)
        {
            if let Some(first) = promise.founders.first()
                && *first != self.this_member().founder
            {
                let explanation = format!("waiting for {} to restore the backup", first.name);
                self.board.set_phase(Phase::Waiting, &explanation);
                return Ok(None);
            }
            match recovery.is_needed().await {
                Ok(true) => {
                    let explanation = "no founding member has data: restoring the backup";
                    self.board.set_phase(Phase::Waiting, explanation);
                    return Ok(Some(BootstrapOutcome::Restorer(promise)));
                }
                Ok(false) => tracing::info!(
                    "--backup-to contains no backup with this --backup-owner: starting an empty cluster"
                ),
                Err(error) => {
                    let explanation = format!(
                        "cannot check whether the backup contains this cluster's data: {error}"
                    );
                    self.board.set_phase(Phase::Refused, &explanation);
                    tokio::time::sleep(BACKUP_RETRY_PAUSE).await;
                    return Ok(None);
                }
            }
        }
        if !self.has_any_peer_started(round) {
            crate::misspelled::check_bootstrap(&self.settings.misspelled)?;
        }
        if self.disk.promise().as_ref() != Some(&promise) {
            self.disk.set_promise(&promise)?;
        }
        tracing::info!(
            epoch = promise.epoch,
            founders = ?founder_names(&promise),
            "all founding members have agreed: starting the cluster"
        );
        Ok(Some(BootstrapOutcome::Founders(promise)))
    }

    fn has_any_peer_started(&self, round: &Round) -> bool {
        let token = &self.settings.member.initial_cluster_token;
        round
            .answers
            .iter()
            .any(|(_, response)| response.token == *token && response.started.is_some())
    }

    /// Waits while this member's data appears to belong to the wrong cluster. That is the case if other
    /// members of the same set (`kvd-0`, `kvd-1`, …) answer, and all of them report a different cluster ID.
    pub async fn wait_while_in_wrong_cluster(&self, identity: &Identity) {
        let own_cluster_id = format!("{:x}", identity.cluster_id);
        loop {
            let round = self.poll_peers().await;
            self.board.record_auth_enabled(&round);
            let this_member = self.this_member();
            self.board.set_seen(bootstrap::seen(&this_member, &round), &self.desired.last());
            let mut foreign_members = Vec::new();
            let mut same_cluster_member_count = 0;
            for (_, response) in &round.answers {
                let Some(started) = &response.started else {
                    continue;
                };
                if response.nonce == this_member.founder.nonce
                    || !is_sibling(&response.name, &this_member.founder.name)
                {
                    continue;
                }
                if started.cluster_id == own_cluster_id {
                    same_cluster_member_count += 1;
                } else {
                    foreign_members.push(format!("{} ({})", response.name, started.cluster_id))
                }
            }
            if foreign_members.is_empty() || same_cluster_member_count > 0 {
                return;
            }
            let explanation = format!(
                "the data directory {} belongs to member {:x} of the cluster {own_cluster_id}, but {} \
                 belong to another cluster: give this member its own disk, or move the data aside so \
                 that it can join them. Keep that data: if the other members started empty, it may be \
                 the only copy",
                self.settings.member.data_dir.display(),
                identity.member_id,
                foreign_members.join(", ")
            );
            self.board.set_phase(Phase::Refused, &explanation);
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    /// Reports that the data directory belongs to a cluster with a different `--initial-cluster-token`. Never
    /// returns.
    pub async fn refuse_token(&self, identity: &Identity) {
        self.board.record_auth_enabled(&self.poll_peers().await);
        let explanation = format!(
            "the data directory {} belongs to the cluster with the token {:?} (ID {:x}), but \
             --initial-cluster-token is {:?}: give this member its own disk, or move the data aside so \
             that it can join. Keep that data, because it may be the only copy",
            self.settings.member.data_dir.display(),
            identity.token,
            identity.cluster_id,
            self.settings.member.initial_cluster_token
        );
        self.board.set_phase(Phase::Refused, &explanation);
        std::future::pending().await
    }

    fn without_own_urls(&self, mut urls: Vec<String>) -> Vec<String> {
        urls.retain(|url| !self.peer_urls.contains(url));
        urls
    }

    fn this_member(&self) -> ThisMember {
        ThisMember {
            founder: Founder {
                name: self.settings.member.name.clone(),
                peer_urls: self.peer_urls.clone(),
                nonce: self.disk.nonce(),
            },
            token: self.settings.member.initial_cluster_token.clone(),
            expect: self.auto.expect,
            first_ordinal: self.auto.first_ordinal,
            promise: self.disk.promise(),
        }
    }

    /// Resolves the discovery addresses, and asks each one for its identity.
    async fn poll_peers(&self) -> Round {
        let addresses = lookup::lookup(&self.auto.discovery, self.port).await;
        let requests = addresses.hosts.into_iter().map(|(address, host)| async move {
            let peer = find::peer_address(address, &host, self.scheme);
            let response_timeout = RESPONSE_TIMEOUT.max(self.settings.member.election_timeout);
            let response = find::fetch_identity(&self.dialer, &peer, response_timeout).await;
            (address.to_string(), response)
        });
        let mut round = Round {
            silent: addresses.failures,
            desired: match (self.auto.desired.is_some(), self.desired.last().confirmed()) {
                (false, _) => DesiredCount::Unasked,
                (true, None) => DesiredCount::Unknown,
                (true, Some(count)) => DesiredCount::Count(count),
            },
            ..Round::default()
        };
        for (address, response) in tasks::join_all(requests).await {
            match response {
                Ok(response) => round.answers.push((address, response)),
                Err(explanation) => round.silent.push((address, explanation)),
            }
        }
        round
    }

    /// Asks the leader to add this member. Returns `None` if it has not been added, so the caller must try
    /// again.
    async fn join(
        &self,
        cluster: String,
        leader: Vec<String>,
        peers: Vec<String>,
    ) -> anyhow::Result<Option<BootstrapOutcome>> {
        let request = JoinRequest {
            protocol_level: kvd_api::PROTOCOL_LEVEL,
            token: self.settings.member.initial_cluster_token.clone(),
            cluster_id: cluster.clone(),
            name: self.settings.member.name.clone(),
            peer_urls: self.peer_urls.clone(),
            nonce: self.disk.nonce(),
        };
        let url = leader.first().cloned().unwrap_or_default();
        let request = Request::post(&url, "/autopilot/join", serde_json::to_string(&request)?);
        let connect = self.dialer.dial(MemberId::NONE, leader);
        let action = format!("asking the leader of cluster {cluster} at {url} to add this member");
        match exchange::json::<JoinReply>(connect, request, JOIN_TIMEOUT).await {
            Ok(JoinReply::Member { cluster_id, member_id }) => {
                if let (Some(cluster_id), Some(member_id)) =
                    (parse_id(&cluster_id), parse_id(&member_id).map(MemberId))
                {
                    tracing::info!(
                        cluster_id = format!("{cluster_id:x}"),
                        local_member_id = format!("{member_id:x}"),
                        "joining the running cluster"
                    );
                    return Ok(Some(BootstrapOutcome::Joined {
                        cluster_id,
                        member_id,
                        peers: self.without_own_urls(peers),
                    }));
                }
                self.board.set_phase(
                    Phase::Joining,
                    &format!("{action}: the response lacks the cluster ID or member ID"),
                );
            }
            Ok(JoinReply::Wait { reason }) => {
                self.board.set_phase(Phase::Joining, &format!("{action}: {reason}"))
            }
            Ok(JoinReply::Refused { reason }) => {
                self.board.set_phase(
                    Phase::Refused,
                    &format!("{action}, but the leader refuses: {reason}"),
                );
            }
            Ok(JoinReply::Renew) => {
                tracing::info!(
                    "this data directory belonged to a former member: joining as a new member"
                );
                self.disk.renew()?;
                let nonce = self.disk.nonce();
                self.board.update_identity(|response| {
                    response.nonce = nonce;
                    response.promise = None;
                });
            }
            Err(explanation) => {
                self.board.set_phase(Phase::Joining, &format!("{action}: {explanation}"))
            }
        }
        Ok(None)
    }
}

fn parse_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|id| *id != 0)
}

/// Returns the saved agreement among the founders of `identity`'s cluster, or `None` if this member was not a
/// founder. A member that joined later may have saved an agreement that never led to a cluster, which is
/// ignored.
pub fn founding_promise(disk: &Disk, identity: &Identity, token: &str) -> Option<Promise> {
    let promise = disk.promise()?;
    let is_founder = identity::founders_token(token, &promise.founders) == identity.token;
    is_founder.then_some(promise)
}

/// Returns the peer URLs of the members of `cluster`, without duplicates, as reported by the peers that
/// answered in `round`.
fn member_peer_urls(round: &Round, cluster: &str) -> Vec<String> {
    let started_peers = round.answers.iter().filter_map(|(_, response)| response.started.as_ref());
    let members = started_peers
        .filter(|started_peer| started_peer.cluster_id == cluster)
        .flat_map(|started_peer| &started_peer.members);
    let urls: BTreeSet<&String> = members.flat_map(|member| &member.peer_urls).collect();
    urls.into_iter().cloned().collect()
}

fn founder_names(promise: &Promise) -> Vec<&str> {
    promise.founders.iter().map(|founder| founder.name.as_str()).collect()
}

/// Returns true if two names differ only in their ordinal, as `kvd-0` and `kvd-1` in a StatefulSet do.
fn is_sibling(one: &str, other: &str) -> bool {
    match (name::ordinal(one), name::ordinal(other)) {
        (Some((one, _)), Some((other, _))) => one == other,
        _ => false,
    }
}
