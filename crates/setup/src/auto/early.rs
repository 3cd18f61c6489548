//! A temporary server that answers on the member's ports until the member itself starts.

use std::time::Duration;

use anyhow::Context;
use axum::Router;
use kvd_net::serve::{
    self, Listener, ListenerTls, Options, ServedProtocols, ServerHandle, Services, Workers, limits,
};

use crate::ports::{Listeners, Security};

/// The bound sockets, and everything needed to serve them.
pub struct Ports<'a> {
    /// The sockets, which the member takes over once it has started.
    pub listeners: &'a Listeners,
    /// The TLS settings of the client, peer and metrics ports.
    pub security: &'a Security,
    /// The threads that serve connections.
    pub workers: &'a Workers,
    /// Limits the number of open connections.
    pub connections: &'a limits::ConnectionPermits,
}

/// A temporary server that answers on the member's ports until the member starts.
pub struct BootstrapServer {
    servers: Vec<ServerHandle>,
}

impl BootstrapServer {
    /// Serves the routers `peers` and `clients` on duplicates of the TCP sockets in `ports`. The original
    /// sockets stay open, so connections that arrive after [`BootstrapServer::stop`] wait for the member to
    /// accept them.
    ///
    /// Fails if the process has no free file descriptors.
    pub fn start(
        peers: Router,
        clients: Router,
        ports: &Ports<'_>,
    ) -> anyhow::Result<BootstrapServer> {
        let Ports { listeners, security, workers, connections } = *ports;
        let cloned_listeners =
            listeners.try_clone().context("cannot start the listeners for bootstrapping")?;
        let start = |listeners: Vec<Listener>,
                     router,
                     options,
                     limit: &limits::ConnectionPermits| {
            serve::start_axum_server(listeners, &Services::single(router), options, workers, limit)
                .context("cannot start the listeners for bootstrapping")
        };
        let peer_options = make_options(security.for_peers()).with_peer_limits();
        let client_options = make_options(security.for_clients());
        let metrics_options = make_options(security.for_metrics()).with_metrics_limits();
        let mut client_listeners = cloned_listeners.client;
        client_listeners.extend(cloned_listeners.client_http);
        Ok(BootstrapServer {
            servers: vec![
                start(
                    cloned_listeners.peer,
                    peers,
                    peer_options,
                    &limits::peer_connection_permits(),
                )?,
                start(client_listeners, clients.clone(), client_options, connections)?,
                start(cloned_listeners.metrics, clients, metrics_options, connections)?,
            ],
        })
    }

    /// Stops the temporary server, giving open requests a moment to finish. New connections wait until the
    /// member accepts them.
    pub async fn stop(self) {
        for server in self.servers {
            server.stop(Duration::from_millis(500)).await;
        }
    }
}

fn make_options(tls: ListenerTls) -> Options {
    Options { protocols: ServedProtocols::HttpOnly, tls: Some(tls), ..Options::default() }
}
