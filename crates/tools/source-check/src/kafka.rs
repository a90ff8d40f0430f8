//! Checks a Kafka cluster: its topics with their configs, the configs of one broker, its ACLs and its quotas.

mod connection;
mod login;

use std::path::PathBuf;

use hulse_config::KnownKeys;
use kafka_listener::compatibility::{ConfigEffect, check_acl, check_quota, check_topic_config, check_topic_name};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult};
use kafka_protocol::messages::metadata_response::MetadataResponseBroker;
use kafka_protocol::messages::{
    DescribeAclsRequest, DescribeClientQuotasRequest, DescribeConfigsRequest, MetadataRequest,
};
use kafka_protocol::protocol::StrBytes;

use self::connection::{Connection, Security, succeeded};
use crate::report::{Level, Report};
use crate::{AnyError, default_of, is_url, read_properties};

// Kafka's numbers for the types of resources that have configs.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;

// Kafka's numbers for the sources of a value.
const SET_ON_TOPIC: i8 = 1;
const DEFAULT: i8 = 5;

/// Kafka's number for a field of a filter that matches everything.
const ANY: i8 = 1;

const TOPICS_PER_REQUEST: usize = 500;

/// The topic of Confluent's registry and of those that are compatible with it.
const SCHEMAS: &str = "_schemas";

/// The configs of a broker that clients notice, each with the key of Hulse that takes the same values.
const COUNTERPARTS: [(&str, &str); 8] = [
    ("auto.create.topics.enable", "allowAutoTopicCreation"),
    ("connections.max.idle.ms", "connectionMaxIdleMs"),
    ("group.max.session.timeout.ms", "groupMaxSessionTimeoutMs"),
    ("group.min.session.timeout.ms", "groupMinSessionTimeoutMs"),
    ("num.partitions", "defaultNumPartitions"),
    ("offset.metadata.max.bytes", "offsetMetadataMaxSize"),
    ("offsets.retention.minutes", "offsetsRetentionMinutes"),
    ("transactional.id.expiration.ms", "kafkaTransactionalIdExpirationMs"),
];

/// The configs of a broker that are keys of Hulse too. They count only if they are set, because the defaults of share
/// groups differ in the releases of Kafka that had only a preview of them.
const SAME_KEYS: [&str; 9] = [
    "group.consumer.heartbeat.interval.ms",
    "group.consumer.session.timeout.ms",
    "group.share.delivery.count.limit",
    "group.share.heartbeat.interval.ms",
    "group.share.max.size",
    "group.share.partition.max.record.locks",
    "group.share.record.lock.duration.ms",
    "group.share.session.timeout.ms",
    "transaction.max.timeout.ms",
];

/// The limits of a broker that Hulse has no key for, each with Hulse's value and the way out if it is too low.
const FIXED_LIMITS: [(&str, u64, &str); 2] = [
    ("producer.id.expiration.ms", 86_400_000, "keep the delivery.timeout.ms of idempotent producers below a day"),
    ("socket.request.max.bytes", 100 << 20, "lower the max.request.size of the producers"),
];

/// The configs of a broker that ask for something which Hulse does in another way or not at all, if they are set.
const FEATURES: [(&[&str], Level, &str, &str); 4] = [
    (
        &["authorizer.class.name"],
        Level::Differs,
        "MirrorMaker does not copy all ACLs, and in Hulse a group or transactional id without ACLs is not closed",
        "create the ACLs in Hulse; one on `*` closes all groups or transactional ids",
    ),
    (
        &["alter.config.policy.class.name", "client.quota.callback.class", "create.topic.policy.class.name"],
        Level::Ignored,
        "Java classes cannot be loaded",
        "restrict who may administer topics, and use Hulse's limits for tenants",
    ),
    (
        &["principal.builder.class", "ssl.principal.mapping.rules"],
        Level::Differs,
        "the role of a client certificate is always its common name",
        "write ACLs for the common names",
    ),
    (
        &["delegation.token.secret.key"],
        Level::Refused,
        "Hulse has no delegation tokens",
        "give those clients JWTs that expire",
    ),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The address of a broker
    #[arg(value_name = "HOST:PORT")]
    bootstrap_server: String,
    /// The properties of a Java client, for TLS and for SASL with PLAIN or SCRAM. The user must be allowed to describe
    /// the cluster and all topics with their configs
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
}

pub(crate) async fn check(arguments: &Arguments, keys: &KnownKeys) -> Result<Report, AnyError> {
    if is_url(&arguments.bootstrap_server)? {
        return Err("expected HOST:PORT; the security protocol belongs into the file of --command-config".into());
    }
    let properties = arguments.command_config.as_deref().map(read_properties).transpose()?;
    let security = Security::of(&properties.into_iter().flatten().collect())?;
    let mut kafka = Connection::open(&arguments.bootstrap_server, &security).await?;
    let request = MetadataRequest::default().with_topics(None).with_allow_auto_topic_creation(false);
    let metadata = kafka.call(4, request).await?;
    let topics = metadata.topics.into_iter().filter(|topic| !topic.is_internal);
    let topics = Vec::from_iter(topics.filter_map(|topic| Some(topic.name?.0)));

    let mut report = Report::default();
    if let Err(error) = check_topics(&mut report, &mut kafka, &topics).await {
        report.add_unchecked("topics", &*error);
    }
    if let Err(error) = check_broker(&mut report, keys, metadata.brokers.first(), &security).await {
        report.add_unchecked("the configs of a broker", &*error);
    }
    if let Err(error) = check_acls(&mut report, &mut kafka).await {
        report.add_unchecked("ACLs", &*error);
    }
    // This comes last, because Kafka before 2.6 closes the connection.
    if let Err(error) = check_quotas(&mut report, &mut kafka).await {
        report.add_unchecked("quotas", &*error);
    }
    Ok(report)
}

async fn check_topics(report: &mut Report, kafka: &mut Connection, topics: &[StrBytes]) -> Result<(), AnyError> {
    for some in topics.chunks(TOPICS_PER_REQUEST) {
        for topic in describe(kafka, TOPIC, some).await? {
            match succeeded(topic.error_code) {
                Ok(()) => check_topic(report, &topic.resource_name, &topic.configs),
                Err(error) => report.add_unchecked(&format!("topic {}", topic.resource_name.as_str()), &*error),
            }
        }
    }
    Ok(())
}

fn check_topic(report: &mut Report, name: &str, configs: &[DescribeConfigsResourceResult]) {
    report.count("topics", 1);
    let mut add = |level, problem: &str, way_out: &str| report.add(level, &format!("topic {name}"), problem, way_out);
    if let Err(why) = check_topic_name(name) {
        add(Level::Refused, &why, "copy it to a topic of another name");
    }
    if name == SCHEMAS {
        let way_out = "import the schemas with their ids before a client registers one in Hulse";
        add(Level::Differs, "Hulse has its own schema registry, which does not read this topic", way_out);
    }
    for config in configs {
        let Some(value) = config.value.as_deref().filter(|_| !config.is_sensitive) else { continue };
        let (name, is_own) = (config.name.as_str(), config.config_source == SET_ON_TOPIC);
        match check_topic_config(name, value) {
            Err(why) if is_own => add(Level::Refused, &why, "add it to MirrorMaker's config.properties.exclude"),
            Ok(ConfigEffect::Stored { why }) if is_own => {
                add(
                    Level::Ignored,
                    &format!("{name} has no effect: {why}"),
                    "none, unless you need what it does in Kafka",
                );
            }
            Ok(ConfigEffect::Applied { default }) if !is_own && value != default => {
                let problem = format!("it inherits {name}={value} from the brokers, which is not Hulse's default");
                add(Level::Differs, &problem, "set it on the topic in Hulse, with kafka-configs.sh");
            }
            Err(_) | Ok(_) => {}
        }
    }
}

/// Only a broker itself describes its configs.
async fn check_broker(
    report: &mut Report,
    keys: &KnownKeys,
    broker: Option<&MetadataResponseBroker>,
    security: &Security,
) -> Result<(), AnyError> {
    let broker = broker.ok_or("the cluster lists no broker")?;
    let mut kafka = Connection::open(&format!("{}:{}", broker.host.as_str(), broker.port), security).await?;
    for described in describe(&mut kafka, BROKER, &[StrBytes::from_string(broker.node_id.0.to_string())]).await? {
        succeeded(described.error_code)?;
        report.count("broker configs", described.configs.len());
        described.configs.iter().for_each(|config| check_broker_config(report, keys, config));
    }
    Ok(())
}

fn check_broker_config(report: &mut Report, keys: &KnownKeys, config: &DescribeConfigsResourceResult) {
    let (name, value) = (config.name.as_str(), config.value.as_deref().unwrap_or_default());
    let mut add = |level, problem: &str, way_out: &str| report.add(level, &format!("config {name}"), problem, way_out);
    let counterpart = COUNTERPARTS.iter().find(|(known, _)| *known == name).map(|(_, key)| key);
    let same = SAME_KEYS.iter().find(|key| **key == name && config.config_source != DEFAULT);
    if let Some(key) = counterpart.or(same)
        && value != default_of(keys, key)
    {
        let problem = format!("it is {value}, and {} in Hulse", default_of(keys, key));
        add(Level::Differs, &problem, &format!("set {key}={value}"));
    }
    if config.config_source == DEFAULT || value.is_empty() && !config.is_sensitive {
        return;
    }
    if let Some((_, limit, way_out)) = FIXED_LIMITS.iter().find(|(known, ..)| *known == name)
        && value.parse().is_ok_and(|value: u64| value > *limit)
    {
        add(Level::Differs, &format!("it is {value}, and at most {limit} in Hulse"), way_out);
    }
    if let Some((_, level, problem, way_out)) = FEATURES.iter().find(|(names, ..)| names.contains(&name)) {
        add(*level, problem, way_out);
    }
    // A listener may have its own, with a prefix.
    if name.ends_with("sasl.enabled.mechanisms") {
        for mechanism in value.split(',').map(str::trim) {
            if default_of(keys, "saslAllowedMechanisms").split(',').any(|known| known == mechanism) {
                let way_out = "give the users passwords or tokens of Hulse, under the same names";
                add(Level::Differs, "the credentials of users cannot be copied", way_out);
            } else {
                let way_out = "let those clients use SCRAM, OAUTHBEARER or a client certificate";
                add(Level::Refused, &format!("Hulse does not offer the SASL mechanism {mechanism}"), way_out);
            }
        }
    }
}

async fn check_acls(report: &mut Report, kafka: &mut Connection) -> Result<(), AnyError> {
    let request = DescribeAclsRequest::default()
        .with_resource_type_filter(ANY)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(ANY)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_operation(ANY)
        .with_permission_type(ANY);
    let described = kafka.call(1, request).await?;
    if described.error_code != ResponseError::SecurityDisabled.code() {
        succeeded(described.error_code)?;
    }
    for resource in described.resources {
        report.count("ACLs", resource.acls.len());
        for acl in resource.acls {
            let object = format!("ACL of {} on {}", acl.principal.as_str(), resource.resource_name.as_str());
            if acl.principal.contains('=') {
                let problem = "the role of a client certificate is its common name, not its whole subject";
                report.add(Level::Differs, &object, problem, "write the ACL for the common name");
            }
            let creation = AclCreation::default()
                .with_resource_type(resource.resource_type)
                .with_principal(acl.principal)
                .with_host(acl.host)
                .with_operation(acl.operation)
                .with_permission_type(acl.permission_type);
            if let Err(why) = check_acl(&creation) {
                report.add(Level::Refused, &object, &why, "change it, or leave it out if only Kafka's brokers need it");
            }
        }
    }
    Ok(())
}

async fn check_quotas(report: &mut Report, kafka: &mut Connection) -> Result<(), AnyError> {
    let described = kafka.call(0, DescribeClientQuotasRequest::default()).await?;
    succeeded(described.error_code)?;
    for quota in described.entries.into_iter().flatten() {
        report.count("quotas", quota.values.len());
        let (mut object, mut change) = ("quota of".to_owned(), EntryData::default());
        for part in quota.entity {
            object += &format!(" {} {}", part.entity_type.as_str(), part.entity_name.as_deref().unwrap_or("<default>"));
            change
                .entity
                .push(EntityData::default().with_entity_type(part.entity_type).with_entity_name(part.entity_name));
        }
        for rate in quota.values {
            change.ops = vec![OpData::default().with_key(rate.key).with_value(rate.value)];
            match check_quota(&change) {
                Ok(()) => {
                    let way_out = "set it in Hulse with kafka-configs.sh";
                    report.add(Level::Differs, &object, "MirrorMaker does not copy quotas", way_out);
                }
                Err(why) => report.add(Level::Refused, &object, &why, "limit the byte rates instead"),
            }
        }
    }
    Ok(())
}

async fn describe(
    kafka: &mut Connection,
    kind: i8,
    names: &[StrBytes],
) -> Result<Vec<DescribeConfigsResult>, AnyError> {
    let all_keys = DescribeConfigsResource::default().with_resource_type(kind).with_configuration_keys(None);
    let resources = names.iter().map(|name| all_keys.clone().with_resource_name(name.clone())).collect();
    Ok(kafka.call(1, DescribeConfigsRequest::default().with_resources(resources)).await?.results)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SET_ON_BROKER: i8 = 4;

    fn config(source: i8, pair: &'static str) -> DescribeConfigsResourceResult {
        let (name, value) = pair.split_once('=').unwrap();
        let config = DescribeConfigsResourceResult::default().with_config_source(source);
        config.with_name(StrBytes::from_static_str(name)).with_value(Some(StrBytes::from_static_str(value)))
    }

    #[test]
    fn a_config_is_judged_by_where_it_is_set() {
        let mut report = Report::default();
        let configs = [
            config(SET_ON_TOPIC, "segment.ms=1000"),
            config(SET_ON_TOPIC, "flush.ms=1"),
            config(SET_ON_TOPIC, "confluent.placement.constraints=geheim"),
            config(SET_ON_BROKER, "retention.ms=-1"),
            config(SET_ON_BROKER, "flush.messages=1"),
            config(DEFAULT, "cleanup.policy=delete"),
            config(DEFAULT, "confluent.tier.enable=false"),
        ];
        check_topic(&mut report, "orders", &configs);
        check_topic(&mut report, "orders-partition-1", &[]);
        report.assert_has(&[
            "ignored topic orders: flush.ms has no effect",
            "refused topic orders: Unknown config name: confluent.placement.constraints",
            "differs topic orders: it inherits retention.ms=-1",
            "refused topic orders-partition-1",
        ]);
        assert!(!report.to_text().contains("geheim"));
    }

    #[test]
    fn features_of_a_broker_count_only_if_they_are_set() {
        let (mut report, keys) = (Report::default(), KnownKeys::default());
        for (source, pair) in [
            (DEFAULT, "num.partitions=1"),
            (DEFAULT, "sasl.enabled.mechanisms=GSSAPI"),
            (DEFAULT, "ssl.principal.mapping.rules=DEFAULT"),
            (DEFAULT, "group.share.partition.max.record.locks=200"),
            (SET_ON_BROKER, "socket.request.max.bytes=104857600"),
            (SET_ON_BROKER, "producer.id.expiration.ms=86400001"),
            (SET_ON_BROKER, "authorizer.class.name="),
            (SET_ON_BROKER, "auto.create.topics.enable=false"),
            (SET_ON_BROKER, "create.topic.policy.class.name=a.B"),
            (SET_ON_BROKER, "listener.name.outer.sasl.enabled.mechanisms=GSSAPI"),
        ] {
            check_broker_config(&mut report, &keys, &config(source, pair));
        }
        report.assert_has(&[
            "differs config auto.create.topics.enable: it is false, and true in Hulse",
            "differs config producer.id.expiration.ms: it is 86400001, and at most 86400000 in Hulse",
            "ignored config create.topic.policy.class.name",
            "refused config listener.name.outer.sasl.enabled.mechanisms: Hulse does not offer the SASL mechanism GSSAPI",
        ]);
    }
}
