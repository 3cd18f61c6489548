//! Asks the other members, round after round, until this member knows how it begins.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvd_autopilot::bootstrap::{
    self, Desired as Wanted, Founder, JoinReply, JoinRequest, PeerIdentity, Promise, Round,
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

/// Most time for a response. An election timeout applies if it is longer.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// Most time for the leader to add this member, which may need two changes of the membership.
const JOIN_LIMIT: Duration = Duration::from_secs(10);
/// Time between two rounds.
const PAUSE: Duration = Duration::from_millis(300);
/// Time between two tries to read the backup.
const BACKUP_PAUSE: Duration = Duration::from_secs(3);
/// Time between two reads of the wanted number of members.
const DESIRED_PAUSE: Duration = Duration::from_secs(2);

/// The way in which a member begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bootstrapped {
    /// With these founders, in a new cluster.
    Founders(Promise),
    /// Alone, from a backup. The other founders join it.
    Restorer(Promise),
    /// As a learner, in a running cluster.
    Joined {
        /// From the leader's response.
        cluster_id: u64,
        /// From the leader's response.
        member_id: MemberId,
        /// Without this member's own.
        peers: Vec<String>,
    },
}

/// Asks other members on behalf of an empty disk, or of one with data.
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
    /// Begins for the disk in the data directory of `settings`. `identity`: the member of its data,
    /// if there is any.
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
        let response = PeerIdentity {
            token: settings.member.initial_cluster_token.clone(),
            name: settings.member.name.clone(),
            peer_urls: peer_urls.clone(),
            nonce: disk.nonce(),
            promise: match identity {
                Some(identity) => {
                    begun_with(&disk, identity, &settings.member.initial_cluster_token)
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
            cluster_id: response.started.clone().unwrap_or_default().cluster_id,
            member_id: response.started.clone().unwrap_or_default().member_id,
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
            board: StatusBoard::new(response, status),
            peer_urls,
            port,
            scheme,
        }
    }

    /// Returns the board that shows the progress.
    pub fn board(&self) -> &Arc<StatusBoard> {
        &self.board
    }

    /// Asks the other members until this one, whose disk is empty, knows how it begins.
    ///
    /// Fails if the promise cannot be written to the disk, or a new cluster would ignore a setting.
    pub async fn begin(&self) -> anyhow::Result<Bootstrapped> {
        // Joining needs no wanted number of members, so a slow source must not delay the rounds.
        let reading = async {
            loop {
                self.desired.refresh().await;
                tokio::time::sleep(DESIRED_PAUSE).await;
            }
        };
        tokio::select! {
            never = reading => never,
            began = self.run_rounds() => began,
        }
    }

    async fn run_rounds(&self) -> anyhow::Result<Bootstrapped> {
        loop {
            let round = self.ask().await;
            self.board.note_auth(&round);
            let this_disk = self.this_member();
            self.board.set_seen(bootstrap::seen(&this_disk, &round), &self.desired.last());
            match bootstrap::decide(&this_disk, &round) {
                Step::Wait(why) => self.board.set_phase(Phase::Waiting, &why),
                Step::Refuse(why) => self.board.set_phase(Phase::Refused, &why),
                Step::Promise(promise) => {
                    tracing::info!(
                        epoch = promise.epoch,
                        founders = ?names(&promise),
                        "agreed to bootstrap a cluster with these members"
                    );
                    self.disk.set_promise(&promise)?;
                    self.board.set_answer(|response| response.promise = Some(promise));
                    continue;
                }
                Step::Start(promise) => {
                    if let Some(began) = self.found(promise, &round).await? {
                        return Ok(began);
                    }
                }
                Step::Join { cluster_id, leader } => {
                    let peers = peers(&round, &cluster_id);
                    if let Some(began) = self.join(cluster_id, leader, peers).await? {
                        return Ok(began);
                    }
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Begins the cluster that all founders have promised. Returns `None` if this member must wait.
    ///
    /// The first founder alone looks at the backup. The others join it, or start when it has started empty.
    async fn found(&self, promise: Promise, round: &Round) -> anyhow::Result<Option<Bootstrapped>> {
        if let Some(recovery) = &self.settings.recovery
            && !self.has_any_started(round)
        {
            if let Some(first) = promise.founders.first()
                && *first != self.this_member().founder
            {
                let why = format!("waiting for {} to restore the backup", first.name);
                self.board.set_phase(Phase::Waiting, &why);
                return Ok(None);
            }
            match recovery.is_needed().await {
                Ok(true) => {
                    let why = "no founding member has data: restoring the backup";
                    self.board.set_phase(Phase::Waiting, why);
                    return Ok(Some(Bootstrapped::Restorer(promise)));
                }
                Ok(false) => tracing::info!(
                    "--backup-to contains no backup with this --backup-owner: starting an empty cluster"
                ),
                Err(error) => {
                    let why = format!(
                        "cannot check whether the backup contains this cluster's data: {error}"
                    );
                    self.board.set_phase(Phase::Refused, &why);
                    tokio::time::sleep(BACKUP_PAUSE).await;
                    return Ok(None);
                }
            }
        }
        if !self.has_any_started(round) {
            crate::misspelled::check_bootstrap(&self.settings.misspelled)?;
        }
        if self.disk.promise().as_ref() != Some(&promise) {
            self.disk.set_promise(&promise)?;
        }
        tracing::info!(
            epoch = promise.epoch,
            founders = ?names(&promise),
            "all founding members have agreed: starting the cluster"
        );
        Ok(Some(Bootstrapped::Founders(promise)))
    }

    fn has_any_started(&self, round: &Round) -> bool {
        let token = &self.settings.member.initial_cluster_token;
        round
            .answers
            .iter()
            .any(|(_, response)| response.token == *token && response.started.is_some())
    }

    /// Waits while the data seems to belong to another cluster: members of the same set answer, all
    /// of them from other clusters, and none from this one's.
    pub async fn check(&self, identity: &Identity) {
        let own_cluster = format!("{:x}", identity.cluster_id);
        loop {
            let round = self.ask().await;
            self.board.note_auth(&round);
            let this_disk = self.this_member();
            self.board.set_seen(bootstrap::seen(&this_disk, &round), &self.desired.last());
            let mut foreign = Vec::new();
            let mut ours = 0;
            for (_, response) in &round.answers {
                let Some(started) = &response.started else {
                    continue;
                };
                if response.nonce == this_disk.founder.nonce
                    || !is_sibling(&response.name, &this_disk.founder.name)
                {
                    continue;
                }
                if started.cluster_id == own_cluster {
                    ours += 1;
                } else {
                    foreign.push(format!("{} ({})", response.name, started.cluster_id))
                }
            }
            if foreign.is_empty() || ours > 0 {
                return;
            }
            let why = format!(
                "the data directory {} belongs to member {:x} of the cluster {own_cluster}, but {} \
                 belong to another cluster: give this member its own disk, or move the data aside so \
                 that it can join them. Keep that data: if the other members started empty, it may be \
                 the only copy",
                self.settings.member.data_dir.display(),
                identity.member_id,
                foreign.join(", ")
            );
            self.board.set_phase(Phase::Refused, &why);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Reports that the data belongs to a cluster with another token. Never returns.
    pub async fn refuse_token(&self, identity: &Identity) {
        self.board.note_auth(&self.ask().await);
        let why = format!(
            "the data directory {} belongs to the cluster with the token {:?} (ID {:x}), but \
             --initial-cluster-token is {:?}: give this member its own disk, or move the data aside so \
             that it can join. Keep that data, because it may be the only copy",
            self.settings.member.data_dir.display(),
            identity.token,
            identity.cluster_id,
            self.settings.member.initial_cluster_token
        );
        self.board.set_phase(Phase::Refused, &why);
        std::future::pending().await
    }

    fn without_own(&self, mut urls: Vec<String>) -> Vec<String> {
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

    /// Looks up every address and asks it once.
    async fn ask(&self) -> Round {
        let addresses = lookup::lookup(&self.auto.discovery, self.port).await;
        let asking = addresses.hosts.into_iter().map(|(address, host)| async move {
            let peer = find::peer_address(address, &host, self.scheme);
            let limit = ANSWER_LIMIT.max(self.settings.member.election_timeout);
            let response = find::who(&self.dialer, &peer, limit).await;
            (address.to_string(), response)
        });
        let mut round = Round {
            silent: addresses.failures,
            desired: match (self.auto.desired.is_some(), self.desired.last().confirmed()) {
                (false, _) => Wanted::Unasked,
                (true, None) => Wanted::Unknown,
                (true, Some(count)) => Wanted::Count(count),
            },
            ..Round::default()
        };
        for (address, response) in tasks::join_all(asking).await {
            match response {
                Ok(response) => round.answers.push((address, response)),
                Err(why) => round.silent.push((address, why)),
            }
        }
        round
    }

    /// Asks the leader to add this member. `peers`: the members' peer URLs.
    async fn join(
        &self,
        cluster: String,
        leader: Vec<String>,
        peers: Vec<String>,
    ) -> anyhow::Result<Option<Bootstrapped>> {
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
        let dialing = self.dialer.dial(MemberId::NONE, leader);
        let to = format!("asking the leader of cluster {cluster} at {url} to add this member");
        match exchange::json::<JoinReply>(dialing, request, JOIN_LIMIT).await {
            Ok(JoinReply::Member { cluster_id, member_id }) => {
                if let (Some(cluster_id), Some(member_id)) =
                    (parse_id(&cluster_id), parse_id(&member_id).map(MemberId))
                {
                    tracing::info!(
                        cluster_id = format!("{cluster_id:x}"),
                        local_member_id = format!("{member_id:x}"),
                        "joining the running cluster"
                    );
                    return Ok(Some(Bootstrapped::Joined {
                        cluster_id,
                        member_id,
                        peers: self.without_own(peers),
                    }));
                }
                self.board.set_phase(
                    Phase::Joining,
                    &format!("{to}: the response lacks the cluster ID or member ID"),
                );
            }
            Ok(JoinReply::Wait { reason }) => {
                self.board.set_phase(Phase::Joining, &format!("{to}: {reason}"))
            }
            Ok(JoinReply::Refused { reason }) => {
                self.board
                    .set_phase(Phase::Refused, &format!("{to}, but the leader refuses: {reason}"));
            }
            Ok(JoinReply::Renew) => {
                tracing::info!(
                    "this data directory belonged to a former member: joining as a new member"
                );
                self.disk.renew()?;
                let nonce = self.disk.nonce();
                self.board.set_answer(|response| {
                    response.nonce = nonce;
                    response.promise = None;
                });
            }
            Err(why) => self.board.set_phase(Phase::Joining, &format!("{to}: {why}")),
        }
        Ok(None)
    }
}

fn parse_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|id| *id != 0)
}

/// Returns the promise with which the cluster of `identity` began, if this disk was one of its
/// founders. The disk of a member that joined may hold an older promise that was never used.
pub fn begun_with(disk: &Disk, identity: &Identity, token: &str) -> Option<Promise> {
    let promise = disk.promise()?;
    let began = identity::founders_token(token, &promise.founders) == identity.token;
    began.then_some(promise)
}

/// Returns the peer URLs of all members that the responses from `cluster` name, each once.
fn peers(round: &Round, cluster: &str) -> Vec<String> {
    let started = round.answers.iter().filter_map(|(_, response)| response.started.as_ref());
    let members = started
        .filter(|started| started.cluster_id == cluster)
        .flat_map(|started| &started.members);
    let urls: BTreeSet<&String> = members.flat_map(|member| &member.peer_urls).collect();
    urls.into_iter().cloned().collect()
}

fn names(promise: &Promise) -> Vec<&str> {
    promise.founders.iter().map(|founder| founder.name.as_str()).collect()
}

/// Reports whether two names belong to one set.
fn is_sibling(one: &str, other: &str) -> bool {
    match (name::ordinal(one), name::ordinal(other)) {
        (Some((one, _)), Some((other, _))) => one == other,
        _ => false,
    }
}
