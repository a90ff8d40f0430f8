//! Translates the worker's description of a function into the options of the client and of the state machine.

use std::time::Duration;

use client::schema::{SchemaType, type_named};
use client::{
    Client, ClientConf, CompressionType, ConsumerOptions, InitialPosition, ProducerOptions, ServiceUrl,
    SubscriptionType, TopicPattern, Topics,
};
use function_model::proto::{self, ComponentType, ProcessingGuarantees, SubscriptionPosition};
use pulsar_proto::TopicName;

use crate::context::Limits;
use crate::control::{BrokerAccess, Start};
use crate::error::Fatal;
use crate::flow::{Guarantee, Rules};

/// The delay before a failed message is retried, as in Pulsar.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The time for one message. It is below the ten seconds that the worker grants an instance to stop.
const DEFAULT_TIME_LIMIT: Duration = Duration::from_secs(5);
const DEFAULT_RAM_BYTES: usize = 1 << 30;
/// The part of an instance's memory that is kept for everything but the handler.
const OWN_BYTES: usize = 64 << 20;
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// The settings of a function, a sink or a source.
pub struct Settings {
    /// `tenant/namespace/name`.
    pub function: String,
    pub(crate) rules: Rules,
    pub limits: Limits,
    pub inputs: Topics,
    pub consumer: ConsumerOptions,
    pub skips_to_latest: bool,
    pub(crate) decoded_inputs: DecodedInputs,
    pub producer: ProducerOptions,
    pub output_schema: SchemaType,
    pub(crate) forwards_properties: bool,
}

/// The inputs whose messages the handler gets as JSON.
#[derive(Default)]
pub(crate) struct DecodedInputs {
    names: Vec<TopicName>,
    patterns: Vec<TopicPattern>,
}

impl DecodedInputs {
    pub(crate) fn contains(&self, topic: &str) -> bool {
        let contains = |topic: TopicName| {
            self.names.iter().any(|name| *name == topic || *name == topic.partitioned_topic())
                || self.patterns.iter().any(|pattern| matches!(pattern.matches(&topic), Ok(true)))
        };
        !(self.names.is_empty() && self.patterns.is_empty()) && TopicName::parse(topic).is_ok_and(contains)
    }
}

impl Settings {
    /// # Errors
    /// An option cannot be used.
    pub fn new(start: &Start) -> Result<Self, Fatal> {
        let details = &start.details;
        let (source, sink) = (details.source.clone().unwrap_or_default(), details.sink.clone().unwrap_or_default());
        let function = format!("{}/{}/{}", details.tenant, details.namespace, details.name);
        let application = match details.component_type() {
            ComponentType::Sink => "pulsar-sink",
            ComponentType::Source => "pulsar-source",
            ComponentType::Function | ComponentType::Unknown => "pulsar-function",
        };
        let properties =
            [("application", application), ("id", &function), ("instance_id", &start.instance_id.to_string())]
                .map(|(name, value)| (name.to_owned(), value.to_owned()));

        let mut inputs = Topics { discovery_interval: DISCOVERY_INTERVAL, ..Topics::default() };
        let (mut decoded_inputs, mut has_typed_inputs) = (DecodedInputs::default(), false);
        for (topic, spec) in &source.input_specs {
            let kind = schema_type(&spec.schema_type, &spec.serde_class_name)?;
            let is_decoded = !matches!(kind, SchemaType::None | SchemaType::String | SchemaType::Json);
            has_typed_inputs |= is_decoded || kind == SchemaType::Json;
            if spec.is_regex_pattern {
                let pattern = TopicPattern::parse(topic).map_err(|error| Fatal::Other(error.to_string()))?;
                decoded_inputs.patterns.extend(is_decoded.then(|| pattern.clone()));
                inputs.patterns.push(pattern);
            } else {
                decoded_inputs.names.extend(TopicName::parse(topic).ok().filter(|_| is_decoded));
                inputs.names.push(topic.clone());
            }
        }

        let guarantee = match details.processing_guarantees() {
            ProcessingGuarantees::AtmostOnce => Guarantee::AtMostOnce,
            ProcessingGuarantees::AtleastOnce => Guarantee::AtLeastOnce,
            ProcessingGuarantees::EffectivelyOnce => Guarantee::EffectivelyOnce,
            ProcessingGuarantees::Manual => Guarantee::Manual,
        };
        let subscription_type = match source.subscription_type() {
            _ if guarantee == Guarantee::EffectivelyOnce => SubscriptionType::Failover,
            proto::SubscriptionType::Shared => SubscriptionType::Shared,
            proto::SubscriptionType::Failover => SubscriptionType::Failover,
            proto::SubscriptionType::KeyShared => SubscriptionType::KeyShared,
        };
        let millis = |ms: u64| (ms > 0).then(|| Duration::from_millis(ms.min(u32::MAX.into())));
        let timeout = millis(source.timeout_ms);
        let rules = Rules {
            guarantee,
            is_ordered: subscription_type != SubscriptionType::Shared,
            max_retries: details.retry_details.as_ref().and_then(|retry| retry.max_message_retries.try_into().ok()),
            retry_delay: millis(source.negative_ack_redelivery_delay_ms).or(timeout).unwrap_or(DEFAULT_RETRY_DELAY),
        };
        let ram = details.resources.as_ref().and_then(|resources| usize::try_from(resources.ram).ok());
        let ram = ram.filter(|ram| *ram > 0).unwrap_or(DEFAULT_RAM_BYTES);
        let limits = Limits {
            time: time_limit(&details.custom_runtime_options)?.or(timeout).unwrap_or(DEFAULT_TIME_LIMIT),
            memory_bytes: ram - OWN_BYTES.min(ram / 2),
        };

        let defaults = ConsumerOptions::default();
        let queues = source.input_specs.values().filter_map(|spec| spec.receiver_queue_size.as_ref());
        let consumer = ConsumerOptions {
            subscription_type,
            initial_position: match source.subscription_position() {
                SubscriptionPosition::Latest => InitialPosition::Latest,
                SubscriptionPosition::Earliest => InitialPosition::Earliest,
            },
            // A failover subscription assigns partitions by name, so a restarted instance gets the same ones.
            name: Some(format!("{function}:{}", start.instance_id)),
            receiver_queue: queues.map(|size| size.value.unsigned_abs()).min().unwrap_or(defaults.receiver_queue),
            total_receiver_queue: 10_000,
            // Sequence ids belong to whole entries, so those are redelivered whole.
            batch_index_ack: guarantee != Guarantee::EffectivelyOnce,
            redelivery_delay: rules.retry_delay,
            schema: has_typed_inputs.then(client::schema::auto_consume),
            properties: properties.to_vec(),
            ..defaults
        };
        let spec = sink.producer_spec.unwrap_or_default();
        let producer = ProducerOptions {
            compression: match spec.compression_type() {
                proto::CompressionType::Lz4 => CompressionType::Lz4,
                proto::CompressionType::None => CompressionType::None,
                proto::CompressionType::Zlib => CompressionType::Zlib,
                proto::CompressionType::Zstd => CompressionType::Zstd,
                proto::CompressionType::Snappy => CompressionType::Snappy,
            },
            one_key_per_batch: spec.batch_builder == "KEY_BASED",
            // The state machine limits what is pending, unless the user asks for less.
            max_pending_messages: spec
                .max_pending_messages
                .try_into()
                .ok()
                .filter(|max| *max > 0)
                .unwrap_or(usize::MAX),
            max_pending_bytes: usize::MAX,
            send_timeout: None,
            properties: properties.into(),
            ..ProducerOptions::default()
        };
        Ok(Settings {
            function,
            rules,
            limits,
            inputs,
            consumer,
            skips_to_latest: source.skip_to_latest,
            decoded_inputs,
            producer,
            output_schema: schema_type(&sink.schema_type, &sink.ser_de_class_name)?,
            forwards_properties: sink.forward_source_message_property,
        })
    }
}

fn schema_type(name: &str, serde_class: &str) -> Result<SchemaType, Fatal> {
    let kind = type_named(name);
    let is_bytes = ["", "bytes", "none"].iter().any(|bytes| name.eq_ignore_ascii_case(bytes));
    if !serde_class.is_empty() || (kind == SchemaType::None && !is_bytes) {
        return Err(Fatal::Other(format!(
            "`{name}{serde_class}` is not a schema type, and classes cannot be loaded: use one such as STRING, JSON or AVRO"
        )));
    }
    Ok(kind)
}

/// Reads `timeLimitMs` from the JSON text of `--custom-runtime-options`.
fn time_limit(options: &str) -> Result<Option<Duration>, Fatal> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Options {
        time_limit_ms: Option<std::num::NonZeroU32>,
    }
    if options.trim().is_empty() {
        return Ok(None);
    }
    let options: Options = serde_json::from_str(options).map_err(|error| {
        Fatal::Other(format!(r#"cannot parse the custom runtime options: {error}; expected {{"timeLimitMs":5000}}"#))
    })?;
    Ok(options.time_limit_ms.map(|ms| Duration::from_millis(ms.get().into())))
}

pub(crate) fn client(access: &BrokerAccess) -> Result<Client, Fatal> {
    let url: ServiceUrl = access.service_url.parse()?;
    let mut conf = ClientConf::default();
    let (plugin, parameters) = match &access.token_file {
        Some(path) => (Some("token".to_owned()), Some(format!("file://{path}"))),
        None => (access.auth_plugin.clone(), access.auth_parameters.clone()),
    };
    conf.set("authPlugin", plugin);
    conf.set("authParams", parameters);
    conf.set("tlsTrustCertsFilePath", access.tls_trust_certs_file.clone());
    conf.set("tlsAllowInsecureConnection", Some(access.tls_allow_insecure.to_string()));
    conf.set("tlsEnableHostnameVerification", Some(access.tls_verify_hostname.to_string()));
    let options = conf.options(&url)?;
    Ok(Client::new(url, options))
}
