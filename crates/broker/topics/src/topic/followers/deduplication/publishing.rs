//! Applies deduplication to publishes, and decides when producers are admitted.

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Position;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;

use super::numbering::SequenceIds;
use super::sequences::{MAX_NAME_BYTES, Verdict};
use super::{Deduplication, RESERVED_PREFIX, Step, remainder, with_sequence_ids};
use crate::outbound::Outgoing;
use crate::producing::{NewProducer, Publish};
use crate::topic::ShardContext;
use crate::topic::followers::{FollowedTopic, Request};
use crate::topic::publishing::{Producer, Publishing};
use crate::topic::subscriptions::PendingJoin;

impl Deduplication {
    /// Whether publishes and their results must be passed to this follower.
    #[inline]
    pub(in crate::topic) fn is_tracking(&self) -> bool {
        self.state.is_some()
    }

    /// Reduces a publish to the part that must be stored. If there is none, returns the receipt or the error for the
    /// producer. `token` matches the write with its completion.
    pub(in crate::topic) fn filter(
        &mut self,
        producer: &Producer,
        publish: &mut Publish,
        token: u64,
        ctx: &ShardContext<'_>,
    ) -> Option<Outgoing> {
        let state = self.state.as_mut().filter(|state| !matches!(state.step, Step::Removing))?;
        let (payload, max_bytes) = (publish.payload.clone(), ctx.env.config.max_message_bytes);
        // Use the producer's registered name, because a message's metadata may claim another one. A replicator sends
        // the messages of many producers.
        let judge = |message: SequenceIds<'_>| {
            let claims_other_name = !producer.is_replicator && message.producer != &*producer.name;
            let name = if producer.is_replicator { message.producer } else { &*producer.name };
            let name = if runtime::has_injected_bug("producers share sequence ids") { "" } else { name };
            let verdict = state.sequences.classify(message.with_producer(name), token, ctx.now.monotonic_ms);
            // If the batch cannot be split, duplicating some messages is better than losing the others.
            if verdict == Verdict::PartlyNew
                && let Some(stored) = state.sequences.stored_ids(name)
                && let Some(rest) = remainder::new_messages(stored, publish, max_bytes)
            {
                *publish = rest;
            }
            // A replay knows only the stored name. It would count the ids for that producer, and drop its next messages.
            if claims_other_name && matches!(verdict, Verdict::New | Verdict::PartlyNew) {
                set_producer_name(publish, &producer.name);
            }
            verdict
        };
        let sets_property = || producer.options.sends_source_positions;
        // A client gives a batch of one message that message's id. What is left of a larger batch keeps the id of that.
        let may_be_remainder = || producer.is_replicator || producer.options.is_relayed;
        let unpack_limit = |batch: &MetadataPeek<'_>| (batch.messages() > 1 || may_be_remainder()).then_some(max_bytes);
        let verdict = with_sequence_ids(payload, sets_property, unpack_limit, judge)?;
        let (producer_id, sequence_id) = (producer.producer_id, publish.sequence_id);
        match verdict {
            Verdict::New | Verdict::PartlyNew => None,
            Verdict::Duplicate => Some(Outgoing::Receipt {
                producer_id,
                sequence_id,
                highest_sequence_id: publish.highest_sequence_id.unwrap_or(0),
                position: Position::EARLIEST,
                first_index: None,
            }),
            Verdict::Undecided => Some(Outgoing::SendError {
                producer_id,
                sequence_id,
                error: BrokerError::new(
                    BrokerErrorKind::Persistence,
                    "the message was sent before, and it is not known yet whether it is stored",
                ),
            }),
        }
    }

    /// Records that the publish with this token is durable.
    pub(in crate::topic) fn stored(
        &mut self,
        token: u64,
        position: Position,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(state) = &mut self.state else { return };
        state.end = position;
        state.entries += 1;
        if let Some(name) = state.sequences.stored(token)
            && !state.waiting.is_empty()
        {
            // Resume only this producer: thousands may be waiting, each for its own messages.
            topic.ask(Request::Admit(state.waiting.extract_if(.., |joining| joining.is_producer(&name)).collect()));
        }
        if state.entries >= ctx.env.config.deduplication.snapshot_entries {
            state.take_snapshot(topic, ctx);
        }
    }

    /// Records that the publish with this token failed. Waiting producers keep waiting until the log has been replayed.
    pub(in crate::topic) fn failed(&mut self, token: u64) {
        if let Some(state) = &mut self.state {
            state.sequences.failed(token);
        }
    }

    /// The sequence id after which the producer continues; -1 if there is none.
    pub(in crate::topic) fn last_sequence_id(&self, producer: &str) -> i64 {
        self.state.as_ref().map_or(-1, |state| state.sequences.last(producer))
    }

    /// Whether a producer may still resend messages that were stored before it lost its connection.
    pub(in crate::topic) fn awaits_resends(&self, publishing: &Publishing, now_ms: u64) -> bool {
        let is_connected = |name: &str| publishing.by_name.contains_key(name);
        self.state.as_ref().is_some_and(|state| {
            matches!(state.step, Step::Reading(_)) || state.sequences.awaits_resends(now_ms, is_connected)
        })
    }

    pub(in crate::topic) fn producer_joined(&mut self, producer: &Producer, now_ms: u64) {
        if let Some(state) = &mut self.state {
            state.sequences.producer_connected(&producer.name, now_ms);
            if producer.options.is_relayed {
                state.sequences.set_may_resend(&producer.name, false);
            }
        }
    }

    /// Notes that a producer's connection has ended, perhaps with receipts on their way.
    pub(in crate::topic) fn connection_lost(&mut self, producer: &Producer) {
        if let Some(state) = &mut self.state {
            state.sequences.set_may_resend(&producer.name, !producer.options.is_relayed);
        }
    }

    pub(in crate::topic) fn producer_left(&mut self, producer: &str, now_ms: u64) {
        if let Some(state) = &mut self.state {
            state.sequences.producer_disconnected(producer, now_ms);
        }
    }

    pub(in crate::topic) fn admits_producers(&self) -> bool {
        self.state.as_ref().is_none_or(|state| matches!(state.step, Step::On | Step::Removing))
    }

    /// Whether the producer must wait until its last stored sequence id is known.
    ///
    /// Otherwise a reconnecting producer would continue after messages that may still fail, or resend them before it is
    /// known whether they are duplicates.
    pub(in crate::topic) fn has_to_wait(
        &self,
        request: &NewProducer,
        publishing: &Publishing,
        ctx: &mut ShardContext<'_>,
    ) -> Result<bool, BrokerError> {
        let Some(state) = &self.state else { return Ok(false) };
        let name_bytes = request.name.as_deref().map_or(0, str::len);
        if name_bytes > MAX_NAME_BYTES {
            let message = format!(
                "Producer name has {name_bytes} bytes: at most {MAX_NAME_BYTES} are possible on a topic with deduplication"
            );
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        if request.name.as_deref().is_some_and(|name| name.starts_with(RESERVED_PREFIX)) {
            let message = format!("producer names that begin with `{RESERVED_PREFIX}` are reserved for deduplication");
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        match &state.step {
            Step::Creating | Step::Reading(_) => Ok(true),
            Step::Failed(error) => Err(error.clone()),
            Step::Removing => Ok(false),
            Step::On => {
                let name = request.name.as_deref().unwrap_or_default();
                let is_connected = publishing.by_name.get(name).is_some_and(|key| {
                    let slot = publishing.producers[key].slot;
                    !ctx.out.outbox(slot).is_closed()
                });
                Ok(!is_connected && state.sequences.is_in_flight(name))
            }
        }
    }

    /// Holds a producer for which [`Self::has_to_wait`] was true.
    pub(in crate::topic) fn wait(&mut self, joining: PendingJoin) {
        if let Some(state) = &mut self.state {
            state.waiting.push(joining);
        }
    }
}

/// Appends the name to the metadata. The last value of a Protobuf field counts, and unknown fields stay as they are.
#[cold]
fn set_producer_name(publish: &mut Publish, name: &str) {
    const PRODUCER_NAME: u32 = 1;

    let Ok(block) = PayloadBlock::parse(publish.payload.clone()) else { return };
    let (Ok(metadata), Ok(payload)) = (block.metadata(), block.payload()) else { return };
    let mut metadata = metadata.to_vec();
    prost::encoding::string::encode(PRODUCER_NAME, &name.to_owned(), &mut metadata);
    let named = PayloadBlock::build_encoded(&metadata, &payload);
    publish.payload_crc = crc32c::crc32c(named.bytes());
    publish.payload = named.into_bytes();
}
