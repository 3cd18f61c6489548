//! Code generated from `proto/`, one module per protobuf package, under etcd's names.
#![allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]

/// etcd's KV, Watch, Lease, Cluster, Maintenance and Auth services.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}
/// Keys with their revisions, and events.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}
/// Users, roles and permissions as stored.
pub mod authpb {
    tonic::include_proto!("authpb");
}
/// etcd's lock service.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}
/// etcd's election service.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}
/// gRPC's health service.
pub mod healthpb {
    tonic::include_proto!("grpc.health.v1");
}
/// OpenTelemetry's service that receives traces.
pub mod otlppb {
    tonic::include_proto!("opentelemetry.proto.collector.trace.v1");
}
/// kvd's own service for operators.
pub mod kvdpb {
    tonic::include_proto!("kvdpb");
}
/// The protocol between members, private to kvd.
pub mod kvdpeerpb {
    tonic::include_proto!("kvdpeerpb");
}
/// The content of log entries, private to kvd.
pub mod kvdcommandpb {
    tonic::include_proto!("kvdcommandpb");
}

impl From<etcdserverpb::AlarmRequest> for kvdcommandpb::Alarm {
    fn from(request: etcdserverpb::AlarmRequest) -> Self {
        Self {
            action: request.action,
            member_id: request.member_id,
            alarm: request.alarm,
            shortage: None,
        }
    }
}

#[cfg(test)]
mod tests;
