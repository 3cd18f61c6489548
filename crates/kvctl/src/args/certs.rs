//! Arguments of `certs`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::common::parse_decimal;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum CertsCommand {
    /// Creates a member certificate for the given host names and addresses, and prints the kvd settings
    #[command(override_usage = "member [options] <name> <host>...")]
    Member(CertsMemberArgs),
    /// Creates a user certificate and prints the environment variables for kvctl
    #[command(override_usage = "user [options] <name>")]
    User(CertsArgs),
    /// Renews the named certificates, or all member and user certificates, keeping their private keys
    #[command(override_usage = "renew [options] [name]...")]
    Renew(CertsArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct CertsArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Directory that contains the CA and the certificates
    #[arg(long, value_name = "string", default_value = "certs")]
    pub(crate) dir: PathBuf,
    /// Certificate validity in days. The CA certificate is valid for ten years
    #[arg(long, value_name = "int", default_value = "365", value_parser = parse_decimal)]
    pub(crate) days: i64,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct CertsMemberArgs {
    #[command(flatten)]
    pub(crate) certs: CertsArgs,
    /// Common name that distinguishes members from users on the peer port
    #[arg(long, value_name = "string", default_value = MEMBER_COMMON_NAME)]
    pub(crate) common_name: String,
}

/// The default common name in members' certificates.
pub(crate) const MEMBER_COMMON_NAME: &str = "kvd-member";
