//! A function as users describe it, in JSON for the REST API and in YAML for the command line.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::proto::{CompressionType, FailureAction, ProcessingGuarantees, Runtime};

/// Pulsar's `FunctionConfig`. An absent field means the default on creation, and no change in an update.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FunctionConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime_flags: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub custom_serde_inputs: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topics_pattern: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub custom_schema_inputs: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub custom_schema_outputs: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_specs: Option<BTreeMap<String, ConsumerConfig>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input_type_class_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub producer_config: Option<ProducerConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_schema_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_type_class_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub output_serde_class_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub processing_guarantees: Option<ProcessingGuarantees>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retain_ordering: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retain_key_ordering: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch_builder: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_source_message_property: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_config: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secrets: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime: Option<Runtime>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_ack: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_message_retries: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letter_topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sub_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parallelism: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fqfn: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window_config: Option<WindowConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jar: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub py: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub go: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub function_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cleanup_subscription: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub custom_runtime_options: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_pending_async_requests: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expose_pulsar_admin_client_enabled: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skip_to_latest: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscription_position: Option<InitialPosition>,
}

/// How one input is consumed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ConsumerConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serde_class_name: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub schema_properties: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub consumer_properties: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receiver_queue_size: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crypto_config: Option<CryptoConfig>,
    #[serde(deserialize_with = "or_default")]
    pub pool_messages: bool,
    #[serde(alias = "isRegexPattern", deserialize_with = "or_default")]
    pub regex_pattern: bool,
}

/// How the output is produced.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ProducerConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_pending_messages: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_pending_messages_across_partitions: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub use_thread_local_producers: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crypto_config: Option<CryptoConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch_builder: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compression_type: Option<CompressionType>,
}

/// End-to-end encryption of an input or of the output.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CryptoConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crypto_key_reader_class_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crypto_key_reader_config: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption_keys: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub producer_crypto_failure_action: Option<FailureAction>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consumer_crypto_failure_action: Option<FailureAction>,
}

/// The windows of a Java window function.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WindowConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window_length_count: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window_length_duration_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sliding_interval_count: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sliding_interval_duration_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub late_data_topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_lag_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watermark_emit_interval_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timestamp_extractor_class_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actual_window_function_class_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub processing_guarantees: Option<ProcessingGuarantees>,
}

/// The limits of one instance: cores, bytes of memory and bytes of disk.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Resources {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "bytes")]
    pub ram: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "bytes")]
    pub disk: Option<i64>,
}

/// What an archive says about its function in `META-INF/services/pulsar-io.yaml`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FunctionDefinition {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub function_class: Option<String>,
}

/// Where a new subscription starts, in the spelling of Pulsar's client API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InitialPosition {
    Latest,
    Earliest,
}

/// Reads a null, such as a YAML key without a value, like an absent field.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// Reads a size, which may be written as `1e9`.
fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<i64>, D::Error> {
    lenient_json::from_value(Value::deserialize(from)?).map_err(serde::de::Error::custom)
}

/// Returns the text of a field, unless it is absent or empty.
pub(crate) fn given(field: &Option<String>) -> Option<&str> {
    field.as_deref().filter(|text| !text.is_empty())
}

impl FunctionConfig {
    /// Returns the package and the runtime that it implies: the first of `jar`, `py` and `go` that is given.
    pub fn package(&self) -> Option<(Runtime, &str)> {
        [(Runtime::Java, &self.jar), (Runtime::Python, &self.py), (Runtime::Go, &self.go)]
            .into_iter()
            .find_map(|(runtime, package)| Some((runtime, given(package)?)))
    }

    /// Fills in the tenant, the namespace and the name if they are absent. The name is the last part of the class name.
    pub fn infer_name(&mut self) {
        let class = given(&self.class_name).and_then(|class| class.rsplit('.').next()).map(str::to_owned);
        self.name = given(&self.name).map(str::to_owned).or(class);
        self.tenant = Some(given(&self.tenant).unwrap_or("public").to_owned());
        self.namespace = Some(given(&self.namespace).unwrap_or("default").to_owned());
    }
}
