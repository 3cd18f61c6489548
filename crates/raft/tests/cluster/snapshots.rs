//! Snapshots that arrive late. The test plays the leader, to fix the order of its messages.

use futures_util::{StreamExt, stream};
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::peer_client::PeerClient;
use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use kvd_base::ids::{LogIndex, MemberId};
use tonic::Request;
use tonic::transport::Endpoint;

use crate::harness::{CLUSTER_ID, Cluster, Setup, eventually, member};

const VOTE: Option<pb::Vote> = Some(pb::Vote { term: 5, node_id: Some(2), committed: true });

fn log_id(index: u64) -> Option<pb::LogId> {
    Some(pb::LogId { term: 5, index })
}

/// Returns a request to member 1 from the member `sender`, whose ID has one digit.
pub(crate) fn request_from<T>(sender: u64, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    metadata.insert("kvd-cluster-id", format!("{CLUSTER_ID:x}").parse().expect("ASCII"));
    metadata.insert("kvd-from", sender.into());
    metadata.insert("kvd-to", 1.into());
    metadata.insert("kvd-level", kvd_api::PROTOCOL_LEVEL.into());
    request
}

#[test]
fn a_snapshot_that_entries_have_overtaken_commits_them() {
    let mut cluster = Cluster::prepare(1, Setup::default());
    cluster.members[0].start(Some(vec![member(1, true), member(2, true)]));
    let follower = &cluster.members[0];
    let append = pb::AppendRequest {
        vote: VOTE,
        prev: Some(pb::LogId::default()),
        entries: Vec::from_iter(
            (1..=3).map(|index| pb::Entry { log_id: log_id(index), payload: None }),
        ),
        ..Default::default()
    };
    let header = pb::SnapshotHeader {
        vote: VOTE,
        position: Some(pb::Position { applied: log_id(2), ..Default::default() }),
        ..Default::default()
    };
    let parts =
        [Part::Header(header), Part::End(true)].map(|it| pb::SnapshotPart { part: Some(it) });
    follower.wait(async {
        let endpoint = Endpoint::try_from(cluster.net.url(MemberId(1))).expect("a URL");
        let mut client = PeerClient::new(endpoint.connect().await.expect("connected"));
        let appends = request_from(2, stream::iter([append]).chain(stream::pending()));
        let mut replies = client.append(appends).await.expect("open").into_inner();
        replies.message().await.expect("appended");
        client.snapshot(request_from(2, stream::iter(parts))).await.expect("accepted");
    });
    eventually("it applies the committed entries and keeps the third", || {
        (follower.state.applied() == LogIndex(2) && follower.status().last_index == LogIndex(3))
            .then_some(())
    });
}
