//! What has been declared: queues, exchanges and their bindings, and the arguments that they may have.
//!
//! This is a stored format. Each queue and each exchange is one node of the metadata store, in JSON, and holds the
//! bindings that lead to it while they are few. Otherwise each binding is a node.

use std::net::IpAddr;

use amq_protocol::protocol::exchange;
use amq_protocol::types::{AMQPValue, FieldTable};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::codec::{self, as_integer, as_text};
use crate::exception::{Code, Exception};
use crate::retries::DelayedRetry;
use crate::ttl_history::TtlHistory;
use crate::unparsed;

const VERSION: u32 = 1;

/// The version of the records that release 0.4.0 would misread.
const EXTENDED_VERSION: u32 = 2;

/// The arguments that only classic and quorum queues have.
const NOT_FOR_STREAMS: [&str; 11] = [
    "x-message-ttl",
    "x-expires",
    "x-max-length",
    "x-overflow",
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-dead-letter-strategy",
    "x-max-priority",
    "x-delivery-limit",
    "x-single-active-consumer",
    "x-queue-mode",
];

/// The delivery limit of a quorum queue that is declared without one, as in RabbitMQ 4.
const DEFAULT_DELIVERY_LIMIT: u64 = 20;

pub(crate) const FEDERATION_TYPE: &str = "x-federation-upstream";

/// A stored queue or exchange.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    version: u32,
    #[serde(flatten)]
    pub(crate) declared: Declared,
    pub(crate) bindings: Vec<Binding>,
    /// The random name below which the bindings are stored instead.
    #[serde(default, rename = "bindingSet", skip_serializing_if = "Option::is_none")]
    binding_set: Option<u64>,
    /// A queue whose topic is being deleted. It is gone for clients, but its name cannot be declared yet.
    #[serde(default, rename = "deleting", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_deleting: bool,
    /// An auto-delete queue that has had a consumer.
    #[serde(default, rename = "consumed", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) was_consumed: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(clippy::large_enum_variant, reason = "nearly all records are queues")]
pub(crate) enum Declared {
    Queue(QueueSpec),
    Exchange(ExchangeSpec),
}

/// A queue as it was declared. Only an import changes its arguments.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueSpec {
    /// Random. It tells the queue from earlier and later ones of the same name.
    pub(crate) id: u64,
    pub(crate) durable: bool,
    pub(crate) auto_delete: bool,
    /// The connection to which an exclusive queue belongs.
    pub(crate) exclusive: Option<Holder>,
    /// Whether the declaration has created the topic. Any other topic outlives its queue.
    pub(crate) created_topic: bool,
    /// Whether a temporary queue has found the subscription of other clients, which then outlives it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) joined_subscription: bool,
    /// The role that declared the queue, with whose permissions its limits are enforced.
    pub(crate) role: Option<String>,
    /// The address from which it has, because an ACL may depend on that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<IpAddr>,
    pub(crate) arguments: QueueArguments,
    /// The TTLs before that of `arguments`. A record has those that an import has replaced, from cluster version 0.7 on.
    #[serde(default, skip_serializing_if = "TtlHistory::is_empty")]
    pub(crate) earlier_ttls: TtlHistory,
    /// What clients declare, if a policy has changed `arguments`. Only the imports of 0.5.0 and earlier have stored it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) before_policy: Option<Box<QueueArguments>>,
    /// The declared arguments that `arguments` does not show. Releases up to 0.7.0 have stored only those of an import.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unparsed: Option<Box<Map<String, Value>>>,
    /// The management API has created it without a type, and shows no `x-queue-type` among its arguments. RabbitMQ adds
    /// that argument, for which Terraform replaces the queue.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) implied_type: bool,
}

/// A connection, anywhere in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) broker: String,
    /// Random.
    pub(crate) connection: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct QueueArguments {
    pub(crate) message_ttl_ms: Option<u64>,
    pub(crate) expires_ms: Option<u64>,
    pub(crate) max_length: Option<u64>,
    pub(crate) max_length_bytes: Option<u64>,
    pub(crate) overflow: Overflow,
    pub(crate) dead_letter_exchange: Option<String>,
    pub(crate) dead_letter_routing_key: Option<String>,
    pub(crate) quorum: bool,
    /// `x-max-length-bytes` of a queue that rejects its overflow. For `max_length_bytes`, earlier releases drop messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reject_above_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) max_priority: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) delivery_limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) consumer_timeout_ms: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) single_active_consumer: bool,
    /// Whether [`DEFAULT_DELIVERY_LIMIT`] applies. The quorum queues of earlier releases stay without a limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_default_limit: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stream: Option<StreamLimits>,
    /// See [`QueueSpec::delayed_retry`].
    #[serde(skip)]
    pub(crate) retry_by_policy: DelayedRetry,
}

/// How much a stream keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct StreamLimits {
    /// As it was declared; see [`interval_ms`].
    pub(crate) max_age: Option<String>,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) segment_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Overflow {
    #[default]
    DropHead,
    RejectPublish,
    RejectPublishDlx,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ExchangeSpec {
    #[serde(rename = "type")]
    pub(crate) kind: ExchangeKind,
    pub(crate) durable: bool,
    pub(crate) auto_delete: bool,
    pub(crate) internal: bool,
    pub(crate) alternate_exchange: Option<String>,
    /// It was declared as `x-delayed-message`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) delayed: bool,
    /// The alternate exchange comes from a policy that 0.5.0 or earlier has imported, so clients declare none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_policy: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) hashed: Option<Hashed>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) federated: Option<Box<Downstream>>,
    /// See [`QueueSpec::unparsed`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unparsed: Option<Box<Map<String, Value>>>,
}

/// The RabbitMQ for which a fanout exchange collects messages. Its federation declares that as `x-federation-upstream`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Downstream {
    pub(crate) max_hops: u64,
    pub(crate) cluster: Option<String>,
    pub(crate) vhost: Option<String>,
}

/// What a consistent hash exchange goes by instead of the routing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Hashed {
    Header(String),
    CorrelationId,
    MessageId,
    Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ExchangeKind {
    Direct,
    Fanout,
    Topic,
    Headers,
    #[serde(rename = "x-consistent-hash")]
    ConsistentHash,
}

/// A way from an exchange to the queue or exchange whose record holds it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Binding {
    pub(crate) source: String,
    pub(crate) key: String,
    /// Stored as Base64 of AMQP's encoding.
    #[serde(serialize_with = "write_table", deserialize_with = "read_table")]
    pub(crate) arguments: FieldTable,
}

/// Tells the bindings of one destination apart. It is the name of a binding's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BindingId(pub(crate) u128);

/// The value of a binding's node.
#[derive(Serialize, Deserialize)]
struct StoredBinding {
    version: u32,
    #[serde(flatten)]
    binding: Binding,
}

impl Declared {
    /// Whether release 0.4.0 cannot serve it.
    pub(crate) fn is_extended(&self) -> bool {
        match self {
            Declared::Queue(spec) => spec.arguments.stream.is_some(),
            Declared::Exchange(spec) => spec.kind == ExchangeKind::ConsistentHash,
        }
    }
}

impl Record {
    pub(crate) fn new(declared: Declared) -> Record {
        let version = if declared.is_extended() { EXTENDED_VERSION } else { VERSION };
        Record { version, declared, bindings: Vec::new(), binding_set: None, is_deleting: false, was_consumed: false }
    }

    pub(crate) fn binding_set(&self) -> Option<u64> {
        self.binding_set
    }

    /// The nodes of the set must have been stored.
    pub(crate) fn replace_bindings_with(&mut self, set: u64) {
        (self.version, self.bindings, self.binding_set) = (EXTENDED_VERSION, Vec::new(), Some(set));
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Record, String> {
        let record: Record = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        match record.version {
            VERSION | EXTENDED_VERSION => Ok(record),
            newer => Err(format!("it has version {newer}, and this broker knows {EXTENDED_VERSION}")),
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("a record has only string keys").into()
    }

    pub(crate) fn queue(&self) -> Option<&QueueSpec> {
        if let Declared::Queue(spec) = &self.declared { Some(spec) } else { None }
    }
}

impl Binding {
    /// Integers count by their values, because clients and imports choose different widths.
    pub(crate) fn id(&self) -> BindingId {
        let mut arguments = FieldTable::default();
        for (name, value) in &self.arguments {
            arguments.insert(name.clone(), as_integer(value).map_or_else(|| value.clone(), AMQPValue::LongLongInt));
        }
        let mut hash = Sha256::new();
        for text in [&self.source, &self.key] {
            hash.update((text.len() as u32).to_be_bytes());
            hash.update(text);
        }
        let digest = hash.chain_update(codec::encode_table(&arguments)).finalize();
        BindingId(u128::from_be_bytes(*digest.first_chunk().expect("the digest has 32 bytes")))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Binding, String> {
        match serde_json::from_slice(bytes).map_err(|error| error.to_string())? {
            StoredBinding { version: VERSION, binding } => Ok(binding),
            StoredBinding { version, .. } => Err(format!("it has version {version}, and this broker knows {VERSION}")),
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let stored = StoredBinding { version: VERSION, binding: self.clone() };
        serde_json::to_vec(&stored).expect("a binding has only string keys").into()
    }
}

impl QueueArguments {
    /// Leaves unknown names to [`unparsed`], and RabbitMQ's hints about how it stores and replicates a queue.
    pub(crate) fn parse(table: &FieldTable) -> Result<QueueArguments, Exception> {
        let mut parsed = QueueArguments::default();
        let is_stream = table.inner().get("x-queue-type").and_then(as_text) == Some("stream");
        let mut stream = StreamLimits::default();
        for (name, value) in table {
            let name = name.as_str();
            let at_least = |least: u64| {
                let number = as_integer(value).and_then(|number| u64::try_from(number).ok());
                let expected = || invalid(name, &format!("expected an integer of at least {least}"));
                number.filter(|number| *number >= least).map(Some).ok_or_else(expected)
            };
            match (name, as_text(value)) {
                _ if is_stream && NOT_FOR_STREAMS.contains(&name) => {
                    return Err(invalid(name, "streams do not have it"));
                }
                ("x-max-length-bytes", _) if is_stream => stream.max_bytes = at_least(0)?,
                ("x-stream-max-segment-size-bytes", _) if is_stream => stream.segment_bytes = at_least(0)?,
                ("x-max-age", text) if is_stream => {
                    let age = text.filter(|text| interval_ms(text).is_some());
                    let expected = || invalid(name, "expected a number and one of the units Y, M, D, h, m and s");
                    stream.max_age = Some(age.ok_or_else(expected)?.to_owned());
                }
                ("x-message-ttl", _) => parsed.message_ttl_ms = at_least(0)?,
                ("x-expires", _) => parsed.expires_ms = at_least(1)?,
                ("x-max-length", _) => parsed.max_length = at_least(0)?,
                ("x-max-length-bytes", _) => parsed.max_length_bytes = at_least(0)?,
                ("x-overflow", Some("drop-head")) => parsed.overflow = Overflow::DropHead,
                ("x-overflow", Some("reject-publish")) => parsed.overflow = Overflow::RejectPublish,
                ("x-overflow", Some("reject-publish-dlx")) => parsed.overflow = Overflow::RejectPublishDlx,
                ("x-overflow", _) => {
                    return Err(invalid(name, "expected drop-head, reject-publish or reject-publish-dlx"));
                }
                ("x-dead-letter-exchange", _) => parsed.dead_letter_exchange = Some(short_text(name, value)?),
                ("x-dead-letter-routing-key", _) => parsed.dead_letter_routing_key = Some(short_text(name, value)?),
                ("x-queue-type", Some(kind @ ("classic" | "quorum" | "stream"))) => parsed.quorum = kind == "quorum",
                ("x-queue-type", _) => return Err(invalid(name, "expected classic, quorum or stream")),
                ("x-max-priority", _) => {
                    let highest = as_integer(value).and_then(|number| u8::try_from(number).ok());
                    parsed.max_priority = Some(highest.ok_or_else(|| invalid(name, "expected 0 to 255"))?);
                }
                // A negative limit is none.
                ("x-delivery-limit", _) if as_integer(value).is_some_and(i64::is_negative) => {}
                ("x-delivery-limit", _) => parsed.delivery_limit = at_least(0)?,
                ("x-consumer-timeout", _) => parsed.consumer_timeout_ms = at_least(1)?,
                ("x-single-active-consumer", _) => {
                    parsed.single_active_consumer =
                        value.as_bool().ok_or_else(|| invalid(name, "expected a boolean"))?;
                }
                // Messages are always on disk, and a dead letter is always stored at least once.
                ("x-queue-mode", Some("default" | "lazy"))
                | ("x-dead-letter-strategy", Some("at-most-once" | "at-least-once")) => {}
                ("x-queue-mode", _) => return Err(invalid(name, "expected default or lazy")),
                ("x-dead-letter-strategy", _) => return Err(invalid(name, "expected at-most-once or at-least-once")),
                _ if is_stream => {}
                _ => refuse_stream_argument(name)?,
            }
        }
        if parsed.dead_letter_routing_key.is_some() && parsed.dead_letter_exchange.is_none() {
            return Err(invalid("x-dead-letter-routing-key", "it needs x-dead-letter-exchange"));
        }
        if parsed.overflow != Overflow::DropHead {
            parsed.reject_above_bytes = parsed.max_length_bytes.take();
        }
        parsed.has_default_limit = parsed.quorum && !table.contains_key("x-delivery-limit");
        parsed.stream = is_stream.then_some(stream);
        Ok(parsed)
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match (&self.stream, self.quorum) {
            (Some(_), _) => "stream",
            (None, true) => "quorum",
            (None, false) => "classic",
        }
    }

    /// Returns them as the management API shows them.
    pub(crate) fn shown(&self) -> Map<String, Value> {
        let is_unlimited = self.quorum && self.effective_delivery_limit().is_none();
        let mut all = without_nulls(json!({
            "x-queue-type": self.type_name(),
            "x-max-age": self.max_age(),
            "x-stream-max-segment-size-bytes": self.segment_bytes(),
            "x-message-ttl": self.message_ttl_ms,
            "x-expires": self.expires_ms,
            "x-max-length": self.max_length,
            "x-max-length-bytes": self.max_bytes(),
            "x-overflow": (self.overflow != Overflow::DropHead).then_some(self.overflow),
            "x-dead-letter-exchange": self.dead_letter_exchange,
            "x-dead-letter-routing-key": self.dead_letter_routing_key,
            "x-max-priority": self.max_priority,
            "x-delivery-limit": if is_unlimited { json!(-1) } else { json!(self.delivery_limit) },
            "x-consumer-timeout": self.consumer_timeout_ms,
            "x-single-active-consumer": self.single_active_consumer.then_some(true),
        }));
        all.extend(self.retry_by_policy.shown());
        all
    }

    pub(crate) fn max_age(&self) -> Option<&str> {
        self.stream.as_ref()?.max_age.as_deref()
    }

    pub(crate) fn segment_bytes(&self) -> Option<u64> {
        self.stream.as_ref()?.segment_bytes
    }

    pub(crate) fn max_bytes(&self) -> Option<u64> {
        self.max_length_bytes.or(self.reject_above_bytes).or_else(|| self.stream.as_ref()?.max_bytes)
    }

    pub(crate) fn effective_delivery_limit(&self) -> Option<u64> {
        self.delivery_limit.or(self.has_default_limit.then_some(DEFAULT_DELIVERY_LIMIT))
    }

    /// Whether messages or the queue itself may have to go although no client asks for it.
    pub(crate) fn needs_sweeping(&self) -> bool {
        let limits = [self.message_ttl_ms, self.expires_ms, self.max_length, self.max_bytes()];
        limits.iter().any(Option::is_some) || self.dead_letter_exchange.is_some() || self.max_age().is_some()
    }
}

impl QueueSpec {
    /// Whether `other` is this queue. An earlier release that writes its record drops the fields that it does not know.
    pub(crate) fn is_same(&self, other: Option<&QueueSpec>) -> bool {
        other.is_some_and(|other| other.id == self.id)
    }

    /// Whether the queue can be deleted although no client asks for that.
    pub(crate) fn is_temporary(&self) -> bool {
        !self.durable || self.auto_delete || self.exclusive.is_some() || self.arguments.expires_ms.is_some()
    }

    pub(crate) fn check_type(&self) -> Result<(), Exception> {
        if self.arguments.stream.is_some() && self.is_temporary() {
            return Err(
                Code::PreconditionFailed.because("a stream must be durable, and neither exclusive nor auto-delete")
            );
        }
        Ok(())
    }

    pub(crate) fn declared_arguments(&self) -> &QueueArguments {
        self.before_policy.as_deref().unwrap_or(&self.arguments)
    }

    /// Returns the arguments as they were declared, with `x-queue-type`.
    pub(crate) fn shown_arguments(&self) -> Map<String, Value> {
        let mut all = self.declared_arguments().shown();
        all.extend(self.unparsed.as_deref().cloned().unwrap_or_default());
        all
    }

    /// Returns the delayed retries of a quorum queue. Its own are among the `unparsed` arguments, which earlier releases
    /// keep when they write the record.
    pub(crate) fn delayed_retry(&self) -> DelayedRetry {
        let own = self.unparsed.as_deref().map(|all| DelayedRetry::of(all, "x-"));
        own.unwrap_or_default().under_policy(self.arguments.retry_by_policy)
    }

    /// Whether the two differ only in arguments that can change while the queue has messages and consumers.
    pub(crate) fn is_of_kind(&self, other: &QueueSpec) -> bool {
        let kind = |spec: &QueueSpec| {
            let QueueArguments { max_priority, single_active_consumer, .. } = spec.arguments;
            (spec.durable, spec.auto_delete, spec.arguments.type_name(), max_priority, single_active_consumer)
        };
        kind(self) == kind(other) && self.exclusive == other.exclusive
    }

    /// Returns the name of something in which a second declaration differs.
    pub(crate) fn difference(&self, other: &QueueSpec) -> Option<&'static str> {
        let (ours, theirs) = (self.declared_arguments(), other.declared_arguments());
        first_difference([
            ("durable", self.durable != other.durable && self.exclusive.is_none()),
            ("auto_delete", self.auto_delete != other.auto_delete),
            ("x-message-ttl", ours.message_ttl_ms != theirs.message_ttl_ms),
            ("x-expires", ours.expires_ms != theirs.expires_ms),
            ("x-max-length", ours.max_length != theirs.max_length),
            ("x-max-length-bytes", ours.max_bytes() != theirs.max_bytes()),
            ("x-overflow", ours.overflow != theirs.overflow),
            ("x-dead-letter-exchange", ours.dead_letter_exchange != theirs.dead_letter_exchange),
            ("x-dead-letter-routing-key", ours.dead_letter_routing_key != theirs.dead_letter_routing_key),
            ("x-queue-type", ours.type_name() != theirs.type_name()),
            ("x-max-age", ours.max_age() != theirs.max_age()),
            ("x-stream-max-segment-size-bytes", ours.segment_bytes() != theirs.segment_bytes()),
            ("x-max-priority", ours.max_priority != theirs.max_priority),
            ("x-delivery-limit", ours.delivery_limit != theirs.delivery_limit),
            ("x-single-active-consumer", ours.single_active_consumer != theirs.single_active_consumer),
        ])
    }
}

impl ExchangeSpec {
    /// Returns the exchange of this name that every virtual host has, other than the default exchange.
    pub(crate) fn built_in(name: &str) -> Option<&'static ExchangeSpec> {
        Self::all_built_in().iter().find(|(known, _)| *known == name).map(|(_, spec)| spec)
    }

    pub(crate) fn all_built_in() -> &'static [(&'static str, ExchangeSpec)] {
        const fn of(kind: ExchangeKind) -> ExchangeSpec {
            ExchangeSpec {
                kind,
                durable: true,
                auto_delete: false,
                internal: false,
                alternate_exchange: None,
                delayed: false,
                has_policy: false,
                hashed: None,
                federated: None,
                unparsed: None,
            }
        }
        static ALL: [(&str, ExchangeSpec); 5] = [
            ("amq.direct", of(ExchangeKind::Direct)),
            ("amq.fanout", of(ExchangeKind::Fanout)),
            ("amq.topic", of(ExchangeKind::Topic)),
            ("amq.headers", of(ExchangeKind::Headers)),
            ("amq.match", of(ExchangeKind::Headers)),
        ];
        &ALL
    }

    pub(crate) fn declared_alternate(&self) -> Option<&str> {
        self.alternate_exchange.as_deref().filter(|_| !self.has_policy)
    }

    pub(crate) fn parse(declare: &exchange::Declare) -> Result<ExchangeSpec, Exception> {
        let text = |name: &str| declare.arguments.inner().get(name).map(|value| short_text(name, value)).transpose();
        let delayed = declare.kind.as_str() == "x-delayed-message";
        let kind = if delayed { text("x-delayed-type")? } else { Some(declare.kind.to_string()) };
        let kind =
            kind.ok_or_else(|| invalid("x-delayed-type", "it must name the type by which the exchange routes"))?;
        let federated = if declare.kind.as_str() == FEDERATION_TYPE {
            let max_hops = declare.arguments.inner().get("x-max-hops").and_then(as_integer);
            let max_hops = max_hops.and_then(|hops| u64::try_from(hops).ok()).filter(|hops| *hops > 0);
            let max_hops = max_hops.ok_or_else(|| invalid("x-max-hops", "expected an integer of at least 1"))?;
            Some(Box::new(Downstream {
                max_hops,
                cluster: text("x-downstream-name")?,
                vhost: text("x-downstream-vhost")?,
            }))
        } else {
            None
        };
        let kind = if federated.is_some() { ExchangeKind::Fanout } else { ExchangeKind::parse(&kind)? };
        let hashed = match kind {
            ExchangeKind::ConsistentHash => Hashed::parse(text("hash-header")?, text("hash-property")?.as_deref())?,
            _ => None,
        };
        let parsed = ExchangeSpec {
            kind,
            hashed,
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
            alternate_exchange: text("alternate-exchange")?,
            delayed,
            has_policy: false,
            federated,
            unparsed: None,
        };
        Ok(ExchangeSpec { unparsed: unparsed::rest_of(&declare.arguments, &parsed.shown_arguments()), ..parsed })
    }

    /// Returns the arguments as they were declared.
    pub(crate) fn shown_arguments(&self) -> Map<String, Value> {
        let (header, property) = match &self.hashed {
            Some(Hashed::Header(name)) => (Some(name), None),
            property => (None, property.as_ref()),
        };
        let downstream = self.federated.as_ref();
        let mut all = without_nulls(json!({
            "x-max-hops": downstream.map(|one| one.max_hops),
            "x-downstream-name": downstream.map(|one| &one.cluster),
            "x-downstream-vhost": downstream.map(|one| &one.vhost),
            "alternate-exchange": self.alternate_exchange,
            "x-delayed-type": self.delayed.then_some(self.kind),
            "hash-header": header,
            "hash-property": property,
        }));
        all.extend(self.unparsed.as_deref().cloned().unwrap_or_default());
        all
    }

    /// Returns the name of something in which a second declaration differs.
    pub(crate) fn difference(&self, other: &ExchangeSpec) -> Option<&'static str> {
        first_difference([
            // RabbitMQ compares neither `x-delayed-type` nor what is hashed.
            ("type", self.delayed != other.delayed || !self.delayed && self.kind != other.kind),
            ("durable", self.durable != other.durable),
            ("auto_delete", self.auto_delete != other.auto_delete),
            ("internal", self.internal != other.internal),
            ("alternate-exchange", self.declared_alternate() != other.declared_alternate()),
        ])
    }
}

impl ExchangeKind {
    fn parse(name: &str) -> Result<ExchangeKind, Exception> {
        match name {
            "direct" => Ok(ExchangeKind::Direct),
            "fanout" => Ok(ExchangeKind::Fanout),
            "topic" => Ok(ExchangeKind::Topic),
            "headers" => Ok(ExchangeKind::Headers),
            "x-consistent-hash" => Ok(ExchangeKind::ConsistentHash),
            _ => Err(Code::PreconditionFailed.because(format!(
                "unknown exchange type '{name}': expected direct, fanout, topic, headers or x-consistent-hash"
            ))),
        }
    }
}

impl Downstream {
    /// Whether a message has crossed fewer links than the limit, and has not been in the downstream before.
    pub(crate) fn wants(&self, headers: &FieldTable) -> bool {
        let Some(AMQPValue::FieldArray(hops)) = headers.inner().get("x-received-from") else { return true };
        let is_own = |hop: &FieldTable| {
            let text = |name: &str| hop.inner().get(name).and_then(as_text);
            self.cluster.is_some()
                && (text("cluster-name"), text("vhost")) == (self.cluster.as_deref(), self.vhost.as_deref())
        };
        let hops = hops.as_slice();
        (hops.len() as u64) < self.max_hops && !hops.iter().filter_map(AMQPValue::as_field_table).any(is_own)
    }
}

impl Hashed {
    fn parse(header: Option<String>, property: Option<&str>) -> Result<Option<Hashed>, Exception> {
        match (header, property) {
            (header, None) => Ok(header.map(Hashed::Header)),
            (None, Some("correlation_id")) => Ok(Some(Hashed::CorrelationId)),
            (None, Some("message_id")) => Ok(Some(Hashed::MessageId)),
            (None, Some("timestamp")) => Ok(Some(Hashed::Timestamp)),
            (None, Some(_)) => Err(invalid("hash-property", "expected correlation_id, message_id or timestamp")),
            (Some(_), Some(_)) => Err(invalid("hash-property", "it cannot be combined with hash-header")),
        }
    }
}

/// Parses an interval such as `7D`.
pub(crate) fn interval_ms(text: &str) -> Option<u64> {
    const DAY: u64 = 86_400;
    let (number, unit) = text.split_at(text.find(|one: char| !one.is_ascii_digit())?);
    let units = [("Y", 365 * DAY), ("M", 30 * DAY), ("D", DAY), ("h", 3600), ("m", 60), ("s", 1)];
    let (_, seconds) = units.into_iter().find(|(name, _)| *name == unit)?;
    number.parse::<u64>().ok().filter(|number| *number > 0).map(|number| number.saturating_mul(seconds * 1000))
}

/// Fails for an argument that only streams have. RabbitMQ refuses those for other queues too.
pub(crate) fn refuse_stream_argument(name: &str) -> Result<(), Exception> {
    let is_for_streams = name == "x-max-age" || name.starts_with("x-stream-");
    if is_for_streams { Err(invalid(name, "only streams have it")) } else { Ok(()) }
}

pub(crate) fn invalid(argument: &str, why: &str) -> Exception {
    Code::PreconditionFailed.because(format!("invalid arg '{argument}': {why}"))
}

pub(crate) fn without_nulls(object: Value) -> Map<String, Value> {
    let Value::Object(mut fields) = object else { return Map::new() };
    fields.retain(|_, value| !value.is_null());
    fields
}

fn short_text(name: &str, value: &AMQPValue) -> Result<String, Exception> {
    let text = as_text(value).filter(|text| text.len() <= 255);
    text.map(str::to_owned).ok_or_else(|| invalid(name, "expected a string of at most 255 bytes"))
}

fn first_difference<const N: usize>(fields: [(&'static str, bool); N]) -> Option<&'static str> {
    fields.into_iter().find(|(_, differs)| *differs).map(|(name, _)| name)
}

fn write_table<S: Serializer>(table: &FieldTable, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&BASE64.encode(codec::encode_table(table)))
}

fn read_table<'de, D: Deserializer<'de>>(deserializer: D) -> Result<FieldTable, D::Error> {
    let bytes = BASE64.decode(String::deserialize(deserializer)?).ok();
    bytes.and_then(|bytes| codec::decode_table(&bytes)).ok_or_else(|| serde::de::Error::custom("malformed arguments"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{table, text_value};

    #[test]
    fn a_queue_stays_the_same_when_an_earlier_release_drops_fields() {
        let [rewritten, successor] = [1, 2].map(|id| QueueSpec { id, ..QueueSpec::default() });
        let spec = QueueSpec { host: Some([10, 0, 0, 1].into()), joined_subscription: true, ..rewritten.clone() };
        assert_eq!([Some(&rewritten), Some(&successor), None].map(|other| spec.is_same(other)), [true, false, false]);
    }

    #[test]
    fn records_of_version_1_are_read_and_written() {
        let queue = r#"{"version":1,"queue":{"id":18446744073709551615,"durable":true,"autoDelete":false,"exclusive":{"broker":"b:8080","connection":7},"createdTopic":true,"role":"app","arguments":{"messageTtlMs":5,"expiresMs":null,"maxLength":3,"maxLengthBytes":null,"overflow":"reject-publish","deadLetterExchange":"","deadLetterRoutingKey":"dead","quorum":false}},"bindings":[{"source":"x","key":"a.*","arguments":"AAAAAwFhVg=="}],"deleting":true}"#;
        let exchange = r#"{"version":1,"exchange":{"type":"topic","durable":true,"autoDelete":false,"internal":false,"alternateExchange":"other"},"bindings":[]}"#;
        let optional = r#""quorum":false,"rejectAboveBytes":8,"maxPriority":5,"deliveryLimit":2,"consumerTimeoutMs":9,"singleActiveConsumer":true,"hasDefaultLimit":true"#;
        let full_queue = queue.replace(r#""quorum":false"#, optional).replace("deleting", "consumed");
        let full_queue = full_queue.replace(r#""app""#, r#""app","host":"10.0.0.1""#);
        let delayed = exchange.replace(r#""other""#, r#""other","delayed":true,"hasPolicy":true"#);
        let arguments = &queue[queue.find(r#"{"messageTtlMs"#).unwrap()..queue.find(r#"},"bindings"#).unwrap()];
        let imported = queue.replace(arguments, &format!(r#"{arguments},"beforePolicy":{arguments}"#));
        let unparsed = queue.replace(arguments, &format!(r#"{arguments},"unparsed":{{"x-queue-mode":"lazy"}}"#));
        let untyped = unparsed.replace(r#""lazy"}"#, r#""lazy"},"impliedType":true"#);
        let federated = r#""other","federated":{"maxHops":1,"cluster":"c","vhost":"/"},"unparsed":{"a":1}"#;
        let federated = exchange.replace(r#""other""#, federated);
        for stored in [queue, exchange, &full_queue, &delayed, &imported, &unparsed, &untyped, &federated] {
            assert_eq!(Record::decode(stored.as_bytes()).unwrap().encode(), stored);
            assert!(Record::decode(stored.replacen('1', "3", 1).as_bytes()).is_err());
        }
        let record = Record::decode(queue.as_bytes()).unwrap();
        assert_eq!(record.bindings[0].arguments, table([("a", AMQPValue::Void)]));
        assert_eq!(record.queue().unwrap().arguments.overflow, Overflow::RejectPublish);
    }

    #[test]
    fn records_of_version_2_and_the_nodes_of_bindings_are_read_and_written() {
        let stream = r#"{"version":2,"queue":{"id":1,"durable":true,"autoDelete":false,"exclusive":null,"createdTopic":true,"role":null,"arguments":{"messageTtlMs":null,"expiresMs":null,"maxLength":null,"maxLengthBytes":null,"overflow":"drop-head","deadLetterExchange":null,"deadLetterRoutingKey":null,"quorum":false,"stream":{"maxAge":"7D","maxBytes":9,"segmentBytes":3}}},"bindings":[],"bindingSet":18446744073709551615}"#;
        let by_header = r#"{"version":2,"exchange":{"type":"x-consistent-hash","durable":true,"autoDelete":false,"internal":false,"alternateExchange":null,"hashed":{"header":"h"}},"bindings":[]}"#;
        for stored in [stream, by_header, &by_header.replace(r#"{"header":"h"}"#, r#""message_id""#)] {
            let record = Record::decode(stored.as_bytes()).unwrap();
            assert_eq!(record.encode(), stored);
            assert_eq!(Record::new(record.declared).version, 2);
        }
        let stored = r#"{"version":1,"source":"x","key":"a.*","arguments":"AAAABAFhYgc="}"#;
        let binding = Binding::decode(stored.as_bytes()).unwrap();
        assert_eq!(binding.encode(), stored);
        assert_eq!(binding.id(), BindingId(0xe2efdd7ee0aa30980abcfc3fc42d641f));
        assert!(Binding::decode(stored.replacen('1', "2", 1).as_bytes()).is_err());
    }

    #[test]
    fn intervals_need_a_positive_number_and_a_unit() {
        assert_eq!(["2s", "1m", "1M"].map(interval_ms), [2000, 60_000, 2_592_000_000].map(Some));
        assert_eq!(["", "5", "s", "0s", "-1s", "1d", "1ms", "1é"].map(interval_ms), [None; 8]);
    }

    #[test]
    fn arguments_are_checked_and_unknown_ones_are_ignored() {
        for (name, value, is_accepted) in [
            ("x-message-ttl", AMQPValue::ShortShortInt(0), true),
            ("x-message-ttl", AMQPValue::LongInt(-1), false),
            ("x-message-ttl", text_value("5"), false),
            ("x-expires", AMQPValue::LongInt(0), false),
            ("x-max-priority", AMQPValue::LongInt(5), true),
            ("x-max-priority", AMQPValue::LongInt(256), false),
            ("x-ha-policy", text_value("all"), true),
            ("x-queue-type", text_value("stream"), true),
            ("x-queue-type", text_value("other"), false),
            ("x-max-age", text_value("1D"), false),
            ("x-single-active-consumer", AMQPValue::Boolean(true), true),
            ("x-dead-letter-routing-key", text_value("k"), false),
            ("owner", text_value("billing"), true),
        ] {
            assert_eq!(QueueArguments::parse(&table([(name, value)])).is_ok(), is_accepted, "{name}");
        }
    }
}
