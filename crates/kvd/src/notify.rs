//! Tells systemd when the member has started, and what it is doing.
//!
//! `systemctl start` and the machine's boot wait for `READY=1`. The member sends it when it serves clients,
//! or after it has waited for other machines for a minute, because those may never come. Loading data does
//! not count as waiting: it ends by itself, and a rolling restart should not move on before then. Until it
//! has started, the member extends the unit's start timeout, if there is one.
//!
//! A dedicated thread sends the messages, because parts of the start block, and so can a full socket.
//!
//! Source: `sd_notify(3)`.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, thread};

use futures_util::FutureExt;
use kvd_base::escape;
use kvd_member::replica::context::MemberContext;
use kvd_net::opening::StartupGate;
use tracing::{error, warn};

/// Total time that a start may wait for other machines before systemd is told that it is over.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Time between two updates.
const INTERVAL: Duration = Duration::from_secs(1);
/// Asks systemd for another two minutes.
const EXTEND_TIMEOUT: &str = "EXTEND_TIMEOUT_USEC=120000000";
/// Longest wait for a supervisor whose socket is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// What the member is doing. The texts are for `systemctl status`.
#[derive(Clone, Debug)]
pub(crate) enum Activity {
    /// Work that ends by itself.
    Working(String),
    /// A wait that may last as long as another machine is down.
    Waiting(String),
    /// The member is ready.
    Serving,
}

impl Activity {
    fn text(&self) -> &str {
        match self {
            Activity::Working(text) | Activity::Waiting(text) => text,
            Activity::Serving => "serving clients",
        }
    }
}

/// Reports to the socket in `NOTIFY_SOCKET`, if that variable is set. Dropping it clears the status.
pub(crate) struct Notifier {
    thread: Option<(Sender<Activity>, JoinHandle<()>)>,
}

impl Notifier {
    /// Fails if the thread cannot be started.
    pub(crate) fn start() -> io::Result<Notifier> {
        match std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) {
            Some(socket) => Notifier::start_with(socket, WAIT_MAX),
            None => Ok(Notifier { thread: None }),
        }
    }

    fn start_with(socket: OsString, wait_max: Duration) -> io::Result<Notifier> {
        let (sender, activities) = channel();
        let systemd = Systemd { socket, has_failed: false };
        let thread = thread::Builder::new()
            .name("kvd-notify".into())
            .spawn(move || send_updates(systemd, &activities, wait_max))?;
        Ok(Notifier { thread: Some((sender, thread)) })
    }

    /// Changes the activity. Never waits.
    pub(crate) fn report(&self, activity: Activity) {
        if let Some((sender, _)) = &self.thread {
            // The thread ends early only by a panic, which the panic hook has logged.
            let _panicked = sender.send(activity);
        }
    }

    /// Keeps reporting the activity of a running member.
    pub(crate) async fn track(
        &self,
        member: &MemberContext,
        startup_gate: &StartupGate,
    ) -> Infallible {
        while self.thread.is_some() {
            self.report(activity_of(member, startup_gate));
            tokio::time::sleep(INTERVAL).await;
        }
        std::future::pending().await
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            let _panicked = thread.join();
        }
    }
}

fn activity_of(member: &MemberContext, startup_gate: &StartupGate) -> Activity {
    if let Some(percent) = member.node.received_percent() {
        return Activity::Working(format!("receiving the store from the leader: {percent}%"));
    }
    let status = member.status();
    let voters = status.voters.len();
    let is_ready = startup_gate.wait_until_ready().now_or_never().is_some();
    let text = match (status.doubt, status.leader) {
        (Some(doubt), _) => format!("waiting for other members: {doubt}"),
        (None, Some(_)) if is_ready => match member.upstream.check_users_known() {
            Ok(()) if member.upstream.has_complete_data() => return Activity::Serving,
            // The users stay known while a standby copies its source cluster again.
            Ok(()) => "waiting for a complete copy of the source cluster".to_owned(),
            Err(refusal) => format!("refusing clients: {refusal}"),
        },
        (None, Some(_)) => "waiting to catch up with the leader".to_owned(),
        (None, None) if voters < 2 => "waiting for a leader".to_owned(),
        (None, None) => format!(
            "waiting for a quorum: {} of the {voters} voting members must be running and reachable",
            voters / 2 + 1
        ),
    };
    Activity::Waiting(text)
}

/// Runs until the [`Notifier`] is dropped. A message that cannot be sent is repeated with the next update.
fn send_updates(mut systemd: Systemd, activities: &Receiver<Activity>, wait_max: Duration) {
    let mut activity = Activity::Working("starting".to_owned());
    let mut sent_status = String::new();
    let mut has_started = false;
    let mut has_served = false;
    let mut waited = Duration::ZERO;
    let mut last_update = Instant::now();
    loop {
        let received = activities.recv_timeout(INTERVAL);
        if let Activity::Waiting(_) = activity {
            waited += last_update.elapsed();
        }
        last_update = Instant::now();
        match received {
            Ok(next) => activity = next,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        has_served |= matches!(activity, Activity::Serving);
        // A slow socket must not let the queue grow.
        for next in activities.try_iter() {
            has_served |= matches!(next, Activity::Serving);
            activity = next;
        }

        let status = format!("STATUS={}", escape::line(activity.text()));
        if status != sent_status && systemd.send(&status) {
            sent_status = status;
        }
        if has_started {
            continue;
        }
        if !has_served && waited < wait_max {
            systemd.send(EXTEND_TIMEOUT);
            continue;
        }
        has_started = systemd.send("READY=1");
        if has_started && !has_served {
            warn!(
                status = activity.text(),
                "not ready after {wait_max:?}; told systemd that the member has started, so that the \
                 boot can continue"
            );
        }
    }
    // systemd would keep showing the last status of a stopped service.
    systemd.send("STATUS=");
}

struct Systemd {
    socket: OsString,
    has_failed: bool,
}

impl Systemd {
    /// Returns true if the message was sent. The first failure is logged, and none stops the member.
    fn send(&mut self, message: &str) -> bool {
        let Err(error) = send(&self.socket, message) else {
            return true;
        };
        if !self.has_failed {
            self.has_failed = true;
            error!(
                socket = %self.socket.display(),
                %error,
                "failed to notify systemd for readiness; serving anyway. Under systemd, the unit needs \
                 Type=notify and NotifyAccess=main or all; elsewhere, unset NOTIFY_SOCKET"
            );
        }
        false
    }
}

fn send(name: &OsStr, message: &str) -> io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => kvd_os::abstract_socket(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loading_extends_the_start_and_waiting_ends_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        systemd.set_read_timeout(Some(WAIT_MAX)).unwrap();
        let receive = || {
            let mut message = [0; 64];
            let length = systemd.recv(&mut message).unwrap();
            String::from_utf8(message[..length].to_vec()).unwrap()
        };
        let skip_to = |wanted: &str| {
            let found = (0..10).any(|_| receive() == wanted);
            assert!(found, "no {wanted}");
        };
        let notifier = Notifier::start_with(path.into(), INTERVAL / 10).unwrap();

        notifier.report(Activity::Working("loading".into()));
        skip_to("STATUS=loading");
        assert_eq!([receive(), receive()], [EXTEND_TIMEOUT; 2]);

        notifier.report(Activity::Waiting("no\nquorum".into()));
        skip_to("STATUS=no\\nquorum");
        skip_to("READY=1");

        notifier.report(Activity::Serving);
        assert_eq!(receive(), "STATUS=serving clients");
        drop(notifier);
        assert_eq!(receive(), "STATUS=");
    }
}
