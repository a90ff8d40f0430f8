//! The requests about the replicas of partitions. Only the leader serves a partition, and the load manager chooses it.

use kafka_protocol::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use kafka_protocol::messages::{
    self, AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, DescribeLogDirsRequest,
    DescribeLogDirsResponse, ElectLeadersRequest, ElectLeadersResponse, ListPartitionReassignmentsRequest,
    ListPartitionReassignmentsResponse,
};

use super::outcome;
use crate::repeated::{merge_repeated, remove_repeated, widen};
use crate::topology::Topology;
use crate::{Code, Cx, Node, Refusal, text};

/// The name under which the bookies appear as a log directory.
const LOG_DIR: &str = "bookkeeper";

/// Reports the stored size of the partitions that this broker owns.
pub(super) async fn describe_log_dirs(cx: Cx, request: DescribeLogDirsRequest) -> DescribeLogDirsResponse {
    let wanted: Vec<(messages::TopicName, Option<Vec<i32>>)> = match request.topics {
        Some(topics) => topics.into_iter().map(|topic| (topic.topic, Some(topic.partitions))).collect(),
        None => match cx.listed_topics().await {
            Ok(topics) => topics.iter().map(|topic| (messages::TopicName(text(cx.kafka_name(topic))), None)).collect(),
            Err(_) => {
                let failed = DescribeLogDirsResult::default().with_log_dir(LOG_DIR.into());
                let failed = failed.with_error_code(Code::KafkaStorageError.code());
                return DescribeLogDirsResponse::default().with_results(vec![failed]);
            }
        },
    };
    let wanted = merge_repeated(wanted, |(name, _)| name.clone(), |(_, indexes), (_, more)| widen(indexes, more));
    let mut directory = DescribeLogDirsResult::default().with_log_dir(LOG_DIR.into());
    for (name, indexes) in wanted {
        let Ok(topic) = cx.topic(&name).await else { continue };
        let mut indexes = indexes.unwrap_or_else(|| (0..).take(topic.partitions as usize).collect());
        remove_repeated(&mut indexes, |index| *index);
        let mut described = DescribeLogDirsTopic::default().with_name(name);
        for index in indexes {
            if let Ok(partition) = topic.partition(index)
                && cx.owner(&partition).await.is_ok_and(|owner| owner.is_local)
                && let Some(bytes) = storage_bytes(&cx, &partition).await
            {
                let size = DescribeLogDirsPartition::default().with_partition_size(bytes as i64);
                described.partitions.push(size.with_partition_index(index));
            }
        }
        if !described.partitions.is_empty() {
            directory.topics.push(described);
        }
    }
    DescribeLogDirsResponse::default().with_results(vec![directory])
}

async fn storage_bytes(cx: &Cx, partition: &broker::api::TopicName) -> Option<u64> {
    match cx.broker().closed_topics().storage_bytes(partition).await {
        Some(bytes) => Some(bytes),
        None => {
            let stats = cx.broker().topic_stats(partition).await.ok()?;
            Some(stats.storage_size + stats.compacted_storage_size)
        }
    }
}

/// The owner is always the preferred replica, so no election is needed.
pub(super) async fn elect_leaders(cx: Cx, request: ElectLeadersRequest) -> ElectLeadersResponse {
    let mut response = ElectLeadersResponse::default();
    for wanted in request.topic_partitions.unwrap_or_default() {
        let topic = cx.topic(&wanted.topic).await;
        let result = |index| {
            let exists = topic
                .as_ref()
                .map_err(|refusal| refusal.code)
                .and_then(|topic| topic.partition(index).map_err(|refusal| refusal.code));
            let result = PartitionResult::default().with_partition_id(index).with_error_message(None);
            result.with_error_code(exists.err().unwrap_or(Code::ElectionNotNeeded).code())
        };
        let results = wanted.partitions.into_iter().map(result).collect();
        let of_topic = ReplicaElectionResult::default().with_topic(wanted.topic).with_partition_result(results);
        response.replica_election_results.push(of_topic);
    }
    response
}

/// Accepts only an assignment that changes nothing, because a partition cannot move without the rest of its bundle.
pub(super) async fn reassign(
    cx: Cx,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let mut response = AlterPartitionReassignmentsResponse::default().with_error_message(None);
    response.allow_replication_factor_change = request.allow_replication_factor_change;
    let topology = Topology::of(&cx).await;
    for wanted in request.topics {
        let topic = cx.topic(&wanted.name).await;
        let mut of_topic = ReassignableTopicResponse::default().with_name(wanted.name);
        for partition in wanted.partitions {
            let checked = async {
                let topic = topic.clone()?;
                let Node { id, .. } = cx.owner(&topic.partition(partition.partition_index)?).await?;
                let present = topology.replicas(id, topology.factor_of(&cx, &topic.name).await).all;
                match partition.replicas.as_deref() {
                    Some(wanted) if *wanted == *present || *wanted == present[..1] => Ok(()),
                    Some(_) => Err(Refusal::new(
                        Code::InvalidReplicaAssignment,
                        "partitions move with their bundle: use `hulse admin namespaces unload`",
                    )),
                    None => Err(Refusal::new(Code::NoReassignmentInProgress, "no reassignment is in progress")),
                }
            };
            let mut result = ReassignablePartitionResponse::default().with_partition_index(partition.partition_index);
            (result.error_code, result.error_message) = outcome(checked.await);
            of_topic.partitions.push(result);
        }
        response.responses.push(of_topic);
    }
    response
}

/// A move copies no data, so none is ever in progress.
pub(super) async fn list_reassignments(
    _: Cx,
    _: ListPartitionReassignmentsRequest,
) -> ListPartitionReassignmentsResponse {
    ListPartitionReassignmentsResponse::default().with_error_message(None)
}
