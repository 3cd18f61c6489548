//! A connection to the kvd or etcd cluster, and the classification of its errors into retryable, blocking and
//! fatal.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{FutureExt as _, select_ok};
use kvd_api::follow::Status;
use kvd_base::tasks;
use kvd_client::{Client, Code, Error, GetOptions, Subject, WireError};

use crate::commands::session::parse_status_report;
use crate::failure::{self, Failure};

/// The timeout for the status requests that find a member's cluster ID and whether it is the leader.
const STATUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Advice for the operator when etcd has a CORRUPT alarm. kvd raises that alarm to make a migration's source
/// cluster read-only.
pub(super) const ETCD_CORRUPT_ALARM_REMEDY: &str = "If this etcd has the addresses of the cluster that \
    kvd was migrated from, kvd has fenced it: run `kvctl follow finish` on kvd, and then \
    `etcdctl alarm disarm` on etcd. \
    Otherwise restore etcd again from a snapshot of kvd that has no alarm.";

/// The error of a mirror operation, classified by whether a retry can succeed.
pub(super) enum MirrorError {
    /// A temporary error: the same operation may succeed later.
    Retry(String),
    /// The operator must fix the cause first. The mirror prints the remedy, and keeps retrying.
    Blocked(Failure),
    Fatal(Failure),
}

pub(super) type MirrorResult<T = ()> = Result<T, MirrorError>;

/// Returns the error for a `cause` that stops the mirror.
pub(super) fn fatal_error(cause: impl Into<String>, remedy: &str) -> MirrorError {
    MirrorError::Fatal(Failure::error(cause).with_details(format!("{remedy}\n")))
}

/// Returns the error for a `cause` that the operator can remove while the mirror runs.
pub(super) fn needs_operator_error(cause: impl Into<String>, remedy: &str) -> MirrorError {
    MirrorError::Blocked(fatal_error(cause, remedy).into())
}

/// Formats an error that does not stop the mirror as a warning.
pub(super) fn format_warning(failure: &Failure) -> String {
    format!("WARNING: {}. {}", failure.message, failure.details.trim_end())
}

impl From<MirrorError> for Failure {
    fn from(error: MirrorError) -> Self {
        match error {
            MirrorError::Retry(reason) => {
                Failure::error(reason).with_details("Check both clusters, and try again.\n")
            }
            MirrorError::Blocked(failure) | MirrorError::Fatal(failure) => failure,
        }
    }
}

/// Converts a client error into a [`MirrorError`] whose message says which cluster failed, kvd or etcd.
pub(super) trait ClusterResultExt<T> {
    fn map_cluster_err(self, cluster: &Cluster) -> MirrorResult<T>;
}

impl<T> ClusterResultExt<T> for kvd_client::Result<T> {
    fn map_cluster_err(self, cluster: &Cluster) -> MirrorResult<T> {
        self.map_err(|error| {
            // After a timeout, discard the auth tokens to force a new login. A token contains a Raft index,
            // and an etcd restored from a snapshot hangs waiting for that index instead of rejecting the
            // token.
            if matches!(error, Error::DeadlineExceeded) {
                cluster.members.iter().chain([&cluster.client]).for_each(Client::forget_token);
            }
            cluster.classify_error(&error)
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterKind {
    Kvd,
    Etcd,
}

#[derive(Clone)]
pub(super) struct Cluster {
    kind: ClusterKind,
    pub(super) client: Client,
    /// One client per endpoint.
    members: Vec<Client>,
    /// The cluster ID of each endpoint that has responded.
    cluster_ids: RefCell<BTreeMap<String, u64>>,
    requires_tls: bool,
    /// True once the cluster has accepted the credentials. Before that, an authentication error is fatal.
    /// Afterwards, the mirror keeps retrying.
    pub(super) has_accepted_login: Rc<Cell<bool>>,
    /// The IDs of the leases that the mirror has granted since it last renewed leases. The renewal loop
    /// discards its cached TTLs for these IDs, because an ID may have been reused with a different TTL.
    pub(super) new_leases: RefCell<BTreeSet<i64>>,
}

impl fmt::Display for Cluster {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(match self.kind {
            ClusterKind::Kvd => "kvd",
            ClusterKind::Etcd => "etcd",
        })
    }
}

/// The identity of a cluster, and the client URLs that its members advertise.
#[derive(Default, PartialEq)]
pub(super) struct ClusterIdentity {
    pub(super) cluster_id: u64,
    urls: BTreeSet<Vec<String>>,
}

impl Cluster {
    pub(super) fn new(
        kind: ClusterKind,
        client: Client,
        has_tls_files: bool,
    ) -> Result<Cluster, Failure> {
        let members = client.endpoints().map(|endpoint| client.only(endpoint));
        let has_https = client.endpoints().any(|it| it.starts_with("https://"));
        Ok(Cluster {
            kind,
            members: members.collect::<Result<_, _>>()?,
            cluster_ids: RefCell::default(),
            requires_tls: has_tls_files || has_https,
            has_accepted_login: Rc::default(),
            client: client.clone(),
            new_leases: RefCell::default(),
        })
    }

    fn classify_error(&self, error: &Error) -> MirrorError {
        let cause = format!("{self}: {}", failure::describe_cause(error));
        match (self.kind, error.wire()) {
            (ClusterKind::Etcd, Some(WireError::NoSpace)) => needs_operator_error(
                cause,
                "Raise etcd's --quota-backend-bytes or defragment it, and run `etcdctl alarm disarm`. To \
                 defragment a single member, stop it and use `etcdutl defrag`.",
            ),
            (ClusterKind::Etcd, Some(WireError::CorruptCluster)) => {
                needs_operator_error(cause, ETCD_CORRUPT_ALARM_REMEDY)
            }
            (
                _,
                Some(
                    WireError::Compacted
                    | WireError::TooManyRequests
                    | WireError::NotSupportedForLearner,
                ),
            ) => MirrorError::Retry(cause),
            _ if error.is_temporary() || error.is_fate_unknown() => MirrorError::Retry(cause),
            _ if error.is_permission_denied() || failure::is_refused_login(error) => {
                let remedy = "The mirror requires a user with the root role on both clusters: see --user \
                              and --dest-user. If its password has changed in kvd, etcd still has the old \
                              one: restart the mirror with the new password, and with etcd's in \
                              KVCTL_DEST_PASSWORD.";
                if self.has_accepted_login.get() {
                    needs_operator_error(cause, remedy)
                } else {
                    fatal_error(cause, remedy)
                }
            }
            _ => MirrorError::Fatal(
                Failure::error(cause).with_details(failure::advice_for_error(error)),
            ),
        }
    }

    /// Returns the current revision, by a linearizable read.
    pub(super) async fn revision(&self) -> MirrorResult<i64> {
        read_current_revision(&self.client).await.map_cluster_err(self)
    }

    /// Returns a client for a member that has applied all committed writes. Use it for RPCs that are not
    /// linearizable, such as `HashKV`.
    pub(super) async fn up_to_date_member(&self) -> MirrorResult<&Client> {
        let reads = self.members.iter().map(|member| {
            async move { read_current_revision(member).await.map(|_| member) }.boxed()
        });
        Ok(select_ok(reads).await.map_cluster_err(self)?.0)
    }

    /// Returns the client for the leader, or `None` if no endpoint reports within the timeout that it is the
    /// leader.
    pub(super) async fn leader(&self) -> Option<&Client> {
        let probes = self.members.iter().map(|member| {
            async move {
                let status =
                    member.with_timeout(STATUS_REQUEST_TIMEOUT).any_status().await.map_err(drop)?;
                let is_leader = status.leader == status.header.unwrap_or_default().member_id;
                if is_leader { Ok(member) } else { Err(()) }
            }
            .boxed()
        });
        Some(select_ok(probes).await.ok()?.0)
    }

    pub(super) async fn identity(&self) -> MirrorResult<ClusterIdentity> {
        let member_list = self.client.member_list(false).await.map_cluster_err(self)?;
        Ok(ClusterIdentity {
            cluster_id: member_list.header.unwrap_or_default().cluster_id,
            urls: member_list.members.into_iter().map(|it| it.client_ur_ls).collect(),
        })
    }

    /// Restricts `client` to the endpoints that have reported their cluster ID, and fails if the IDs differ.
    /// This check must precede any write, because a write to the wrong cluster cannot be undone.
    pub(super) async fn restrict_to_verified_endpoints(&self) -> Result<(), Failure> {
        let probes = self.members.iter().map(|member| async move {
            let endpoint: String = member.endpoints().collect();
            let is_known = self.cluster_ids.borrow().contains_key(&endpoint);
            if !is_known && let Some(cluster_id) = cluster_id_of(member).await {
                self.cluster_ids.borrow_mut().insert(endpoint, cluster_id);
            }
        });
        tasks::join_all(probes).await;
        let ids = self.cluster_ids.borrow();
        if ids.values().min() != ids.values().max() {
            return Err(Failure::from(fatal_error(
                format!("the endpoints of {self} belong to different clusters"),
                "Correct the list, or restore all members with the same --initial-cluster.",
            )));
        }
        if !ids.is_empty() && ids.len() != self.client.endpoints().count() {
            self.client.set_endpoints(ids.keys())?;
        }
        Ok(())
    }

    /// Connects directly to the members' advertised client URLs. This is needed once kvd is read-only,
    /// because a load balancer then stops routing to it. Returns `None` unless a majority of the members
    /// respond.
    pub(super) async fn bypass_load_balancer(&self, identity: &ClusterIdentity) -> Option<Cluster> {
        let probes = identity.urls.iter().map(|urls| async move {
            let meets_tls_requirement =
                |url: &&String| !self.requires_tls || url.starts_with("https://");
            let url = urls.iter().find(meets_tls_requirement)?;
            let cluster_id = cluster_id_of(&self.client.only(url).ok()?).await?;
            (cluster_id == identity.cluster_id).then_some(url)
        });
        let urls = Vec::from_iter(tasks::join_all(probes).await.into_iter().flatten());
        if urls.len() * 2 <= identity.urls.len() {
            return None;
        }
        let client = self.client.only(urls[0]).ok()?;
        client.set_endpoints(urls).ok()?;
        let direct_cluster = Cluster::new(self.kind, client, self.requires_tls).ok()?;
        Some(Cluster { has_accepted_login: Rc::clone(&self.has_accepted_login), ..direct_cluster })
    }
}

async fn read_current_revision(client: &Client) -> kvd_client::Result<i64> {
    let answer = client.get(b"\0", GetOptions::new().count_only()).await?;
    Ok(answer.header.unwrap_or_default().revision)
}

/// Returns the member's cluster ID, or `None` if the request fails or times out.
async fn cluster_id_of(member: &Client) -> Option<u64> {
    let status = member.with_timeout(STATUS_REQUEST_TIMEOUT).any_status().await.ok()?;
    Some(status.header?.cluster_id)
}

/// Checks that `kvd` is a kvd cluster that is not replicating another cluster (`--follow`), and that `etcd`
/// is a single, different cluster. Returns kvd's migration status.
pub(super) async fn check_source_and_destination(
    kvd: &Cluster,
    etcd: &Cluster,
) -> MirrorResult<Status> {
    let report = match kvd.client.report(Subject::Follow).await {
        Err(error) if error.code() == Some(Code::Unimplemented) => {
            return Err(fatal_error(
                "--endpoints does not lead to kvd members",
                "Pass kvd's members in --endpoints, and etcd's members as the argument.",
            ));
        }
        report => report.map_cluster_err(kvd)?,
    };
    let migration_status: Status = parse_status_report(&report).map_err(MirrorError::Fatal)?;
    if migration_status.phase != "none" && migration_status.taken_over_at.is_none() {
        return Err(fatal_error(
            "kvd follows another cluster (--follow), and has not taken over from it",
            "Complete the migration first: see `kvctl follow status`.",
        ));
    }
    if kvd.identity().await? == etcd.identity().await? {
        return Err(fatal_error(
            "--endpoints and the etcd endpoints in the argument lead to the same cluster",
            "Pass kvd's members in --endpoints, and etcd's members as the argument.",
        ));
    }
    etcd.restrict_to_verified_endpoints().await.map_err(MirrorError::Fatal)?;
    Ok(migration_status)
}
