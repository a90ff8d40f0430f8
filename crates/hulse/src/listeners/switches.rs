//! The options that open the usual port of a protocol.

use std::net::SocketAddr;
use std::path::Path;

use hulse_config::{Cluster, ConfigError, ListenerConfig, ProcessKind, Standalone, Values};

#[derive(Debug, Default, clap::Args)]
pub(crate) struct ProtocolSwitches {
    /// Serve Kafka clients on port 9092 of bindAddress, unless kafkaListeners names other ports
    #[arg(long)]
    kafka: bool,
    /// Serve MQTT clients on port 1883 of bindAddress, unless mqttListeners names other ports
    #[arg(long)]
    mqtt: bool,
    /// Serve AMQP 0.9.1 clients on port 5672 of bindAddress, unless amqpListeners names other ports
    #[arg(long)]
    amqp: bool,
    /// Serve RocketMQ clients on port 9876 of bindAddress, unless rocketmqListeners names other ports
    #[arg(long)]
    rocketmq: bool,
}

impl ProtocolSwitches {
    /// Like [`Values::read`], with the keys that the options stand for.
    pub(crate) fn read(
        &self,
        process: ProcessKind,
        file: Option<&Path>,
        sets: &[String],
    ) -> Result<Values, ConfigError> {
        let values = Values::read(super::known_keys(), process, file, sets)?;
        if !(self.kafka || self.mqtt || self.amqp || self.rocketmq) {
            return Ok(values);
        }
        let address = match process {
            ProcessKind::Standalone => Standalone::parse(&values)?.bind_address.0,
            _ => Cluster::parse(&values)?.bind_address.0,
        };
        let has_sasl = ListenerConfig::parse(&values)?.authentication.keys.is_enabled;
        let is_unset = |key: &str| values.text(key).is_none_or(str::is_empty);
        let mut sets = sets.to_vec();
        for (is_wanted, key, scheme, port) in [
            (
                self.kafka && is_unset("listeners"),
                "kafkaListeners",
                if has_sasl { "SASL_PLAINTEXT" } else { "PLAINTEXT" },
                9092,
            ),
            (self.mqtt, "mqttListeners", "mqtt", 1883),
            (self.amqp, "amqpListeners", "amqp", 5672),
            (self.rocketmq, "rocketmqListeners", "rocketmq", 9876),
        ] {
            if is_wanted && is_unset(key) {
                sets.push(format!("{key}={scheme}://{}", SocketAddr::new(address, port)));
            }
        }
        Values::read(super::known_keys(), process, file, &sets)
    }
}
