//! Connections from inside this process, through memory instead of a socket, and from other brokers.
//!
//! Another listener uses the first kind to act for a caller that it has authenticated itself. They skip TLS, authentication and
//! the connection limits, but every command is authorized for that caller as on any other connection.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use authorization::Caller;
use network::{Opening, SizePrefixed};
use tokio::io::DuplexStream;

use super::Shared;
use super::connection::Connection;
use super::publish_pause::PublishPause;
use super::session::{AuthenticationMode, Session};

/// Opens local connections to a [`PulsarListener`](super::PulsarListener).
pub struct LocalPort {
    shared: Arc<Shared>,
    port: network::LocalPort,
}

impl LocalPort {
    pub(super) fn new(shared: Arc<Shared>, port: network::LocalPort) -> Self {
        Self { shared, port }
    }

    /// Returns the client's end of a new connection with the permissions of `caller`, who must be authenticated.
    pub fn connect(&self, caller: Caller) -> DuplexStream {
        let remote = caller.address().unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
        let shared = Arc::clone(&self.shared);
        self.port.connect(remote, move |transport| {
            let mut connection = Box::new(Connection::new(shared, transport));
            connection.session = Session::new(AuthenticationMode::None);
            connection.peer.role = caller.original_principal().or(caller.role()).map(Arc::from);
            connection.broker_session = connection.shared.broker.session(caller);
            connection.run()
        })
    }
}

/// Serves an authenticated broker. It has checked the permissions of the clients that it acts for.
pub(super) async fn serve_broker(shared: Arc<Shared>, opening: Opening<SizePrefixed>) {
    let mut connection = Box::new(Connection::new(shared, opening.accept().await));
    connection.broker_session = connection.shared.broker.internal_session().session();
    connection.publish_pause = PublishPause::for_broker();
    connection.run().await;
}
