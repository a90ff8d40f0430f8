//! Builds protocol responses, and maps the broker's results and error kinds to wire codes.

use broker::api::{
    BrokerError, BrokerErrorKind, ClientId, ClusterUrl, ConsumerSnapshot, CoordinatorError, CoordinatorRefusal,
    LastMessageId, Lookup, Position, ProducerCreated, Published, TopicListChange, TxnId,
};
use bytes::Bytes;
use pulsar_proto::proto::{self, CommandError, CommandSuccess, ServerError};
use pulsar_proto::{Command, NO_REQUEST};

use super::session::{Library, Peer};

/// Maps a broker error to its wire code, from which the client decides whether to retry, look up again or give up.
pub(super) fn server_error(kind: BrokerErrorKind) -> ServerError {
    match kind {
        BrokerErrorKind::Unknown => ServerError::UnknownError,
        BrokerErrorKind::Metadata => ServerError::MetadataError,
        BrokerErrorKind::Persistence => ServerError::PersistenceError,
        BrokerErrorKind::ConsumerBusy => ServerError::ConsumerBusy,
        BrokerErrorKind::ServiceNotReady => ServerError::ServiceNotReady,
        BrokerErrorKind::ProducerBlockedQuotaExceeded => ServerError::ProducerBlockedQuotaExceededError,
        BrokerErrorKind::ProducerFailedQuotaExceeded => ServerError::ProducerBlockedQuotaExceededException,
        BrokerErrorKind::SubscriptionNotFound => ServerError::SubscriptionNotFound,
        BrokerErrorKind::ConsumerNotFound => ServerError::ConsumerNotFound,
        BrokerErrorKind::TooManyRequests => ServerError::TooManyRequests,
        BrokerErrorKind::TopicTerminated => ServerError::TopicTerminatedError,
        BrokerErrorKind::ProducerBusy => ServerError::ProducerBusy,
        BrokerErrorKind::InvalidTopicName => ServerError::InvalidTopicName,
        BrokerErrorKind::IncompatibleSchema | BrokerErrorKind::InvalidSchema => ServerError::IncompatibleSchema,
        BrokerErrorKind::ConsumerAssign => ServerError::ConsumerAssignError,
        BrokerErrorKind::NotAllowed => ServerError::NotAllowedError,
        BrokerErrorKind::ProducerFenced => ServerError::ProducerFenced,
        BrokerErrorKind::TransactionConflict => ServerError::TransactionConflict,
        BrokerErrorKind::Unauthorized => ServerError::AuthorizationError,
        // Clients see a missing tenant or namespace as a missing topic.
        BrokerErrorKind::TopicNotFound | BrokerErrorKind::NotFound => ServerError::TopicNotFound,
        BrokerErrorKind::PreconditionFailed | BrokerErrorKind::InvalidArgument => ServerError::NotAllowedError,
        BrokerErrorKind::AlreadyExists => ServerError::MetadataError,
    }
}

/// Like [`server_error`], for a publish. `InvalidArgument` is a relay's prompt and final refusal. The C++ client fails a
/// send only for a checksum error: after any other, it closes the connection and sends the message again.
#[cold]
pub(super) fn send_error_code(kind: BrokerErrorKind, peer: Option<&Peer>) -> ServerError {
    match (kind, peer.map(Peer::library)) {
        (BrokerErrorKind::InvalidArgument, Some(Library::Cpp)) => ServerError::ChecksumError,
        _ => server_error(kind),
    }
}

pub(super) fn error(request_id: u64, error: ServerError, message: impl Into<String>) -> Command {
    Command::Error(CommandError { request_id, error: error as i32, message: message.into() })
}

pub(super) fn refused(request_id: u64, reason: BrokerError) -> Command {
    error(request_id, server_error(reason.kind), reason.message)
}

pub(super) fn success(request_id: u64) -> Command {
    CommandSuccess { request_id, schema: None }.into()
}

pub(super) fn topic_migrated(client: ClientId, to: &ClusterUrl) -> Command {
    use proto::command_topic_migrated::ResourceType;
    let (resource_id, resource_type) = match client {
        ClientId::Producer(id) => (id, ResourceType::Producer),
        ClientId::Consumer(id) => (id, ResourceType::Consumer),
    };
    Command::TopicMigrated(proto::CommandTopicMigrated {
        resource_id,
        resource_type: resource_type as i32,
        broker_service_url: to.broker_service_url.clone(),
        broker_service_url_tls: to.broker_service_url_tls.clone(),
    })
}

/// Builds SUCCESS or ERROR, depending on `result`.
pub(super) fn outcome(request_id: u64, result: Result<(), BrokerError>) -> Command {
    match result {
        Ok(()) => success(request_id),
        Err(reason) => refused(request_id, reason),
    }
}

/// The response to transaction commands while transactions are disabled. The text is exactly Pulsar's, including the
/// doubled word.
pub(super) fn no_transactions(request_id: u64) -> Command {
    error(request_id, ServerError::NotAllowedError, NO_TRANSACTIONS)
}

pub(super) const NO_TRANSACTIONS: &str = "Transaction manager is not not enabled";

/// A protocol error code and its message, or `None` for success.
pub(super) type WireError = Option<(ServerError, String)>;

/// Maps a coordinator's error to a wire code and message. Clients use the code to decide whether to look the
/// coordinator up again.
pub(super) fn transaction_error(result: &Result<TxnId, CoordinatorError>) -> WireError {
    let error = result.as_ref().err()?;
    let code = match error {
        CoordinatorError::NotHere(_) | CoordinatorError::Refused(CoordinatorRefusal::NotReady { .. }) => {
            ServerError::TransactionCoordinatorNotFound
        }
        CoordinatorError::Refused(CoordinatorRefusal::NotFound { .. }) => ServerError::TransactionNotFound,
        CoordinatorError::Refused(CoordinatorRefusal::WrongStatus { .. }) => ServerError::InvalidTxnStatus,
        CoordinatorError::Refused(CoordinatorRefusal::TooMany { .. } | CoordinatorRefusal::Full { .. }) => {
            ServerError::TooManyRequests
        }
    };
    Some((code, error.to_string()))
}

pub(super) fn coordinator_connected(request_id: u64, result: Result<(), BrokerError>) -> Command {
    let refused = result.err().map(|reason| match reason.kind {
        // This code makes clients look the coordinator up again.
        BrokerErrorKind::NotFound | BrokerErrorKind::ServiceNotReady => {
            (ServerError::TransactionCoordinatorNotFound, reason.message)
        }
        kind => (server_error(kind), reason.message),
    });
    let (error, message) = refused.unzip();
    Command::TcClientConnectResponse(proto::CommandTcClientConnectResponse {
        request_id,
        error: error.map(|error| error as i32),
        message,
    })
}

pub(super) fn transaction_begun(request_id: u64, coordinator: u64, id: Option<TxnId>, refused: WireError) -> Command {
    let (error, message) = refused.unzip();
    Command::NewTxnResponse(proto::CommandNewTxnResponse {
        request_id,
        txnid_least_bits: id.map(|id| id.sequence),
        txnid_most_bits: Some(coordinator),
        error: error.map(|error| error as i32),
        message,
    })
}

pub(super) fn topics_added(request_id: u64, id: TxnId, refused: WireError) -> Command {
    let (error, message) = refused.unzip();
    Command::AddPartitionToTxnResponse(proto::CommandAddPartitionToTxnResponse {
        request_id,
        txnid_least_bits: Some(id.sequence),
        txnid_most_bits: Some(id.coordinator),
        error: error.map(|error| error as i32),
        message,
    })
}

pub(super) fn subscriptions_added(request_id: u64, id: TxnId, refused: WireError) -> Command {
    let (error, message) = refused.unzip();
    Command::AddSubscriptionToTxnResponse(proto::CommandAddSubscriptionToTxnResponse {
        request_id,
        txnid_least_bits: Some(id.sequence),
        txnid_most_bits: Some(id.coordinator),
        error: error.map(|error| error as i32),
        message,
    })
}

pub(super) fn transaction_ended_in_topic(request_id: u64, id: TxnId, result: Result<(), BrokerError>) -> Command {
    let (error, message) = result.err().map(|reason| (server_error(reason.kind) as i32, reason.message)).unzip();
    Command::EndTxnOnPartitionResponse(proto::CommandEndTxnOnPartitionResponse {
        request_id,
        txnid_least_bits: Some(id.sequence),
        txnid_most_bits: Some(id.coordinator),
        error,
        message,
    })
}

pub(super) fn transaction_ended_on_subscription(
    request_id: u64,
    id: TxnId,
    result: Result<(), BrokerError>,
) -> Command {
    let (error, message) = result.err().map(|reason| (server_error(reason.kind) as i32, reason.message)).unzip();
    Command::EndTxnOnSubscriptionResponse(proto::CommandEndTxnOnSubscriptionResponse {
        request_id,
        txnid_least_bits: Some(id.sequence),
        txnid_most_bits: Some(id.coordinator),
        error,
        message,
    })
}

pub(super) fn transaction_ended(request_id: u64, id: TxnId, refused: WireError) -> Command {
    let (error, message) = refused.unzip();
    Command::EndTxnResponse(proto::CommandEndTxnResponse {
        request_id,
        txnid_least_bits: Some(id.sequence),
        txnid_most_bits: Some(id.coordinator),
        error: error.map(|error| error as i32),
        message,
    })
}

pub(super) fn producer_success(request_id: u64, created: &ProducerCreated) -> Command {
    Command::ProducerSuccess(proto::CommandProducerSuccess {
        request_id,
        producer_name: created.name.clone(),
        last_sequence_id: Some(created.last_sequence_id),
        schema_version: Some(schema_version(created.schema_version)),
        topic_epoch: created.topic_epoch,
        producer_ready: Some(true),
    })
}

/// Encodes a schema version as eight big-endian bytes, or as no bytes if there is no schema.
pub(super) fn schema_version(version: Option<i64>) -> Bytes {
    version.map_or_else(Bytes::new, |version| Bytes::copy_from_slice(&version.to_be_bytes()))
}

/// Tells a producer that it is waiting for exclusive access. The same request is answered a second time when access is
/// granted.
pub(super) fn producer_queued(request_id: u64, name: String) -> Command {
    Command::ProducerSuccess(proto::CommandProducerSuccess {
        request_id,
        producer_name: name,
        last_sequence_id: Some(-1),
        schema_version: Some(Bytes::new()),
        topic_epoch: None,
        producer_ready: Some(false),
    })
}

/// Builds a lookup response. With `standalone`, clients reach every topic through the address that they connected to,
/// regardless of the broker's advertised address.
pub(super) fn lookup(request_id: u64, standalone: bool, result: Result<Lookup, BrokerError>) -> Command {
    use proto::command_lookup_topic_response::LookupType;
    let mut response = proto::CommandLookupTopicResponse { request_id, ..Default::default() };
    match result {
        Ok(found) => {
            let answer = if found.authoritative { LookupType::Connect } else { LookupType::Redirect };
            response.response = Some(answer as i32);
            response.broker_service_url = Some(found.service_url);
            response.broker_service_url_tls = found.service_url_tls;
            response.authoritative = Some(found.authoritative);
            response.proxy_through_service_url = Some(standalone);
        }
        Err(reason) => return lookup_failed(request_id, server_error(reason.kind), reason.message),
    }
    response.into()
}

pub(super) fn lookup_failed(request_id: u64, error: ServerError, message: String) -> Command {
    proto::CommandLookupTopicResponse {
        request_id,
        response: Some(proto::command_lookup_topic_response::LookupType::Failed as i32),
        error: Some(error as i32),
        message: Some(message),
        ..Default::default()
    }
    .into()
}

pub(super) fn partitions(request_id: u64, result: Result<u32, BrokerError>) -> Command {
    match result {
        Ok(partitions) => Command::PartitionMetadataResponse(proto::CommandPartitionedTopicMetadataResponse {
            request_id,
            partitions: Some(partitions),
            response: Some(proto::command_partitioned_topic_metadata_response::LookupType::Success as i32),
            ..Default::default()
        }),
        Err(reason) => partitions_failed(request_id, server_error(reason.kind), reason.message),
    }
}

pub(super) fn partitions_failed(request_id: u64, error: ServerError, message: String) -> Command {
    Command::PartitionMetadataResponse(proto::CommandPartitionedTopicMetadataResponse {
        request_id,
        response: Some(proto::command_partitioned_topic_metadata_response::LookupType::Failed as i32),
        error: Some(error as i32),
        message: Some(message),
        ..Default::default()
    })
}

/// Builds a topic list response. The list is omitted if its hash equals `known_hash`, the hash of the list that the
/// client already has.
pub(super) fn topics(
    request_id: u64,
    known_hash: Option<&str>,
    is_filtered: bool,
    result: Result<Vec<String>, BrokerError>,
) -> Command {
    match result {
        Ok(mut topics) => {
            let hash = pulsar_proto::topics_hash::topics_hash(&topics);
            let changed = known_hash != Some(hash.as_str());
            if !changed {
                topics.clear();
            }
            Command::GetTopicsOfNamespaceResponse(proto::CommandGetTopicsOfNamespaceResponse {
                request_id,
                topics,
                filtered: Some(is_filtered),
                topics_hash: Some(hash),
                changed: Some(changed),
            })
        }
        Err(reason) => refused(request_id, reason),
    }
}

/// Confirms a topic list watcher. The list is omitted if the client already has it.
pub(super) fn watching(request_id: u64, watcher_id: u64, known_hash: Option<&str>, mut topic: Vec<String>) -> Command {
    let topics_hash = pulsar_proto::topics_hash::topics_hash(&topic);
    if known_hash == Some(topics_hash.as_str()) {
        topic.clear();
    }
    Command::WatchTopicListSuccess(proto::CommandWatchTopicListSuccess { request_id, watcher_id, topic, topics_hash })
}

/// Builds an update for a topic list watcher. `topics` holds all topics that match after the change.
pub(super) fn topics_changed(watcher_id: u64, change: TopicListChange, topics: &[&str]) -> Command {
    Command::WatchTopicUpdate(proto::CommandWatchTopicUpdate {
        watcher_id,
        new_topics: change.new,
        deleted_topics: change.deleted,
        topics_hash: pulsar_proto::topics_hash::topics_hash(topics),
    })
}

pub(super) fn last_message_id(
    request_id: u64,
    result: Result<LastMessageId, BrokerError>,
    published: Option<Published>,
) -> Command {
    let published = published.map(|found| match found {
        Published::Within(entries) => {
            let [first, last] = [*entries.start(), *entries.end()].map(|position| Some(message_id(position)));
            proto::PublishedEntries { first, last, is_indexing: None }
        }
        Published::Nowhere => proto::PublishedEntries::default(),
        Published::Indexing => proto::PublishedEntries { is_indexing: Some(true), ..Default::default() },
    });
    match result {
        Ok(last) => proto::CommandGetLastMessageIdResponse {
            request_id,
            last_message_id: proto::MessageIdData {
                partition: Some(last.partition),
                batch_index: Some(last.batch_index),
                ..message_id(last.position)
            },
            consumer_mark_delete_position: Some(message_id(last.mark_delete)),
            published,
        }
        .into(),
        Err(reason) => refused(request_id, reason),
    }
}

pub(super) fn consumer_stats(request_id: u64, result: Result<ConsumerSnapshot, BrokerError>) -> Command {
    let snapshot = match result {
        Ok(snapshot) => snapshot,
        Err(reason) => return consumer_stats_failed(request_id, server_error(reason.kind), reason.message),
    };
    let stats = snapshot.stats;
    proto::CommandConsumerStatsResponse {
        request_id,
        msg_rate_out: Some(stats.msg_rate_out),
        msg_throughput_out: Some(stats.msg_throughput_out),
        msg_rate_redeliver: Some(stats.msg_rate_redeliver),
        consumer_name: Some(stats.consumer_name),
        // The value is negative if the last batch exceeded the remaining permits, but the wire field is unsigned.
        available_permits: Some(stats.available_permits as u64),
        unacked_messages: Some(stats.unacked_messages),
        blocked_consumer_on_unacked_msgs: Some(stats.blocked_consumer_on_unacked_msgs),
        address: Some(stats.address),
        connected_since: Some(stats.connected_since),
        r#type: Some(snapshot.sub_type.to_owned()),
        msg_rate_expired: Some(0.0),
        msg_backlog: Some(snapshot.msg_backlog),
        message_ack_rate: Some(stats.message_ack_rate),
        ..Default::default()
    }
    .into()
}

pub(super) fn consumer_stats_failed(request_id: u64, error: ServerError, message: String) -> Command {
    proto::CommandConsumerStatsResponse {
        request_id,
        error_code: Some(error as i32),
        error_message: Some(message),
        ..Default::default()
    }
    .into()
}

pub(super) fn send_error(
    producer_id: u64,
    sequence_id: u64,
    error: ServerError,
    message: impl Into<String>,
) -> Command {
    Command::SendError(proto::CommandSendError {
        producer_id,
        sequence_id,
        error: error as i32,
        message: message.into(),
    })
}

pub(super) fn ack_response(consumer_id: u64, request_id: u64, error: Option<(ServerError, String)>) -> Command {
    let (error, message) = error.unzip();
    Command::AckResponse(proto::CommandAckResponse {
        consumer_id,
        request_id: Some(request_id),
        error: error.map(|error| error as i32),
        message,
        ..Default::default()
    })
}

/// Builds a broker-initiated CLOSE_PRODUCER. `owner` is the topic's new broker, if it is known.
pub(super) fn close_producer(producer_id: u64, owner: Option<Lookup>) -> Command {
    let (assigned, assigned_tls) = owner.map(|owner| (owner.service_url, owner.service_url_tls)).unzip();
    Command::CloseProducer(proto::CommandCloseProducer {
        producer_id,
        request_id: NO_REQUEST,
        assigned_broker_service_url: assigned.filter(|url| !url.is_empty()),
        assigned_broker_service_url_tls: assigned_tls.flatten(),
    })
}

/// Builds a broker-initiated CLOSE_CONSUMER. `assigned` holds the plaintext and TLS URLs of the topic's broker, if it
/// is known for certain.
pub(super) fn close_consumer(consumer_id: u64, assigned: Option<(String, Option<String>)>) -> Command {
    let (assigned, assigned_tls) = assigned.unzip();
    Command::CloseConsumer(proto::CommandCloseConsumer {
        consumer_id,
        request_id: NO_REQUEST,
        assigned_broker_service_url: assigned.filter(|url| !url.is_empty()),
        assigned_broker_service_url_tls: assigned_tls.flatten(),
    })
}

/// Converts a position to wire ids. Ids are signed in the broker and unsigned on the wire, where -1 is 2^64-1.
pub(super) fn wire_ids(position: Position) -> (u64, u64) {
    (position.ledger.0 as u64, position.entry.0 as u64)
}

/// Converts wire ids to a position; see [`wire_ids`].
pub(super) fn position(ledger_id: u64, entry_id: u64) -> Position {
    Position::new(ledger_id as i64, entry_id as i64)
}

fn message_id(position: Position) -> proto::MessageIdData {
    let (ledger_id, entry_id) = wire_ids(position);
    proto::MessageIdData { ledger_id, entry_id, ..Default::default() }
}
