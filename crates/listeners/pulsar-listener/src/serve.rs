//! Dispatches each client command to the broker, or refuses it.
//!
//! Publishes, acknowledgements, permits and redelivery requests are posted to the shards immediately, in the order of
//! arrival. Commands that need a result from the broker run concurrently with them.

mod consuming;
mod coordinators;
mod lookup;
mod publishing;
mod scalable;
mod schemas;
mod transactions;

use std::collections::BTreeMap;

use broker::api::MAX_BATCH_MESSAGES;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::{self, KeyValue, ServerError};
use pulsar_proto::{Command, DecodeError, Frame, FrameError, NO_REQUEST, PayloadBlock};
use runtime::clock;

use super::close_reason::CloseReason;
use super::connection::Connection;
use super::feeds::Watched;
use super::permission_checks::required_permission;
use super::replies;
use super::session::{Received, Verdict};

impl Connection {
    pub(super) fn serve_command(&mut self, frame: Frame) -> Result<(), CloseReason> {
        let Frame { command, payload } = frame;
        let received = match &command {
            Command::Connect(connect) => Received::Connect(self.peer_of(connect)),
            Command::AuthResponse(_) => Received::Credentials,
            Command::Ping(_) => Received::Ping,
            Command::Pong(_) => Received::Pong,
            _ => Received::Request,
        };
        if self.liveness.has_probes() {
            self.liveness.confirm_alive();
        }
        match self.session.on_command(received) {
            Verdict::Pong => self.answer(Command::Pong(proto::CommandPong {})),
            Verdict::SendConnected => self.complete_handshake(),
            Verdict::Authenticate => self.start_authentication(command)?,
            Verdict::Nothing => {}
            Verdict::Close(violation) => return Err(CloseReason::Session(violation)),
            Verdict::Serve => return self.serve_request(command, payload),
        }
        Ok(())
    }

    /// Tells a newer client what this version does not know. The connection goes on if the client can tell which
    /// request has failed.
    #[cold]
    pub(super) fn refuse_frame(&mut self, error: FrameError) -> Result<(), CloseReason> {
        let request_id = match error {
            _ if self.session.peer().is_none() || self.session.is_unauthenticated() => return Err(error.into()),
            FrameError::Command(DecodeError::UnknownValue { request_id, .. }) => request_id,
            FrameError::Command(DecodeError::Unknown { .. }) => None,
            _ => return Err(error.into()),
        };
        let message = format!("{error}: this version of Hulse does not support it");
        self.answer(replies::error(request_id.unwrap_or(NO_REQUEST), ServerError::NotAllowedError, message));
        request_id.map(drop).ok_or_else(|| error.into())
    }

    pub(super) fn complete_handshake(&mut self) {
        let Some(peer) = self.session.peer() else { return };
        let connected = proto::CommandConnected {
            is_hulse: Some(true),
            server_version: self.shared.config.server_version.clone(),
            protocol_version: Some(peer.protocol_version),
            max_message_size: i32::try_from(self.shared.broker.config().max_message_bytes).ok(),
            feature_flags: Some(proto::FeatureFlags {
                supports_topic_watchers: Some(self.may_watch("").is_ok()),
                supports_get_partitioned_metadata_without_auto_creation: Some(true),
                supports_repl_dedup_by_lid_and_eid: Some(peer.sends_source_positions),
                supports_topic_watcher_reconcile: Some(true),
                supports_scalable_topics: Some(true),
                supports_tc_metadata_discovery: Some(true),
                ..Default::default()
            }),
        };
        self.peer.client_version = Some(peer.client_version.as_str().into());
        self.transport.mark_established();
        self.answer(connected.into());
    }

    fn serve_request(&mut self, mut command: Command, payload: Option<PayloadBlock>) -> Result<(), CloseReason> {
        let kind = command.command_type();
        let permission = required_permission(kind).ok_or(CloseReason::NotForBroker(kind))?;
        self.home.resolve(&mut command);
        match command {
            Command::Send(send) => {
                let block = payload.ok_or(CloseReason::MissingField(Type::Send))?;
                return self.send(send, block);
            }
            Command::Ack(ack) if ack.message_id.iter().any(has_oversized_ack_set) => {
                return Err(CloseReason::AckSetTooLarge(kind));
            }
            Command::Seek(seek) if seek.message_id.iter().any(has_oversized_ack_set) => {
                return Err(CloseReason::AckSetTooLarge(kind));
            }
            Command::Ack(ack) => self.ack(ack),
            Command::Flow(flow) => return self.flow(&flow),
            Command::RedeliverUnacknowledgedMessages(request) => self.redeliver(request),
            Command::Producer(_) | Command::Subscribe(_)
                if let Some(refusal) = self.shared.config.text_limits.refusal(&command) =>
            {
                self.answer(refusal)
            }
            Command::Producer(request) => return self.open_producer(*request),
            Command::Subscribe(request) => return self.subscribe(*request),
            Command::CloseProducer(close) => self.close_producer(close),
            Command::CloseConsumer(close) => self.close_consumer(close),
            Command::Unsubscribe(request) => self.unsubscribe(request),
            Command::Seek(seek) => self.seek(*seek),
            Command::GetLastMessageId(request) => self.get_last_message_id(request),
            Command::ConsumerStats(request) => self.consumer_stats(request),
            Command::LookupTopic(request) => match transactions::coordinator(&request.topic) {
                Some(topic) if !self.shared.broker.has_transactions() => {
                    self.look_up_coordinator(request.request_id, topic, permission)
                }
                Some(_) | None => self.lookup(*request, permission),
            },
            Command::PartitionMetadata(request) => self.partition_metadata(*request, permission),
            Command::GetTopicsOfNamespace(request) => return self.topics_of_namespace(*request, permission),

            Command::GetSchema(request) => self.get_schema(request, permission),
            Command::GetOrCreateSchema(request) => self.get_or_create_schema(*request, permission),

            Command::WatchTopicList(request) => return self.watch_topic_list(request),
            Command::WatchTopicListClose(request) => self.close_topic_watcher(request),

            Command::ScalableTopicLookup(request) => self.watch_layout(request, permission),
            Command::ScalableTopicClose(close) => self.close_feed(Watched::Layout, close.session_id),
            Command::ScalableTopicSubscribe(request) => self.join_group(*request),
            Command::ScalableTopicUnsubscribe(request) => self.leave_group(request),
            Command::WatchScalableTopics(request) => self.watch_scalable_topics(*request, permission),
            Command::WatchScalableTopicsClose(close) => self.close_feed(Watched::ScalableTopics, close.watch_id),
            Command::WatchTcAssignments(request) => self.watch_coordinators(request.watch_id, permission),
            Command::WatchTcAssignmentsClose(close) => self.close_feed(Watched::Coordinators, close.watch_id),

            Command::TcClientConnectRequest(request) => self.connect_coordinator(request),
            Command::NewTxn(request) => self.begin_transaction(request),
            Command::AddPartitionToTxn(request) => self.add_topics_to_transaction(request),
            Command::AddSubscriptionToTxn(request) => self.add_subscriptions_to_transaction(request),
            Command::EndTxn(request) => self.end_transaction(&request),
            Command::EndTxnOnPartition(request) => self.end_transaction_in_topic(*request),
            Command::EndTxnOnSubscription(request) => self.end_transaction_on_subscription(*request),

            // The session handles CONNECT, PING, PONG and AUTH_RESPONSE. Only brokers send the other commands.
            Command::Connect(_)
            | Command::Ping(_)
            | Command::Pong(_)
            | Command::Connected(_)
            | Command::SendReceipt(_)
            | Command::SendError(_)
            | Command::Message(_)
            | Command::Success(_)
            | Command::Error(_)
            | Command::ProducerSuccess(_)
            | Command::PartitionMetadataResponse(_)
            | Command::LookupTopicResponse(_)
            | Command::ConsumerStatsResponse(_)
            | Command::ReachedEndOfTopic(_)
            | Command::GetLastMessageIdResponse(_)
            | Command::ActiveConsumerChange(_)
            | Command::GetTopicsOfNamespaceResponse(_)
            | Command::GetSchemaResponse(_)
            | Command::AuthChallenge(_)
            | Command::AuthResponse(_)
            | Command::AckResponse(_)
            | Command::GetOrCreateSchemaResponse(_)
            | Command::NewTxnResponse(_)
            | Command::AddPartitionToTxnResponse(_)
            | Command::AddSubscriptionToTxnResponse(_)
            | Command::EndTxnResponse(_)
            | Command::EndTxnOnPartitionResponse(_)
            | Command::EndTxnOnSubscriptionResponse(_)
            | Command::TcClientConnectResponse(_)
            | Command::WatchTopicListSuccess(_)
            | Command::WatchTopicUpdate(_)
            | Command::ScalableTopicUpdate(_)
            | Command::ScalableTopicSubscribeResponse(_)
            | Command::WatchScalableTopicsUpdate(_)
            | Command::ScalableTopicAssignmentUpdate(_)
            | Command::WatchTcAssignmentsUpdate(_)
            | Command::TopicMigrated(_) => return Err(CloseReason::NotForBroker(kind)),
        }
        Ok(())
    }
}

/// Whether the bit set of a batch's unacknowledged messages is longer than any batch. The cursor would store it.
fn has_oversized_ack_set(id: &proto::MessageIdData) -> bool {
    id.ack_set.len() > (MAX_BATCH_MESSAGES / i64::BITS) as usize
}

/// Collects key-value pairs into a map. If a key occurs twice, the last value wins.
fn properties(pairs: Vec<KeyValue>) -> BTreeMap<String, String> {
    pairs.into_iter().map(|pair| (pair.key, pair.value)).collect()
}

fn unix_ms() -> u64 {
    clock::unix_ms()
}
