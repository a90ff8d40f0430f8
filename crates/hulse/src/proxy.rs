//! `hulse proxy`: a single address for a cluster whose brokers clients cannot reach directly. This module configures
//! and starts the `proxy` crate.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use client::Credentials;
use hulse_config::{AtLeastOne, ListenerConfig, ProcessKind, Proxy as Keys, Values};
use metadata::{Address, ConnectOptions};
use proxy::{Allowed, Authentication, BrokerAddress, Listener, Protocol, Settings};
use thiserror::Error;
use tls::ServerTls;
use tracing::{debug, info, warn};

use crate::exposure::store::Store;
use crate::process::{self, AnyError, Log, ShutdownSignal};
use crate::{listeners, outbound_tls, samples, tls_ports};

#[derive(Debug, Parser)]
#[command(after_help = "\
In front of a server on this machine:

  hulse proxy --set brokerServiceURL=pulsar://localhost:6650 --set brokerWebServiceURL=http://localhost:8080 \\
        --set bindAddress=127.0.0.1 --set servicePort=16650 --set webServicePort=18080")]
pub(crate) struct Args {
    /// Configuration file in the format of proxy.conf (`hulse keys` lists the supported keys)
    #[arg(short, long, visible_alias = "config", value_name = "FILE")]
    conf: Option<PathBuf>,
    /// Set a configuration key, overriding the file and the environment; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    #[command(flatten)]
    log: Log,
}

/// A missing key or an invalid combination of keys.
#[derive(Debug, Error)]
enum SettingsError {
    #[error("no brokers are configured: set {key}={scheme}://HOST:PORT, or metadataStoreUrl")]
    NoBrokers { key: &'static str, scheme: &'static str },
    #[error("{key} is invalid: expected {scheme}://HOST:PORT[,HOST:PORT…]")]
    Url { key: &'static str, scheme: &'static str },
    #[error("metadataStoreUrl is an in-memory store, where no broker registers: expected zk: or etcd:")]
    InMemoryStore,
    #[error("{key} needs TLS, but there is no TLS port: set servicePortTls or webServicePortTls, or remove {key}")]
    NoTlsPort { key: &'static str },
    #[error(
        "{key} would lend the proxy's identity to unauthenticated clients: set authenticationEnabled=true (anonymousUserRole admits clients without credentials), or remove {key} so that brokers see the clients' own credentials"
    )]
    IdentityWithoutAuthentication { key: &'static str },
}

/// The validated configuration of a proxy: everything that can be prepared without opening a socket.
struct ProxyConfig {
    keys: Keys,
    settings: Settings,
    origins: admin::OriginCheck,
    /// The metadata store in which the brokers register, if one is configured.
    store: Option<(Address, ConnectOptions)>,
    /// The ports to bind, each with its protocol, configuration key, number and TLS settings.
    ports: Vec<(Protocol, &'static str, u16, Option<ServerTls>)>,
}

/// Runs until SIGTERM or SIGINT.
pub(crate) fn run(args: Args) -> Result<(), AnyError> {
    let values = Values::read(listeners::known_keys(), ProcessKind::Proxy, args.conf.as_deref(), &args.sets)?;
    args.log.start();
    values.warn_about_unused_keys();
    process::start_and_serve(async |shutdown| {
        let config = ProxyConfig::from_values(&values)?;
        crate::exposure::check(&values)?;
        serve(config, shutdown).await
    })
}

/// Runs the configuration checks that startup performs before it opens anything.
pub(crate) fn check(values: &Values) -> Result<(), AnyError> {
    ProxyConfig::from_values(values).map(drop)
}

/// Returns the metadata store that a configuration names, if any.
pub(crate) fn stores(values: &Values) -> Result<Vec<Store>, AnyError> {
    Ok(Vec::from_iter(store(&Keys::parse(values)?)?.map(|(address, options)| Store { address, options })))
}

async fn serve(
    ProxyConfig { keys, settings, origins, store, ports }: ProxyConfig,
    shutdown: ShutdownSignal,
) -> Result<(), AnyError> {
    debug!(keys = ?keys.runtime, "starting");
    let mut ready = process::ready_line();
    let mut listeners = Vec::new();
    for (protocol, key, port, tls) in ports {
        let socket = listeners::listen_at(keys.bind_address.0, port, key)?;
        let name = if protocol == Protocol::Binary { "clients" } else { "REST" };
        ready += &format!("\n  {name:9} {}://{}", protocol.scheme(tls.is_some()), socket.local_addr()?);
        if protocol == Protocol::Web {
            ready += &format!("\n  console   {}://{}/console/", protocol.scheme(tls.is_some()), socket.local_addr()?);
        }
        listeners.push((protocol, Listener::new(socket, tls, &origins)?));
    }
    if settings.authentication.is_none() && !keys.bind_address.0.is_loopback() {
        ready += "\n  WARNING   anyone who can reach this address can reach the brokers: set authenticationEnabled=true on the proxy or the brokers";
    }
    let store = match store {
        Some((address, options)) => Some(metadata_remote::connect_server(&address, &options).await?),
        None => None,
    };
    if let Some(store) = &store {
        crate::release::check_supports(&**store).await?;
    }
    let _credentials = match &settings.authentication {
        Some(authentication) => Some(authentication.authenticator.follow_if_allowed(store.as_ref()).await?),
        None => None,
    };
    if settings.authentication.is_some() && store.is_none() {
        info!("this proxy knows no stored users and no revoked tokens: set metadataStoreUrl if clients use them");
    }
    let proxy = proxy::Proxy::start(settings, store.clone(), listeners)?;
    crate::monitoring::start_for_process("the proxy");
    cli_tools::print_line(&ready);

    let signal = shutdown.wait().await;
    info!(signal, "stopping the server");
    proxy.stop().await;
    if let Some(store) = store {
        store.close().await;
    }
    info!("server stopped");
    Ok(())
}

impl ProxyConfig {
    fn from_values(values: &Values) -> Result<ProxyConfig, AnyError> {
        let (mut keys, listener_config) = (Keys::parse(values)?, ListenerConfig::parse(values)?);
        keys.tls_with_brokers.0 = keys.tls_with_brokers.0.or_else(|| implied_tls(&keys));
        let store = store(&keys)?;
        let own_credentials = Credentials::from_plugin(
            &listener_config.authentication.keys.own_plugin,
            &listener_config.authentication.keys.own_parameters,
        )
        .map_err(hulse_config::OwnCredentialsError::from)?;
        let switch = ("tlsEnabledWithBroker", keys.tls_with_brokers.0);
        let count = |number| hulse_config::limit(number).map(|count| count as usize);
        let max_files = process::max_open_files();
        let settings = Settings {
            brokers: brokers(&keys, Protocol::Binary, store.is_some())?,
            web_brokers: brokers(&keys, Protocol::Web, store.is_some())?,
            allowed: Allowed {
                hosts: keys.allowed_hosts.clone(),
                networks: keys.allowed_networks.clone(),
                ports: keys.allowed_ports.clone(),
            },
            authentication: authentication(&keys, &listener_config, own_credentials.clone())?,
            tls: outbound_tls::to_brokers_with_switch(switch, &listener_config.broker_client_tls, own_credentials)?.tls,
            connect_timeout: milliseconds(keys.connect_timeout_ms),
            fast_failover: keys.fast_failover,
            http_timeout: milliseconds(keys.http_timeout_ms),
            threads: count(keys.threads),
            connections: proxy::ConnectionLimits {
                total: count(keys.max_connections),
                per_address: count(keys.max_connections_per_ip),
                idle: listener_config.limits.half_open(max_files),
            },
            proxy_protocol: listener_config.limits.proxy_protocol,
            web_limits: listener_config.limits.http_limits(max_files),
            max_lookups: keys.max_lookups.0 as usize,
            web_sockets: keys.web_sockets,
            status_file: (!keys.status_file_path.is_empty()).then(|| PathBuf::from(&keys.status_file_path)),
            has_metrics: keys.has_metrics,
            resume_sessions: web_console::resume_sessions,
            process_samples: samples::process,
        };
        let [plaintext_port, plaintext_web_port] = keys.plaintext_ports(values);
        let (tls, web_tls) = server_tls(&keys, &listener_config)?.unzip();
        let ports = [
            (Protocol::Binary, "servicePort", plaintext_port, None),
            (Protocol::Binary, "servicePortTls", keys.service_port_tls.0, tls),
            (Protocol::Web, "webServicePort", plaintext_web_port, None),
            (Protocol::Web, "webServicePortTls", listener_config.limits.web_service_port_tls.0, web_tls),
        ];
        let ports =
            ports.into_iter().filter_map(|(protocol, key, port, tls)| Some((protocol, key, port?, tls))).collect();
        Ok(ProxyConfig { keys, settings, origins: crate::origins::for_clients(&listener_config), store, ports })
    }
}

/// Returns what the URLs of the brokers say in place of `tlsEnabledWithBroker`. Given both kinds, Pulsar uses plaintext.
fn implied_tls(keys: &Keys) -> Option<bool> {
    if keys.broker_url_tls.is_empty() && keys.broker_web_url_tls.is_empty() {
        return None;
    }
    let has_plaintext = !keys.broker_url.is_empty();
    if has_plaintext {
        warn!("connections to brokers are not encrypted: set tlsEnabledWithBroker=true to use their TLS URLs");
    }
    Some(!has_plaintext)
}

fn milliseconds(count: AtLeastOne) -> Duration {
    Duration::from_millis(count.0.into())
}

fn store(keys: &Keys) -> Result<Option<(Address, ConnectOptions)>, AnyError> {
    let Some(text) = [&keys.metadata_store_url, &keys.zookeeper_servers].into_iter().find(|text| !text.is_empty())
    else {
        return Ok(None);
    };
    let address = text.parse()?;
    if matches!(address, Address::Memory { .. }) {
        return Err(SettingsError::InMemoryStore.into());
    }
    let config_path = Some(&keys.metadata_store_config_path).filter(|path| !path.is_empty()).map(PathBuf::from);
    let options = ConnectOptions {
        session_timeout: milliseconds(keys.session_timeout_ms),
        config_path,
        watch_scope: metadata::WatchScope::ON_DEMAND,
        ..Default::default()
    };
    Ok(Some((address, options)))
}

fn brokers(keys: &Keys, protocol: Protocol, has_store: bool) -> Result<Vec<BrokerAddress>, SettingsError> {
    let (plaintext, tls) = match protocol {
        Protocol::Binary => (("brokerServiceURL", &keys.broker_url), ("brokerServiceURLTLS", &keys.broker_url_tls)),
        Protocol::Web => {
            (("brokerWebServiceURL", &keys.broker_web_url), ("brokerWebServiceURLTLS", &keys.broker_web_url_tls))
        }
    };
    let ((key, url), is_tls) = match keys.tls_with_brokers.0 {
        Some(true) => (tls, true),
        Some(false) | None => (plaintext, false),
    };
    let scheme = protocol.scheme(is_tls);
    match url.as_str() {
        "" if has_store => Ok(Vec::new()),
        "" => Err(SettingsError::NoBrokers { key, scheme }),
        url => BrokerAddress::parse_url(url, protocol, is_tls).ok_or(SettingsError::Url { key, scheme }),
    }
}

fn authentication(
    keys: &Keys,
    listener_config: &ListenerConfig,
    own: Credentials,
) -> Result<Option<Authentication>, AnyError> {
    let Some((binary, web)) = listener_config.authentication.listener_authentication()? else {
        if own.method() != "none" {
            return Err(SettingsError::IdentityWithoutAuthentication { key: "brokerClientAuthenticationPlugin" }.into());
        }
        if keys.tls_with_brokers.0 == Some(true) && !listener_config.broker_client_tls.certificates.is_empty() {
            return Err(SettingsError::IdentityWithoutAuthentication { key: "brokerClientCertificateFilePath" }.into());
        }
        return Ok(None);
    };
    let web = Arc::new(crate::http_api::authentication(web));
    Ok(Some(Authentication {
        authenticator: binary.authenticator,
        renewal_time: binary.renewal_time,
        authenticate_request: Box::new(move |headers, remote| {
            let web = Arc::clone(&web);
            Box::pin(async move { web.identity(headers, remote).await })
        }),
        own,
        forwards_credentials: keys.forwards_credentials,
        guards_metrics: keys.guards_metrics,
    }))
}

/// Builds the TLS settings for the binary protocol and for HTTPS. Returns `None` if there is no TLS port.
fn server_tls(keys: &Keys, listener_config: &ListenerConfig) -> Result<Option<(ServerTls, ServerTls)>, AnyError> {
    if keys.service_port_tls.0.or(listener_config.limits.web_service_port_tls.0).is_some() {
        return Ok(Some((
            tls_ports::server_tls(&listener_config.tls)?,
            tls_ports::server_tls(&listener_config.tls.for_https())?,
        )));
    }
    match tls_ports::key_requiring_tls(&listener_config.tls).or(keys.tls_enabled.then_some("tlsEnabledInProxy")) {
        Some(key) => Err(SettingsError::NoTlsPort { key }.into()),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_rejected() {
        for (sets, expected) in [
            ("brokerServiceURL=", "set brokerServiceURL=pulsar://HOST:PORT, or metadataStoreUrl"),
            ("brokerServiceURL=http://b", "brokerServiceURL is invalid: expected pulsar://"),
            ("brokerServiceURL= brokerServiceURLTLS=pulsar+ssl://b", "set brokerWebServiceURLTLS=https://"),
            ("brokerClientTrustCertsFilePath=/ca", "tlsEnabledWithBroker is not set"),
            ("tlsEnabledWithBroker=true", "set brokerServiceURLTLS=pulsar+ssl://"),
            ("brokerClientTlsEnabled=true", "cannot start with brokerClientTlsEnabled"),
            ("tlsEnabledInProxy=true", "set servicePortTls"),
            ("servicePortTls=1", "TLS needs tlsCertificateFilePath"),
            ("metadataStoreUrl=memory:local", "where no broker registers"),
            ("brokerClientAuthenticationPlugin=token brokerClientAuthenticationParameters=x", "would lend"),
            ("authenticationEnabled=true authorizationEnabled=true", "cannot start with authorizationEnabled"),
            ("brokerProxyAllowedIPAddresses=10.0.0.0/33", "expected addresses such as"),
        ] {
            let all = format!("brokerServiceURL=pulsar://b brokerWebServiceURL=http://b {sets}");
            let all: Vec<String> = all.split(' ').map(str::to_owned).collect();
            let values = Values::collect(ProcessKind::Proxy, None, std::iter::empty(), &all);
            let error = values.map_err(AnyError::from).and_then(|values| check(&values)).unwrap_err().to_string();
            assert!(error.contains(expected), "{sets}: {error}");
        }
    }
}
