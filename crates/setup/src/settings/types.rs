//! The types of the settings.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::time::Duration;

use kvd_base::secret::Secret;
use kvd_base::urls::{Members, Url};
use kvd_net::tls;
use serde::Deserialize;

use super::autopilot::Autopilot;
use super::discovery::Discovery;
use crate::gates::FeatureGates;
use crate::misspelled::Misspelled;

/// All settings of the process.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The member's own configuration. URLs, the initial members and the dialer are filled in when it
    /// starts.
    pub member: kvd_server::Config,
    /// `--quota-backend-bytes=auto`. The quota is filled in when the member starts.
    pub quota_is_auto: bool,
    /// True if `--data-dir` was not given.
    pub data_dir_is_default: bool,
    /// True if the process runs in kvd's container image.
    pub is_in_image: bool,
    /// `ETCD_ROOT_PASSWORD`.
    pub root_password: Option<Secret>,
    /// The backup that a new cluster restores.
    pub recovery: Option<kvd_archiver::Recovery>,
    /// True if the member has no peer address of its own, or is only for tests. It then founds its cluster
    /// without listening for peers first.
    pub is_throwaway: bool,
    /// `--restore-dry-run`.
    pub restore_dry_run: bool,
    /// The migration, backup and autopilot settings. The autopilot settings are filled in when the member
    /// starts.
    pub features: kvd_server::features::Settings,
    /// `--memory-mlock`.
    pub memory_mlock: bool,
    /// `--listen-peer-urls`.
    pub listen_peer_urls: Vec<Url>,
    /// `--listen-client-urls`.
    pub listen_client_urls: Vec<Url>,
    /// `--listen-client-http-urls`. If there are any, the client URLs serve gRPC alone.
    pub listen_client_http_urls: Vec<Url>,
    /// `--listen-metrics-urls`.
    pub listen_metrics_urls: Vec<Url>,
    /// `--initial-advertise-peer-urls`.
    pub advertise_peer_urls: Vec<Url>,
    /// `--advertise-client-urls`.
    pub advertise_client_urls: Vec<Url>,
    /// `--initial-cluster`, or a placeholder until `discovery` is done.
    pub initial_cluster: Members,
    /// The source of the initial members, if `--initial-cluster` does not list them.
    pub discovery: Discovery,
    /// `--initial-cluster-state`.
    pub initial_cluster_state: ClusterState,
    /// The settings of `--initial-cluster-state auto`; `None` in other modes.
    pub autopilot: Option<Autopilot>,
    /// `--max-concurrent-streams`, at least 1.
    pub max_concurrent_streams: u32,
    /// `--grpc-keepalive-interval`; `None` means no pings.
    pub keepalive_interval: Option<Duration>,
    /// `--grpc-keepalive-timeout`.
    pub keepalive_timeout: Duration,
    /// `--socket-reuse-port`.
    pub socket_reuse_port: bool,
    /// `--enable-grpc-gateway`.
    pub grpc_gateway: bool,
    /// The settings for metrics, traces and the web UI.
    pub monitoring: Monitoring,
    /// `--enable-v2`.
    pub v2: bool,
    /// `--cors`.
    pub cors: BTreeSet<String>,
    /// `--host-whitelist`.
    pub host_whitelist: BTreeSet<String>,
    /// The TLS options of the client and metrics ports.
    pub client_tls: tls::Options,
    /// TLS of the peer port.
    pub peer_tls: tls::Options,
    /// `--self-signed-cert-validity`.
    pub self_signed_years: u64,
    /// `--tls-recheck-interval`.
    pub tls_recheck_interval: Duration,
    /// `--worker-threads`; `None` leaves the number to the resource plan.
    pub worker_threads: Option<usize>,
    /// `--feature-gates`.
    pub feature_gates: FeatureGates,
    /// The `--log-*` flags.
    pub log: LogSettings,
    /// The settings that are ignored because they are misspelled or lack a unit.
    pub misspelled: Vec<Misspelled>,
}

impl Settings {
    /// Reports whether a URL for clients or metrics uses TLS.
    pub fn serves_clients_with_tls(&self) -> bool {
        let client_urls = self.listen_client_urls.iter();
        let http_urls = self.listen_client_http_urls.iter();
        client_urls
            .chain(http_urls)
            .chain(&self.listen_metrics_urls)
            .any(|url| url.scheme().is_tls())
    }
}

/// `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// This member bootstraps a new cluster together with the other initial members.
    New,
    /// This member joins a running cluster.
    Existing,
    /// Autopilot decides whether this member founds a cluster or joins one.
    Auto,
}

/// The settings of the logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// `--log-level`.
    pub level: LogLevel,
    /// `--log-format`, if it is given. See [`LogSettings::line_format`].
    pub format: Option<LogFormat>,
    /// `--log-outputs`; never empty.
    pub outputs: Vec<LogOutput>,
    /// How the log file is rotated. `None` without `--enable-log-rotation`.
    pub rotation: Option<Rotation>,
}

/// `--log-rotation-config-json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// Megabytes after which a new file begins; 0 means 100.
    #[serde(alias = "MaxSize")]
    pub maxsize: u64,
    /// Days after which an old file is removed; 0 or less means never.
    #[serde(alias = "MaxAge")]
    pub maxage: i64,
    /// Number of old files that are kept; 0 or less means all.
    #[serde(alias = "MaxBackups")]
    pub maxbackups: i64,
    /// Use local time instead of UTC in the names of old files.
    #[serde(alias = "LocalTime")]
    pub localtime: bool,
    /// Compress old files.
    #[serde(alias = "Compress")]
    pub compress: bool,
}

impl Default for LogSettings {
    fn default() -> Self {
        LogSettings {
            level: LogLevel::Info,
            format: None,
            outputs: vec![LogOutput::Stderr],
            rotation: None,
        }
    }
}

impl LogSettings {
    /// Returns the configured log format. The default is plain text if all outputs are terminals, and JSON
    /// otherwise.
    pub fn line_format(&self) -> LogFormat {
        match self.format {
            Some(format) => format,
            None if self.outputs.iter().all(is_terminal) => LogFormat::Plain,
            None => LogFormat::Json,
        }
    }
}

fn is_terminal(output: &LogOutput) -> bool {
    match output {
        LogOutput::Stderr => std::io::stderr().is_terminal(),
        LogOutput::Stdout => std::io::stdout().is_terminal(),
        LogOutput::File(_) => false,
    }
}

/// The settings for metrics, traces and the web UI.
#[derive(Clone, Debug)]
pub struct Monitoring {
    /// `--enable-ui`.
    pub ui: bool,
    /// `--enable-pprof`.
    pub pprof: bool,
    /// `--metrics=extensive`.
    pub is_extensive: bool,
    /// `--warning-unary-request-duration`.
    pub slow_request: Duration,
    /// `--warning-apply-duration`.
    pub slow_apply: Duration,
    /// `--distributed-tracing-*`, if enabled.
    pub traces: Option<kvd_telemetry::traces::Settings>,
}

/// `--log-level`. With `panic` or `fatal`, only an error that makes the process exit is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Everything from kvd, plus informational lines from libraries.
    Debug,
    /// State changes, warnings and errors.
    Info,
    /// Warnings and errors.
    Warn,
    /// Errors only.
    Error,
    /// Only an error that makes the process exit.
    Fatal,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object on each line, as etcd's zap writes it.
    Json,
    /// Columns, separated by tabs.
    Console,
    /// Human-readable text. It is the default on a terminal, and cannot be selected with `--log-format`.
    Plain,
}

/// One of `--log-outputs`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, which is appended to.
    File(PathBuf),
}

impl LogOutput {
    /// Returns true if systemd has connected this output to its journal. `JOURNAL_STREAM` is inherited
    /// even if the output is redirected, so its device and inode must match.
    pub fn is_journal(&self) -> bool {
        let stat = match self {
            LogOutput::Stderr => rustix::fs::fstat(std::io::stderr()),
            LogOutput::Stdout => rustix::fs::fstat(std::io::stdout()),
            LogOutput::File(_) => return false,
        };
        match (stat, std::env::var("JOURNAL_STREAM")) {
            (Ok(stat), Ok(journal)) => journal == format!("{}:{}", stat.st_dev, stat.st_ino),
            _ => false,
        }
    }
}
