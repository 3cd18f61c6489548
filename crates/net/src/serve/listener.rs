//! A socket that listens on a URL.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use kvd_base::urls::Url;
use rustix::io::Errno;
use socket2::{Domain, Protocol, Socket, Type};
use thiserror::Error;

/// Maximum number of connections that wait to be accepted. The kernel lowers it to `net.core.somaxconn`.
const LISTEN_BACKLOG: i32 = 4096;

/// The error for a listen URL that cannot be bound.
#[derive(Debug, Error)]
#[error("cannot listen on {url} (--{flag}): {source}{}", bind_error_advice(source))]
pub struct BindError {
    url: Url,
    flag: &'static str,
    source: io::Error,
}

fn bind_error_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "; another process listens there (kvd or etcd already running?): stop it or choose \
             another port"
        }
        io::ErrorKind::AddrNotAvailable => {
            "; no interface of this host has that address: use one of its addresses, or 0.0.0.0"
        }
        io::ErrorKind::PermissionDenied => {
            "; ports below 1024 and other users' directories need privileges: choose another port or \
             socket path"
        }
        io::ErrorKind::NotFound => "; the socket's directory does not exist: create it",
        _ => "",
    }
}

/// A bound TCP or Unix socket.
#[derive(Debug)]
pub(super) enum BoundSocket {
    Tcp(std::net::TcpListener),
    Unix(UnixListener, SocketFile),
}

/// The file of a unix socket, removed when the listener closes.
#[derive(Debug)]
pub(super) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // A failure is harmless: the next start replaces a stale socket file.
        let _removal = std::fs::remove_file(&self.0);
    }
}

/// A listening socket. Clients can connect at once, but are served only after [`super::start`].
#[derive(Debug)]
pub struct Listener {
    url: Url,
    /// True if a plaintext URL uses this socket. A TLS URL may share it.
    plain: bool,
    tls: bool,
    pub(super) bound: BoundSocket,
}

impl Listener {
    /// Listens on `url`. `flag` is the flag that specified it, for error messages.
    ///
    /// `reuse_port` sets `SO_REUSEPORT`. `SO_REUSEADDR` is always set, so that a restart need not
    /// wait for old connections to time out. A socket file without a listener is replaced.
    ///
    /// Fails with a [`BindError`] that names the URL and what to do.
    pub fn bind(url: &Url, flag: &'static str, reuse_port: bool) -> Result<Listener, BindError> {
        Listener::bind_avoiding_conflicts(url, &[], flag, reuse_port)
    }

    /// Like [`Listener::bind`], but avoids conflicts with the listen URLs in `others`. A wildcard address
    /// normally accepts both IPv4 and IPv6. It accepts only its own IP version if one of `others` uses the
    /// same port with the other version.
    pub fn bind_avoiding_conflicts(
        url: &Url,
        others: &[&Url],
        flag: &'static str,
        reuse_port: bool,
    ) -> Result<Listener, BindError> {
        let bound = if url.scheme().is_unix() {
            bind_unix(Path::new(&url.socket_path()))
        } else {
            bind_tcp(url, others, reuse_port)
        };
        match bound {
            Ok(bound) => Ok(Listener {
                url: url.clone(),
                plain: !url.scheme().is_tls(),
                tls: url.scheme().is_tls(),
                bound,
            }),
            Err(source) => Err(BindError { url: url.clone(), flag, source }),
        }
    }

    /// Checks that this machine has the address of `url`, or the directory of its socket file. Does not touch
    /// the port or the file, which a running member may be using.
    pub fn check_address_is_local(url: &Url, flag: &'static str) -> Result<(), BindError> {
        let result = if url.scheme().is_unix() {
            Path::new(&url.socket_path()).with_file_name(".").metadata().map(drop)
        } else {
            resolve_url(url).and_then(|mut address| {
                if address.ip().is_unspecified() {
                    return Ok(());
                }
                address.set_port(0);
                Socket::new(Domain::for_address(address), Type::STREAM, None)?.bind(&address.into())
            })
        };
        result.map_err(|source| BindError { url: url.clone(), flag, source })
    }

    /// Returns a second handle to the socket, so that a temporary service can answer on it during startup.
    /// Returns `None` for a Unix socket, because dropping either handle would remove its file.
    ///
    /// Fails if the process has no free file descriptors.
    pub fn try_clone(&self) -> io::Result<Option<Listener>> {
        let BoundSocket::Tcp(socket) = &self.bound else {
            return Ok(None);
        };
        Ok(Some(Listener {
            url: self.url.clone(),
            plain: self.plain,
            tls: self.tls,
            bound: BoundSocket::Tcp(socket.try_clone()?),
        }))
    }

    /// If `url` has this socket's address, makes the socket serve that URL too and returns true. Each
    /// connection's first bytes then show whether it uses TLS.
    pub fn try_add_url(&mut self, url: &Url) -> bool {
        let is_same_address = url.is_same_address(&self.url);
        if is_same_address {
            self.plain |= !url.scheme().is_tls();
            self.tls |= url.scheme().is_tls();
        }
        is_same_address
    }

    /// Reports whether the listener accepts connections without TLS.
    pub fn accepts_plaintext(&self) -> bool {
        self.plain
    }

    /// Reports whether the listener accepts connections with TLS.
    pub fn accepts_tls(&self) -> bool {
        self.tls
    }

    /// Returns the URL with which the listener was bound.
    pub fn url(&self) -> &Url {
        &self.url
    }

    /// The address, with the port that the kernel chose for port 0. `None` for a unix socket.
    pub fn local_address(&self) -> Option<SocketAddr> {
        match &self.bound {
            BoundSocket::Tcp(socket) => socket.local_addr().ok(),
            BoundSocket::Unix(..) => None,
        }
    }
}

fn bind_tcp(url: &Url, other_urls: &[&Url], reuse_port: bool) -> io::Result<BoundSocket> {
    let address = resolve_url(url)?;
    let port = address.port();
    let mut other_urls = other_urls.iter().filter_map(|other| resolve_url(other).ok());
    let is_port_shared =
        port != 0 && other_urls.any(|it| it.port() == port && it.is_ipv4() != address.is_ipv4());
    if !address.ip().is_unspecified() || is_port_shared {
        return listen(address, is_port_shared, reuse_port);
    }
    // As in Go, `0.0.0.0` and `[::]` both mean all addresses.
    match listen((Ipv6Addr::UNSPECIFIED, port).into(), false, reuse_port) {
        Err(error) if is_ipv6_unavailable(&error) => {
            listen((Ipv4Addr::UNSPECIFIED, port).into(), false, reuse_port)
        }
        bound => bound,
    }
}

fn is_ipv6_unavailable(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ADDRNOTAVAIL)
    )
}

fn listen(address: SocketAddr, only_v6: bool, reuse_port: bool) -> io::Result<BoundSocket> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() {
        socket.set_only_v6(only_v6)?;
    }
    socket.bind(&address.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(BoundSocket::Tcp(socket.into()))
}

/// Resolves a URL to a socket address. If a name such as `localhost` has several, it prefers IPv4, as Go
/// does.
pub fn resolve_url(url: &Url) -> io::Result<SocketAddr> {
    let (host, port) = url
        .host_and_port()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "no host and port"))?;
    let port: u16 = if port.is_empty() { Ok(0) } else { port.parse() }.map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, "the port must be at most 65535")
    })?;
    let host = if host.is_empty() { "::" } else { host };
    let addresses: Vec<SocketAddr> = (host, port).to_socket_addrs()?.collect();
    let preferred = addresses.iter().find(|address| address.is_ipv4()).or(addresses.first());
    preferred.copied().ok_or_else(|| {
        io::Error::new(io::ErrorKind::AddrNotAvailable, "the host name has no address")
    })
}

fn bind_unix(path: &Path) -> io::Result<BoundSocket> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if is_socket {
        if UnixStream::connect(path).is_ok() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(BoundSocket::Unix(listener, SocketFile(path.to_owned())))
}
