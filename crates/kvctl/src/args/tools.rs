//! Arguments of `check`, `make-mirror` and `mirror`.

use std::ffi::OsString;

use clap::{Args, Subcommand};
use kvd_base::go::number;

use super::common::parse_revision;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum CheckCommand {
    /// Writes test keys, and judges the cluster's throughput and latency
    Perf(PerfArgs),
    /// Writes test keys, and reports how much memory a member needs for them
    #[command(long_about = "Writes test keys, and reports how much memory a member needs for \
        them.\nOnly the member at the first endpoint is measured.")]
    Datascale(DatascaleArgs),
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "perf [options]")]
pub(crate) struct PerfArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Size of the test, which sets the number of clients and the write rate: s, m, l or xl
    #[arg(long, value_name = "string", default_value = "s")]
    pub(crate) load: String,
    /// Write the test keys under this prefix
    #[arg(long, value_name = "string", default_value = "/etcdctl-check-perf/")]
    pub(crate) prefix: String,
    /// Afterwards, discard the history of all keys in the cluster
    #[arg(long)]
    pub(crate) auto_compact: bool,
    /// Afterwards, reclaim unused disk space
    #[arg(long)]
    pub(crate) auto_defrag: bool,
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "make-mirror [options] <destination>")]
pub(crate) struct MirrorArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Copy only the keys under this prefix
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) prefix: OsString,
    /// Skip the initial copy, and replay the changes from this revision on
    #[arg(long, value_name = "int", default_value = "0", value_parser = parse_revision,
          allow_hyphen_values = true)]
    pub(crate) rev: i64,
    /// Write at most this many changes per transaction to the destination
    #[arg(long, value_name = "uint", default_value = "128", value_parser = parse_unsigned)]
    pub(crate) max_txn_ops: u64,
    /// Replace --prefix with this prefix in the copied keys
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) dest_prefix: OsString,
    /// Strip --prefix from the copied keys
    #[arg(long)]
    pub(crate) no_dest_prefix: bool,
    /// File with the client certificate for the destination
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) dest_cert: String,
    /// File with the private key for --dest-cert
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) dest_key: String,
    /// File with the CA certificates to trust for the destination
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) dest_cacert: String,
    /// Connect to the destination without TLS, unless its URL or another flag requires it
    #[arg(long, default_value = "true")]
    pub(crate) dest_insecure_transport: bool,
    /// Log in to the destination as name or name:password; without a password, kvctl asks for one
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) dest_user: String,
    /// Password for --dest-user, which must then be only a name. The source cluster uses --user instead
    #[arg(long, value_name = "string", default_value = "")]
    pub(crate) dest_password: String,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum MirrorCommand {
    /// Replays each revision of kvd into etcd until it is stopped
    #[command(override_usage = "run [options] <etcd-endpoints>")]
    Run(DestinationEtcdArgs),
    /// Fences kvd, waits until the running mirror has copied everything, and reports that clients can move
    #[command(override_usage = "go-back [options] <etcd-endpoints>")]
    GoBack(GoBackArgs),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct DestinationEtcdArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// CA bundle for etcd. Without any of the three TLS flags, kvd's files are used
    #[arg(long, value_name = "string")]
    pub(crate) dest_cacert: Option<String>,
    /// Client certificate for etcd
    #[arg(long, value_name = "string")]
    pub(crate) dest_cert: Option<String>,
    /// Key of the client certificate for etcd
    #[arg(long, value_name = "string")]
    pub(crate) dest_key: Option<String>,
    /// User for etcd, as name or name:password (default: the user for kvd). You can also set
    /// KVCTL_DEST_USER and KVCTL_DEST_PASSWORD
    #[arg(long, value_name = "string")]
    pub(crate) dest_user: Option<String>,
    /// The password for etcd. It is read only from the environment, which other users cannot see.
    #[arg(skip)]
    pub(crate) dest_password: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct GoBackArgs {
    #[command(flatten)]
    pub(crate) etcd: DestinationEtcdArgs,
    /// Accept users whose password hashes differ, as they do after you set a password on both clusters
    #[arg(long)]
    pub(crate) ignore_passwords: bool,
}

fn parse_unsigned(text: &str) -> Result<u64, String> {
    number::parse_uint(text, 10)
}

#[derive(Args, Clone, Debug)]
#[command(override_usage = "datascale [options]")]
pub(crate) struct DatascaleArgs {
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
    /// Size of the test, which sets the number of keys and clients: s, m, l or xl
    #[arg(long, value_name = "string", default_value = "s")]
    pub(crate) load: String,
    /// Write the test keys under this prefix
    #[arg(long, value_name = "string", default_value = "/etcdctl-check-datascale/")]
    pub(crate) prefix: String,
    /// Afterwards, discard the history of all keys in the cluster
    #[arg(long)]
    pub(crate) auto_compact: bool,
    /// Afterwards, reclaim unused disk space
    #[arg(long)]
    pub(crate) auto_defrag: bool,
}
