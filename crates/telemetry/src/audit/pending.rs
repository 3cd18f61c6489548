//! Collects a request's audit record while it runs, and writes the line when it ends.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use kvd_api::call::PeerInfo;
use tonic::Code;

use super::AuditLog;
use super::entry::{LOGGED_NAME_BYTES_MAX, RequestSummary, truncate};
use super::line::AuditLine;

/// A request in progress. Dropping it writes its audit log line, so cancelled requests are logged too.
pub struct PendingRecord {
    audit: AuditLog,
    rpc: Cow<'static, str>,
    peer: PeerInfo,
    arrived_at: SystemTime,
    began: Instant,
    user: Option<Arc<str>>,
    summary: RequestSummary,
    /// The HTTP status, if the request is not an RPC.
    status: Option<u16>,
    code: Option<Code>,
    /// True if an audit log line with the current status `code` has been written, so that dropping this
    /// request need not write another.
    is_logged: bool,
}

impl PendingRecord {
    /// Starts the record of a call to `rpc`. Returns `None` if the audit log is disabled.
    pub fn begin(
        audit: &AuditLog,
        rpc: impl Into<Cow<'static, str>>,
        peer: &PeerInfo,
    ) -> Option<Box<PendingRecord>> {
        audit.is_enabled().then(|| {
            Box::new(PendingRecord {
                audit: audit.clone(),
                rpc: rpc.into(),
                peer: peer.clone(),
                arrived_at: SystemTime::now(),
                began: Instant::now(),
                user: None,
                summary: RequestSummary::default(),
                status: None,
                code: None,
                is_logged: false,
            })
        })
    }

    /// Moves the request's recorded arrival time back to `began`, so that the logged duration starts there.
    pub fn backdate_arrival(&mut self, began: Instant) {
        self.arrived_at -= self.began.saturating_duration_since(began);
        self.began = began;
    }

    /// Records the authenticated user.
    pub fn set_user(&mut self, user: Option<Arc<str>>) {
        self.user = user;
    }

    /// Records the request's keys, names and lease.
    pub fn set_summary(&mut self, summary: RequestSummary) {
        self.summary = summary;
    }

    /// Writes a line for a stream that has opened. If the stream ends with an error, a second line is
    /// written.
    pub fn log_stream_opened(&mut self) {
        self.code = Some(Code::Ok);
        self.write();
        self.is_logged = true;
    }

    /// Records the gRPC status code.
    pub fn set_grpc_code(&mut self, code: Code) {
        self.is_logged &= self.code == Some(code);
        self.code = Some(code);
    }

    /// Records an HTTP status, and the gRPC code that corresponds to it.
    pub fn set_http_status(&mut self, status: u16, code: Code) {
        self.status = Some(status);
        self.set_grpc_code(code);
    }

    fn write(&self) {
        let summary = &self.summary;
        let rpc = self.rpc.trim_start_matches('/');
        let names = [Some(rpc), self.user.as_deref(), self.peer.common_name.as_deref()];
        let [rpc, user, cn] = names.map(|name| Some(truncate(name?, LOGGED_NAME_BYTES_MAX)));
        let line = AuditLine {
            ts: humantime::format_rfc3339_micros(self.arrived_at).to_string(),
            rpc: rpc.unwrap_or_default(),
            user,
            cn,
            client: self.peer.address,
            gateway: self.peer.gateway,
            ops: &summary.ops,
            more_ops: summary.omitted_ops,
            names: &summary.names,
            lease: (summary.lease != 0).then(|| format!("{:x}", summary.lease)),
            truncated: summary.is_truncated || names != [rpc, user, cn],
            status: self.status,
            code: self.code.map(|code| format!("{code:?}")),
            ms: self.began.elapsed().as_micros() as f64 / 1000.0,
        };
        self.audit.write(&line.encode());
    }
}

impl Drop for PendingRecord {
    fn drop(&mut self) {
        if !self.is_logged {
            self.write();
        }
    }
}
