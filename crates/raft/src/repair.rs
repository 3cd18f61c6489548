//! Connects a member whose node does not run to a peer, to fetch its state machine.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::limits::{Limits, Purpose};
use crate::transport::Dialer;
use crate::transport::channel::{PeerChannel, Target};

/// Returns a channel for a long transfer from the peer at `urls`. `id` is 0 if it is unknown. `timers` are
/// the heartbeat interval and the election timeout.
pub fn connect(
    dialer: &Arc<dyn Dialer>,
    id: u64,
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
