//! The keys of the AMQP listener, which have the names of AMQP-on-Pulsar, and its start.

use std::sync::Arc;

use amqp_listener::{AmqpListener, Settings};
use async_trait::async_trait;
use hulse_config::table::{Parse, keys};
use hulse_config::{ConfigError, ListenerKeys, ServingKeys, Tls, Values};
use network::AuditLog;
use tls::ServerTls;

use super::ports::{Bound, ListenError, Wanted, listen};
use super::values::{Address, NamePart};
use super::{Binding, Certificates, Listener, Protocol, Served, Services};
use crate::process::AnyError;

/// Keys of AMQP-on-Pulsar that have no effect, or prefixes of such keys, each group with the reason.
const IGNORED: &[(&[&str], &str)] = &[
    (&["amqpMetadata"], "AMQP's queues, exchanges and bindings are kept in the metadata store"),
    (&["amqpMultiBundleEnable"], "the namespace of an AMQP virtual host may always have any number of bundles"),
    (&["amqpAdminPort"], "RabbitMQ's management API is served on webServicePort"),
    (
        &["amqpExchange", "amqpExplicitFlushAfterMessages", "amqpConnectionCloseTimeout", "amqpBatchSize"],
        "the key tunes a part of AMQP-on-Pulsar that Hulse does not have",
    ),
];

/// A list of `amqp://host:port` and `amqp+ssl://host:port`.
#[derive(Clone, Debug)]
pub(super) struct AmqpPorts(Vec<Wanted>);

/// A number of channels.
#[derive(Clone, Copy, Debug)]
pub(super) struct Channels(u16);

/// A frame size that the standard allows, and for which the listeners' memory budget always has room.
#[derive(Clone, Copy, Debug)]
pub(super) struct FrameSize(u32);

/// A heartbeat interval, given in milliseconds and rounded up to the seconds of the protocol.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeartbeatSeconds(u16);

impl Parse for AmqpPorts {
    const EXPECTED: &'static str = "addresses separated by commas, such as amqp://0.0.0.0:5672,amqp+ssl://0.0.0.0:5671";
    fn parse(text: &str) -> Option<Self> {
        let port = |address: &Address| {
            let has_tls = ["AMQP+SSL", "AMQPS"].contains(&address.name.as_str());
            (has_tls || address.name == "AMQP").then(|| address.wanted(has_tls))
        };
        Address::list(text)?.iter().map(port).collect::<Option<_>>().map(Self)
    }
}

impl Parse for Channels {
    const EXPECTED: &'static str = "a number from 1 to 65535";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|count| *count > 0).map(Self)
    }
}

impl Parse for FrameSize {
    const EXPECTED: &'static str = "a number of bytes from 4096 to 4194304";
    fn parse(text: &str) -> Option<Self> {
        text.parse().ok().filter(|bytes| (4096..=4 << 20).contains(bytes)).map(Self)
    }
}

impl Parse for HeartbeatSeconds {
    const EXPECTED: &'static str = "a number of milliseconds from 0 to 65535000";
    fn parse(text: &str) -> Option<Self> {
        u16::try_from(text.parse::<u32>().ok()?.div_ceil(1000)).ok().map(Self)
    }
}

keys! {
    /// The keys of the AMQP listener.
    AmqpKeys;
    "amqpListeners" listeners: AmqpPorts = "", "addresses", "Comma-separated ports for AMQP 0.9.1, such as amqp://0.0.0.0:5672, or amqp+ssl:// for TLS. If empty, there is none.";
    "amqpTenant" tenant: NamePart = "public", "name", "The tenant of the AMQP virtual hosts that are not named TENANT/NAMESPACE. The virtual host / is its namespace default.";
    "amqpMaxNoOfChannels" max_channels: Channels = "2047", "channels", "Maximum number of channels of an AMQP connection.";
    "amqpMaxFrameSize" max_frame: FrameSize = "131072", "bytes", "Maximum size of an AMQP frame. A larger message takes several frames.";
    "amqpHeartBeat" heartbeat: HeartbeatSeconds = "60000", "ms", "The heartbeat interval that AMQP clients are offered. A client that is silent for twice the interval that it has chosen is disconnected. 0 offers none.";
    "amqpAwaitFormerBrokers" awaits_former_brokers: bool = "true", "", "A broker that joins a cluster confirms AMQP declarations only once a broker that ran before it has heard of it, unless all of those have stopped cleanly. Without this, brokers that are cut off from the metadata store can confirm messages that a new binding misses.";
    "amqpProxyEnable" has_proxy_port: bool = "false", "", "Also serve AMQP on amqpProxyPort, at the address and with the TLS setting of the first of amqpListeners. Every AMQP port serves all queues of the cluster.";
    "amqpProxyPort" proxy_port: u16 = "5682", "port", "The port that amqpProxyEnable opens.";
}

/// The configuration of the AMQP listener.
pub(super) struct Amqp {
    keys: AmqpKeys,
}

#[async_trait(?Send)]
impl Listener for Amqp {
    fn protocol() -> Protocol {
        let keys = ListenerKeys { rows: AmqpKeys::rows(), ignored: IGNORED };
        Protocol { name: "AMQP", keys, delete_nodes: Some(amqp_listener::delete_nodes) }
    }

    fn parse(values: &Values) -> Result<Amqp, ConfigError> {
        Ok(Amqp { keys: AmqpKeys::parse(values)? })
    }

    fn runtime(&self) -> &[(&'static str, String)] {
        &self.keys.runtime
    }

    fn certificates(&self, _: &ServingKeys, _: &Tls) -> Option<Certificates> {
        self.keys.ports().iter().any(|port| port.has_tls).then_some(Certificates::Shared)
    }

    fn bind(&self, _: &Binding<'_>, tls: Option<&ServerTls>) -> Result<Vec<Bound>, ListenError> {
        listen("amqpListeners", self.keys.ports(), tls)
    }

    async fn serve(&self, ports: Vec<Bound>, services: &Services<'_>, audit: AuditLog) -> Result<Served, AnyError> {
        let url =
            |bound: &Bound| format!("{}://{}", if bound.wanted.has_tls { "amqps" } else { "amqp" }, bound.address);
        let settings = Settings {
            tenant: self.keys.tenant.0.clone(),
            authenticator: services.authenticator(),
            audit,
            max_channels: self.keys.max_channels.0,
            max_frame_bytes: self.keys.max_frame.0,
            heartbeat_seconds: self.keys.heartbeat.0,
            awaits_former_brokers: self.keys.awaits_former_brokers,
            addresses: ports.iter().map(|bound| (bound.address, bound.wanted.has_tls)).collect(),
        };
        let (addresses, ports): (Vec<_>, Vec<_>) = ports.into_iter().map(|bound| (url(&bound), bound.port)).unzip();
        let listener = AmqpListener::serve(services.network, services.storage.metadata.clone(), settings, ports)?;
        services.web_apis.borrow_mut().push(listener.management_api());
        Ok(Served { addresses, samples: Arc::new(listener.samples_source()), stop: Box::pin(listener.stop()) })
    }
}

impl AmqpKeys {
    fn ports(&self) -> Vec<Wanted> {
        let first = self.listeners.0.first().filter(|_| self.has_proxy_port);
        let proxy = first.map(|first| Wanted { port: self.proxy_port, ..first.clone() });
        self.listeners.0.iter().cloned().chain(proxy).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_and_heartbeats_are_parsed() {
        let port = |host: &str, port, has_tls| Wanted { host: host.to_owned(), port, has_tls };
        let ports = AmqpPorts::parse("amqp://a:1, amqp://:2,amqp+ssl://[::1]:3").unwrap();
        assert_eq!(ports.0, [port("a", 1, false), port("", 2, false), port("::1", 3, true)]);
        assert!(["5672", "mqtt://a:1", "amqp://a"].iter().all(|text| AmqpPorts::parse(text).is_none()));
        let seconds = ["0", "1", "60000", "65535001"].map(|ms| HeartbeatSeconds::parse(ms).map(|seconds| seconds.0));
        assert_eq!(seconds, [Some(0), Some(1), Some(60), None]);
    }
}
