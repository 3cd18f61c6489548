//! Sends finished spans to the collector, in batches.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use kvd_api::pb::otlppb::any_value::Value;
use kvd_api::pb::otlppb::trace_service_client::TraceServiceClient;
use kvd_api::pb::otlppb::{
    AnyValue, ExportTraceServiceRequest, KeyValue, Resource, ResourceSpans, Scope, ScopeSpans, Span,
};
use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Extensions, Request, Status};

use super::Settings;

/// Maximum number of spans per batch, as in OpenTelemetry's SDKs.
const BATCH_SPANS_MAX: usize = 512;
/// Maximum time to wait for more spans before a batch is sent, as in OpenTelemetry's SDKs.
const BATCH_FILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for the collector's response.
const COLLECTOR_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a batch is retried, as in OpenTelemetry's SDKs.
const RETRY_DURATION_MAX: Duration = Duration::from_secs(60);
/// The initial and the maximum backoff between retries.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

fn string_attribute(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_owned()))
}

pub(super) fn int_attribute(key: &str, value: i64) -> KeyValue {
    attribute(key, Value::IntValue(value))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }) }
}

fn build_export_request(settings: &Settings, spans: Vec<Span>) -> ExportTraceServiceRequest {
    let configured = settings.attributes.iter().map(|(name, value)| (&name[..], &value[..]));
    let mut by_name = BTreeMap::from_iter(configured);
    by_name.insert("service.name", &settings.service_name);
    if !settings.instance_id.is_empty() {
        by_name.insert("service.instance.id", &settings.instance_id);
    }
    let attributes =
        by_name.into_iter().map(|(name, value)| string_attribute(name, value)).collect();
    let scope = Scope { name: "kvd".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() };
    ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans {
            resource: Some(Resource { attributes }),
            scope_spans: vec![ScopeSpans { scope: Some(scope), spans }],
        }],
    }
}

/// Sends `message`, and retries for up to [`RETRY_DURATION_MAX`] after transient errors.
async fn send_with_retries(
    collector: &mut TraceServiceClient<Channel>,
    settings: &Settings,
    message: ExportTraceServiceRequest,
) -> Result<(), Status> {
    let end = Instant::now() + RETRY_DURATION_MAX;
    let mut pause = RETRY_PAUSE;
    loop {
        let headers = MetadataMap::from_headers(settings.headers.clone());
        let request = Request::from_parts(headers, Extensions::default(), message.clone());
        match collector.export(request).await {
            Ok(_) => return Ok(()),
            Err(error) if is_retryable(&error) && Instant::now() + pause < end => {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY_PAUSE_MAX);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns true if the same message may succeed later. Source: the OTLP specification, "Failures".
fn is_retryable(error: &Status) -> bool {
    let has_retryable_code = matches!(
        error.code(),
        Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unavailable
            | Code::DataLoss
    );
    // A broken connection is retryable too. tonic reports it with a code that is not listed above, but
    // attaches the transport error as its source.
    has_retryable_code || error.source().is_some()
}

/// Exports the spans from `queue` until all tracers are dropped. Spans that the collector refuses
/// are lost.
pub(super) async fn run(settings: Settings, mut queue: Receiver<Span>) {
    let endpoint = match Endpoint::from_shared(format!("http://{}", settings.address)) {
        Ok(endpoint) => endpoint.timeout(COLLECTOR_TIMEOUT),
        Err(error) => {
            let address = settings.address;
            tracing::error!(address, %error, "traces are not exported: the address of the collector is invalid");
            return;
        }
    };
    let mut collector = TraceServiceClient::new(endpoint.connect_lazy());
    let mut is_failing = false;
    while let Some(first) = queue.recv().await {
        let mut spans = vec![first];
        let rest = async {
            while spans.len() < BATCH_SPANS_MAX
                && let Some(span) = queue.recv().await
            {
                spans.push(span);
            }
        };
        // On a timeout, send the spans that have arrived so far.
        let _late = tokio::time::timeout(BATCH_FILL_TIMEOUT, rest).await;
        let sent =
            send_with_retries(&mut collector, &settings, build_export_request(&settings, spans))
                .await;
        match sent {
            Ok(()) => is_failing = false,
            Err(error) if !is_failing => {
                is_failing = true;
                let address = &settings.address;
                let error = error.message();
                tracing::warn!(
                    address,
                    error,
                    "cannot send traces to the collector: dropping them"
                );
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use http::{HeaderMap, HeaderValue};
    use kvd_api::pb::otlppb::ExportTraceServiceResponse;
    use kvd_api::pb::otlppb::trace_service_server::{TraceService, TraceServiceServer};
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tonic::Response;
    use tonic::transport::server::TcpIncoming;

    use super::*;

    struct Collector(mpsc::UnboundedSender<Request<ExportTraceServiceRequest>>);

    #[tonic::async_trait]
    impl TraceService for Collector {
        async fn export(
            &self,
            request: Request<ExportTraceServiceRequest>,
        ) -> Result<Response<ExportTraceServiceResponse>, Status> {
            self.0.send(request).expect("the test runs");
            Ok(Response::new(ExportTraceServiceResponse {}))
        }
    }

    fn settings(address: SocketAddr) -> Settings {
        let token = HeaderValue::from_static("Bearer token");
        Settings {
            address: address.to_string(),
            service_name: "kvd".to_owned(),
            instance_id: String::new(),
            headers: HeaderMap::from_iter([(http::header::AUTHORIZATION, token)]),
            attributes: vec![
                ("service.name".to_owned(), "other".to_owned()),
                ("zone".to_owned(), "a".to_owned()),
            ],
            per_million: 0,
        }
    }

    #[tokio::test]
    async fn spans_under_way_arrive_when_the_collector_has_restarted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let settings = settings(listener.local_addr().expect("bound"));
        let endpoint = Endpoint::from_shared(format!("http://{}", settings.address));
        let mut client = TraceServiceClient::new(endpoint.expect("valid").connect_lazy());
        let sending = tokio::spawn(async move {
            let message = build_export_request(&settings, vec![Span::default()]);
            send_with_retries(&mut client, &settings, message).await
        });
        drop(listener.accept().await.expect("the exporter connects"));
        let (exported, mut requests) = mpsc::unbounded_channel();
        let server = tonic::transport::Server::builder()
            .add_service(TraceServiceServer::new(Collector(exported)))
            .serve_with_incoming(TcpIncoming::from(listener));
        let collector = tokio::spawn(server);
        sending.await.expect("no panic").expect("exported");
        let request = requests.recv().await.expect("a request");
        let sent = request.metadata().get("authorization");
        assert_eq!(sent.expect("the header"), "Bearer token");
        let spans = &request.get_ref().resource_spans[0];
        let resource = spans.resource.as_ref().expect("a resource");
        assert_eq!(
            resource.attributes,
            [string_attribute("service.name", "kvd"), string_attribute("zone", "a")]
        );
        collector.abort();
    }
}
