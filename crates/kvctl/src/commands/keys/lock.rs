//! lock: holds a lock until a signal, or while a command runs.
//!
//! Differs from etcd: the command and its descendants are stopped when the lock is lost or kvctl is killed,
//! and signals are passed on to them, where etcdctl leaves them running. The lock's lease is revoked at the
//! end, where etcdctl lets it expire.
//!
//! Source: etcd `etcdctl/ctlv3/command/lock_command.go`.

mod process_tree;
pub(crate) mod watchdog;

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use kvd_client::{Client, Error, GetOptions, Mutex, Session as Lease, SortOrder, SortTarget};
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use self::process_tree::ProcessTree;
use self::watchdog::Watchdog;
use super::ownership;
use crate::args::{Globals, LockArgs};
use crate::commands::child::{self, SignalListener};
use crate::commands::outage::notify;
use crate::commands::{Session, bytes};
use crate::failure::{self, Failure, Outcome};
use crate::print::{Streams, to_range_response};

const KEY_VARIABLE: &str = "ETCD_LOCK_KEY";
/// How long to wait for the lock before telling the user who holds it.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// Time for the lease's renewal task to notice an expiry that happened while kvctl was suspended.
const EXPIRY_NOTICE_DELAY: Duration = Duration::from_millis(500);

pub(crate) async fn run(globals: &Globals, args: &LockArgs, to: &mut Streams<'_>) -> Outcome {
    let [name, command @ ..] = &args.words[..] else {
        return Err(Failure::bad_args(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };
    let session = Session::open(globals, to).await?;
    // As in etcdctl, a TTL of 0 or less means the default.
    let ttl = if args.ttl > 0 { args.ttl } else { Lease::TTL_DEFAULT };
    let lease = Lease::new(&session.client, ttl).await?;
    let mut mutex = Mutex::new(&lease, bytes(name));
    let mut signals = SignalListener::new()?;
    let stop = async {
        signals.next().await;
    };
    let name = bytes(name);
    let locked = if args.no_wait {
        tokio::select! {
            locked = mutex.try_lock() => locked,
            () = stop => Err(Error::Canceled),
        }
    } else {
        let mut lock = pin!(mutex.lock_unless(stop));
        tokio::select! {
            locked = &mut lock => locked,
            () = report_lock_holder(&session.client, &name) => lock.await,
        }
    };
    let outcome = match locked {
        Ok(_) => hold_lock(&session, &lease, &mut mutex, &mut signals, command, to).await,
        Err(Error::Locked) => Err(Failure::new(
            failure::LOCKED,
            "the lock is held by another client: try again later, or omit --no-wait",
        )),
        Err(error) => Err(error.into()),
    };
    ownership::revoke_lease(lease).await;
    outcome
}

/// If acquiring the lock is slow and standard error is a terminal, reports who holds it.
async fn report_lock_holder(client: &Client, name: &[u8]) {
    if !io::stderr().is_terminal() {
        return;
    }
    sleep(WAIT_NOTICE_DELAY).await;
    let queue = [name, b"/"].concat();
    let oldest = GetOptions::new().prefix().limit(1).sort(SortTarget::Create, SortOrder::Ascend);
    let holder = client.get(queue, oldest).await.map(|response| response.kvs);
    if let Ok([holder, ..]) = holder.as_deref() {
        let key = crate::commands::output::excerpt(&holder.key);
        let lease = holder.lease;
        let since = holder.create_revision;
        let line = format!(
            "Waiting for {key}, which has held the lock with lease {lease:x} since \
            revision {since}."
        );
        // A failed write to standard error cannot be reported anywhere.
        drop(writeln!(io::stderr(), "{line}"));
    }
}

async fn hold_lock(
    session: &Session,
    lease: &Lease,
    mutex: &mut Mutex<'_>,
    signals: &mut SignalListener,
    command: &[OsString],
    to: &mut Streams<'_>,
) -> Outcome {
    if !command.is_empty() {
        let marker = [KEY_VARIABLE.as_bytes(), b"=", &mutex.key().cloned().unwrap_or_default()];
        // Started first, so that `ProcessTree` does not take it for a process of the command.
        let mut watchdog = Watchdog::spawn(&marker.concat())
            .inspect_err(|error| {
                notify(&format!(
                    "Warning: the command would keep running if kvctl were killed, because its watchdog \
                     cannot start: {error}"
                ));
            })
            .ok();
        let outcome = run_under_lock(lease, mutex, signals, command, watchdog.as_mut()).await;
        if let Some(watchdog) = watchdog {
            watchdog.dismiss();
        }
        return outcome;
    }
    print_lock_key(&session.client, mutex, session, to).await?;
    tokio::select! {
        _ = signals.next() => {
            ownership::warn_of_failed_release(mutex.unlock().await);
            Ok(())
        }
        () = mutex.lost() => {
            let details = format!("The lock was lost: {}.\n", ownership::loss_reason(lease));
            Err(Failure::error("session expired").with_details(details))
        }
    }
}

async fn print_lock_key(
    client: &Client,
    mutex: &Mutex<'_>,
    session: &Session,
    to: &mut Streams<'_>,
) -> Outcome {
    let key = mutex.key().cloned().unwrap_or_default();
    let response = client.get(key, GetOptions::new()).await?;
    if response.kvs.is_empty() {
        return Err(Failure::error("lock lost on init"));
    }
    session.printer.get(to, &to_range_response(response))?;
    to.out.flush()?;
    Ok(())
}

/// Runs the command and releases the lock. Fails if the lock was lost, whatever the command's exit code.
async fn run_under_lock(
    lease: &Lease,
    mutex: &mut Mutex<'_>,
    signals: &mut SignalListener,
    command: &[OsString],
    watchdog: Option<&mut Watchdog>,
) -> Outcome {
    // By default these signals would kill kvctl, and leave the command running without the lock.
    signals.catch_unless_ignored(Signal::HUP)?;
    signals.catch_unless_ignored(Signal::QUIT)?;
    let running = spawn_command(mutex, command);
    if let (Ok(running), Some(watchdog)) = (&running, watchdog) {
        watchdog.watch(running.command_id());
    }
    let status = match running {
        Ok(mut running) => tokio::select! {
            status = wait_forwarding_signals(&mut running, signals) => status,
            () = mutex.lost() => return stop_command(lease, &mut running).await,
        },
        Err(error) => Err(error),
    };
    // Check the lock once more. It may have been lost while the command ran without kvctl noticing, for
    // example because kvctl was suspended.
    if is_lock_lost(lease, mutex).await {
        return Err(lock_lost_failure(lease));
    }
    ownership::warn_of_failed_release(mutex.unlock().await);
    child::check_exit_status(status, command).map_err(child_error_to_failure)
}

fn spawn_command(mutex: &Mutex<'_>, command: &[OsString]) -> io::Result<ProcessTree> {
    use std::os::unix::ffi::OsStringExt as _;
    let key = mutex.key().cloned().unwrap_or_default();
    let revision = mutex.header().map_or(0, |header| header.revision);
    let token = mutex.fencing_token().unwrap_or_default();
    let mut command = child::build_command(command);
    command
        .env(KEY_VARIABLE, OsString::from_vec(key.to_vec()))
        .env("ETCD_LOCK_REV", revision.to_string())
        .env("KVD_FENCING_TOKEN", token.to_string());
    ProcessTree::spawn(command.as_std_mut())
}

/// Waits for the command to exit, forwarding signals to it, and returns its status.
///
/// After a signal, also waits for the command's descendants, which may still be doing work that needs the
/// lock. After a normal exit it does not, because the command may have started a daemon on purpose.
async fn wait_forwarding_signals(
    running: &mut ProcessTree,
    signals: &mut SignalListener,
) -> io::Result<ExitStatus> {
    let mut is_signalled = false;
    let status = loop {
        tokio::select! {
            // Poll for signals first. Ctrl-C reaches both kvctl and the command, and kvctl must notice the
            // signal even if the command has already exited.
            biased;
            signal = signals.next() => {
                is_signalled = true;
                // Do not forward SIGINT: on Ctrl-C, the terminal has already sent it to the command.
                if signal != Signal::INT {
                    running.signal(signal);
                }
            }
            status = running.wait_for_command() => break status?,
        }
    };
    if !is_signalled {
        if status.signal().is_none() {
            return Ok(status);
        }
        running.signal(Signal::TERM);
    }
    wait_for_descendants(running, signals).await?;
    Ok(status)
}

/// Waits for the processes that have outlived the command. If kvctl receives another signal, it sends them
/// SIGTERM, because background processes ignore the SIGINT from Ctrl-C.
async fn wait_for_descendants(
    running: &mut ProcessTree,
    signals: &mut SignalListener,
) -> io::Result<()> {
    let mut is_reported = false;
    loop {
        tokio::select! {
            outcome = running.wait_for_all() => return outcome,
            _ = signals.next() => running.signal(Signal::TERM),
            () = sleep(WAIT_NOTICE_DELAY), if !is_reported => {
                is_reported = true;
                let ids = Vec::from_iter(running.running_pids().iter().map(ToString::to_string));
                notify(&format!(
                    "Holding the lock until the command's remaining processes have exited: {}. \
                     Interrupt kvctl to send them SIGTERM.",
                    ids.join(", ")
                ));
            }
        }
    }
}

/// Stops the command after the loss of the lock. Always fails.
async fn stop_command(lease: &Lease, running: &mut ProcessTree) -> Outcome {
    let failure = lock_lost_failure(lease);
    let seconds = process_tree::SIGTERM_GRACE_PERIOD.as_secs();
    notify(&format!(
        "Lost the lock: sending SIGTERM to the command, and SIGKILL after {seconds} s."
    ));
    match running.stop().await {
        Ok(()) => Err(failure),
        Err(error) => Err(failure.with_details(format!("Cannot wait for the command: {error}\n"))),
    }
}

/// Asks the cluster whether the lock's key is gone. If the cluster does not respond, returns whether the
/// lease had expired before the question: a later expiry does not affect the command that has ended.
async fn is_lock_lost(lease: &Lease, mutex: &Mutex<'_>) -> bool {
    let key = mutex.key().cloned().unwrap_or_default();
    let mut request = pin!(lease.client().get(key, GetOptions::new()));
    let early_response = timeout(EXPIRY_NOTICE_DELAY, &mut request).await;
    let was_expired = lease.is_expired();
    let response = match early_response {
        Ok(response) => response,
        Err(_) => request.await,
    };
    match response {
        Ok(response) => response.kvs.first().map(|kv| kv.create_revision) != mutex.fencing_token(),
        Err(_) => was_expired,
    }
}

fn lock_lost_failure(lease: &Lease) -> Failure {
    let reason = ownership::loss_reason(lease);
    Failure::error(format!("the lock was lost while the command ran: {reason}"))
}

fn child_error_to_failure(why: child::ChildError) -> Failure {
    Failure::new(why.code, why.text)
}
