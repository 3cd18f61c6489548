//! Completes the headers of responses.
//!
//! Applying a command or reading sets the revision. This adds the IDs of cluster and member, and
//! the term.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/header.go`.

use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_member::replica::context::MemberContext;

/// Adds the cluster ID, member ID and term to `header`, and the current revision if it has none.
pub fn fill(header: &mut Option<ResponseHeader>, member: &MemberContext) {
    let revision = match header {
        Some(ResponseHeader { revision, .. }) if *revision != 0 => *revision,
        _ => member.store.current_revision(),
    };
    *header = Some(member.header(revision));
}
