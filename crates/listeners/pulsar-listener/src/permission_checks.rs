//! Authorization: the permission that each command requires. The broker's session checks it, and closes the producers
//! and consumers that lose theirs.

use authorization::{NamespaceOperation, Permission, TopicOperation};
use pulsar_proto::proto::base_command::Type;

/// The permission that a client command requires. `None` for commands that clients never send.
///
/// A command that acts on an open producer or consumer requires no further permission, because the check was made when
/// that was opened.
pub(super) fn required_permission(command: Type) -> Option<Permission> {
    Some(match command {
        Type::Connect | Type::AuthResponse | Type::Ping | Type::Pong => Permission::Public,
        Type::Send
        | Type::Ack
        | Type::Flow
        | Type::RedeliverUnacknowledgedMessages
        | Type::CloseProducer
        | Type::CloseConsumer
        | Type::Unsubscribe
        | Type::Seek
        | Type::GetLastMessageId
        | Type::ConsumerStats
        | Type::WatchTopicListClose
        | Type::ScalableTopicClose
        | Type::ScalableTopicUnsubscribe
        | Type::WatchTcAssignmentsClose
        | Type::WatchScalableTopicsClose => Permission::Open,
        Type::Lookup | Type::PartitionedMetadata | Type::ScalableTopicLookup => {
            Permission::Topic(TopicOperation::Lookup)
        }
        Type::Producer => Permission::Topic(TopicOperation::Produce),
        Type::Subscribe | Type::ScalableTopicSubscribe => Permission::Topic(TopicOperation::Consume),
        // Pulsar requires no permission here, and so reveals the schema of a topic to any client.
        Type::GetSchema => Permission::Topic(TopicOperation::Lookup),
        Type::GetOrCreateSchema => Permission::Topic(TopicOperation::Produce),
        Type::GetTopicsOfNamespace | Type::WatchTopicList | Type::WatchScalableTopics => {
            Permission::Namespace(NamespaceOperation::GetTopics)
        }
        // Checked on the topic that represents the coordinators. Pulsar checks it only when a coordinator is looked up.
        Type::TcClientConnectRequest | Type::NewTxn | Type::WatchTcAssignments => COORDINATOR_PERMISSION,
        // A transaction belongs to the role that began it, and the coordinator checks that role.
        Type::AddPartitionToTxn | Type::AddSubscriptionToTxn | Type::EndTxn => Permission::Open,
        // Only transaction coordinators send these commands.
        Type::EndTxnOnPartition | Type::EndTxnOnSubscription => Permission::SuperUser,
        Type::Connected
        | Type::SendReceipt
        | Type::SendError
        | Type::Message
        | Type::Success
        | Type::Error
        | Type::ProducerSuccess
        | Type::PartitionedMetadataResponse
        | Type::LookupResponse
        | Type::ConsumerStatsResponse
        | Type::ReachedEndOfTopic
        | Type::GetLastMessageIdResponse
        | Type::ActiveConsumerChange
        | Type::GetTopicsOfNamespaceResponse
        | Type::GetSchemaResponse
        | Type::AuthChallenge
        | Type::AckResponse
        | Type::GetOrCreateSchemaResponse
        | Type::NewTxnResponse
        | Type::AddPartitionToTxnResponse
        | Type::AddSubscriptionToTxnResponse
        | Type::EndTxnResponse
        | Type::EndTxnOnPartitionResponse
        | Type::EndTxnOnSubscriptionResponse
        | Type::TcClientConnectResponse
        | Type::WatchTopicListSuccess
        | Type::WatchTopicUpdate
        | Type::ScalableTopicUpdate
        | Type::ScalableTopicSubscribeResponse
        | Type::WatchScalableTopicsUpdate
        | Type::ScalableTopicAssignmentUpdate
        | Type::WatchTcAssignmentsUpdate
        | Type::TopicMigrated => return None,
    })
}

/// The permission required to use a transaction coordinator, checked on the topic that represents it.
pub(super) const COORDINATOR_PERMISSION: Permission = Permission::Topic(TopicOperation::Lookup);
