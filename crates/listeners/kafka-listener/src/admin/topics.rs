//! Creates, grows and deletes topics.

use std::sync::Arc;

use authorization::{Access, NamespaceOperation, Permission, PolicyName};
use broker::api::{BrokerErrorKind, Resource};
use bytes::Bytes;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::create_topics_response::{CreatableTopicConfigs, CreatableTopicResult};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{
    self, CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    DeleteTopicsRequest, DeleteTopicsResponse,
};

use super::configs::{self, Described};
use super::{invalid_request, outcome, to_completion};
use crate::area::serve_async;
use crate::context::DESCRIBE;
use crate::repeated::remove_repeated;
use crate::topic_config::{self, Configs, TOPIC_CONFIGS};
use crate::topology::Topology;
use crate::{Body, Call, Code, ConnectionState, Cx, Refusal, Reply, Topic, names, text};

const DENIED: Code = Code::TopicAuthorizationFailed;
const REPEATED: &str = "the request names the topic more than once";

/// Kafka 4 and the library have dropped version 1, but Faust sends it without asking if it runs on aiokafka 0.12. It is
/// version 2 without the throttle time at the start of the response.
pub(super) fn serve_create(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    let is_old = call.version == 1;
    match serve_async(state, &Call { version: call.version.max(2), ..call }, body, create) {
        Reply::Later(reply) if is_old => Reply::Later(Box::pin(async move {
            match reply.await {
                Reply::Now(Body::One(body)) => Reply::Now(Body::One(body.slice(size_of::<i32>()..))),
                close => close,
            }
        })),
        reply => reply,
    }
}

async fn create(cx: Cx, mut request: CreateTopicsRequest) -> CreateTopicsResponse {
    let repeated = remove_repeated(&mut request.topics, |topic| topic.name.clone());
    let mut response = CreateTopicsResponse::default();
    for wanted in request.topics {
        let mut result = CreatableTopicResult::default().with_name(wanted.name.clone());
        let audit = cx.audit_topic("CreateTopics", &wanted.name).unless(request.validate_only);
        let created = match repeated.contains(&wanted.name) {
            true => Err(invalid_request(REPEATED)),
            false => create_one(&cx, &wanted, request.validate_only, &mut result).await,
        };
        let given = wanted.configs.iter().map(|one| configs::describe_for_audit(&one.name, "=", one.value.as_deref()));
        let change = crate::audit::list(std::iter::once(format!("partitions={}", result.num_partitions)).chain(given));
        (result.error_code, result.error_message) = outcome(audit.with_change(change).end(created));
        response.topics.push(result);
    }
    response
}

async fn create_one(
    cx: &Cx,
    wanted: &CreatableTopic,
    validates_only: bool,
    result: &mut CreatableTopicResult,
) -> Result<(), Refusal> {
    let name = cx.topic_name(&wanted.name)?;
    names::check_creatable(&name)?;
    let (permission, namespace) = (Permission::Namespace(NamespaceOperation::CreateTopic), name.namespace());
    cx.authorize(permission, Resource::Topic(&name), DENIED).await?;
    cx.shared.check_topic_missing(&name).await?;
    let (default_partitions, _) = cx.broker().default_partitions(&name).await.map_err(|error| match error.kind {
        // Admin clients would retry UNKNOWN_TOPIC_OR_PARTITION.
        BrokerErrorKind::TopicNotFound => Refusal::new(
            Code::InvalidTopicException,
            format!("the namespace {namespace} does not exist: create it first"),
        ),
        _ => error.into(),
    })?;
    let partitions = match (wanted.num_partitions, wanted.replication_factor, wanted.assignments.len()) {
        (-1, -1, assigned @ 1..) => assigned as u32,
        (_, _, 1..) => {
            return Err(invalid_request("an assignment excludes a partition count and a replication factor"));
        }
        // Bookies replicate as the persistence policy says, so any factor is accepted.
        (_, ..=-2 | 0, 0) => {
            return Err(Refusal::new(Code::InvalidReplicationFactor, "the replication factor must be positive or -1"));
        }
        (-1, _, 0) => default_partitions,
        (count, _, 0) => u32::try_from(count).unwrap_or(0),
    };
    check_partitions(cx, partitions)?;
    let mut configs = Configs::new();
    for config in &wanted.configs {
        topic_config::set(&mut configs, TOPIC_CONFIGS, &config.name, config.value.as_deref())?;
    }
    topic_config::check_change(&Configs::new(), &configs)?;
    let described = configs::of_new_topic(cx, &name, &configs).await?;
    let factor = Topology::of(cx).await.factor_of(cx, &name).await;
    if !validates_only {
        configs::warn_of_missing_replicas(cx, &name, &configs).await;
        let shared = Arc::clone(&cx.shared);
        result.topic_id = to_completion(async move { shared.create_topic(&name, partitions, configs).await }).await?.id;
    }
    let config = |Described { name, value, source, .. }| {
        CreatableTopicConfigs::default().with_name(text(name)).with_value(Some(text(value))).with_config_source(source)
    };
    (result.num_partitions, result.replication_factor) = (partitions as i32, factor as i16);
    result.configs = Some(described.into_iter().map(config).collect());
    Ok(())
}

fn check_partitions(cx: &Cx, partitions: u32) -> Result<(), Refusal> {
    cx.broker().check_partitions(partitions).map_err(|error| Refusal::new(Code::InvalidPartitions, error.message))
}

pub(super) async fn delete(cx: Cx, request: DeleteTopicsRequest) -> DeleteTopicsResponse {
    let by_name = |name| DeleteTopicState::default().with_name(Some(name));
    let mut wanted: Vec<_> = request.topic_names.into_iter().map(by_name).chain(request.topics).collect();
    remove_repeated(&mut wanted, |topic| (topic.name.clone(), topic.topic_id));
    let mut response = DeleteTopicsResponse::default();
    for DeleteTopicState { name, topic_id, .. } in wanted {
        let mut result = DeletableTopicResult::default().with_name(name.clone()).with_topic_id(topic_id);
        let mut audit = match &name {
            Some(name) => cx.audit_topic("DeleteTopics", name),
            None => cx.audit("DeleteTopics", topic_id.to_string()),
        };
        let deleted = async {
            let permission = Permission::Namespace(NamespaceOperation::DeleteTopic);
            let topic = match &name {
                // Kafka requires Describe too, but only with a name.
                Some(name) => current_topic(&cx, name, DESCRIBE).await?,
                None => cx.topic_by_id(topic_id, permission).await?,
            };
            result.name.get_or_insert_with(|| messages::TopicName(text(cx.kafka_name(&topic.name))));
            (result.topic_id, audit.path) = (topic.id, topic.name.to_string());
            cx.authorize(permission, Resource::Topic(&topic.name), DENIED).await?;
            check_not_internal(&topic)?;
            let shared = Arc::clone(&cx.shared);
            to_completion(async move { shared.delete_topic(&topic).await }).await
        };
        let deleted = deleted.await;
        (result.error_code, result.error_message) = outcome(audit.end(deleted));
        response.responses.push(result);
    }
    response
}

pub(super) async fn add_partitions(cx: Cx, mut request: CreatePartitionsRequest) -> CreatePartitionsResponse {
    let repeated = remove_repeated(&mut request.topics, |topic| topic.name.clone());
    let mut response = CreatePartitionsResponse::default();
    for wanted in request.topics {
        let audit = cx
            .audit_topic("CreatePartitions", &wanted.name)
            .with_change(format!("partitions={}", wanted.count))
            .unless(request.validate_only);
        let grown = match repeated.contains(&wanted.name) {
            true => Err(invalid_request(REPEATED)),
            false => grow(&cx, &wanted, request.validate_only).await,
        };
        let mut result = CreatePartitionsTopicResult::default().with_name(wanted.name);
        (result.error_code, result.error_message) = outcome(audit.end(grown));
        response.results.push(result);
    }
    response
}

async fn grow(cx: &Cx, wanted: &CreatePartitionsTopic, validates_only: bool) -> Result<(), Refusal> {
    let permission = Permission::TopicPolicy(PolicyName::Partition, Access::Write);
    let topic = current_topic(cx, &wanted.name, permission).await?;
    cx.authorize(permission, Resource::Topic(&topic.name), DENIED).await?;
    check_not_internal(&topic)?;
    let (now, count) = (topic.partitions, u32::try_from(wanted.count).unwrap_or(0));
    let refuse = |message: String| Err(Refusal::new(Code::InvalidPartitions, message));
    if count <= now {
        return refuse(format!("the topic has {now} partitions, and {} would not be an increase", wanted.count));
    }
    if !topic.is_partitioned {
        return refuse(format!("{} is not a partitioned topic, so it cannot grow", topic.name));
    }
    // An assignment has no effect. One of another length shows that the count is a mistake, which could not be undone.
    if let Some(assigned) = wanted.assignments.as_ref().map(Vec::len).filter(|length| *length != (count - now) as usize)
    {
        let message = format!("the request adds {} partitions, and assigns {assigned}", count - now);
        return Err(Refusal::new(Code::InvalidReplicaAssignment, message));
    }
    check_partitions(cx, count)?;
    if validates_only {
        return Ok(());
    }
    let shared = Arc::clone(&cx.shared);
    to_completion(async move {
        let grown = shared.broker.update_partitions(&topic.name, count, false).await;
        shared.catalog.forget(&topic.name);
        shared.broker.replication().copy_log_configs(&topic.name).await;
        Ok(grown?)
    })
    .await
}

async fn current_topic(cx: &Cx, name: &str, purpose: Permission) -> Result<Arc<Topic>, Refusal> {
    cx.shared.current_topic(&cx.visible_topic_name(name, purpose).await?).await
}

pub(crate) fn check_not_internal(topic: &Topic) -> Result<(), Refusal> {
    if topic.is_internal() {
        return Err(Refusal::new(Code::InvalidTopicException, format!("{} is managed by the broker", topic.name)));
    }
    Ok(())
}
