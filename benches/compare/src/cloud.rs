//! Slows disks and the network between members to those of a cloud.
//!
//! `strace` delays the syncs, because a preloaded library would not reach etcd's system calls. A member
//! listens for peers on a second loopback address, behind a relay on the advertised one. The relay uses
//! threads, because tokio's timers are too coarse.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use tokio::net::TcpListener;

/// The address on which members listen behind their relays.
pub const MEMBER_HOST: &str = "127.0.0.2";
/// Half of a round trip.
const DELAY: Duration = Duration::from_micros(500);
/// Most reads on their way in one direction of a connection.
const PIECES_MAX: usize = 256;

/// Returns a command whose process becomes `program`, with 2 ms more for each sync.
pub fn with_slow_syncs(program: &Path) -> Command {
    let mut command = Command::new("strace");
    command.args(["-D", "-f", "--seccomp-bpf", "-o", "/dev/null"]);
    // strace stops a thread at every call until its first traced one. Threads begin with `sigaltstack`.
    command.arg("--trace=fsync,fdatasync,sigaltstack");
    command.arg("--inject=fsync,fdatasync:delay_enter=2000");
    command.arg(program);
    command
}

/// Passes the connections of `listener` on to the member with the same port.
pub async fn relay(listener: TcpListener) -> io::Result<()> {
    let port = listener.local_addr()?.port();
    loop {
        let caller = listener.accept().await?.0.into_std()?;
        caller.set_nonblocking(false)?;
        // The caller of a member that does not run sees a closed connection.
        if let Ok(member) = TcpStream::connect((MEMBER_HOST, port)) {
            carry(caller.try_clone()?, member.try_clone()?)?;
            carry(member, caller)?;
        }
    }
}

/// Starts the threads for one direction. They end with the connection.
fn carry(mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, pieces) = sync_channel(PIECES_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; 256 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let due = Instant::now() + DELAY;
            if sender.send((due, buffer[..count].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, piece) in pieces {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&piece)?;
        }
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}
