//! Distributed tracing: records spans for sampled requests, and exports them to a collector over OTLP.
//!
//! ```text
//!   client ── traceparent ──▶ serve/*       a span for the call, if it is sampled
//!                               MemberContext  spans inside it: raft.propose, raft.read_index, storage.range
//!                                 └─▶ queue ─▶ exporter ─▶ collector
//! ```
//!
//! If the client sends a `traceparent` header, its flag decides whether the call is sampled. Otherwise the
//! configured sampling rate decides. [`start_child_span`] finds the call's span in a task-local
//! variable, so functions need not pass it along. For an unsampled call, that lookup is the only cost.
//!
//! While the collector restarts, finished spans wait in the queue. If it is full, further spans are
//! dropped. Tracing never delays a request.
//!
//! Source: etcd `server/embed/config_tracing.go`; W3C Trace Context; the OTLP specification.

mod export;

use std::future::Future;

use aws_lc_rs::rand;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use kvd_api::pb::otlppb::span::Kind;
use kvd_api::pb::otlppb::{self, Status, status};
use kvd_base::clock::unix_time;
use tokio::sync::mpsc;
use tonic::Code;

/// Maximum number of spans that wait for export, as in OpenTelemetry's SDKs.
const QUEUED_SPANS_MAX: usize = 2_048;
/// The denominator of the sampling rate.
const SAMPLING_DENOMINATOR: u64 = 1_000_000;

/// Settings of tracing (`--distributed-tracing-*`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The collector as `HOST:PORT`.
    pub address: String,
    /// The name of the service.
    pub service_name: String,
    /// The name of this member within the service. May be empty.
    pub instance_id: String,
    /// Headers for the collector, such as a token.
    pub headers: HeaderMap,
    /// Additional resource attributes, as names and values.
    pub attributes: Vec<(String, String)>,
    /// The sampling rate for calls without a `traceparent`, per million calls.
    pub per_million: u64,
}

/// Makes spans and passes finished ones to the exporter.
#[derive(Clone)]
pub struct Tracer {
    per_million: u64,
    finished: mpsc::Sender<otlppb::Span>,
}

/// The IDs of a span and its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SpanIds {
    trace: [u8; 16],
    span: [u8; 8],
}

tokio::task_local! {
    static CURRENT: (Tracer, SpanIds);
}

impl Tracer {
    /// Makes a tracer, and starts a task on this runtime that sends its spans to the collector.
    pub fn start(settings: &Settings) -> Tracer {
        let (finished, queue) = mpsc::channel(QUEUED_SPANS_MAX);
        tokio::spawn(export::run(settings.clone(), queue));
        Tracer { per_million: settings.per_million, finished }
    }

    /// Begins the span of a call to `path`, whose client may have sent a `traceparent`. Returns `None` if
    /// the call is not sampled.
    pub fn start_call_span(&self, path: &str, traceparent: Option<&HeaderValue>) -> Option<Span> {
        let parent = traceparent.and_then(|value| parse_traceparent(value.as_bytes()));
        let is_sampled = match parent {
            Some((_, is_sampled)) => is_sampled,
            None => {
                self.per_million > 0
                    && u64::from_be_bytes(random_bytes()) % SAMPLING_DENOMINATOR < self.per_million
            }
        };
        is_sampled.then(|| {
            let parent = parent.map(|(ids, _)| ids);
            Span::begin(self, parent, path.trim_start_matches('/'), Kind::Server)
        })
    }
}

/// Reads a `traceparent` header. Returns the caller's span, and true if its trace is sampled.
fn parse_traceparent(value: &[u8]) -> Option<(SpanIds, bool)> {
    let mut parts = value.split(|byte| *byte == b'-');
    let version = parts.next()?;
    let trace = parts.next()?;
    let span = parts.next()?;
    let flags = parts.next()?;
    let mut ids = SpanIds { trace: [0; 16], span: [0; 8] };
    let mut flag = [0];
    hex::decode_to_slice(trace, &mut ids.trace).ok()?;
    hex::decode_to_slice(span, &mut ids.span).ok()?;
    hex::decode_to_slice(flags, &mut flag).ok()?;
    let is_valid = version != b"ff" && ids.trace != [0; 16] && ids.span != [0; 8];
    is_valid.then_some((ids, flag[0] & 1 == 1))
}

fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    // If the random generator fails, the span's IDs are zero and the collector refuses the span, which does
    // not affect the request.
    let _failed = rand::fill(&mut bytes);
    bytes
}

/// A span. It ends when it is dropped.
pub struct Span {
    tracer: Tracer,
    ids: SpanIds,
    record: otlppb::Span,
}

/// Begins a child span of the current task's call. Returns `None` if the call is not sampled.
pub fn start_child_span(name: &'static str) -> Option<Span> {
    CURRENT.try_with(|(tracer, ids)| Span::begin(tracer, Some(*ids), name, Kind::Internal)).ok()
}

impl Span {
    fn begin(tracer: &Tracer, parent: Option<SpanIds>, name: &str, kind: Kind) -> Span {
        let ids = SpanIds {
            trace: parent.map_or_else(random_bytes, |parent| parent.trace),
            span: random_bytes(),
        };
        Span {
            tracer: tracer.clone(),
            ids,
            record: otlppb::Span {
                trace_id: Bytes::copy_from_slice(&ids.trace),
                span_id: Bytes::copy_from_slice(&ids.span),
                parent_span_id: parent
                    .map_or_else(Bytes::new, |parent| Bytes::copy_from_slice(&parent.span)),
                name: name.to_owned(),
                kind: kind.into(),
                start_time_unix_nano: unix_nanos(),
                ..otlppb::Span::default()
            },
        }
    }

    /// Records the status of the call.
    pub fn set_grpc_code(&mut self, code: Code) {
        let key = "rpc.grpc.status_code";
        let code_number = i64::from(code as i32);
        self.record.attributes = vec![export::int_attribute(key, code_number)];
        if code != Code::Ok {
            self.record.status = Some(Status {
                message: code.description().to_owned(),
                code: status::Code::Error.into(),
            });
        }
    }

    /// Runs `future` with this span as the parent of the spans that begin inside it.
    pub fn in_scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope((self.tracer.clone(), self.ids), future)
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        self.record.end_time_unix_nano = unix_nanos();
        // If the queue is full, the span is dropped.
        let _full = self.tracer.finished.try_send(std::mem::take(&mut self.record));
    }
}

fn unix_nanos() -> u64 {
    u64::try_from(unix_time().as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracer(per_million: u64) -> (Tracer, mpsc::Receiver<otlppb::Span>) {
        let (finished, queue) = mpsc::channel(10);
        let tracer = Tracer { per_million, finished };
        (tracer, queue)
    }

    #[test]
    fn the_client_or_else_the_rate_decides_on_sampling() {
        let sampled = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let left_out = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
        for (traceparent, at_none, at_all) in [
            (sampled, true, true),
            (left_out, false, false),
            ("00-00000000000000000000000000000000-b7ad6b7169203331-01", false, true),
            ("00-0af7-b7ad6b7169203331-01", false, true),
            ("nonsense", false, true),
        ] {
            for (per_million, expected) in [(0, at_none), (SAMPLING_DENOMINATOR, at_all)] {
                let (tracer, _queue) = tracer(per_million);
                let traceparent = HeaderValue::from_static(traceparent);
                let span = tracer.start_call_span("/a/b", Some(&traceparent));
                assert_eq!(span.is_some(), expected, "{traceparent:?} {per_million}");
            }
        }
    }

    #[tokio::test]
    async fn spans_of_a_call_belong_to_it() {
        let (tracer, mut queue) = tracer(0);
        assert!(start_child_span("outside").is_none());
        let parent =
            HeaderValue::from_static("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
        let mut call =
            tracer.start_call_span("/etcdserverpb.KV/Put", Some(&parent)).expect("sampled");
        call.in_scope(async { drop(start_child_span("inside")) }).await;
        call.set_grpc_code(Code::Internal);
        drop(call);
        let inside = queue.recv().await.expect("a span");
        let outer = queue.recv().await.expect("a span");
        assert_eq!(outer.name, "etcdserverpb.KV/Put");
        assert_eq!(outer.parent_span_id, hex::decode("b7ad6b7169203331").expect("hex"));
        assert_eq!(outer.status.expect("failed").code(), status::Code::Error);
        assert_eq!((inside.name.as_str(), inside.parent_span_id), ("inside", outer.span_id));
        assert_eq!(inside.trace_id, outer.trace_id);
        assert!(inside.end_time_unix_nano >= inside.start_time_unix_nano);
    }
}
