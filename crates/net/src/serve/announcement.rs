//! Logs etcd's startup lines about client listeners, which some tools wait for.

use tracing::info;

use super::{Listener, ServedProtocols};

/// The properties of a client listener that appear in its log lines.
#[derive(Clone)]
pub struct ListenerAnnouncement {
    protocols: ServedProtocols,
    address: String,
    is_plain: bool,
    is_tls: bool,
}

impl ListenerAnnouncement {
    /// Collects the address and the TLS modes of `listener` for its log lines.
    pub fn new(listener: &Listener, protocols: ServedProtocols) -> ListenerAnnouncement {
        let address = listener.local_address();
        ListenerAnnouncement {
            protocols,
            address: address.map_or_else(|| listener.url().to_string(), |at| at.to_string()),
            is_plain: listener.accepts_plaintext(),
            is_tls: listener.accepts_tls(),
        }
    }

    /// Logs one line for plaintext and one for TLS, if the listener serves them.
    pub fn log(&self) {
        let ListenerAnnouncement { address, .. } = self;
        let traffic = match self.protocols {
            ServedProtocols::Both => "grpc+http",
            ServedProtocols::GrpcOnly => "grpc",
            ServedProtocols::HttpOnly => "http",
        };
        if self.is_plain {
            info!(
                traffic,
                address, "serving client traffic insecurely; this is strongly discouraged!"
            );
        }
        if self.is_tls {
            info!(traffic, address, "serving client traffic securely");
        }
    }
}
