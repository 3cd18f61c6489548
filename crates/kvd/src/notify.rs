//! Tells systemd that the member is ready.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Longest wait for a supervisor whose socket is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends `READY=1` to the socket in `NOTIFY_SOCKET`. A failure is logged and does not stop the
/// member.
///
/// Source: `sd_notify(3)`; etcd `etcdmain/main.go`, `notifySystemd`.
pub fn ready() {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return;
    };
    if let Err(error) = send(&name) {
        tracing::error!(
            socket = %name.display(),
            %error,
            "failed to notify systemd for readiness; serving anyway. Under systemd, the unit needs \
             Type=notify and NotifyAccess=main or all; elsewhere, unset NOTIFY_SOCKET"
        );
    }
}

fn send(name: &OsStr) -> io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(b"READY=1", &address)?;
    Ok(())
}
