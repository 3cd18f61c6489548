//! Lets a member whose node is not running fetch a snapshot from any peer, to repair its store.
//!
//! The receiver pulls the data, so no leader is needed. Otherwise the transfer works like
//! [Raft's](crate::snapshot): it can resume, postpones purging the log, and is cancelled for an urgent
//! compaction.

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::limits::{Limits, Purpose};
use crate::snapshot::feed::{Feed, cancellation};
pub use crate::snapshot::intake::{Intake, room_for};
pub use crate::snapshot::{RESUME_WAIT, new_transfer_id};
use crate::state_machine::SnapshotSource;
use crate::transport::Dialer;
use crate::transport::channel::{PeerChannel, Target};
use crate::transport::client::Peer;

/// A request to stream a snapshot to a member that is repairing its store: the byte offset to start at, and
/// the channel for the snapshot's chunks.
type Opened = (u64, mpsc::Sender<Part>);

/// The snapshots offered to members that are repairing their stores. Holds the latest transfer for each
/// member, with its ID.
#[derive(Default)]
pub(crate) struct OfferedSnapshots(Mutex<HashMap<MemberId, (u64, mpsc::Sender<Opened>)>>);

impl OfferedSnapshots {
    /// Offers `source` to `peer`, and cancels any earlier transfer to that peer.
    pub(crate) fn begin(&self, peer: Arc<Peer>, id: u64, source: Box<dyn SnapshotSource>) {
        let (opener, streams) = mpsc::channel(1);
        self.0.lock().insert(peer.id, (id, opener));
        tasks::spawn(serve_offer(peer, source, streams));
    }

    pub(crate) fn stream(
        &self,
        to: MemberId,
        id: u64,
        offset: u64,
    ) -> Option<mpsc::Receiver<Part>> {
        let offers = self.0.lock();
        let (_, opener) = offers.get(&to).filter(|(latest, _)| *latest == id)?;
        let (parts, stream) = mpsc::channel(1);
        opener.try_send((offset, parts)).ok().map(|()| stream)
    }
}

/// Sends the snapshot on whichever stream the receiver opened last. Gives up once the receiver has read
/// nothing for [`RESUME_WAIT`].
async fn serve_offer(
    peer: Arc<Peer>,
    source: Box<dyn SnapshotSource>,
    mut streams: mpsc::Receiver<Opened>,
) {
    let _keeps_log = peer.transfers.begin(peer.id);
    let (mut feed, reading) = Feed::start(source, peer.clone());
    let progress = feed.progress.clone();
    let serving = async {
        let mut next = streams.recv().await;
        while let Some((offset, parts)) = next.filter(|(offset, _)| feed.can_resume(*offset)) {
            let feeding = async {
                feed.send_from(offset, &parts).await;
                drop(parts);
                pending().await
            };
            next = tokio::select! {
                biased;
                next = streams.recv() => next,
                never = feeding => never,
            };
        }
    };
    let stall = async { while timeout(RESUME_WAIT, progress.notified()).await.is_ok() {} };
    tokio::select! {
        biased;
        () = serving => {}
        () = stall => {}
        _ = cancellation(&peer, &reading) => {}
    }
    drop(feed);
    if let Ok(Err(fault)) = reading.await {
        tracing::error!(peer = format!("{:x}", peer.id), %fault, "cannot read a snapshot");
    }
}

/// Returns a gRPC channel for a long transfer, such as a snapshot, from the peer at `urls`. `id` is
/// `MemberId::NONE` if the peer's ID is unknown. `timers` are the heartbeat interval and the election
/// timeout.
pub fn connect(
    dialer: &Arc<dyn Dialer>,
    id: MemberId,
    urls: &[String],
    timers: (Duration, Duration),
) -> Channel {
    let target = Target {
        addresses: Arc::default(),
        id,
        urls: Arc::new(Mutex::new(urls.to_vec())),
        dialer: Arc::clone(dialer),
    };
    PeerChannel::new(Purpose::Snapshot, &target, Limits::new(timers.0, timers.1)).channel()
}
