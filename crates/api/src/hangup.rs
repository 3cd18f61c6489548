//! Lets a connection tell the gateway that its client has hung up.

use tokio::sync::watch;

/// Signals that an HTTP/1 client has sent its last byte. Either the client closed its half of the
/// connection and waits for the response, or it is gone: both look alike. `kvd` adds this to the
/// extensions of each HTTP/1 request.
#[derive(Clone, Debug)]
pub struct HungUp(watch::Receiver<bool>);

impl HungUp {
    /// Creates the signal and its sender, which sends `true`.
    pub fn new() -> (watch::Sender<bool>, HungUp) {
        let (sender, receiver) = watch::channel(false);
        (sender, HungUp(receiver))
    }

    /// Returns when the client has hung up, or its connection has ended.
    pub async fn wait(mut self) {
        // An error means that the connection has ended.
        let _ended = self.0.wait_for(|is_over| *is_over).await;
    }
}
