//! Decides when clients are served.
//!
//! Probes, metrics and `/version` are answered from the start. Requests wait until the member is
//! ready, or until a member with data has had no leader for five seconds. Without a leader, only
//! serializable reads and status are answered, as when a leader is lost later.
//!
//! While requests wait, new gRPC connections get no byte. To a client this looks like a slow
//! connection, so it uses the other members.

use std::convert::Infallible;
use std::time::Duration;

use kvd_base::secret::Secret;
use kvd_member::cluster::root_user;
use kvd_member::replica::context::MemberContext;
use tokio::sync::SetOnce;
use tokio::time::timeout;
use tracing::warn;

/// Time without a leader after which requests are served without one.
const LEADER_WAIT: Duration = Duration::from_secs(5);

/// The progress of a member's start.
#[derive(Debug, Default)]
pub struct Opening {
    open: SetOnce<()>,
    ready: SetOnce<()>,
    root_password: Option<Secret>,
}

impl Opening {
    /// Begins a start. With `root_password`, a new cluster enables auth before it serves clients.
    pub fn new(root_password: Option<Secret>) -> Opening {
        Opening { root_password, ..Opening::default() }
    }

    /// Returns once `member` may serve clients. `ready` is polled only after the root user is set up.
    pub async fn prepare(&self, member: &MemberContext, ready: impl Future<Output = ()>) {
        let Some(password) = &self.root_password else {
            return ready.await;
        };
        root_user::set_up(member, password).await;
        ready.await;
        root_user::warn_if_open(&member.auth, &member.upstream);
    }

    /// Reports whether `member` may be about to enable auth.
    pub fn awaits_root(&self, member: &MemberContext) -> bool {
        self.root_password.is_some() && root_user::is_pending(member)
    }

    /// Marks the member as ready.
    pub fn set_ready(&self) {
        // Both may be set already, which is fine.
        let _again = self.open.set(());
        let _again = self.ready.set(());
    }

    /// Reports whether requests are served.
    pub fn is_open(&self) -> bool {
        self.open.initialized()
    }

    /// Returns once requests are served.
    pub async fn opened(&self) {
        self.open.wait().await;
    }

    /// Returns once the member is ready.
    pub async fn ready(&self) {
        self.ready.wait().await;
    }

    /// Opens if `member` finds no leader; never returns. A member without data stays
    /// closed, because its reads would return nothing. So does one that has to enable auth first.
    pub async fn open_without_leader(&self, member: &MemberContext) -> Infallible {
        let mut status = member.node.status();
        while !self.is_open() && member.store.applied().is_some() {
            // An error means that the member stops.
            if status.wait_for(|now| now.leader.is_none()).await.is_err() {
                break;
            }
            let election = status.wait_for(|now| now.leader.is_some());
            if timeout(LEADER_WAIT, election).await.is_err() && !self.awaits_root(member) {
                warn!(
                    "no leader for {LEADER_WAIT:?}: serving only serializable reads and status; check \
                     that a majority of the members is running and reachable"
                );
                let _again = self.open.set(());
            }
        }
        std::future::pending().await
    }
}
