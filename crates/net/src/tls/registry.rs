//! Keeps the open connections that came with a certificate, and closes those that are no longer
//! accepted.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_base::clock::unix_seconds;
use kvd_tls::Certificate;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio_util::sync::CancellationToken;

/// Signals that end a connection.
#[derive(Clone, Debug, Default)]
pub struct Closing {
    /// Finish open requests and take no new ones.
    pub drain: CancellationToken,
    /// Close at once.
    pub cut: CancellationToken,
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(super) enum End {
    /// A client or member that connected to this one.
    Client,
    /// A member to which this one connected, by this name, and at this address unless DNS resolved the name.
    Member(ServerName<'static>, Option<SocketAddr>),
}

/// An open connection.
#[derive(Debug)]
pub(super) struct Open {
    /// The certificates, with the other end's own first.
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) end: End,
    /// The client's address, or the member's URL.
    pub(super) remote: String,
    /// The earliest expiry of the certificates, in seconds since 1970.
    pub(super) not_after: i64,
    /// The time of the handshake, in seconds since 1970.
    pub(super) opened: i64,
    closing: Closing,
}

impl Open {
    pub(super) fn new(
        certificates: &[CertificateDer<'_>],
        end: End,
        remote: String,
        closing: Closing,
    ) -> Open {
        let chain: Vec<CertificateDer<'static>> =
            certificates.iter().map(|certificate| certificate.clone().into_owned()).collect();
        Open {
            not_after: next_expiry(&chain, i64::MIN),
            opened: unix_seconds(),
            chain,
            end,
            remote,
            closing,
        }
    }

    /// Returns the subject's common name, for log lines.
    pub(super) fn common_name(&self) -> String {
        self.chain
            .first()
            .map(|der| Certificate::read(der))
            .and_then(Result::ok)
            .and_then(|certificate| certificate.common_name)
            .unwrap_or_default()
    }
}

/// Returns the earliest expiry of the certificates that are valid at `after`.
fn next_expiry(chain: &[CertificateDer<'_>], after: i64) -> i64 {
    let read = chain.iter().filter_map(|der| Certificate::read(der).ok());
    let ends = read.map(|certificate| certificate.not_after);
    ends.filter(|end| *end >= after).min().unwrap_or(i64::MAX)
}

/// The open connections of one port.
#[derive(Debug, Default)]
pub(super) struct Registry {
    state: Arc<Mutex<OpenConnections>>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    next: u64,
    open: HashMap<u64, Entry>,
}

#[derive(Debug)]
struct Entry {
    open: Arc<Open>,
    /// The next expiry, after which the connection is checked again.
    due: i64,
    /// The time to close the connection. Set when it was found invalid.
    cut_at: Option<Instant>,
}

/// Keeps a connection in the registry until it is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    id: u64,
    state: Arc<Mutex<OpenConnections>>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.state.lock().open.remove(&self.id);
    }
}

impl Registry {
    pub(super) fn add(&self, open: Open) -> Registration {
        let mut state = self.state.lock();
        state.next += 1;
        let id = state.next;
        let entry = Entry { due: open.not_after, open: Arc::new(open), cut_at: None };
        state.open.insert(id, entry);
        Registration { id, state: Arc::clone(&self.state) }
    }

    /// Returns the URL and address of each member to which this one has an accepted connection.
    pub(super) fn members(&self) -> BTreeSet<(String, Option<SocketAddr>)> {
        let state = self.state.lock();
        let entries = state.open.values().filter(|entry| entry.cut_at.is_none());
        entries
            .filter_map(|entry| match entry.open.end {
                End::Member(_, address) => Some((entry.open.remote.clone(), address)),
                End::Client => None,
            })
            .collect()
    }

    /// Checks connections again: all, or those with a certificate that expired before `now`, in
    /// seconds since 1970. If `verify` refuses one, the connection drains, and is closed after
    /// `grace(connection)`.
    ///
    /// Returns the connections that became invalid. The lock is not held during `verify`.
    pub(super) fn sweep(
        &self,
        all: bool,
        now: i64,
        verify: impl Fn(&Open) -> Result<(), rustls::Error>,
        grace: impl Fn(&Open) -> Duration,
    ) -> Vec<(Arc<Open>, rustls::Error)> {
        let due: Vec<(u64, Arc<Open>)> = {
            let state = self.state.lock();
            let fresh = state.open.iter().filter(|(_, e)| e.cut_at.is_none());
            fresh
                .filter(|(_, entry)| all || entry.due < now)
                .map(|(id, entry)| (*id, Arc::clone(&entry.open)))
                .collect()
        };
        let mut invalid = Vec::new();
        for (id, open) in due {
            let verified = verify(&open);
            let mut state = self.state.lock();
            let Some(entry) = state.open.get_mut(&id) else {
                continue;
            };
            match verified {
                Ok(()) => entry.due = next_expiry(&open.chain, now),
                Err(error) => {
                    entry.cut_at = Some(Instant::now() + grace(&open));
                    open.closing.drain.cancel();
                    invalid.push((open, error));
                }
            }
        }
        self.cut_due();
        invalid
    }

    /// Closes the connections whose grace is over.
    fn cut_due(&self) {
        let now = Instant::now();
        let state = self.state.lock();
        for entry in state.open.values() {
            if entry.cut_at.is_some_and(|at| at <= now) {
                entry.open.closing.cut.cancel();
            }
        }
    }
}
