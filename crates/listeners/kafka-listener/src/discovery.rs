//! How clients find their way: the versions of APIs, the brokers, the owners of partitions and the coordinators.

use std::sync::Arc;
use std::time::Duration;

use authorization::{Access, NamespaceOperation, Permission, PolicyName, TopicOperation};
use broker::api::{Resource, TopicName};
use bytes::Bytes;
use futures_util::future::join_all;
use kafka_protocol::messages::api_versions_response::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey};
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    self, ApiKey, ApiVersionsRequest, ApiVersionsResponse, DescribeClusterRequest, DescribeClusterResponse,
    FindCoordinatorRequest, FindCoordinatorResponse, MetadataRequest, MetadataResponse,
};
use kafka_protocol::protocol::StrBytes;
use policies::acls::Operation;
use runtime::{HashMap, HashSet};
use tracing::debug;

use crate::admin::operation;
use crate::area::serve_async;
use crate::context::DESCRIBE;
use crate::topic_config::Configs;
use crate::topology::{Replicas, Topology};
use crate::{
    Api, Area, Call, Code, ConnectionState, Cx, Node, Refusal, Reply, Settings, Shared, Topic, api, names, text,
};

/// The number of topics of a request, and of bundles of a topic, that are looked up at once.
const CONCURRENT_LOOKUPS: usize = 8;

/// The most partitions of a topic that are described. Pulsar stores any number.
const MAX_DESCRIBED_PARTITIONS: i32 = 100_000;

/// The endpoint type of DescribeCluster that asks for brokers rather than controllers.
const BROKER_ENDPOINTS: i8 = 1;

/// The feature from which tools derive the version of Kafka. Level 25 is that of 4.0.
const METADATA_VERSION: (&str, i16) = ("metadata.version", 25);

pub(crate) struct Discovery;

/// The brokers that a connection's Metadata responses list.
#[derive(Clone, Copy, Default)]
pub(crate) enum Listed {
    /// Admin clients wait for every listed broker, for example to list groups.
    #[default]
    Serving,
    /// librdkafka looks for a new group coordinator only while it tries to reach the old one. If that leaves the list too
    /// soon, `send_offsets_to_transaction` hangs.
    AlsoDeparted,
}

impl Area for Discovery {
    type Connection = Listed;

    const APIS: &'static [Api] = &[
        Api::raw(ApiKey::ApiVersions, 0..=4, api_versions),
        Api::raw(ApiKey::Metadata, 0..=13, serve_metadata),
        api!(FindCoordinator, 0..=6, find_coordinator),
        api!(DescribeCluster, 0..=2, describe_cluster),
    ];

    const FEATURES: &'static [(&'static str, i16)] = &[METADATA_VERSION];

    fn new(_: &Settings) -> Discovery {
        Discovery
    }
}

fn api_versions(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    let software = match call.decode::<ApiVersionsRequest>(body) {
        Ok(request) => request.client_software_name,
        Err(close) => return close,
    };
    if ["rdkafka", "confluent"].iter().any(|name| software.contains(name)) {
        state.areas.discovery = Listed::AlsoDeparted;
    }
    let (mut response, features) = (api_keys(&state.shared), &state.shared.offered.features);
    if call.version >= 3 {
        // Clients take the features from the answer with the highest epoch.
        let is_upgraded = state.shared.nodes.all_know_epochs();
        response.finalized_features_epoch = 1 + i64::from(is_upgraded);
        for &(name, level) in features {
            let supported = SupportedFeatureKey::default().with_name(name.into()).with_max_version(level);
            // Clients that ask with version 3 cannot parse a minimum of 0.
            let lowest = if name == METADATA_VERSION.0 { level } else { i16::from(call.version < 4) };
            response.supported_features.push(supported.with_min_version(lowest));
            if name == crate::transactions::FEATURE && !is_upgraded {
                continue;
            }
            let finalized = FinalizedFeatureKey::default().with_name(name.into());
            response.finalized_features.push(finalized.with_min_version_level(level).with_max_version_level(level));
        }
    }
    Reply::of(&response, call.version)
}

/// Answers an ApiVersions request whose own version is too new. The client asks again with a lower one.
pub(crate) fn unsupported_api_versions(shared: &Shared) -> Reply {
    Reply::of(&api_keys(shared).with_error_code(Code::UnsupportedVersion.code()), 0)
}

fn api_keys(shared: &Shared) -> ApiVersionsResponse {
    let row = |api: &Api| {
        let row = ApiVersion::default().with_api_key(api.key as i16);
        row.with_min_version(api.min_version).with_max_version(api.max_version)
    };
    ApiVersionsResponse::default().with_api_keys(shared.offered.apis().map(row).collect())
}

fn serve_metadata(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    match state.areas.discovery {
        Listed::Serving => serve_async(state, &call, body, |cx, request| metadata(cx, request, Listed::Serving)),
        Listed::AlsoDeparted => {
            serve_async(state, &call, body, |cx, request| metadata(cx, request, Listed::AlsoDeparted))
        }
    }
}

async fn metadata(cx: Cx, mut request: MetadataRequest, listed: Listed) -> MetadataResponse {
    let mut response = MetadataResponse::default()
        .with_cluster_id(Some(text(&cx.broker().config().cluster)))
        .with_controller_id(cx.shared.nodes.own_id().into());
    // Version 0 has no null array, and asks for all topics with an empty one.
    let named = request.topics.take().filter(|topics| cx.version > 0 || !topics.is_empty());
    let is_listing = named.is_none();
    // kafka-go lists the topics every few seconds, and gives up its sends if it misses one list after a move.
    if is_listing && matches!(listed, Listed::Serving) {
        cx.broker().lifecycle().note_polling_client();
    }
    request.allow_auto_topic_creation &= !is_listing;
    let mut wanted = match named {
        Some(topics) => topics,
        None => all_topics(&cx).await,
    };
    let mut seen = HashSet::default();
    wanted.retain(|topic| seen.insert(name_of(topic).cloned().ok_or(topic.topic_id)));
    let topology = Topology::of(&cx).await;
    for some in wanted.chunks(CONCURRENT_LOOKUPS) {
        response
            .topics
            .extend(join_all(some.iter().map(|topic| describe_topic(&cx, &topology, &request, topic))).await);
    }
    if is_listing {
        let is_gone = |code| [Code::UnknownTopicOrPartition.code(), Code::InvalidTopicException.code()].contains(&code);
        response.topics.retain(|topic| !is_gone(topic.error_code));
    }
    // The brokers are read last, so that they include an owner that has just registered.
    let mut brokers = cx.shared.nodes.all(&cx.client.listener).await;
    // A leader may have left since its lookup. kafka-go does not retry a send to one that is not listed.
    let mut leaders = response.topics.iter().flat_map(|topic| &topic.partitions).map(|one| one.leader_id.0);
    let is_missing = |id: i32| id >= 0 && brokers.binary_search_by_key(&id, |node| node.id).is_err();
    if matches!(listed, Listed::AlsoDeparted) || leaders.any(is_missing) {
        brokers = cx.shared.nodes.all_and_departed(&cx.client.listener).await;
    }
    for Node { id, host, port, .. } in brokers {
        response.brokers.push(
            MetadataResponseBroker::default()
                .with_node_id(id.into())
                .with_host(host)
                .with_port(port)
                .with_rack(topology.rack(id)),
        );
    }
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = cluster_operations(&cx).await;
    }
    response
}

/// Lists the topics, and waits for as long as that is impossible. The response has no error that all clients understand,
/// and an empty list would make consumers with a pattern give up their partitions.
async fn all_topics(cx: &Cx) -> Vec<MetadataRequestTopic> {
    let by_name = |topic: &TopicName| {
        MetadataRequestTopic::default().with_name(Some(messages::TopicName(text(cx.kafka_name(topic)))))
    };
    loop {
        match cx.listed_topics().await {
            Ok(topics) => return topics.iter().map(by_name).collect(),
            Err(refusal) => debug!(reason = refusal.message, "cannot list the topics, will try again"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Returns `None` if the topic is asked for by its id. Java clients then send an empty name, and others a null one.
fn name_of(wanted: &MetadataRequestTopic) -> Option<&messages::TopicName> {
    wanted.name.as_ref().filter(|name| !name.is_empty() || wanted.topic_id.is_nil())
}

async fn describe_topic(
    cx: &Cx,
    topology: &Topology,
    request: &MetadataRequest,
    wanted: &MetadataRequestTopic,
) -> MetadataResponseTopic {
    let name = name_of(wanted);
    let found = match name {
        Some(name) => find_or_create(cx, name, request.allow_auto_topic_creation).await,
        None => cx.topic_by_id(wanted.topic_id, DESCRIBE).await,
    };
    let mut described = MetadataResponseTopic::default().with_name(name.cloned()).with_topic_id(wanted.topic_id);
    if cx.version < 12 {
        described.name.get_or_insert_default();
    }
    let topic = match found {
        Ok(topic) => topic,
        Err(refusal) => {
            debug!(topic = ?wanted.name, code = ?refusal.code, reason = refusal.message, "no metadata for a topic");
            return described.with_error_code(refusal.retried_as(Code::LeaderNotAvailable).code());
        }
    };
    described.name = Some(name.cloned().unwrap_or_else(|| messages::TopicName(text(cx.kafka_name(&topic.name)))));
    (described.topic_id, described.is_internal) = (topic.id, topic.is_internal());
    crate::epochs::enable_for(&cx.shared, &topic.name).await;
    let factor = topology.factor_of(cx, &topic.name).await;
    described.partitions = describe_partitions(cx, &topic, |leader| topology.replicas(leader, factor)).await;
    if request.include_topic_authorized_operations {
        described.topic_authorized_operations = topic_operations(cx, &topic.name).await;
    }
    described
}

async fn find_or_create(cx: &Cx, name: &str, may_create: bool) -> Result<Arc<Topic>, Refusal> {
    let name = cx.visible_topic_name(name, DESCRIBE).await?;
    let missing = match cx.shared.current_topic(&name).await {
        Err(missing) if missing.code == Code::UnknownTopicOrPartition => missing,
        found => return found,
    };
    if let Err(error) = cx.broker().scalable().check_has_classic_log(&name).await
        && error.kind == broker::BrokerErrorKind::NotAllowed
    {
        return Err(refuse_topic(error.message));
    }
    if !may_create {
        return Err(missing);
    }
    let (partitions, is_allowed) = cx.broker().default_partitions(&name).await?;
    if !is_allowed || names::check_creatable(&name).is_err() {
        return Err(missing);
    }
    if !cx.may_as_user(&name, Operation::Create).await? {
        return Err(Refusal::new(Code::TopicAuthorizationFailed, "the role may not create the topic"));
    }
    match Box::pin(cx.shared.create_topic(&name, partitions, Configs::new())).await {
        // The topic may still be in the middle of its deletion, in which case the client asks again.
        Err(refusal) if refusal.code == Code::TopicAlreadyExists => cx.shared.current_topic(&name).await,
        Err(refusal) if refusal.code == Code::PolicyViolation => Err(refuse_topic(refusal.message)),
        created => created,
    }
}

/// The response has no field for the reason. After other codes, clients would wait for the topic to appear.
fn refuse_topic(reason: String) -> Refusal {
    tracing::info!(reason, "a topic is refused to a Kafka client");
    Refusal::new(Code::InvalidTopicException, reason)
}

/// Looks up one partition of each bundle.
async fn describe_partitions(
    cx: &Cx,
    topic: &Topic,
    replicas: impl Fn(i32) -> Replicas,
) -> Vec<MetadataResponsePartition> {
    let count = i32::try_from(topic.partitions).unwrap_or(i32::MAX).min(MAX_DESCRIBED_PARTITIONS);
    let names = Vec::from_iter((0..count).filter_map(|index| topic.partition(index).ok()));
    // Without its namespace, the lookup of the first partition fails for all.
    let firsts = cx.broker().owners().first_in_bundle(&names).await.unwrap_or_else(|_| vec![0; names.len()]);
    let asked = Vec::from_iter((0..names.len()).filter(|index| firsts[*index] == *index));
    let mut answers = HashMap::default();
    for some in asked.chunks(CONCURRENT_LOOKUPS) {
        let found = join_all(some.iter().map(|index| describe_partition(cx, &names[*index], &replicas))).await;
        answers.extend(some.iter().zip(found));
    }
    (0..).zip(&firsts).map(|(index, first)| answers[first].clone().with_partition_index(index)).collect()
}

async fn describe_partition(
    cx: &Cx,
    partition: &TopicName,
    replicas: impl Fn(i32) -> Replicas,
) -> MetadataResponsePartition {
    let described = MetadataResponsePartition::default().with_leader_epoch(cx.shared.leader_epoch.get());
    match cx.owner(partition).await {
        Ok(Node { id, .. }) => {
            let Replicas { all, in_sync } = replicas(id);
            described.with_leader_id(id.into()).with_replica_nodes(all).with_isr_nodes(in_sync)
        }
        Err(refusal) => {
            debug!(%partition, reason = refusal.message, "a partition has no owner for Kafka clients");
            described.with_leader_id((-1).into()).with_error_code(refusal.code())
        }
    }
}

/// Returns the bit set of the operations that the client may perform on a topic.
async fn topic_operations(cx: &Cx, topic: &TopicName) -> i32 {
    let sees_configs = cx.may_as_user(topic, Operation::DescribeConfigs).await.unwrap_or(false);
    let mut operations = i32::from(sees_configs) << operation::DESCRIBE_CONFIGS;
    for (permission, bits) in [
        (Permission::Topic(TopicOperation::Consume), 1 << operation::READ),
        (Permission::Topic(TopicOperation::Produce), 1 << operation::WRITE),
        (Permission::Namespace(NamespaceOperation::CreateTopic), 1 << operation::CREATE),
        (Permission::Namespace(NamespaceOperation::DeleteTopic), 1 << operation::DELETE),
        (Permission::TopicPolicy(PolicyName::Partition, Access::Write), 1 << operation::ALTER),
        (Permission::TopicPolicy(PolicyName::All, Access::Write), 1 << operation::ALTER_CONFIGS),
        (DESCRIBE, 1 << operation::DESCRIBE),
    ] {
        if cx.may(permission, Resource::Topic(topic)).await.unwrap_or(false) {
            operations |= bits;
        }
    }
    operations
}

/// Returns the bit set of the operations that the client may perform on the cluster.
async fn cluster_operations(cx: &Cx) -> i32 {
    let open = 1 << operation::DESCRIBE | 1 << operation::DESCRIBE_CONFIGS | 1 << operation::IDEMPOTENT_WRITE;
    match cx.may(Permission::SuperUser, Resource::Cluster).await {
        Ok(true) => open | 1 << operation::CREATE | 1 << operation::ALTER | 1 << operation::ALTER_CONFIGS,
        Ok(false) | Err(_) => open,
    }
}

async fn describe_cluster(cx: Cx, request: DescribeClusterRequest) -> DescribeClusterResponse {
    let mut response = DescribeClusterResponse::default()
        .with_error_message(None)
        .with_cluster_id(text(&cx.broker().config().cluster))
        .with_controller_id(cx.shared.nodes.own_id().into());
    if request.endpoint_type != BROKER_ENDPOINTS {
        let message = "this is a broker, and the cluster has no separate controllers: use --bootstrap-server";
        return response.with_error_code(Code::MismatchedEndpointType.code()).with_error_message(Some(message.into()));
    }
    let topology = Topology::of(&cx).await;
    for Node { id, host, port, .. } in cx.shared.nodes.all(&cx.client.listener).await {
        response.brokers.push(
            DescribeClusterBroker::default()
                .with_broker_id(id.into())
                .with_host(host)
                .with_port(port)
                .with_rack(topology.rack(id)),
        );
    }
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = cluster_operations(&cx).await;
    }
    response
}

async fn find_coordinator(cx: Cx, request: FindCoordinatorRequest) -> FindCoordinatorResponse {
    let mut response = FindCoordinatorResponse::default();
    if cx.version < 4 {
        let found = coordinator(&cx, request.key_type, request.key).await;
        let response = response.with_error_code(found.error_code).with_error_message(found.error_message);
        return response.with_node_id(found.node_id).with_host(found.host).with_port(found.port);
    }
    for key in request.coordinator_keys {
        response.coordinators.push(coordinator(&cx, request.key_type, key).await);
    }
    response
}

async fn coordinator(cx: &Cx, key_type: i8, key: StrBytes) -> Coordinator {
    let find = cx.shared.offered.coordinators.iter().find(|(known, _)| *known == key_type).map(|(_, find)| *find);
    let owner = async {
        let missing = || Refusal::new(Code::InvalidRequest, missing_coordinator(key_type));
        cx.owner(&find.ok_or_else(missing)?(cx.clone(), key.clone()).await?).await
    };
    let (owner, coordinator) = (owner.await, Coordinator::default().with_key(key));
    match owner {
        Ok(Node { id, host, port, .. }) => {
            coordinator.with_error_message(None).with_node_id(id.into()).with_host(host).with_port(port)
        }
        Err(refusal) => {
            // Clients retry only this code here.
            let code = if refusal.code.is_retriable() { Code::CoordinatorNotAvailable } else { refusal.code };
            let coordinator = coordinator.with_error_code(code.code()).with_error_message(refusal.text());
            coordinator.with_node_id((-1).into()).with_port(-1)
        }
    }
}

fn missing_coordinator(key_type: i8) -> String {
    match key_type {
        1 => "transactions are disabled: see transactionCoordinatorEnabled and kafkaTransactionCoordinatorEnabled"
            .to_owned(),
        _ => format!("there are no coordinators of type {key_type}"),
    }
}
