//! Counts RPCs: started, handled by code, and the messages and bytes in both directions.
//!
//! Every method's series exist from startup with the value 0. If a series appeared only with its first
//! failure, Prometheus' `rate` would miss that failure.
//!
//! Source: go-grpc-prometheus, as etcd registers it; etcd `v3rpc/codec.go` for the bytes.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use prometheus::{
    DEFAULT_BUCKETS, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Opts,
    Registry,
};
use prost::Message;
use tonic::Code;

use super::slow::SlowLog;
use super::table::register;

/// Go's names for the gRPC status codes, indexed by code.
const STATUS_CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The counters of every RPC, by path: `/pkg.Service/Method`.
pub(super) type RpcCountersByPath = HashMap<String, Arc<RpcCounters>>;

/// The counters of one RPC.
pub struct RpcCounters {
    path: String,
    is_stream: bool,
    started: IntCounter,
    received: IntCounter,
    sent: IntCounter,
    /// The counters of finished calls, indexed by gRPC status code.
    handled: Vec<IntCounter>,
    handling: Option<Histogram>,
    /// The started and the failed calls that came from the web UI, whose charts leave them out.
    web_ui_started: AtomicU64,
    web_ui_failed: AtomicU64,
    received_bytes: IntCounter,
    sent_bytes: IntCounter,
    slow: Arc<SlowLog>,
}

impl RpcCounters {
    /// Returns true if the RPC streams in either direction.
    pub fn is_stream(&self) -> bool {
        self.is_stream
    }

    /// Returns the number of calls that the web UI has started.
    pub(super) fn web_ui_calls(&self) -> u64 {
        self.web_ui_started.load(Ordering::Relaxed)
    }

    /// Returns the number of calls that other clients than the web UI have started.
    pub(super) fn started_calls(&self) -> u64 {
        self.started.get().saturating_sub(self.web_ui_calls())
    }

    /// Returns how many of those calls have failed, excluding those that the client cancelled.
    pub(super) fn failed_calls(&self) -> u64 {
        let failed: u64 = self.handled[Code::Unknown as usize..].iter().map(IntCounter::get).sum();
        failed.saturating_sub(self.web_ui_failed.load(Ordering::Relaxed))
    }

    /// Counts the start of a call from `remote`. `None` stands for a Unix socket.
    pub fn start_call(self: &Arc<Self>, remote: Option<SocketAddr>) -> OpenCall {
        self.started.inc();
        OpenCall {
            method: Arc::clone(self),
            start: Instant::now(),
            remote,
            is_handled: false,
            is_from_web_ui: false,
        }
    }

    /// Counts calls that were refused for overload without being started.
    pub fn count_refused(&self, count: u64) {
        self.started.inc_by(count);
        self.handled[Code::ResourceExhausted as usize].inc_by(count);
    }

    /// Counts a request message.
    pub fn count_received(&self, bytes: usize) {
        self.received.inc();
        self.received_bytes.inc_by(bytes as u64);
    }

    /// Counts a response message.
    pub fn count_sent(&self, bytes: u64) {
        self.sent.inc();
        self.sent_bytes.inc_by(bytes);
    }
}

/// A call in progress. It is counted as handled exactly once, as Canceled if it is dropped early.
pub struct OpenCall {
    method: Arc<RpcCounters>,
    start: Instant,
    remote: Option<SocketAddr>,
    is_handled: bool,
    is_from_web_ui: bool,
}

impl OpenCall {
    /// The counters of the RPC.
    pub fn method(&self) -> &Arc<RpcCounters> {
        &self.method
    }

    /// Leaves the call out of the web UI's charts. The Prometheus metrics still count it.
    pub fn attribute_to_web_ui(&mut self) {
        self.is_from_web_ui = true;
        self.method.web_ui_started.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the end of the call.
    pub fn count_handled(&mut self, code: Code) {
        if std::mem::replace(&mut self.is_handled, true) {
            return;
        }
        let method = &self.method;
        method.handled[code as usize].inc();
        if self.is_from_web_ui && !matches!(code, Code::Ok | Code::Cancelled) {
            method.web_ui_failed.fetch_add(1, Ordering::Relaxed);
        }
        let took = self.start.elapsed();
        if let Some(histogram) = &method.handling {
            histogram.observe(took.as_secs_f64());
        }
        if !method.is_stream {
            method.slow.warn_if_slow_request(&method.path, self.remote, took);
        }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.count_handled(Code::Cancelled);
    }
}

/// The metric families from which each method takes its series, and the counters that all methods share.
struct MetricFamilies {
    started: IntCounterVec,
    received: IntCounterVec,
    sent: IntCounterVec,
    handled: IntCounterVec,
    handling: Option<HistogramVec>,
    received_bytes: IntCounter,
    sent_bytes: IntCounter,
    slow: Arc<SlowLog>,
}

const METHOD_LABELS: [&str; 3] = ["grpc_type", "grpc_service", "grpc_method"];

impl MetricFamilies {
    fn register(registry: &Registry, extensive: bool, slow: Arc<SlowLog>) -> MetricFamilies {
        let counter = |name, help, labels: &[&str]| {
            register(registry, IntCounterVec::new(Opts::new(name, help), labels))
        };
        let bytes = |name, help| register(registry, IntCounter::new(name, help));
        let labels = &METHOD_LABELS;
        let with_code = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];
        let handling = extensive.then(|| {
            let options = HistogramOpts::new(
                "grpc_server_handling_seconds",
                "Time until an RPC was handled by the server, in seconds.",
            )
            .buckets(DEFAULT_BUCKETS.to_vec());
            register(registry, HistogramVec::new(options, labels))
        });
        MetricFamilies {
            started: counter(
                "grpc_server_started_total",
                "Total number of RPCs started on the server.",
                labels,
            ),
            received: counter(
                "grpc_server_msg_received_total",
                "Total number of messages received by the server.",
                labels,
            ),
            sent: counter(
                "grpc_server_msg_sent_total",
                "Total number of messages sent by the server.",
                labels,
            ),
            handled: counter(
                "grpc_server_handled_total",
                "Total number of RPCs completed on the server, regardless of their result.",
                &with_code,
            ),
            handling,
            received_bytes: bytes(
                "etcd_network_client_grpc_received_bytes_total",
                "The total number of bytes received from grpc clients.",
            ),
            sent_bytes: bytes(
                "etcd_network_client_grpc_sent_bytes_total",
                "The total number of bytes sent to grpc clients.",
            ),
            slow,
        }
    }

    fn counters_for_method(
        &self,
        service: &str,
        method: &str,
        is_client_stream: bool,
        is_server_stream: bool,
    ) -> RpcCounters {
        let kind = match (is_client_stream, is_server_stream) {
            (false, false) => "unary",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (true, true) => "bidi_stream",
        };
        let labels = [kind, service, method];
        RpcCounters {
            path: format!("/{service}/{method}"),
            is_stream: is_client_stream || is_server_stream,
            started: self.started.with_label_values(&labels),
            received: self.received.with_label_values(&labels),
            sent: self.sent.with_label_values(&labels),
            handled: STATUS_CODE_NAMES
                .iter()
                .map(|code| self.handled.with_label_values(&[kind, service, method, *code]))
                .collect(),
            handling: self.handling.as_ref().map(|family| family.with_label_values(&labels)),
            web_ui_started: AtomicU64::new(0),
            web_ui_failed: AtomicU64::new(0),
            received_bytes: self.received_bytes.clone(),
            sent_bytes: self.sent_bytes.clone(),
            slow: Arc::clone(&self.slow),
        }
    }
}

/// Makes the counters of every public RPC and registers them.
pub(super) fn register_methods(
    registry: &Registry,
    extensive: bool,
    slow: Arc<SlowLog>,
) -> RpcCountersByPath {
    let families = MetricFamilies::register(registry, extensive, slow);
    let counters = public_methods().into_iter().map(|(service, method)| {
        let is_client_stream = method.client_streaming;
        let is_server_stream = method.server_streaming;
        let counters = families.counters_for_method(
            &service,
            &method.name,
            is_client_stream,
            is_server_stream,
        );
        (counters.path.clone(), Arc::new(counters))
    });
    counters.collect()
}

/// The subset of a `FileDescriptorSet` that lists RPCs. Source: `google/protobuf/descriptor.proto`.
#[derive(Clone, PartialEq, Message)]
struct FileDescriptorSet {
    #[prost(message, repeated, tag = "1")]
    files: Vec<FileDescriptor>,
}

#[derive(Clone, PartialEq, Message)]
struct FileDescriptor {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    services: Vec<ServiceDescriptor>,
}

#[derive(Clone, PartialEq, Message)]
struct ServiceDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    methods: Vec<MethodDescriptor>,
}

#[derive(Clone, PartialEq, Message)]
struct MethodDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bool, tag = "5")]
    client_streaming: bool,
    #[prost(bool, tag = "6")]
    server_streaming: bool,
}

/// Returns all public RPCs, with the full name of the service.
fn public_methods() -> Vec<(String, MethodDescriptor)> {
    let files = [kvd_api::ETCD_PROTO_DESCRIPTORS, kvd_api::HEALTH_AND_KVD_DESCRIPTORS]
        .into_iter()
        .flat_map(|bytes| {
            FileDescriptorSet::decode(bytes).expect("the descriptors come from this build").files
        });
    let mut methods = Vec::new();
    for file in files {
        for service in file.services {
            let name = format!("{}.{}", file.package, service.name);
            methods.extend(service.methods.into_iter().map(|method| (name.clone(), method)));
        }
    }
    methods
}
