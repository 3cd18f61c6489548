//! Reports the start and the end of each call to the metrics, the audit log, the trace and `kvctl top`.

use std::future::Future;
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::Either;
use kvd_api::call::PeerInfo;
use kvd_member::admission::rate_limiter::RateMeter;
use kvd_state::auth::Caller;
use kvd_telemetry::audit::{Auditable, PendingRecord, RequestSummary};
use kvd_telemetry::busiest::{ClientIdentity, LoadCounts, LoadTracker, TrackedRequest};
use kvd_telemetry::metrics::OpenCall;
use kvd_telemetry::traces::Span;
use prost::Message;
use tonic::Code;

use super::head::{Head, Host, RANGE, TXN};
use crate::services::call::Call;

/// The unary calls that wait for other clients, so that their duration says nothing about the member.
const WAITING_CALLS: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// A call to read or write keys whose message has not been decoded, so that `kvctl top` can count it only
/// for its client's address.
pub(super) struct UndecodedCall {
    busiest: Arc<LoadTracker>,
    address: Option<IpAddr>,
    writes: bool,
}

impl UndecodedCall {
    /// Returns `None` for other RPCs, and while load is not being counted.
    pub(super) fn new(host: &Host, head: &Head, peer: &PeerInfo) -> Option<UndecodedCall> {
        let busiest = &host.member.busiest;
        if !busiest.is_counting() {
            return None;
        }
        let writes = match head.rpc.path {
            RANGE => false,
            TXN | "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/DeleteRange" => true,
            _ => return None,
        };
        let address = peer.address.map(|address| address.ip());
        Some(UndecodedCall { busiest: Arc::clone(busiest), address, writes })
    }

    pub(super) fn count_as_failed(&self) {
        let load = LoadCounts {
            reads: u64::from(!self.writes),
            writes: u64::from(self.writes),
            errors: 1,
            ..LoadCounts::default()
        };
        self.busiest.add_to_address(self.address, load);
    }
}

/// Collects data about a call in progress for the metrics, the audit log and tracing. If it is dropped before
/// the call has ended, the call counts as cancelled.
pub(super) struct Count {
    open: OpenCall,
    /// The call's entry in the audit log, if that is enabled.
    line: Option<Box<PendingRecord>>,
    span: Option<Box<Span>>,
    tracked_request: Option<Box<TrackedRequest>>,
    /// Stands in for `tracked_request` if the call is cancelled while it waits to be decoded.
    undecoded: Option<Box<UndecodedCall>>,
    /// Charges the response bytes to the client. `None` if no rate limit applies.
    pub(super) meter: Option<Arc<RateMeter>>,
    /// True if the call's duration counts as latency. False for streams and calls that wait for other
    /// clients.
    is_timed: bool,
}

impl Count {
    pub(super) fn begin(host: &Host, head: &Head, peer: &PeerInfo) -> Count {
        let rpc = &head.rpc;
        let tracer = host.tracer.as_ref();
        let span = tracer.and_then(|it| it.start_call_span(rpc.path, head.traceparent.as_ref()));
        let mut open = rpc.counters.start_call(peer.address);
        if head.is_from_web_ui {
            open.attribute_to_web_ui();
        }
        Count {
            open,
            line: PendingRecord::begin(&host.member.audit, rpc.path, peer),
            span: span.map(Box::new),
            tracked_request: None,
            undecoded: UndecodedCall::new(host, head, peer).map(Box::new),
            meter: None,
            is_timed: !rpc.counters.is_stream() && !WAITING_CALLS.contains(&rpc.path),
        }
    }

    /// Records the authenticated user in the audit log entry.
    pub(super) fn set_user(&mut self, caller: Option<&Caller>) {
        if let Some(line) = &mut self.line {
            line.set_user(caller.and_then(Caller::name).cloned());
        }
    }

    /// Records the request's keys and size, for the audit log and `kvctl top`.
    pub(super) fn note(&mut self, call: &Call, message: &(impl Message + Auditable)) {
        self.note_summary(call, || (message.summary(), message.encoded_len()));
    }

    /// Records a request that a rate limit has refused.
    pub(super) fn note_throttled(&mut self, call: &Call, summary: impl FnOnce() -> RequestSummary) {
        // Report a size of 0, because the member did not process the refused request.
        self.note_summary(call, || (summary().first_op_only(), 0));
    }

    /// Records a request's summary and size. `describe` runs only if the audit log or `kvctl top` needs them.
    fn note_summary(&mut self, call: &Call, describe: impl FnOnce() -> (RequestSummary, usize)) {
        let busiest = &call.member.busiest;
        // A request that is being retried was already recorded on its first attempt.
        if self.tracked_request.is_some() || (self.line.is_none() && !busiest.is_counting()) {
            return;
        }
        let (summary, bytes) = describe();
        if let Some((key, writes)) = summary.first_key_and_is_write()
            && busiest.is_counting()
        {
            let client = ClientIdentity {
                user: call.caller.as_ref().and_then(Caller::name).cloned(),
                address: call.peer.address.map(|address| address.ip()),
            };
            let tracked_request = TrackedRequest::new(busiest, client, key.clone(), writes, bytes);
            self.tracked_request = Some(Box::new(tracked_request));
        }
        if let Some(line) = &mut self.line {
            line.set_summary(summary);
        }
    }

    /// Records in the audit log a request that was refused before it reached its service.
    pub(super) fn note_refused(&mut self, summary: impl FnOnce() -> RequestSummary) {
        if let Some(line) = &mut self.line {
            line.set_summary(summary().first_op_only());
        }
    }

    /// Wraps `part`, so that the trace spans that it opens become children of this call's span.
    pub(super) fn trace<F: Future + Unpin>(&self, part: F) -> impl Future<Output = F::Output> {
        match &self.span {
            None => Either::Left(part),
            Some(span) => Either::Right(span.in_scope(part)),
        }
    }

    /// Records the size of a response message. `bytes` runs only if a rate limit or `kvctl top` needs it.
    pub(super) fn visited(&mut self, bytes: impl Fn() -> u64) {
        if let Some(meter) = &self.meter {
            meter.charge(bytes());
        }
        if let Some(tracked_request) = &mut self.tracked_request {
            tracked_request.count_response(bytes());
        }
    }

    /// Writes the audit log entry for a stream as soon as it has opened.
    pub(super) fn opened(&mut self) {
        if let Some(line) = &mut self.line {
            line.log_stream_opened();
        }
    }

    /// Reports the call's outcome to the audit log, the metrics, `kvctl top` and the trace.
    pub(super) fn ended(&mut self, code: Code) {
        if let Some(mut line) = self.line.take() {
            line.set_grpc_code(code);
        }
        self.open.count_handled(code);
        self.undecoded = None;
        if let Some(mut tracked_request) = self.tracked_request.take() {
            tracked_request.count_completion(code != Code::Ok, self.is_timed);
        }
        if let Some(span) = &mut self.span {
            span.set_grpc_code(code);
        }
    }
}

impl Drop for Count {
    /// Counts a cancelled call for `kvctl top`, which would otherwise miss every client that times out.
    fn drop(&mut self) {
        if let Some(tracked_request) = &mut self.tracked_request {
            // Cancelling is the usual way to end a stream, or to stop waiting for a lock.
            let has_failed = self.is_timed;
            tracked_request.count_completion(has_failed, self.is_timed);
        } else if let Some(undecoded) = &self.undecoded {
            undecoded.count_as_failed();
        }
    }
}
