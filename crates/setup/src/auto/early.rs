//! Serves the ports until the process is a member.

use std::time::Duration;

use anyhow::Context;
use axum::Router;
use kvd_net::serve::{
    self, Listener, Options, Protocols, Secure, Services, Serving, Workers, limits,
};

use crate::ports::{Listeners, Security};

/// The sockets, with all that serving them needs.
pub struct Ports<'a> {
    /// The member serves these later.
    pub listeners: &'a Listeners,
    /// For each kind of port.
    pub security: &'a Security,
    /// The threads that serve.
    pub workers: &'a Workers,
    /// The limit of open connections.
    pub connections: &'a limits::Connections,
}

/// The ports while they are served without a member.
pub struct BootstrapServer {
    serving: Vec<Serving>,
}

impl BootstrapServer {
    /// Serves `peers` and `clients` on all TCP sockets. These share their queues with the
    /// listeners in `ports`, which the member serves after [`BootstrapServer::stop`].
    ///
    /// Fails if the process has no free file descriptors.
    pub fn start(
        peers: Router,
        clients: Router,
        ports: &Ports<'_>,
    ) -> anyhow::Result<BootstrapServer> {
        let Ports { listeners, security, workers, connections } = *ports;
        let cloned =
            listeners.try_clone().context("cannot start the listeners for bootstrapping")?;
        let start = |listeners: Vec<Listener>, router, options, limit: &limits::Connections| {
            serve::start_routers(listeners, &Services::alike(router), options, workers, limit)
                .context("cannot start the listeners for bootstrapping")
        };
        let of_peers = make_options(security.of_peers()).for_peers();
        let of_clients = make_options(security.of_clients());
        let of_metrics = make_options(security.of_metrics()).for_metrics();
        let mut client_listeners = cloned.client;
        client_listeners.extend(cloned.client_http);
        Ok(BootstrapServer {
            serving: vec![
                start(cloned.peer, peers, of_peers, &limits::peer_connections())?,
                start(client_listeners, clients.clone(), of_clients, connections)?,
                start(cloned.metrics, clients, of_metrics, connections)?,
            ],
        })
    }

    /// Stops. Open requests are finished, and new connections wait for the member.
    pub async fn stop(self) {
        for serving in self.serving {
            serving.stop(Duration::from_millis(500)).await;
        }
    }
}

fn make_options(tls: Secure) -> Options {
    Options { protocols: Protocols::HttpOnly, tls: Some(tls), ..Options::default() }
}
