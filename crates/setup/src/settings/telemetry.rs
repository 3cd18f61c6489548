//! Reads OpenTelemetry's environment variables for tracing. Flags take precedence.
//!
//! Lists such as `OTEL_RESOURCE_ATTRIBUTES` have the form `a=1,b=two%20words`. The headers often hold
//! a token, so their values are never logged.
//!
//! Differs from etcd: `OTEL_SERVICE_NAME` and the endpoint variables apply if the corresponding flags are not
//! set. etcd uses the flags' defaults instead.
//!
//! Source: the OpenTelemetry specification, "Environment Variable Specification" and "OpenTelemetry
//! Protocol Exporter".

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use kvd_telemetry::traces;
use percent_encoding::percent_decode_str;
use tracing::warn;

use crate::flags::env::Environment;
use crate::flags::parse::Assignments;

const ATTRIBUTES_VARIABLE: &str = "OTEL_RESOURCE_ATTRIBUTES";
const SERVICE_NAME_VARIABLE: &str = "OTEL_SERVICE_NAME";
const PROTOCOL_VARIABLES: [&str; 2] =
    ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];
const ENDPOINT_VARIABLES: [&str; 2] =
    ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];
const HEADERS_VARIABLES: [&str; 2] =
    ["OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS"];
/// The port of OTLP over gRPC.
const DEFAULT_OTLP_PORT: u16 = 4317;

/// Applies the `OTEL_*` variables to `traces`. Warns about each variable that cannot be used.
pub(crate) fn apply(
    traces: &mut traces::Settings,
    assignments: &mut Assignments,
    environment: &Environment,
) {
    if let Some(list) = read_variable(environment, ATTRIBUTES_VARIABLE) {
        match parse_pairs(list) {
            Some(attributes) => traces.attributes = attributes,
            None => {
                warn_ignored(assignments, ATTRIBUTES_VARIABLE, "expected a list such as a=1,b=2")
            }
        }
    }
    if let Some((name, list)) = read_first(environment, HEADERS_VARIABLES) {
        match parse_pairs(list).and_then(headers) {
            Some(headers) => traces.headers = headers,
            None => warn_ignored(assignments, name, "expected a list of headers such as a=1,b=2"),
        }
    }
    let is_grpc =
        read_first(environment, PROTOCOL_VARIABLES).is_none_or(|(_, protocol)| protocol == "grpc");
    let endpoint = read_first(environment, ENDPOINT_VARIABLES)
        .map(|(name, url)| (name, if is_grpc { parse_address(url) } else { None }));
    let service = read_variable(environment, SERVICE_NAME_VARIABLE).cloned().or_else(|| {
        traces
            .attributes
            .iter()
            .rfind(|(name, _)| name == "service.name")
            .map(|(_, value)| value.clone())
    });
    if !assignments.is_set("distributed-tracing-address") {
        match endpoint {
            Some((_, Some(address))) => traces.address = address,
            Some((name, None)) => {
                let reason = "kvd exports traces only over gRPC without TLS: use http://HOST:PORT";
                warn_ignored(assignments, name, reason);
            }
            None => {}
        }
    }
    if let Some(service) = service
        && !assignments.is_set("distributed-tracing-service-name")
    {
        traces.service_name = service;
    }
}

fn read_variable<'a>(environment: &'a Environment, name: &str) -> Option<&'a String> {
    environment.get(name).filter(|value| !value.is_empty())
}

/// Returns the first of `names` that is set, so that the trace-specific variable overrides the general one.
fn read_first<'a>(
    environment: &'a Environment,
    names: [&'static str; 2],
) -> Option<(&'static str, &'a String)> {
    names.into_iter().find_map(|name| Some((name, read_variable(environment, name)?)))
}

fn warn_ignored(assignments: &mut Assignments, variable: &'static str, reason: &'static str) {
    assignments.defer_log(move || {
        warn!("environment-variable" = variable, reason, "the environment variable is ignored");
    });
}

/// Reads a list of names and values. Returns `None` if it is malformed.
fn parse_pairs(list: &str) -> Option<Vec<(String, String)>> {
    list.split(',').filter(|part| !part.trim().is_empty()).map(parse_pair).collect()
}

fn parse_pair(part: &str) -> Option<(String, String)> {
    let (name, value) = part.split_once('=')?;
    let value = percent_decode_str(value.trim()).decode_utf8().ok()?;
    let name = Some(name.trim()).filter(|name| !name.is_empty())?;
    Some((name.to_owned(), value.into_owned()))
}

fn headers(pairs: Vec<(String, String)>) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        let mut value = HeaderValue::try_from(value).ok()?;
        value.set_sensitive(true);
        headers.append(HeaderName::try_from(name).ok()?, value);
    }
    Some(headers)
}

/// Returns the host and port of an endpoint.
fn parse_address(url: &str) -> Option<String> {
    let url: Uri = url.parse().ok()?;
    if url.scheme_str() != Some("http") {
        return None;
    }
    Some(format!("{}:{}", url.host()?, url.port_u16().unwrap_or(DEFAULT_OTLP_PORT)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::parse::{Parsed, command_line};
    use crate::settings::resolve;

    /// Returns the settings, and the number of variables that are ignored.
    fn read(arguments: &[&str], variables: &[(&str, &str)]) -> (traces::Settings, usize) {
        let arguments = [&["--enable-distributed-tracing"], arguments].concat();
        let arguments: Vec<String> = arguments.into_iter().map(str::to_owned).collect();
        let Ok(Parsed::Run(mut assignments)) = command_line(&arguments) else {
            panic!("{arguments:?}");
        };
        let settings = resolve(&mut assignments, false).expect("settings");
        let mut traces = settings.monitoring.traces.expect("enabled");
        assignments.take_deferred_logs();
        let pairs = variables.iter();
        let environment = pairs.map(|(name, value)| (name.to_string(), value.to_string()));
        apply(&mut traces, &mut assignments, &environment.collect());
        (traces, assignments.take_deferred_logs().len())
    }

    #[test]
    fn variables_are_decoded_and_flags_win() {
        let variables = [
            ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Basic%20YTpi, x-a = 1%2C2"),
            ("OTEL_RESOURCE_ATTRIBUTES", "deployment.environment=a%20b,service.name=from-list"),
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4000/"),
        ];
        let (traces, ignored) = read(&[], &variables);
        assert_eq!(traces.headers["authorization"], "Basic YTpi");
        assert_eq!(traces.headers["x-a"], "1,2");
        assert!(!format!("{traces:?}").contains("YTpi"), "{traces:?}");
        assert_eq!(traces.attributes[0].1, "a b");
        assert_eq!(traces.service_name, "from-list");
        assert_eq!(traces.address, "collector:4000");
        assert_eq!(ignored, 0);

        let named = [&variables[..], &[("OTEL_SERVICE_NAME", "named")]].concat();
        assert_eq!(read(&[], &named).0.service_name, "named");
        let flags = [
            "--distributed-tracing-service-name=flag",
            "--distributed-tracing-address=localhost:1",
        ];
        let (traces, _) = read(&flags, &named);
        assert_eq!((&traces.service_name[..], &traces.address[..]), ("flag", "localhost:1"));
        assert_eq!(read(&[], &[]).0.service_name, "etcd");
    }

    #[test]
    fn variables_that_cannot_be_used_are_ignored() {
        for (variable, value) in [
            ("OTEL_EXPORTER_OTLP_HEADERS", "no list"),
            ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "a b=1"),
            ("OTEL_RESOURCE_ATTRIBUTES", "=1"),
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "https://collector:4317"),
        ] {
            let (traces, ignored) = read(&[], &[(variable, value)]);
            assert_eq!(traces, read(&[], &[]).0);
            assert_eq!(ignored, 1, "{variable}");
        }
    }
}
