//! Reports a call once at its start and once at its end: to the metrics, the audit log, the trace and the
//! busiest names.

use std::future::Future;
use std::sync::Arc;

use futures_util::future::Either;
use kvd_api::call::PeerInfo;
use kvd_member::admission::rate_limiter::Bill;
use kvd_state::auth::Caller;
use kvd_telemetry::audit::{About, Describe, Pending};
use kvd_telemetry::busiest::{Client, Visit};
use kvd_telemetry::metrics::OpenCall;
use kvd_telemetry::traces::Span;
use prost::Message;
use tonic::Code;

use super::head::{Head, Host};
use crate::services::call::Call;

/// The unary calls that wait for other clients.
const WAITING_CALLS: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// A call that is under way. It counts as cancelled if it is dropped before its end.
pub(super) struct Count {
    open: OpenCall,
    /// The line in the audit log.
    line: Option<Box<Pending>>,
    span: Option<Box<Span>>,
    visit: Option<Box<Visit>>,
    /// Charges the answers, if there are rate limits.
    pub(super) bill: Option<Arc<Bill>>,
    /// True if the time of the call tells how quick the member is.
    is_timed: bool,
}

impl Count {
    /// Counts the start of a call.
    pub(super) fn begin(host: &Host, head: &Head, peer: &PeerInfo) -> Count {
        let rpc = &head.rpc;
        let tracer = host.tracer.as_ref();
        let span = tracer.and_then(|it| it.call(rpc.path, head.traceparent.as_ref()));
        Count {
            open: rpc.counters.begin(peer.address),
            line: Pending::begin(&host.member.audit, rpc.path, peer),
            span: span.map(Box::new),
            visit: None,
            bill: None,
            is_timed: !rpc.counters.is_stream() && !WAITING_CALLS.contains(&rpc.path),
        }
    }

    /// Adds the caller.
    pub(super) fn called_by(&mut self, caller: Option<&Caller>) {
        if let Some(line) = &mut self.line {
            line.called_by(caller.map(|caller| caller.user.clone()));
        }
    }

    /// Adds the content of the message.
    pub(super) fn note(&mut self, call: &Call, message: &(impl Message + Describe)) {
        self.note_about(call, || (message.about(), message.encoded_len()));
    }

    /// Adds the content of a message that a rate limit has refused.
    pub(super) fn note_throttled(&mut self, call: &Call, about: impl FnOnce() -> About) {
        // Its bytes have caused no work.
        self.note_about(call, || (about().brief(), 0));
    }

    /// Adds what `describe` returns, the content and the size of a message, if a report needs it.
    fn note_about(&mut self, call: &Call, describe: impl FnOnce() -> (About, usize)) {
        let busiest = &call.member.busiest;
        // A request that is repeated has its visit already.
        if self.visit.is_some() || (self.line.is_none() && !busiest.is_on()) {
            return;
        }
        let (about, bytes) = describe();
        if let Some((key, writes)) = about.key().filter(|_| busiest.is_on()) {
            let client = Client {
                user: call.caller.as_ref().map(|caller| caller.user.clone()),
                address: call.peer.address.map(|address| address.ip()),
            };
            let visit = Visit::new(busiest, client, key.clone(), writes, bytes);
            self.visit = Some(Box::new(visit));
        }
        if let Some(line) = &mut self.line {
            line.note(about);
        }
    }

    /// Adds the content of a message that was refused before its service saw it.
    pub(super) fn note_refused(&mut self, about: impl FnOnce() -> About) {
        if let Some(line) = &mut self.line {
            line.note(about().brief());
        }
    }

    /// Runs the part of the call whose spans belong to it.
    pub(super) fn trace<F: Future + Unpin>(&self, part: F) -> impl Future<Output = F::Output> {
        match &self.span {
            None => Either::Left(part),
            Some(span) => Either::Right(span.around(part)),
        }
    }

    /// Adds the size of a message for the client, if the busiest names or a rate limit need it.
    pub(super) fn visited(&mut self, bytes: impl Fn() -> u64) {
        if let Some(bill) = &self.bill {
            bill.charge(bytes());
        }
        if let Some(visit) = &mut self.visit {
            visit.answered(bytes());
        }
    }

    /// Writes the line of a stream that has opened.
    pub(super) fn opened(&mut self) {
        if let Some(line) = &mut self.line {
            line.opened();
        }
    }

    /// Counts the end of the call.
    pub(super) fn ended(&mut self, code: Code) {
        if let Some(mut line) = self.line.take() {
            line.answered(code);
        }
        self.open.handled(code);
        if let Some(mut visit) = self.visit.take() {
            visit.ended(code != Code::Ok, self.is_timed);
        }
        if let Some(span) = &mut self.span {
            span.answered(code);
        }
    }
}
