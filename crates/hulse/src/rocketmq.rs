//! Binds the ports for RocketMQ's protocol, and starts their listener.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use authentication::Authenticator;
use broker::api::ClientOptions;
use hulse_config::{ListenerConfig, RocketMqKeys, RocketMqPort, ServingKeys};
use managed_ledger::Context;
use network::{Network, Port};
use rocketmq_listener::{AccessKeys, AccessKeysError, Endpoint, RocketMqListener, Settings, StartError};
use thiserror::Error;
use tls::ServerTls;

use crate::protocol_ports::{ListenError, Served, listen};

/// The reason why the RocketMQ ports cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum RocketMqPortError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("{0} has an effect only with authenticationEnabled=true; without it, anyone can use the RocketMQ ports")]
    WithoutAuthentication(&'static str),
    #[error("rocketmqListenerPortMap names `{0}`: add the address for its clients to advertisedListeners")]
    NotAdvertised(String),
    #[error(transparent)]
    AccessKeys(#[from] AccessKeysError),
}

/// RocketMQ ports that are bound but not served yet.
pub(crate) struct RocketMqPorts {
    keys: RocketMqKeys,
    access_keys: Option<AccessKeys>,
    bound: Vec<Bound>,
}

struct Bound {
    configured: RocketMqPort,
    address: SocketAddr,
    /// The `host:port` that `rocketmqListenerPortMap` gives it.
    mapped: Option<String>,
    port: Port,
}

/// Returns whether any RocketMQ port needs the server's certificate.
pub(crate) fn needs_tls(config: &ListenerConfig) -> bool {
    config.rocketmq.listeners.0.iter().any(|port| port.has_tls)
}

/// Refuses ports that would look protected without being so, or that cannot be advertised.
pub(crate) fn check(serving: &ServingKeys, config: &ListenerConfig) -> Result<(), RocketMqPortError> {
    let keys = &config.rocketmq;
    let security =
        [("ropAclEnable", keys.requires_authentication), ("rocketmqAccessKeysFile", !keys.access_keys_file.is_empty())];
    if let Some((key, _)) = security.into_iter().find(|(_, is_set)| *is_set && !config.authentication.keys.is_enabled) {
        return Err(RocketMqPortError::WithoutAuthentication(key));
    }
    access_keys(keys)?;
    keys.listeners.0.iter().try_for_each(|port| mapped_address(port, keys, serving).map(drop))
}

impl RocketMqPorts {
    pub(crate) fn bind(
        serving: &ServingKeys,
        config: &ListenerConfig,
        tls: Option<&ServerTls>,
    ) -> Result<RocketMqPorts, RocketMqPortError> {
        let keys = config.rocketmq.clone();
        let open = |configured: &RocketMqPort| {
            let RocketMqPort { host, port, has_tls } = configured;
            let (address, port) = listen("rocketmqListeners", host, *port, tls.filter(|_| *has_tls))?;
            Ok(Bound {
                configured: configured.clone(),
                address,
                mapped: mapped_address(configured, &keys, serving)?,
                port,
            })
        };
        let bound = keys.listeners.0.iter().map(open).collect::<Result<_, RocketMqPortError>>()?;
        Ok(RocketMqPorts { access_keys: access_keys(&keys)?, keys, bound })
    }

    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        self.bound.iter().map(|bound| bound.address.ip()).collect()
    }

    /// Starts the listener if it has a port. `host` is the advertised host of the broker.
    pub(crate) async fn serve(
        self,
        network: &Network,
        storage: &Context,
        host: &str,
        serving: &ServingKeys,
        authenticator: Option<Authenticator>,
        to_brokers: &ClientOptions,
    ) -> Result<Option<Served>, StartError> {
        if self.bound.is_empty() {
            return Ok(None);
        }
        let endpoint = |Bound { configured, address, mapped, port }| {
            let internal = match &*configured.host {
                _ if address.ip().is_unspecified() => format!("{host}:{}", address.port()),
                ipv6 if ipv6.contains(':') => address.to_string(),
                given => format!("{given}:{}", address.port()),
            };
            Endpoint { port, advertised: mapped.unwrap_or_else(|| internal.clone()), internal }
        };
        let endpoints: Vec<Endpoint> = self.bound.into_iter().map(endpoint).collect();
        let addresses = endpoints.iter().map(|endpoint| endpoint.advertised.clone()).collect();
        let (access_keys, tls_to_brokers) = (self.access_keys, to_brokers.tls.clone());
        let settings = Settings { authenticator, access_keys, tls_to_brokers, ..self.keys.settings(serving) };
        let listener = RocketMqListener::serve(network, storage.metadata.clone(), settings, endpoints).await?;
        Ok(Some(Served {
            protocol: "RocketMQ",
            addresses,
            samples: Arc::new(listener.samples_source()),
            stop: Box::pin(listener.stop()),
        }))
    }
}

fn access_keys(keys: &RocketMqKeys) -> Result<Option<AccessKeys>, AccessKeysError> {
    (!keys.access_keys_file.is_empty()).then(|| AccessKeys::read(keys.access_keys_file.clone().into())).transpose()
}

fn mapped_address(
    port: &RocketMqPort,
    keys: &RocketMqKeys,
    serving: &ServingKeys,
) -> Result<Option<String>, RocketMqPortError> {
    let Some((_, name)) = keys.port_map.0.iter().find(|(mapped, _)| *mapped == port.port) else { return Ok(None) };
    let listener = serving.advertised_listeners.by_name.get(name);
    let url = listener.and_then(|urls| urls.broker_service_url.as_ref().or(urls.broker_service_url_tls.as_ref()));
    let (_, address) =
        url.and_then(|url| url.split_once("://")).ok_or_else(|| RocketMqPortError::NotAdvertised(name.clone()))?;
    Ok(Some(address.to_owned()))
}
