//! Requests that are under way, and their line at the end.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use kvd_api::call::PeerInfo;
use tonic::Code;

use super::Audit;
use super::entry::{About, NAME_BYTES_MAX, start_of};
use super::line::Line;

/// A request that is under way. Dropping this writes the line, also if the client gives up.
pub struct Pending {
    audit: Audit,
    rpc: Cow<'static, str>,
    peer: PeerInfo,
    came: SystemTime,
    began: Instant,
    user: Option<Arc<str>>,
    about: About,
    /// The status of a response in HTTP.
    status: Option<u16>,
    code: Option<Code>,
    /// True if the line is written with this code.
    is_written: bool,
}

impl Pending {
    /// Begins the line of a call to `rpc`. Returns `None` if there is no audit log.
    pub fn begin(
        audit: &Audit,
        rpc: impl Into<Cow<'static, str>>,
        peer: &PeerInfo,
    ) -> Option<Box<Pending>> {
        audit.is_on().then(|| {
            Box::new(Pending {
                audit: audit.clone(),
                rpc: rpc.into(),
                peer: peer.clone(),
                came: SystemTime::now(),
                began: Instant::now(),
                user: None,
                about: About::default(),
                status: None,
                code: None,
                is_written: false,
            })
        })
    }

    /// Moves the arrival of the request back to `began`.
    pub fn backdate(&mut self, began: Instant) {
        self.came -= self.began.saturating_duration_since(began);
        self.began = began;
    }

    /// Adds the caller.
    pub fn called_by(&mut self, user: Option<Arc<str>>) {
        self.user = user;
    }

    /// Adds the content of the message.
    pub fn note(&mut self, about: About) {
        self.about = about;
    }

    /// Writes the line of a stream that has opened. It gets another one if it ends with an error.
    pub fn opened(&mut self) {
        self.code = Some(Code::Ok);
        self.write();
        self.is_written = true;
    }

    /// Sets the code of the response.
    pub fn answered(&mut self, code: Code) {
        self.is_written &= self.code == Some(code);
        self.code = Some(code);
    }

    /// Sets the status of a response in HTTP, and the code that stands for it.
    pub fn answered_by_http(&mut self, status: u16, code: Code) {
        self.status = Some(status);
        self.answered(code);
    }

    fn write(&self) {
        let about = &self.about;
        let rpc = self.rpc.trim_start_matches('/');
        let names = [Some(rpc), self.user.as_deref(), self.peer.common_name.as_deref()];
        let [rpc, user, cn] = names.map(|name| Some(start_of(name?, NAME_BYTES_MAX)));
        let line = Line {
            ts: humantime::format_rfc3339_micros(self.came).to_string(),
            rpc: rpc.unwrap_or_default(),
            user,
            cn,
            client: self.peer.address,
            gateway: self.peer.gateway,
            ops: &about.ops,
            more_ops: about.more,
            names: &about.names,
            lease: (about.lease != 0).then(|| format!("{:x}", about.lease)),
            truncated: about.is_truncated || names != [rpc, user, cn],
            status: self.status,
            code: self.code.map(|code| format!("{code:?}")),
            ms: self.began.elapsed().as_micros() as f64 / 1000.0,
        };
        self.audit.write(&line.encode());
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if !self.is_written {
            self.write();
        }
    }
}
