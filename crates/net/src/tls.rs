//! TLS of the client port and the peer port, with certificates that can change while the member
//! runs.
//!
//! ```text
//!   files on disk ─▶ contents ─▶ material ─▶ live ─┬▶ accept: connections of clients and members
//!        ▲                                         ├▶ dialer: connections to other members
//!        └───────────── watch (each 250 ms) ───────┴▶ registry: open connections, checked again
//! ```
//!
//! [`files`] reads the files in the flags, [`material`] makes rustls' configurations from them, and
//! [`live`] holds the current ones for new connections. [`watch`] looks for changed files and
//! reloads them. If new files cannot be used, the old configuration stays and the error is logged.
//! [`registry`] keeps each open connection that came with a certificate. When files change or a
//! certificate expires, the connection is checked again, and closed if it would no longer be
//! accepted. On the peer port an expiry alone closes nothing, because the certificates of all members
//! usually expire together.
//!
//! [`trust`] decides which certificates are accepted: a chain to a trusted certificate
//! (`kvd-tls`), the revocation list, and the lists of allowed names. [`san`] adds etcd's rule that
//! a member's certificate must fit the address that it calls from.
//!
//! The dialer records its [`failures`], which [`report`] turns into a health condition.
//!
//! Source: etcd `client/pkg/transport` (`listener.go`, `listener_tls.go`), `client/pkg/tlsutil`.
//! Differs from etcd: it reads the certificate and the revocation list at each handshake and the
//! trusted certificates once, and never checks a connection again.

mod accept;
mod auto;
mod dialer;
mod error;
mod failures;
mod files;
mod live;
mod material;
mod options;
mod protocol;
mod registry;
mod report;
mod san;
mod trust;
mod watch;

pub use accept::{Accepted, Client, Rejected};
pub use auto::self_signed;
pub use dialer::{Find, PeerAddress, PeerDialer};
pub use error::Error;
pub use live::{Port, ReloadableTls};
pub use options::Options;
pub use protocol::Protocol;
pub use registry::Closing;
pub use report::TlsReporter;
pub use watch::Watch;
