//! Holds the TLS configuration of a port, and replaces it as a whole when the files change.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use kvd_base::clock::unix_seconds;
use kvd_base::settings_file;
use kvd_telemetry::metrics::Metrics;
use parking_lot::Mutex;
use tracing::{error, info, warn};

use super::error::Error;
use super::failures::Failures;
use super::files::{Contents, FileStamps};
use super::material::Material;
use super::options::Options;
use super::registry::{End, Open, Registry};
use super::trust::verify_again;

/// Time after which files are read even if their metadata did not change, because some file systems
/// have coarse timestamps.
const READ_ANYWAY: Duration = Duration::from_secs(10);

/// A port with its own TLS flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Also the metrics port.
    Client,
    /// For other members.
    Peer,
}

impl Port {
    /// Returns the port's name in log lines and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Port::Client => "client",
            Port::Peer => "peer",
        }
    }
}

/// The TLS of one port: the current configuration, and the open connections.
pub struct ReloadableTls {
    port: Port,
    options: Options,
    material: ArcSwap<Material>,
    /// Increases when connections between members should be replaced.
    generation: AtomicU64,
    /// The last generation in which all connected members accepted a new connection.
    pub(super) usable_generation: AtomicU64,
    /// Locked by the task that tests a newer generation.
    pub(super) generation_test: Arc<tokio::sync::Mutex<()>>,
    pub(super) registry: Registry,
    pub(super) failures: Failures,
    pub(super) metrics: Arc<Metrics>,
    reading: Mutex<LastRead>,
}

/// The last read of the files. Only the watching thread uses it.
struct LastRead {
    marks: FileStamps,
    at: Instant,
    /// The content in use.
    contents: Contents,
    trouble: Option<UnusableFiles>,
}

/// Files that cannot be used.
struct UnusableFiles {
    contents: Option<Contents>,
    why: String,
    /// Files that belong together are often written one after the other, so an error is logged only
    /// if it is still there at the next check.
    is_said: bool,
}

impl fmt::Debug for ReloadableTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReloadableTls").field("port", &self.port).finish_non_exhaustive()
    }
}

impl ReloadableTls {
    /// Reads the files in `options` and uses them.
    ///
    /// Fails with an error that names the flag or file that cannot be used.
    pub fn open(
        port: Port,
        options: Options,
        metrics: Arc<Metrics>,
    ) -> Result<Arc<ReloadableTls>, Error> {
        if !options.is_empty() {
            options.check()?;
        }
        let contents = Contents::read(&options, settings_file::load)?;
        let material = Material::build(&options, &contents)?;
        let live = ReloadableTls {
            port,
            material: ArcSwap::from_pointee(material),
            generation: AtomicU64::new(0),
            usable_generation: AtomicU64::new(0),
            generation_test: Arc::default(),
            registry: Registry::default(),
            failures: Failures::default(),
            metrics,
            reading: Mutex::new(LastRead {
                // After a repair the contents may be older than the files, so the first check reads those.
                marks: FileStamps::default(),
                at: Instant::now(),
                contents,
                trouble: None,
            }),
            options,
        };
        live.show();
        Ok(Arc::new(live))
    }

    /// Returns the port of this configuration.
    pub fn port(&self) -> Port {
        self.port
    }

    /// Returns the values of the flags.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Reports whether there are files that can change.
    pub fn has_files(&self) -> bool {
        !self.options.is_empty() || self.options.trusted_ca_file.is_some()
    }

    /// Counts a refused connection.
    pub fn count_rejected(&self, reason: &str) {
        let labels = [self.port.name(), reason];
        let counter = &self.metrics.rejected_connections;
        counter.with_label_values(&labels).inc();
    }

    /// Returns the current configuration.
    pub(super) fn material(&self) -> Arc<Material> {
        self.material.load_full()
    }

    /// Returns a number that grows when connections between members should be replaced.
    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Updates the metrics of expiry times, and warns about certificates that have expired.
    fn show(&self) {
        for (flag, not_after) in &self.material.load().expiries {
            let labels = [self.port.name(), flag];
            let gauge = &self.metrics.tls_certificate_expiry;
            gauge.with_label_values(&labels).set(*not_after);
            if *not_after < unix_seconds() {
                warn!(port = self.port.name(), flag, "a certificate has expired: replace its file");
            }
        }
        self.metrics.tls_reload_failing.with_label_values(&[self.port.name()]).set(0);
    }

    /// Reloads changed files, and closes connections that are no longer accepted. `grace`: time for
    /// a connection to another member to finish its requests. Connections of clients get none.
    pub(super) fn reload_if_changed(&self, grace: Duration) {
        let changed = self.reload();
        self.sweep(changed, grace);
    }

    /// Reloads changed files. Returns true if the configuration is new.
    fn reload(&self) -> bool {
        let mut reading = self.reading.lock();
        let marks = FileStamps::read(&self.options);
        let is_quiet = marks == reading.marks && reading.trouble.is_none();
        if is_quiet && reading.at.elapsed() < READ_ANYWAY {
            return false;
        }
        reading.marks = marks;
        reading.at = Instant::now();
        let contents = match Contents::read(&self.options, settings_file::reload) {
            Ok(contents) => contents,
            Err(error) => {
                self.failed(&mut reading, None, error.to_string());
                return false;
            }
        };
        if contents == reading.contents {
            if reading.trouble.take().is_some_and(|trouble| trouble.is_said) {
                info!(
                    port = self.port.name(),
                    "the TLS files on disk are usable again, and match the ones in use"
                );
            }
            self.show();
            return false;
        }
        let refused = reading.trouble.as_ref().map(|trouble| &trouble.contents);
        if refused == Some(&Some(contents.clone())) {
            let why = reading.trouble.as_ref().map(|t| t.why.clone());
            self.failed(&mut reading, Some(contents), why.unwrap_or_default());
            return false;
        }
        match Material::build(&self.options, &contents) {
            Ok(material) => {
                self.material.store(Arc::new(material));
                self.generation.fetch_add(1, Ordering::AcqRel);
                contents.adopt(&self.options);
                reading.contents = contents;
                reading.trouble = None;
                drop(reading);
                self.changed();
                true
            }
            Err(error) => {
                self.failed(&mut reading, Some(contents), error.to_string());
                false
            }
        }
    }

    fn changed(&self) {
        self.show();
        self.metrics.tls_reloads.with_label_values(&[self.port.name(), "success"]).inc();
        info!(port = self.port.name(), "the TLS files have changed; new connections use them");
    }

    /// Stores the error of files that cannot be used, and logs it if it lasts.
    fn failed(&self, reading: &mut LastRead, contents: Option<Contents>, why: String) {
        let lasts = reading
            .trouble
            .as_ref()
            .is_some_and(|trouble| trouble.contents == contents && trouble.why == why);
        let was_said = lasts && reading.trouble.as_ref().is_some_and(|t| t.is_said);
        if lasts && !was_said {
            let labels = [self.port.name(), "failure"];
            self.metrics.tls_reloads.with_label_values(&labels).inc();
            self.metrics.tls_reload_failing.with_label_values(&[self.port.name()]).set(1);
            error!(
                port = self.port.name(),
                error = why,
                "the TLS files have changed and cannot be used; keeping the previous ones"
            );
        }
        reading.trouble = Some(UnusableFiles { contents, why, is_said: lasts });
    }

    /// Checks an open connection against the current CAs and revocation list.
    ///
    /// A peer connection also passes as of its handshake, so that it survives an expiry. A CA that was
    /// renewed since was not valid at that time, so the certificate's last valid second is tried as well.
    fn recheck(&self, material: &Material, open: &Open, now: i64) -> Result<(), rustls::Error> {
        let verdict = verify_open(material, open, now);
        match self.port {
            Port::Client => verdict,
            Port::Peer => verdict
                .or_else(|_| verify_open(material, open, open.not_after.min(now)))
                .or_else(|_| verify_open(material, open, open.opened)),
        }
    }

    fn sweep(&self, all: bool, grace: Duration) {
        let material = self.material.load_full();
        let now = unix_seconds();
        let grace = |open: &Open| match open.end {
            End::Client => Duration::ZERO,
            End::Member(..) => grace,
        };
        let invalid =
            self.registry.sweep(all, now, |open| self.recheck(&material, open, now), grace);
        for (open, error) in &invalid {
            if matches!(open.end, End::Member(..)) {
                // New requests use a new connection. Open ones may finish on the old one.
                self.generation.fetch_add(1, Ordering::AcqRel);
            }
            self.metrics.tls_closed.with_label_values(&[self.port.name()]).inc();
            warn!(
                port = self.port.name(),
                "remote-addr" = open.remote,
                "common-name" = open.common_name(),
                error = kvd_tls::explain(error),
                "closing a connection: its certificate is no longer accepted"
            );
        }
    }
}

fn verify_open(material: &Material, open: &Open, time: i64) -> Result<(), rustls::Error> {
    match &open.end {
        End::Client => match &material.client_verifier {
            Some(verifier) => verifier.verify_again(&open.chain, time),
            None => Ok(()),
        },
        End::Member(name, _) => match material.dialling() {
            Ok(dialling) => verify_again(&dialling.trust, &open.chain, name, time),
            Err(why) => Err(rustls::Error::General(why)),
        },
    }
}
