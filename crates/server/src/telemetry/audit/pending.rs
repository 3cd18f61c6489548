//! Requests that are under way, and their line at the end.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use kvd_api::call::PeerInfo;
use tonic::Code;

use super::Audit;
use super::entry::About;
use super::line::Line;
use crate::state::auth::Caller;

/// A request that is under way. Dropping this writes the line, also if the client gives up.
pub struct Pending {
    audit: Audit,
    rpc: Cow<'static, str>,
    peer: PeerInfo,
    came: SystemTime,
    began: Instant,
    user: Option<Arc<str>>,
    about: About,
    code: Option<Code>,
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
                code: None,
            })
        })
    }

    /// Adds the caller.
    pub fn called_by(&mut self, caller: Option<&Caller>) {
        self.user = caller.map(|caller| Arc::clone(&caller.user));
    }

    /// Adds the content of the message.
    pub fn note(&mut self, about: About) {
        self.about = about;
    }

    /// Sets the code of the answer.
    pub fn answered(&mut self, code: Code) {
        self.code = Some(code);
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let about = &self.about;
        let line = Line {
            ts: humantime::format_rfc3339_micros(self.came).to_string(),
            rpc: self.rpc.trim_start_matches('/'),
            user: self.user.as_deref(),
            cn: self.peer.common_name.as_deref(),
            client: self.peer.address,
            gateway: self.peer.gateway,
            ops: &about.ops,
            more_ops: about.more,
            names: &about.names,
            lease: (about.lease != 0).then(|| format!("{:x}", about.lease)),
            code: self.code.map(|code| format!("{code:?}")),
            ms: self.began.elapsed().as_micros() as f64 / 1000.0,
        };
        self.audit.write(&line.encode());
    }
}
