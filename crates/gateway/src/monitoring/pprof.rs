//! `/debug/pprof/`, only with `--enable-pprof`.
//!
//! Go's runtime has a built-in profiler, but kvd does not. Requests for Go's profiles get an explanatory
//! error, and the index page suggests an alternative.
//!
//! Source: etcd `pkg/debugutil/pprof.go`; Go `net/http/pprof`.

use axum::Router;
use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::any;
use http::request::Parts;
use http::{Method, StatusCode, header};

use crate::error::{self, NOSNIFF, TEXT, ok};
use crate::login::LoginChecker;

/// Names of Go's profiles. None of them is served.
const PROFILES: &[&str] = &[
    "allocs",
    "block",
    "goroutine",
    "heap",
    "mutex",
    "profile",
    "symbol",
    "threadcreate",
    "trace",
];

/// Creates the routes.
pub(crate) fn router(login_checker: &LoginChecker) -> Router {
    Router::new()
        .route("/debug/pprof/", any(index))
        .route("/debug/pprof/cmdline", any(command_line))
        .route("/debug/pprof/{profile}", any(profile))
        .with_state(login_checker.clone())
}

fn plain_text_response(body: String) -> Response {
    let mut response = ok(TEXT, body);
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, NOSNIFF);
    response
}

/// Answers with the available pages and the process's memory in bytes.
async fn index(State(login_checker): State<LoginChecker>, method: Method) -> Response {
    if method != Method::GET {
        return error::method_not_get();
    }
    let stats = login_checker.member.process_stats();
    plain_text_response(format!(
        "/debug/pprof/cmdline  the command line, with NUL bytes between the arguments\n\
         /debug/vars           file descriptors and memory, as JSON\n\
         \n\
         resident memory: {} bytes, {} of them not backed by a file\n\
         \n\
         Go runtime profiles are not available: {}.\n\
         `perf record --call-graph dwarf -p PID` shows where this process spends its time.\n",
        stats.resident_bytes,
        stats.private_bytes,
        PROFILES.join(", ")
    ))
}

async fn command_line(State(login_checker): State<LoginChecker>, head: Parts) -> Response {
    if head.method != Method::GET {
        return error::method_not_get();
    }
    if !login_checker.may_see_command_line(&head).await {
        let message = "the command line is available only once this member serves clients, and \
                    requires a login while authentication is on";
        return error::text_response(StatusCode::UNAUTHORIZED, message);
    }
    plain_text_response(login_checker.member.command_line().join("\0"))
}

async fn profile(Path(name): Path<String>, method: Method) -> Response {
    if method != Method::GET {
        return error::method_not_get();
    }
    if PROFILES.contains(&name.as_str()) {
        let message = format!("{name} is a Go runtime profile, and kvd is not a Go program");
        return error::text_response(StatusCode::NOT_IMPLEMENTED, &message);
    }
    error::text_response(StatusCode::NOT_FOUND, "Unknown profile")
}
