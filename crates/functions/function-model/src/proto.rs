//! The messages of Pulsar's `Function.proto`, with Pulsar's field numbers.
//!
//! The serde form of [`FunctionDetails`] and its parts is protobuf's JSON mapping, which is how instances receive it.
//! Unknown fields are ignored. A field that holds an enumeration has a getter of the same name.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::proto_json::{Named, is_default, long};

/// Everything that an instance needs to know about its function.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FunctionDetails {
    #[prost(string, tag = "1")]
    #[serde(skip_serializing_if = "is_default")]
    pub tenant: String,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "is_default")]
    pub namespace: String,
    #[prost(string, tag = "3")]
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[prost(string, tag = "4")]
    #[serde(skip_serializing_if = "is_default")]
    pub class_name: String,
    #[prost(string, tag = "5")]
    #[serde(skip_serializing_if = "is_default")]
    pub log_topic: String,
    #[prost(enumeration = "ProcessingGuarantees", tag = "6")]
    #[serde(skip_serializing_if = "is_default", with = "Named::<ProcessingGuarantees>")]
    pub processing_guarantees: i32,
    #[prost(string, tag = "7")]
    #[serde(skip_serializing_if = "is_default")]
    pub user_config: String,
    #[prost(enumeration = "Runtime", tag = "8")]
    #[serde(skip_serializing_if = "is_default", with = "Named::<Runtime>")]
    pub runtime: i32,
    #[prost(bool, tag = "9")]
    #[serde(skip_serializing_if = "is_default")]
    pub auto_ack: bool,
    #[prost(int32, tag = "10")]
    #[serde(skip_serializing_if = "is_default")]
    pub parallelism: i32,
    #[prost(message, optional, tag = "11")]
    #[serde(skip_serializing_if = "is_default")]
    pub source: Option<SourceSpec>,
    #[prost(message, optional, tag = "12")]
    #[serde(skip_serializing_if = "is_default")]
    pub sink: Option<SinkSpec>,
    #[prost(message, optional, tag = "13")]
    #[serde(skip_serializing_if = "is_default")]
    pub resources: Option<Resources>,
    #[prost(string, tag = "14")]
    #[serde(skip_serializing_if = "is_default")]
    pub package_url: String,
    #[prost(message, optional, tag = "15")]
    #[serde(skip_serializing_if = "is_default")]
    pub retry_details: Option<RetryDetails>,
    #[prost(string, tag = "16")]
    #[serde(skip_serializing_if = "is_default")]
    pub secrets_map: String,
    #[prost(string, tag = "17")]
    #[serde(skip_serializing_if = "is_default")]
    pub runtime_flags: String,
    #[prost(enumeration = "ComponentType", tag = "18")]
    #[serde(skip_serializing_if = "is_default", with = "Named::<ComponentType>")]
    pub component_type: i32,
    #[prost(string, tag = "19")]
    #[serde(skip_serializing_if = "is_default")]
    pub custom_runtime_options: String,
    #[prost(string, tag = "20")]
    #[serde(skip_serializing_if = "is_default")]
    pub builtin: String,
    #[prost(bool, tag = "21")]
    #[serde(skip_serializing_if = "is_default")]
    pub retain_ordering: bool,
    #[prost(bool, tag = "22")]
    #[serde(skip_serializing_if = "is_default")]
    pub retain_key_ordering: bool,
    #[prost(enumeration = "SubscriptionPosition", tag = "23")]
    #[serde(skip_serializing_if = "is_default", with = "Named::<SubscriptionPosition>")]
    pub subscription_position: i32,
}

/// The limits of one instance: cores, bytes of memory and bytes of disk.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Resources {
    #[prost(double, tag = "1")]
    #[serde(skip_serializing_if = "is_default")]
    pub cpu: f64,
    #[prost(int64, tag = "2")]
    #[serde(skip_serializing_if = "is_default", with = "long")]
    pub ram: i64,
    #[prost(int64, tag = "3")]
    #[serde(skip_serializing_if = "is_default", with = "long")]
    pub disk: i64,
}

/// The dead letter policy. Without this message a failed input is retried for ever.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RetryDetails {
    #[prost(int32, tag = "1")]
    #[serde(skip_serializing_if = "is_default")]
    pub max_message_retries: i32,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "is_default")]
    pub dead_letter_topic: String,
}

/// The inputs. The keys of `input_specs` are topics or patterns as the user wrote them.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SourceSpec {
    #[prost(string, tag = "1")]
    #[serde(skip_serializing_if = "is_default")]
    pub class_name: String,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "is_default")]
    pub configs: String,
    #[prost(enumeration = "SubscriptionType", tag = "3")]
    #[serde(skip_serializing_if = "is_default", with = "Named::<SubscriptionType>")]
    pub subscription_type: i32,
    #[prost(btree_map = "string, string", tag = "4")]
    #[serde(skip_serializing_if = "is_default")]
    pub topics_to_ser_de_class_name: BTreeMap<String, String>,
    #[prost(string, tag = "5")]
    #[serde(skip_serializing_if = "is_default")]
    pub type_class_name: String,
    #[prost(uint64, tag = "6")]
    #[serde(skip_serializing_if = "is_default", with = "long")]
    pub timeout_ms: u64,
    #[prost(string, tag = "7")]
    #[serde(skip_serializing_if = "is_default")]
    pub topics_pattern: String,
    #[prost(string, tag = "8")]
    #[serde(skip_serializing_if = "is_default")]
    pub builtin: String,
    #[prost(string, tag = "9")]
    #[serde(skip_serializing_if = "is_default")]
    pub subscription_name: String,
    #[prost(btree_map = "string, message", tag = "10")]
    #[serde(skip_serializing_if = "is_default")]
    pub input_specs: BTreeMap<String, ConsumerSpec>,
    #[prost(bool, tag = "11")]
    #[serde(skip_serializing_if = "is_default")]
    pub cleanup_subscription: bool,
    #[prost(enumeration = "SubscriptionPosition", tag = "12")]
    #[serde(skip_serializing_if = "is_default", with = "Named::<SubscriptionPosition>")]
    pub subscription_position: i32,
    #[prost(uint64, tag = "13")]
    #[serde(skip_serializing_if = "is_default", with = "long")]
    pub negative_ack_redelivery_delay_ms: u64,
    #[prost(bool, tag = "14")]
    #[serde(skip_serializing_if = "is_default")]
    pub skip_to_latest: bool,
}

/// How one input is consumed.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ConsumerSpec {
    #[prost(string, tag = "1")]
    #[serde(skip_serializing_if = "is_default")]
    pub schema_type: String,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "is_default")]
    pub serde_class_name: String,
    #[prost(bool, tag = "3")]
    #[serde(skip_serializing_if = "is_default")]
    pub is_regex_pattern: bool,
    #[prost(message, optional, tag = "4")]
    #[serde(skip_serializing_if = "is_default")]
    pub receiver_queue_size: Option<ReceiverQueueSize>,
    #[prost(btree_map = "string, string", tag = "5")]
    #[serde(skip_serializing_if = "is_default")]
    pub schema_properties: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "6")]
    #[serde(skip_serializing_if = "is_default")]
    pub consumer_properties: BTreeMap<String, String>,
    #[prost(message, optional, tag = "7")]
    #[serde(skip_serializing_if = "is_default")]
    pub crypto_spec: Option<CryptoSpec>,
    #[prost(bool, tag = "8")]
    #[serde(skip_serializing_if = "is_default")]
    pub pool_messages: bool,
}

/// A message of its own, so that 0 differs from no value.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReceiverQueueSize {
    #[prost(int32, tag = "1")]
    #[serde(skip_serializing_if = "is_default")]
    pub value: i32,
}

/// The output. An empty `topic` means that there is none.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SinkSpec {
    #[prost(string, tag = "1")]
    #[serde(skip_serializing_if = "is_default")]
    pub class_name: String,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "is_default")]
    pub configs: String,
    #[prost(string, tag = "3")]
    #[serde(skip_serializing_if = "is_default")]
    pub topic: String,
    #[prost(string, tag = "4")]
    #[serde(skip_serializing_if = "is_default")]
    pub ser_de_class_name: String,
    #[prost(string, tag = "5")]
    #[serde(skip_serializing_if = "is_default")]
    pub type_class_name: String,
    #[prost(string, tag = "6")]
    #[serde(skip_serializing_if = "is_default")]
    pub builtin: String,
    #[prost(string, tag = "7")]
    #[serde(skip_serializing_if = "is_default")]
    pub schema_type: String,
    #[prost(bool, tag = "8")]
    #[serde(skip_serializing_if = "is_default")]
    pub forward_source_message_property: bool,
    #[prost(btree_map = "string, string", tag = "9")]
    #[serde(skip_serializing_if = "is_default")]
    pub schema_properties: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "10")]
    #[serde(skip_serializing_if = "is_default")]
    pub consumer_properties: BTreeMap<String, String>,
    #[prost(message, optional, tag = "11")]
    #[serde(skip_serializing_if = "is_default")]
    pub producer_spec: Option<ProducerSpec>,
}

/// How the output is produced.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ProducerSpec {
    #[prost(int32, tag = "1")]
    #[serde(skip_serializing_if = "is_default")]
    pub max_pending_messages: i32,
    #[prost(int32, tag = "2")]
    #[serde(skip_serializing_if = "is_default")]
    pub max_pending_messages_across_partitions: i32,
    #[prost(bool, tag = "3")]
    #[serde(skip_serializing_if = "is_default")]
    pub use_thread_local_producers: bool,
    #[prost(message, optional, tag = "4")]
    #[serde(skip_serializing_if = "is_default")]
    pub crypto_spec: Option<CryptoSpec>,
    #[prost(string, tag = "5")]
    #[serde(skip_serializing_if = "is_default")]
    pub batch_builder: String,
    #[prost(enumeration = "CompressionType", tag = "6")]
    #[serde(skip_serializing_if = "is_default", with = "Named::<CompressionType>")]
    pub compression_type: i32,
}

/// End-to-end encryption of an input or of the output.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CryptoSpec {
    #[prost(string, tag = "1")]
    #[serde(skip_serializing_if = "is_default")]
    pub crypto_key_reader_class_name: String,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "is_default")]
    pub crypto_key_reader_config: String,
    #[prost(string, repeated, tag = "3")]
    #[serde(skip_serializing_if = "is_default")]
    pub producer_encryption_key_name: Vec<String>,
    #[prost(enumeration = "FailureAction", tag = "4")]
    #[serde(skip_serializing_if = "is_default", with = "Named::<FailureAction>")]
    pub producer_crypto_failure_action: i32,
    #[prost(enumeration = "FailureAction", tag = "5")]
    #[serde(skip_serializing_if = "is_default", with = "Named::<FailureAction>")]
    pub consumer_crypto_failure_action: i32,
}

/// A function as workers store it. Every change raises `version`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FunctionMetaData {
    #[prost(message, optional, tag = "1")]
    pub function_details: Option<FunctionDetails>,
    #[prost(message, optional, tag = "2")]
    pub package_location: Option<PackageLocationMetaData>,
    #[prost(uint64, tag = "3")]
    pub version: u64,
    #[prost(uint64, tag = "4")]
    pub create_time: u64,
    #[prost(btree_map = "int32, enumeration(InstanceState)", tag = "5")]
    pub instance_states: BTreeMap<i32, i32>,
    #[prost(message, optional, tag = "6")]
    pub function_auth_spec: Option<FunctionAuthenticationSpec>,
    #[prost(message, optional, tag = "7")]
    pub transform_function_package_location: Option<PackageLocationMetaData>,
}

/// Where the code of a function is.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PackageLocationMetaData {
    #[prost(string, tag = "1")]
    pub package_path: String,
    #[prost(string, tag = "2")]
    pub original_file_name: String,
}

/// What the credentials of a function's instances are made from.
#[derive(Clone, PartialEq, prost::Message)]
pub struct FunctionAuthenticationSpec {
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    #[prost(string, tag = "2")]
    pub provider: String,
}

/// One instance of a function.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Instance {
    #[prost(message, optional, tag = "1")]
    pub function_meta_data: Option<FunctionMetaData>,
    #[prost(int32, tag = "2")]
    pub instance_id: i32,
}

/// A value of the assignments topic.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Assignment {
    #[prost(message, optional, tag = "1")]
    pub instance: Option<Instance>,
    #[prost(string, tag = "2")]
    pub worker_id: String,
}

/// A value of the metadata topic, unless that topic has the compacted form.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ServiceRequest {
    #[prost(enumeration = "ServiceRequestType", tag = "1")]
    pub service_request_type: i32,
    #[prost(string, tag = "2")]
    pub request_id: String,
    #[prost(message, optional, tag = "3")]
    pub function_meta_data: Option<FunctionMetaData>,
    #[prost(string, tag = "4")]
    pub worker_id: String,
}

/// When an input is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum ProcessingGuarantees {
    AtleastOnce = 0,
    AtmostOnce = 1,
    EffectivelyOnce = 2,
    Manual = 3,
}

/// The type of the subscription on the inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum SubscriptionType {
    Shared = 0,
    Failover = 1,
    KeyShared = 2,
}

/// Where a new subscription starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum SubscriptionPosition {
    Latest = 0,
    Earliest = 1,
}

/// The compression of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum CompressionType {
    Lz4 = 0,
    None = 1,
    Zlib = 2,
    Zstd = 3,
    Snappy = 4,
}

/// The runtime that the user named. A WebAssembly module is given as `Go`; see [`crate::Language`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum Runtime {
    Java = 0,
    Python = 1,
    Go = 3,
}

/// Whether the details describe a function or a connector.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum ComponentType {
    Unknown = 0,
    Function = 1,
    Source = 2,
    Sink = 3,
}

/// What happens to a message that cannot be encrypted or decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum FailureAction {
    Fail = 0,
    Discard = 1,
    Consume = 2,
    Send = 10,
}

/// Whether the user wants an instance to run. Pulsar calls it `FunctionState`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum InstanceState {
    Running = 0,
    Stopped = 1,
}

/// The change that a [`ServiceRequest`] makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, prost::Enumeration, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum ServiceRequestType {
    Update = 0,
    Delete = 1,
    Initialize = 2,
}
