//! Decides when a starting member begins to serve clients.
//!
//! Probes, metrics and `/version` are answered from the start. Other requests wait until the member *opens*:
//! when it is ready, or when it has data but has found no leader for five seconds. In the second case it
//! answers only serializable reads and status requests, as it does after losing its leader.
//!
//! Until then, the member sends nothing on new gRPC connections. Clients treat them as still connecting, and
//! use the other members.

use std::convert::Infallible;
use std::time::Duration;

use kvd_base::secret::Secret;
use kvd_member::cluster::root_user;
use kvd_member::replica::context::MemberContext;
use tokio::sync::SetOnce;
use tokio::time::timeout;
use tracing::warn;

/// How long a starting member waits for a leader before it serves serializable reads and status requests
/// without one.
const STARTUP_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks whether a starting member is *open* (accepts client requests, even without a leader) and whether it
/// is *ready* (has finished starting). A ready member is always open.
#[derive(Debug, Default)]
pub struct StartupGate {
    open: SetOnce<()>,
    ready: SetOnce<()>,
    root_password: Option<Secret>,
}

impl StartupGate {
    /// Creates a gate that holds client requests back. If `root_password` is set, a new cluster creates the
    /// root user and enables authentication before it serves clients.
    pub fn new(root_password: Option<Secret>) -> StartupGate {
        StartupGate { root_password, ..StartupGate::default() }
    }

    /// Creates the root user if a root password is configured, and then awaits `ready`, which resolves when
    /// the member has finished starting.
    pub async fn wait_for_startup(&self, member: &MemberContext, ready: impl Future<Output = ()>) {
        let Some(password) = &self.root_password else {
            return ready.await;
        };
        root_user::set_up(member, password).await;
        ready.await;
        root_user::warn_if_open(&member.auth, &member.upstream);
    }

    /// Returns true if `member` may still have to create the root user and enable authentication.
    pub fn is_root_setup_pending(&self, member: &MemberContext) -> bool {
        self.root_password.is_some() && root_user::is_pending(member)
    }

    /// Marks the member as fully started, and lets it serve client requests.
    pub fn set_ready(&self) {
        // An error means that the value is already set, which is harmless.
        let _already_set = self.open.set(());
        let _already_set = self.ready.set(());
    }

    /// Returns true if the member serves client requests.
    pub fn is_open(&self) -> bool {
        self.open.initialized()
    }

    /// Waits until the member serves client requests.
    pub async fn wait_until_open(&self) {
        self.open.wait().await;
    }

    /// Waits until the member has finished starting.
    pub async fn wait_until_ready(&self) {
        self.ready.wait().await;
    }

    /// Lets the member serve clients if it finds no leader for [`STARTUP_LEADER_TIMEOUT`]. Never returns.
    ///
    /// This does not apply to a member without data, whose reads would return nothing, or to a member that
    /// must first enable authentication.
    pub async fn open_if_leaderless(&self, member: &MemberContext) -> Infallible {
        let mut status = member.node.status();
        while !self.is_open() && member.store.applied().is_some() {
            // An error means that the member is stopping.
            if status.wait_for(|now| now.leader.is_none()).await.is_err() {
                break;
            }
            let election = status.wait_for(|now| now.leader.is_some());
            if timeout(STARTUP_LEADER_TIMEOUT, election).await.is_err()
                && !self.is_root_setup_pending(member)
            {
                warn!(
                    "no leader for {STARTUP_LEADER_TIMEOUT:?}: serving only serializable reads and \
                     status; check that a majority of the members is running and reachable"
                );
                let _already_set = self.open.set(());
            }
        }
        std::future::pending().await
    }
}
