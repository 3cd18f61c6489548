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
/// Most reads on their way in one direction of a connection.
const PIECES_MAX: usize = 4096;

/// Where the members are.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Cloud {
    /// Round trips of 1 ms, and syncs of 2 ms.
    Nearby,
    /// Round trips of 2 ms, and syncs of 5 ms.
    Zones,
    /// Round trips of 80 ms, and syncs of 5 ms.
    Regions,
}

impl Cloud {
    fn round_trip(self) -> Duration {
        Duration::from_millis(match self {
            Cloud::Nearby => 1,
            Cloud::Zones => 2,
            Cloud::Regions => 80,
        })
    }

    fn sync(self) -> Duration {
        Duration::from_millis(match self {
            Cloud::Nearby => 2,
            Cloud::Zones | Cloud::Regions => 5,
        })
    }
}

/// Returns a command whose process becomes `program`, with a delay for each sync.
pub fn with_slow_syncs(program: &Path, cloud: Cloud) -> Command {
    let mut command = Command::new("strace");
    command.args(["-D", "-f", "--seccomp-bpf", "-o", "/dev/null"]);
    // strace stops a thread at every call until its first traced one. Threads begin with `sigaltstack`.
    command.arg("--trace=fsync,fdatasync,sigaltstack");
    command.arg(format!("--inject=fsync,fdatasync:delay_enter={}", cloud.sync().as_micros()));
    command.arg(program);
    command
}

/// Passes the connections of `listener` on to the member with the same port.
pub async fn relay(listener: TcpListener, cloud: Cloud) -> io::Result<()> {
    let port = listener.local_addr()?.port();
    let delay = cloud.round_trip() / 2;
    loop {
        let caller = listener.accept().await?.0.into_std()?;
        caller.set_nonblocking(false)?;
        // The caller of a member that does not run sees a closed connection.
        if let Ok(member) = TcpStream::connect((MEMBER_HOST, port)) {
            carry(caller.try_clone()?, member.try_clone()?, delay)?;
            carry(member, caller, delay)?;
        }
    }
}

/// Starts the threads for one direction. They end with the connection.
fn carry(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, pieces) = sync_channel(PIECES_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; 256 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            let due = Instant::now() + delay;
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
