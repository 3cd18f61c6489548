//! lock: holds a lock until a signal, or while a command runs.
//!
//! Differs from etcd: SIGTERM is passed on to the command, where etcdctl leaves it running; and the
//! lock's lease is revoked at the end, where etcdctl lets it expire.
//!
//! Source: etcd `etcdctl/ctlv3/command/lock_command.go`.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Write as _};
use std::pin::pin;
use std::time::Duration;

use kvd_client::{Client, GetOptions, Mutex, Session as Lease, SortOrder, SortTarget};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use crate::args::{Globals, LockArgs};
use crate::commands::child::{self, EndSignal, Signals};
use crate::commands::{Session, bytes};
use crate::failure::{Failure, Outcome};
use crate::print::{Streams, ranged};

/// Time after which a waiting user learns who holds the lock.
const PATIENCE: Duration = Duration::from_secs(1);

pub(crate) async fn run(globals: &Globals, args: &LockArgs, to: &mut Streams<'_>) -> Outcome {
    let [name, command @ ..] = &args.words[..] else {
        return Err(Failure::bad_args(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };
    let session = Session::open(globals, to).await?;
    // As in etcdctl, a TTL of 0 or less means the default.
    let ttl = if args.ttl > 0 {
        args.ttl
    } else {
        Lease::TTL_DEFAULT
    };
    let lease = Lease::new(&session.client, ttl).await?;
    let mut mutex = Mutex::new(&lease, bytes(name));
    let mut signals = Signals::new()?;
    let stop = async {
        signals.next().await;
    };
    let name = bytes(name);
    let locked = {
        let mut lock = pin!(mutex.lock_unless(stop));
        tokio::select! {
            locked = &mut lock => locked,
            () = report_holder(&session.client, &name) => lock.await,
        }
    };
    let outcome = match locked {
        Ok(_) => hold(&session, &lease, &mut mutex, &mut signals, command, to).await,
        Err(error) => Err(error.into()),
    };
    // A failure is ignored: the lock is released, and the lease expires.
    drop(lease.close().await);
    outcome
}

/// Says on a terminal who holds the lock, if that takes long. Returns when there is nothing more to say.
async fn report_holder(client: &Client, name: &[u8]) {
    if !io::stderr().is_terminal() {
        return;
    }
    sleep(PATIENCE).await;
    let queue = [name, b"/"].concat();
    let oldest = GetOptions::new()
        .prefix()
        .limit(1)
        .sort(SortTarget::Create, SortOrder::Ascend);
    let holder = client.get(queue, oldest).await.map(|response| response.kvs);
    if let Ok([holder, ..]) = holder.as_deref() {
        let key = crate::commands::daily::excerpt(&holder.key);
        let lease = holder.lease;
        let since = holder.create_revision;
        let line = format!("Waiting for {key}, with lease {lease:x} since revision {since}.");
        // Without standard error nobody reads it.
        drop(writeln!(io::stderr(), "{line}"));
    }
}

async fn hold(
    session: &Session,
    lease: &Lease,
    mutex: &mut Mutex<'_>,
    signals: &mut Signals,
    command: &[OsString],
    to: &mut Streams<'_>,
) -> Outcome {
    if !command.is_empty() {
        let ran = execute(mutex, signals, command).await;
        let unlocked = mutex.unlock().await;
        ran?;
        return Ok(unlocked?);
    }
    show(&session.client, mutex, session, to).await?;
    tokio::select! {
        _ = signals.next() => Ok(mutex.unlock().await?),
        () = lease.expired() => Err(Failure::error("session expired")),
    }
}

async fn show(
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
    session.printer.get(to, &ranged(response))?;
    to.out.flush()?;
    Ok(())
}

async fn execute(mutex: &Mutex<'_>, signals: &mut Signals, command: &[OsString]) -> Outcome {
    use std::os::unix::ffi::OsStringExt as _;
    let key = mutex.key().cloned().unwrap_or_default();
    let revision = mutex.header().map_or(0, |header| header.revision);
    let mut process = child::command(command);
    process
        .env("ETCD_LOCK_KEY", OsString::from_vec(key.to_vec()))
        .env("ETCD_LOCK_REV", revision.to_string());
    let mut running = match process.spawn() {
        Ok(running) => running,
        Err(err) => return child::check_status(Err(err), command).map_err(to_failure),
    };
    loop {
        tokio::select! {
            status = running.wait() => return child::check_status(status, command).map_err(to_failure),
            signal = signals.next() => if signal == EndSignal::Terminate {
                let id = running.id().and_then(|id| i32::try_from(id).ok());
                if let Some(pid) = id.and_then(Pid::from_raw) {
                    // An error means that the command has just ended, which the next turn of the
                    // loop sees.
                    let _ = kill_process(pid, Signal::TERM);
                }
            }
        }
    }
}

fn to_failure(why: child::ChildError) -> Failure {
    Failure::new(why.code, why.text)
}
