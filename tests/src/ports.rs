//! Ports that no other test uses, in this process or another one.
//!
//! A locked file in a shared folder reserves a port as long as the [`Port`] lives. The range is
//! below the system's range for outgoing connections, so that no client's socket takes a reserved
//! port by chance.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, bail};
use rand::RngExt;
use tokio::net::TcpSocket;

const FIRST: u16 = 20_000;
const LAST: u16 = 32_000;

/// A reserved loopback port.
#[derive(Debug)]
pub struct Port {
    number: u16,
    _reservation: File,
}

impl Port {
    /// Reserves a free port.
    pub fn reserve() -> Result<Port> {
        let folder = std::env::temp_dir().join("kvd-test-ports");
        fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
        // Tests of other users may share the folder. A failure here matters only to them.
        drop(fs::set_permissions(&folder, fs::Permissions::from_mode(0o777)));
        let mut random = rand::rng();
        for _ in 0..10_000 {
            let number = random.random_range(FIRST..LAST);
            let reservation = File::create(folder.join(number.to_string()))?;
            if reservation.try_lock().is_ok() && is_free(number)? {
                return Ok(Port { number, _reservation: reservation });
            }
        }
        bail!("no free port between {FIRST} and {LAST}")
    }

    /// Returns the port's number.
    pub fn number(&self) -> u16 {
        self.number
    }
}

/// Binds the port without listening. A child that another thread is starting holds a copy of the socket until
/// its `exec`, and a listening copy would keep the test from the port.
fn is_free(number: u16) -> Result<bool> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    Ok(socket.bind((Ipv4Addr::LOCALHOST, number).into()).is_ok())
}
