//! Describes and alters the configs of topics, groups and brokers.

pub(super) mod resources;
pub(crate) mod views;

use std::collections::BTreeSet;
use std::sync::Arc;

use authorization::{Access, Permission, PolicyName};
use broker::api::log_configs::{DEFAULT_RETENTION_MINUTES, keeps_messages, retention_of};
use broker::api::{Feature, Resource, RetentionPolicies, TopicName};
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, alter_configs_response,
    incremental_alter_configs_response,
};
use kafka_protocol::protocol::StrBytes;
use network::AuditedChange;
use policies::PersistencePolicies;
use policies::acls::{self, Operation, Verdict};

use super::topics::check_not_internal;
use super::{invalid_request, outcome, to_completion};
use crate::group_nodes::GroupNode;
use crate::repeated::{merge_repeated, widen};
use crate::rights::Admission;
use crate::share_groups::OffsetReset;
use crate::topic_config::{
    self, CLEANUP_POLICY, Configs, Definition, Kind, MAX_MESSAGE_BYTES, MIN_INSYNC_REPLICAS, RETENTION_BYTES,
    RETENTION_MS, TOPIC_CONFIGS, define, items,
};
use crate::topology::replication_factor;
use crate::{Code, Cx, Refusal, Settings, ShareSettings, text};

// Kafka's numbers for the types of resources.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const BROKER_LOGGER: i8 = 8;
const GROUP: i8 = 32;

// Kafka's numbers for the sources of a value.
const SET_ON_TOPIC: i8 = 1;
const SET_ON_BROKER: i8 = 4;
const DEFAULT: i8 = 5;
const SET_ON_GROUP: i8 = 8;

// Kafka's numbers for the operations of IncrementalAlterConfigs.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// The most resources of one DescribeConfigs request. Each takes a few kilobytes of the response.
const MAX_DESCRIBED_RESOURCES: usize = 10_000;

/// [`of_group`] replaces the defaults that the broker has keys for.
const GROUP_CONFIGS: &[Definition] = &[
    // The two intervals let Kafka save the work of its assignors. Hulse assigns at once.
    define("consumer.assignment.interval.ms", "0", Kind::Int { min: 0 }),
    define("consumer.heartbeat.interval.ms", "5000", Kind::Int { min: 1 }),
    define("consumer.session.timeout.ms", "45000", Kind::Int { min: 1 }),
    define(crate::groups::REPLICATE_OFFSETS, "true", Kind::OneOf(&["true", "false"])),
    define("share.assignment.interval.ms", "0", Kind::Int { min: 0 }),
    define(OffsetReset::CONFIG, "latest", Kind::OffsetReset),
    define("share.delivery.count.limit", "5", Kind::Between(ShareSettings::DELIVERIES)),
    define("share.heartbeat.interval.ms", "5000", Kind::Int { min: 1 }),
    define("share.isolation.level", "read_committed", Kind::OneOf(&["read_committed", "read_uncommitted"])),
    define("share.partition.max.record.locks", "2000", Kind::Between(ShareSettings::LOCKS)),
    define("share.record.lock.duration.ms", "30000", Kind::Int { min: 1000 }),
    define("share.renew.acknowledge.enable", "true", Kind::Boolean),
    define("share.session.timeout.ms", "45000", Kind::Int { min: 1 }),
];

/// A config with the value that is in effect.
pub(super) struct Described {
    pub(super) name: &'static str,
    pub(super) value: String,
    pub(super) source: i8,
    kind: Kind,
}

/// The changes that a request makes to the configs of one resource.
struct Changes {
    /// Whether the configs that are not named return to their defaults.
    replaces_all: bool,
    /// The operation, the name and the value.
    operations: Vec<(i8, StrBytes, Option<StrBytes>)>,
}

impl Changes {
    fn describe(&self) -> String {
        let described = self.operations.iter().map(|(operation, name, value)| match *operation {
            DELETE => describe_for_audit(name, "=", None),
            APPEND => describe_for_audit(name, "+=", value.as_deref()),
            SUBTRACT => describe_for_audit(name, "-=", value.as_deref()),
            _ => describe_for_audit(name, "=", value.as_deref()),
        });
        crate::audit::list(described)
    }

    fn apply(&self, configs: &mut Configs, table: &[Definition]) -> Result<(), Refusal> {
        if self.replaces_all {
            configs.clear();
        }
        let mut named = BTreeSet::new();
        for (operation, name, value) in &self.operations {
            let (definition, value) = (topic_config::definition(table, name)?, value.as_deref());
            if !named.insert(definition.name) {
                return Err(invalid_request(format!("the request names {name} more than once")));
            }
            match (*operation, definition.kind) {
                (DELETE, _) => drop(configs.remove(definition.name)),
                _ if value.is_none() => return Err(invalid_request(format!("the value of {name} must not be null"))),
                (SET, _) => topic_config::set(configs, table, name, value)?,
                (APPEND | SUBTRACT, Kind::List(_)) => {
                    let (old, given) =
                        (configs.get(definition.name).map_or(definition.default, String::as_str), value.unwrap_or(""));
                    let list: Vec<&str> = match *operation {
                        APPEND => {
                            items(old).chain(items(given).filter(|new| items(old).all(|item| item != *new))).collect()
                        }
                        _ => items(old).filter(|item| items(given).all(|removed| removed != *item)).collect(),
                    };
                    let list = list.join(",");
                    topic_config::set(configs, table, name, Some(&list))?;
                }
                (APPEND | SUBTRACT, _) => {
                    return Err(Refusal::new(Code::InvalidConfig, format!("{name} is not a list")));
                }
                (unknown, _) => return Err(invalid_request(format!("there is no operation {unknown} on configs"))),
            }
        }
        Ok(())
    }
}

pub(super) async fn describe(cx: Cx, mut request: DescribeConfigsRequest) -> DescribeConfigsResponse {
    for resource in &mut request.resources {
        // An empty list of keys asks for all of them, as a null one does.
        resource.configuration_keys.take_if(|keys| keys.is_empty());
    }
    let resources = merge_repeated(
        request.resources,
        |resource| (resource.resource_type, resource.resource_name.clone()),
        |first, other| widen(&mut first.configuration_keys, other.configuration_keys),
    );
    let mut response = DescribeConfigsResponse::default();
    for (index, resource) in resources.into_iter().enumerate() {
        let described = match index {
            ..MAX_DESCRIBED_RESOURCES => describe_resource(&cx, resource.resource_type, &resource.resource_name).await,
            _ => Err(invalid_request(format!("a request may name at most {MAX_DESCRIBED_RESOURCES} resources"))),
        };
        let mut result = DescribeConfigsResult::default().with_resource_type(resource.resource_type);
        let keys = resource.configuration_keys.unwrap_or_default();
        let is_wanted = |config: &&Described| keys.is_empty() || keys.iter().any(|key| *key == *config.name);
        for Described { name, value, source, kind } in described.iter().flatten().filter(is_wanted) {
            let (name, value) = (StrBytes::from_static_str(name), Some(text(value)));
            let mut config = DescribeConfigsResourceResult::default().with_name(name.clone()).with_value(value.clone());
            (config.config_source, config.config_type, config.documentation) = (*source, kind.type_id(), None);
            config.read_only = resource.resource_type == BROKER;
            if request.include_synonyms {
                config
                    .synonyms
                    .push(DescribeConfigsSynonym::default().with_name(name).with_value(value).with_source(*source));
            }
            result.configs.push(config);
        }
        (result.error_code, result.error_message) = outcome(described);
        response.results.push(result.with_resource_name(resource.resource_name));
    }
    response
}

async fn describe_resource(cx: &Cx, resource_type: i8, name: &str) -> Result<Vec<Described>, Refusal> {
    match resource_type {
        TOPIC => {
            let name = cx.topic_name(name)?;
            if !cx.may_as_user(&name, Operation::DescribeConfigs).await? {
                return Err(Refusal::new(
                    Code::TopicAuthorizationFailed,
                    "the role may not describe the topic's configs",
                ));
            }
            let topic = cx.shared.current_topic(&name).await?;
            let policies = cx.broker().effective_policies(&topic.name).await?;
            let of_broker = &cx.shared.settings.default_retention;
            let default = policies.log.as_ref().and_then(|_| retention_of(&Configs::new(), of_broker));
            let retention = policies.retention.as_ref().or(default.as_ref()).unwrap_or(of_broker);
            let mut described = of_topic(cx, &topic.name, &topic.log.configs, retention).await?;
            if topic.is_internal() {
                override_value(&mut described, CLEANUP_POLICY, "compact".to_owned());
            }
            if let Some(persistence) = &policies.persistence
                && !topic.log.configs.contains_key(MIN_INSYNC_REPLICAS)
            {
                let quorum = ack_quorum(cx, &topic.log.configs, persistence);
                override_value(&mut described, MIN_INSYNC_REPLICAS, quorum.to_string());
            }
            Ok(described)
        }
        BROKER if cx.cluster_verdict(&cx.client.namespace, Operation::DescribeConfigs).await? == Verdict::Denied => {
            Err(Refusal::new(Code::ClusterAuthorizationFailed, "an ACL denies this operation"))
        }
        // An empty name asks for the defaults that have been set at run time.
        BROKER if name.is_empty() => Ok(Vec::new()),
        BROKER if name.parse() == Ok(cx.shared.nodes.own_id()) => Ok(of_broker(cx)),
        BROKER => Err(invalid_request(format!("this is broker {}, not {name}", cx.shared.nodes.own_id()))),
        BROKER_LOGGER => Ok(Vec::new()),
        GROUP => {
            crate::groups::check_group_id(cx, name, Operation::DescribeConfigs).await?;
            Ok(of_group(&cx.shared.settings, &cx.group_config(name).await?))
        }
        other => Err(invalid_request(format!("resources of type {other} have no configs"))),
    }
}

fn of_group(settings: &Settings, configs: &Configs) -> Vec<Described> {
    let mut described = with_defaults(GROUP_CONFIGS, configs, SET_ON_GROUP);
    for (key, value) in group_defaults(settings) {
        if let Some(name) = key.strip_prefix("group.").filter(|name| !configs.contains_key(*name)) {
            override_value(&mut described, name, value);
        }
    }
    described
}

/// The broker's defaults for group configs. Each key is the name of its config after `group.`.
fn group_defaults(settings: &Settings) -> [(&'static str, String); 7] {
    let Settings { groups, share_groups, .. } = settings;
    [
        ("group.consumer.heartbeat.interval.ms", groups.consumer_heartbeat_interval_ms.to_string()),
        ("group.consumer.session.timeout.ms", groups.consumer_session_timeout_ms.to_string()),
        ("group.share.delivery.count.limit", share_groups.max_deliveries.to_string()),
        ("group.share.heartbeat.interval.ms", share_groups.heartbeat_interval.as_millis().to_string()),
        ("group.share.partition.max.record.locks", share_groups.max_locks.to_string()),
        ("group.share.record.lock.duration.ms", share_groups.lock_duration.as_millis().to_string()),
        ("group.share.session.timeout.ms", share_groups.session_timeout.as_millis().to_string()),
    ]
}

/// Describes the configs that a topic will have once it has been created.
pub(super) async fn of_new_topic(cx: &Cx, name: &TopicName, configs: &Configs) -> Result<Vec<Described>, Refusal> {
    let inherited = cx.broker().log_rules().inherited_retention(name).await?;
    of_topic(cx, name, configs, &retention_of(configs, &inherited).unwrap_or(inherited)).await
}

/// Describes the configs of a topic whose retention is `retention`. A config reads as it was written, unless Pulsar's
/// admin API has changed the policy since.
async fn of_topic(
    cx: &Cx,
    name: &TopicName,
    configs: &Configs,
    retention: &RetentionPolicies,
) -> Result<Vec<Described>, Refusal> {
    let mut described = with_defaults(TOPIC_CONFIGS, configs, SET_ON_TOPIC);
    let written = retention_of(configs, &cx.broker().log_rules().inherited_retention(name).await?);
    let is_as_written = written.as_ref() == Some(retention);
    let is_compact_only = configs.get(CLEANUP_POLICY).is_some_and(|policy| items(policy).all(|item| item != "delete"));
    let (time_ms, size_bytes) = retention_limits(retention);
    for (name, limit) in [(RETENTION_MS, time_ms), (RETENTION_BYTES, size_bytes)] {
        if !is_as_written || !configs.contains_key(name) && !is_compact_only {
            override_value(&mut described, name, limit.to_string());
        }
    }
    if !configs.contains_key(MAX_MESSAGE_BYTES) {
        override_value(&mut described, MAX_MESSAGE_BYTES, cx.broker().config().max_message_bytes.to_string());
    }
    if !configs.contains_key(MIN_INSYNC_REPLICAS) {
        override_value(&mut described, MIN_INSYNC_REPLICAS, default_ack_quorum(cx).to_string());
    }
    Ok(described)
}

fn default_ack_quorum(cx: &Cx) -> usize {
    ack_quorum(cx, &Configs::new(), &cx.broker().bookie_cluster().default_persistence())
}

/// Returns the ack quorum of a topic with these configs and this persistence policy.
fn ack_quorum(cx: &Cx, configs: &Configs, policy: &PersistencePolicies) -> usize {
    let raised = min_replicas(configs).min(policy.bookkeeper_write_quorum as usize);
    // The first node of a cluster confirms alone, although the default ack quorum is 2.
    raised.max(policy.bookkeeper_ack_quorum as usize).min(cx.broker().bookie_cluster().size().max(1))
}

fn min_replicas(configs: &Configs) -> usize {
    configs.get(MIN_INSYNC_REPLICAS).and_then(|count| count.parse().ok()).unwrap_or(1)
}

/// Kafka would refuse the writes to such a topic.
pub(super) async fn warn_of_missing_replicas(cx: &Cx, topic: &TopicName, configs: &Configs) {
    let wanted = min_replicas(configs);
    if wanted <= 1 {
        return;
    }
    let policy = cx.broker().effective_policies(topic).await.ok().and_then(|policies| policies.persistence.clone());
    let policy = policy.unwrap_or_else(|| cx.broker().bookie_cluster().default_persistence());
    let quorum = ack_quorum(cx, configs, &policy);
    if wanted > quorum {
        tracing::warn!(
            %topic,
            wanted,
            quorum,
            "min.insync.replicas exceeds the number of bookies or the write quorum; records are confirmed with fewer replicas"
        );
    }
}

/// Returns `retention.ms` and `retention.bytes` for a policy.
fn retention_limits(retention: &RetentionPolicies) -> (i64, i64) {
    let limit = |units: i64, unit: i64| if units < 0 { -1 } else { units.saturating_mul(unit) };
    match keeps_messages(retention) {
        true => (limit(retention.retention_time_in_minutes, 60_000), limit(retention.retention_size_in_mb, 1 << 20)),
        false => (0, -1),
    }
}

fn with_defaults(table: &[Definition], configs: &Configs, source_if_set: i8) -> Vec<Described> {
    let describe = |&Definition { name, default, kind }: &Definition| match configs.get(name) {
        Some(value) => Described { name, value: value.clone(), source: source_if_set, kind },
        None => Described { name, value: default.to_owned(), source: DEFAULT, kind },
    };
    table.iter().map(describe).collect()
}

/// Replaces a value with the one that Pulsar's policies or the broker's settings put in effect.
fn override_value(described: &mut [Described], name: &str, value: String) {
    if let Some(config) = described.iter_mut().find(|config| config.name == name && config.value != value) {
        (config.value, config.source) = (value, SET_ON_BROKER);
    }
}

/// Describes the settings that have a counterpart in Kafka, under Kafka's names.
fn of_broker(cx: &Cx) -> Vec<Described> {
    let (settings, broker) = (&cx.shared.settings, cx.broker().settings());
    let (groups, id) = (&settings.groups, cx.shared.nodes.own_id());
    let (retention_ms, retention_bytes) = match keeps_messages(&settings.default_retention) {
        true => retention_limits(&settings.default_retention),
        false => (DEFAULT_RETENTION_MINUTES * 60_000, -1),
    };
    let (int, long) = (Kind::Int { min: 0 }, Kind::Long { min: -1 });
    let configs = [
        ("auto.create.topics.enable", Kind::Boolean, broker.allow_auto_topic_creation.to_string()),
        ("broker.id", int, id.to_string()),
        ("compression.type", Kind::Text, "producer".to_owned()),
        ("default.replication.factor", int, replication_factor(cx, None).to_string()),
        ("delete.topic.enable", Kind::Boolean, "true".to_owned()),
        ("group.initial.rebalance.delay.ms", int, groups.initial_rebalance_delay.as_millis().to_string()),
        ("group.max.session.timeout.ms", int, groups.max_session_timeout.as_millis().to_string()),
        ("group.min.session.timeout.ms", int, groups.min_session_timeout.as_millis().to_string()),
        ("group.share.max.size", int, settings.share_groups.max_members.to_string()),
        ("log.cleanup.policy", Kind::List(&[]), "delete".to_owned()),
        ("log.message.timestamp.type", Kind::Text, "CreateTime".to_owned()),
        ("log.retention.bytes", long, retention_bytes.to_string()),
        ("log.retention.ms", long, retention_ms.to_string()),
        ("message.max.bytes", int, broker.max_message_bytes.to_string()),
        (MIN_INSYNC_REPLICAS, int, default_ack_quorum(cx).to_string()),
        ("node.id", int, id.to_string()),
        ("num.partitions", int, broker.default_num_partitions.max(1).to_string()),
        ("offset.metadata.max.bytes", int, groups.max_metadata_bytes.to_string()),
        ("offsets.retention.minutes", int, (groups.offsets_retention.as_secs() / 60).to_string()),
        ("offsets.topic.num.partitions", int, groups.offsets_partitions.to_string()),
        ("transaction.max.timeout.ms", int, settings.transactions.max_timeout_ms.to_string()),
        ("transaction.state.log.num.partitions", int, settings.transactions.log_partitions.to_string()),
    ];
    let configs = configs.into_iter().chain(group_defaults(settings).map(|(name, value)| (name, int, value)));
    configs.map(|(name, kind, value)| Described { name, value, source: SET_ON_BROKER, kind }).collect()
}

pub(super) async fn replace(cx: Cx, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let mut response = AlterConfigsResponse::default();
    for resource in request.resources {
        let operations = resource.configs.into_iter().map(|config| (SET, config.name, config.value)).collect();
        let changes = Changes { replaces_all: true, operations };
        let audit = audit(&cx, "AlterConfigs", resource.resource_type, &resource.resource_name)
            .with_change(changes.describe())
            .unless(request.validate_only);
        let changed =
            change(&cx, resource.resource_type, &resource.resource_name, changes, request.validate_only).await;
        let mut result = alter_configs_response::AlterConfigsResourceResponse::default();
        (result.error_code, result.error_message) = outcome(audit.end(changed));
        response
            .responses
            .push(result.with_resource_type(resource.resource_type).with_resource_name(resource.resource_name));
    }
    response
}

pub(super) async fn alter(cx: Cx, request: IncrementalAlterConfigsRequest) -> IncrementalAlterConfigsResponse {
    let mut response = IncrementalAlterConfigsResponse::default();
    for resource in request.resources {
        let operations =
            resource.configs.into_iter().map(|config| (config.config_operation, config.name, config.value)).collect();
        let changes = Changes { replaces_all: false, operations };
        let audit = audit(&cx, "IncrementalAlterConfigs", resource.resource_type, &resource.resource_name)
            .with_change(changes.describe())
            .unless(request.validate_only);
        let changed =
            change(&cx, resource.resource_type, &resource.resource_name, changes, request.validate_only).await;
        let mut result = incremental_alter_configs_response::AlterConfigsResourceResponse::default();
        (result.error_code, result.error_message) = outcome(audit.end(changed));
        response
            .responses
            .push(result.with_resource_type(resource.resource_type).with_resource_name(resource.resource_name));
    }
    response
}

/// No config of a topic or group is secret, but a client may send any other, such as a broker's password.
pub(super) fn describe_for_audit(name: &str, operator: &str, value: Option<&str>) -> String {
    let is_known = TOPIC_CONFIGS.iter().chain(GROUP_CONFIGS).any(|definition| definition.name == name);
    format!("{name:.256}{operator}{:.256}", if is_known { value.unwrap_or("<default>") } else { "****" })
}

fn audit(cx: &Cx, method: &'static str, resource_type: i8, name: &str) -> AuditedChange {
    match resource_type {
        TOPIC => cx.audit_topic(method, name),
        GROUP => cx.audit_group(method, name),
        _ => cx.audit(method, name.to_owned()),
    }
}

async fn change(cx: &Cx, resource_type: i8, name: &str, changes: Changes, validates_only: bool) -> Result<(), Refusal> {
    match resource_type {
        TOPIC => {
            // AlterConfigs does not imply Describe, and does not need it.
            let name = cx.topic_name(name)?;
            let permission = Permission::TopicPolicy(PolicyName::All, Access::Write);
            cx.authorize(permission, Resource::Topic(&name), Code::TopicAuthorizationFailed).await?;
            let topic = cx.shared.current_topic(&name).await?;
            check_not_internal(&topic)?;
            let mut changed = topic.log.configs.clone();
            if !validates_only
                && changes.apply(&mut changed, TOPIC_CONFIGS).is_ok()
                && min_replicas(&changed) != min_replicas(&topic.log.configs)
            {
                warn_of_missing_replicas(cx, &name, &changed).await;
            }
            let shared = Arc::clone(&cx.shared);
            let change = move |configs: &mut Configs| {
                let before = configs.clone();
                changes.apply(configs, TOPIC_CONFIGS)?;
                topic_config::check_change(&before, configs)
            };
            if validates_only {
                return change(&mut topic.log.configs.clone());
            }
            to_completion(async move { shared.change_configs(&topic, change).await }).await
        }
        GROUP if name.is_empty() => Err(invalid_request("the group id must not be empty")),
        GROUP => {
            let tenant = Resource::Tenant(cx.client.metadata_namespace.tenant());
            if cx.admit(Operation::AlterConfigs, acls::Kind::Group, name).await? == Admission::Implicit {
                cx.authorize(Permission::TenantAdmin, tenant, Code::GroupAuthorizationFailed).await?;
            }
            let change = |node: &mut GroupNode| {
                changes.apply(&mut node.configs, GROUP_CONFIGS)?;
                check_understood(cx, &node.configs)
            };
            if validates_only {
                return change(&mut cx.group_node(name).await?);
            }
            cx.change_group_node(name, change).await
        }
        BROKER | BROKER_LOGGER => Err(invalid_request(
            "brokers have Pulsar's configuration keys: change them with `hulse admin brokers update-dynamic-config`",
        )),
        other => Err(invalid_request(format!("resources of type {other} have no configs"))),
    }
}

/// Refuses a start by duration while a broker of 0.7.0 may serve the group. That would start at the end, and skip records.
fn check_understood(cx: &Cx, configs: &Configs) -> Result<(), Refusal> {
    let reset = configs.get(OffsetReset::CONFIG).and_then(|text| OffsetReset::parse(text));
    let Some(OffsetReset::ByDuration(_)) = reset else { return Ok(()) };
    let allowed = cx.broker().cluster_version().require(Feature::KafkaShareGroupNodes, "by_duration");
    allowed.map_err(|error| Refusal::new(Code::InvalidConfig, error.to_string()))
}
