//! `/metrics` in Prometheus' text format. Every HTTP method is accepted, as in etcd.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use http::{HeaderValue, header};

use crate::member::Member;

/// Answers `/metrics`.
pub(crate) async fn metrics(State(member): State<Arc<dyn Member>>) -> Response {
    page(member.metrics_text())
}

pub(crate) fn page(text: String) -> Response {
    let mut response = Response::new(Body::from(text));
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"),
    );
    response
}
