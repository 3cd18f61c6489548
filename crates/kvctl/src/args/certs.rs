//! Arguments of `certs`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::common::decimal;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum CertsCommand {
    /// Makes a member's certificate for its names and addresses, and prints its settings
    #[command(override_usage = "member [options] <name> <host>...")]
    Member(CertsMemberArgs),
    /// Makes a user's certificate, and prints the variables for kvctl
    #[command(override_usage = "user [options] <name>")]
    User(CertsArgs),
    /// Renews the named certificates, or those of all members and users. Keys stay
    #[command(override_usage = "renew [options] [name]...")]
    Renew(CertsArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct CertsArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Directory of the CA and the certificates
    #[arg(long, value_name = "string", default_value = "certs")]
    pub(crate) dir: PathBuf,
    /// Number of days for which a certificate is valid. That of the CA lasts ten years
    #[arg(long, value_name = "int", default_value = "365", value_parser = decimal)]
    pub(crate) days: i64,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct CertsMemberArgs {
    #[command(flatten)]
    pub(crate) certs: CertsArgs,
    /// The common name by which the peer port tells members from users
    #[arg(long, value_name = "string", default_value = MEMBER_COMMON_NAME)]
    pub(crate) common_name: String,
}

/// The common name of all members, unless they are given another one.
pub(crate) const MEMBER_COMMON_NAME: &str = "kvd-member";
