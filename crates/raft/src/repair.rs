//! Lets a member whose node does not run fetch the state machine of any peer.
//!
//! The receiver asks, so this needs no leader. Otherwise it is a transfer like [Raft's](crate::snapshot): it
//! resumes, keeps the log, and gives way to an urgent compaction.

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

/// A stream that a receiver has opened, with the offset at which it begins.
type Opened = (u64, mpsc::Sender<Part>);

/// The last transfer to each member, with its ID.
#[derive(Default)]
pub(crate) struct Supplies(Mutex<HashMap<MemberId, (u64, mpsc::Sender<Opened>)>>);

impl Supplies {
    /// Ends the last transfer to `peer`, and begins another.
    pub(crate) fn begin(&self, peer: Arc<Peer>, id: u64, source: Box<dyn SnapshotSource>) {
        let (opener, streams) = mpsc::channel(1);
        self.0.lock().insert(peer.id, (id, opener));
        tasks::spawn(supply(peer, source, streams));
    }

    pub(crate) fn stream(
        &self,
        to: MemberId,
        id: u64,
        offset: u64,
    ) -> Option<mpsc::Receiver<Part>> {
        let supplies = self.0.lock();
        let (_, opener) = supplies.get(&to).filter(|(latest, _)| *latest == id)?;
        let (parts, stream) = mpsc::channel(1);
        opener.try_send((offset, parts)).ok().map(|()| stream)
    }
}

/// Feeds the newest stream, until the receiver has taken nothing for [`RESUME_WAIT`].
async fn supply(
    peer: Arc<Peer>,
    source: Box<dyn SnapshotSource>,
    mut streams: mpsc::Receiver<Opened>,
) {
    let _keeps_log = peer.transfers.begin();
    let (mut feed, reading) = Feed::start(source, peer.clone());
    let progress = feed.progress.clone();
    let serving = async {
        let mut next = streams.recv().await;
        while let Some((offset, parts)) = next.filter(|(offset, _)| feed.can_resume(*offset)) {
            let feeding = async {
                feed.pass_on(offset, &parts).await;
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

/// Returns a channel for a long transfer from the peer at `urls`. `id` is `NONE` if it is unknown.
/// `timers` are the heartbeat interval and the election timeout.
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
