//! Lets a connection tell the gateway that its client has hung up.

use tokio::sync::watch;

/// Signals that an HTTP/1 client has closed its sending side. The client may be waiting for the response, or
/// it may be gone: the server cannot tell which. `kvd` adds this to the extensions of each HTTP/1 request.
#[derive(Clone, Debug)]
pub struct HangupSignal(watch::Receiver<bool>);

impl HangupSignal {
    /// Creates the signal and its sender. Sending `true` reports the hangup.
    pub fn new() -> (watch::Sender<bool>, HangupSignal) {
        let (sender, receiver) = watch::channel(false);
        (sender, HangupSignal(receiver))
    }

    /// Returns when the client has hung up, or its connection has ended.
    pub async fn wait(mut self) {
        // An error means that the connection has ended, which counts as a hangup too.
        let _ended = self.0.wait_for(|is_over| *is_over).await;
    }
}
