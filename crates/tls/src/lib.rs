//! TLS rules that members, kvctl and the Rust client share, so that all of them accept the same
//! certificates.
//!
//! [`provider`] selects the cryptography. [`Roots`] are the trusted certificates. [`ServerTrust`]
//! checks a server's certificate as Go's `crypto/x509` does: it finds a chain to a trusted
//! certificate, and [`names`] compares the name. [`Certificate`] reads the parts of a certificate
//! that rules and log lines need. [`identity()`] and [`signature`] also accept certificates that Go
//! accepts and webpki cannot read. [`explain()`] puts the errors of rustls into words.
//! [`pem`] reads the files' content.
//!
//! Files, their renewal while running, and etcd's rules for admitting clients are in the member
//! (`net/tls`). The client's options are in `kvd-client`.

mod certificate;
mod chain;
mod constraints;
mod der;
mod explain;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod identity;
pub mod names;
pub mod pem;
pub mod provider;
pub mod signature;
mod trust;

pub use certificate::{Certificate, Usable, read_revoked};
pub use chain::Purpose;
pub use constraints::may_sign;
pub use der::has_issued;
pub use explain::{explain, explain_accept, explain_io, explain_within, is_unknown_ca};
pub use identity::identity;
pub use trust::{Roots, ServerTrust};
