//! gRPC's health service. As in etcd, it knows only the server as a whole, under an empty name, and
//! always reports it as serving.

use std::collections::HashMap;

use futures_util::future::pending;
use futures_util::stream::{self, StreamExt};
use kvd_api::error::not_found;
use kvd_api::pb::healthpb::health_check_response::ServingStatus;
use kvd_api::pb::healthpb::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};
use tonic::Status;

use super::call::Call;
use super::leader_check::Replies;

fn status_of(service: &str) -> ServingStatus {
    match service {
        "" => ServingStatus::Serving,
        _ => ServingStatus::ServiceUnknown,
    }
}

fn answer(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

pub(crate) async fn check(
    _: Call,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, Status> {
    match status_of(&request.service) {
        ServingStatus::ServiceUnknown => Err(not_found("unknown service")),
        status => Ok(answer(status)),
    }
}

pub(crate) async fn list(_: Call, _: HealthListRequest) -> Result<HealthListResponse, Status> {
    let whole = (String::new(), answer(status_of("")));
    Ok(HealthListResponse { statuses: HashMap::from([whole]) })
}

/// Sends the status once and then keeps the stream open, because the status never changes.
pub(crate) async fn watch(
    _: Call,
    request: HealthCheckRequest,
) -> Result<Replies<HealthCheckResponse>, Status> {
    let status = answer(status_of(&request.service));
    let never = stream::once(pending());
    Ok(stream::iter([Ok(status)]).chain(never).boxed())
}
