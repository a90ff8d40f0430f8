//! Opens ZooKeeper sessions: chooses plaintext or TLS, supplies the credentials, and sets the ACL of new nodes.

use std::time::Duration;

use metadata::{ConnectError, ConnectOptions};
use tls::ClientTls;
use zookeeper_client::{Acls, Client, CreateMode, CreateOptions, Error as ZkError, SaslOptions};

use super::config::Config;
use super::tunnel::Tunnel;
use crate::security::Login;

/// The addresses and credentials with which sessions are opened.
pub(super) struct Connector {
    /// The connection string: the server, or the local address of the tunnel.
    connect_string: String,
    /// The tunnel through which the client library connects. A single server without TLS needs none.
    tunnel: Option<Tunnel>,
    config: Config,
}

impl Connector {
    pub(super) async fn new(servers: &[String], options: &ConnectOptions) -> Result<Connector, ConnectError> {
        let mut config = options.config_path.as_deref().map(Config::read).transpose()?.unwrap_or_default();
        config.private_nodes |= options.private_nodes;
        if config.private_nodes && !config.has_credentials() {
            return Err(ConnectError::Unprotected(
                "zkEnableSecurity restricts nodes to their creator, but no ZooKeeper credentials are configured: set a login or a client certificate in the file named by metadataStoreConfigPath",
            ));
        }
        let tls = config.tls.clone().map(ClientTls::new).transpose()?;
        if let ([server], None) = (servers, &tls) {
            return Ok(Connector { connect_string: server.clone(), tunnel: None, config });
        }
        let tunnel = Tunnel::to(servers, tls).map_err(ConnectError::Loopback)?;
        // The library tries each address once before it backs off, and each attempt reaches the next server.
        let connect_string = vec![tunnel.local_address.to_string(); servers.len()].join(",");
        Ok(Connector { connect_string, tunnel: Some(tunnel), config })
    }

    /// Waits for the answer to a request, and has the server checked while it is overdue.
    pub(super) async fn answer<T>(&self, request: impl Future<Output = T>) -> T {
        match &self.tunnel {
            Some(tunnel) => tunnel.answer(request).await,
            None => request.await,
        }
    }

    /// Opens a session, trying each server once.
    pub(super) async fn session(&self, timeout: Duration) -> Result<Client, ZkError> {
        let mut connector = Client::connector().with_session_timeout(timeout).with_fail_eagerly();
        if let Some(Login { user, password }) = &self.config.digest {
            connector = connector.with_auth("digest", format!("{user}:{password}").as_bytes());
        }
        if let Some(Login { user, password }) = self.config.sasl.clone() {
            connector = connector.with_sasl(SaslOptions::digest_md5(user, password));
        }
        connector.connect(&self.connect_string).await
    }

    /// Returns the options for creating a node in `mode`, with the configured ACL.
    pub(super) fn new_node(&self, mode: CreateMode) -> CreateOptions<'static> {
        mode.with_acls(if self.config.private_nodes { Acls::creator_all() } else { Acls::anyone_all() })
    }

    /// Returns why no session could be opened on any server.
    pub(super) fn failure_reason(&self) -> String {
        self.tunnel.as_ref().and_then(Tunnel::failure).unwrap_or_else(|| "no server can be reached".to_owned())
    }
}
