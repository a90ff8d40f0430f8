//! Applies deduplication to publishes, and decides when producers are admitted.

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Position;

use super::sequences::{MAX_NAME_BYTES, SequenceIds, Verdict};
use super::{Step, remainder, with_sequence_ids};
use crate::outbound::Outgoing;
use crate::producing::{NewProducer, Publish};
use crate::topic::subscriptions::PendingJoin;
use crate::topic::{ShardContext, Topic};

impl Topic {
    /// Returns the part of a publish that must be stored. If there is none, the producer gets a receipt or an error,
    /// after the responses to its earlier publishes.
    ///
    /// `key` identifies the producer in this topic. `token` matches the write with its completion.
    pub(in crate::topic) fn deduplicate(
        &mut self,
        key: u64,
        publish: Publish,
        token: u64,
        ctx: &mut ShardContext<'_>,
    ) -> Option<Publish> {
        let Some(producer) = self.publishing.producers.get(&key) else { return Some(publish) };
        let Some(deduplication) =
            self.followers.deduplication.as_mut().filter(|one| !matches!(one.step, Step::Removing))
        else {
            return Some(publish);
        };
        let now_ms = ctx.now.monotonic_ms;
        // Use the producer's registered name, because a message's metadata may claim another one.
        let judge = |message: &SequenceIds<'_>| {
            let message = SequenceIds { producer: &producer.name, ..*message };
            deduplication.sequences.classify(&message, token, now_ms)
        };
        let judged = with_sequence_ids(publish.payload.clone(), judge);
        let (producer_id, sequence_id) = (producer.producer_id, publish.sequence_id);
        let answer = match judged {
            None | Some(Verdict::New) => return Some(publish),
            Some(Verdict::NewAfter(stored)) => {
                let rest = remainder::messages_after(stored, &publish, ctx.env.config.max_message_bytes);
                // If the batch cannot be split, duplicating some messages is better than losing the others.
                return Some(rest.unwrap_or(publish));
            }
            Some(Verdict::Duplicate) => Outgoing::Receipt {
                producer_id,
                sequence_id,
                highest_sequence_id: publish.highest_sequence_id.unwrap_or(0),
                position: Position::EARLIEST,
            },
            Some(Verdict::Undecided) => Outgoing::SendError {
                producer_id,
                sequence_id,
                kind: BrokerErrorKind::Persistence,
                message: "the message was sent before, and it is not known yet whether it is stored".into(),
            },
        };
        self.answer_in_order(key, answer, ctx);
        None
    }

    /// Records that the publish with this token is durable.
    pub(in crate::topic) fn sequence_stored(&mut self, token: u64, position: Position, ctx: &mut ShardContext<'_>) {
        let Some(deduplication) = &mut self.followers.deduplication else { return };
        deduplication.end = position;
        deduplication.entries += 1;
        let is_due = deduplication.entries >= ctx.env.config.deduplication.snapshot_entries;
        if let Some(name) = deduplication.sequences.stored(token)
            && !deduplication.waiting.is_empty()
        {
            // Resume only this producer: thousands may be waiting, each for its own messages.
            let waiting = deduplication.waiting.extract_if(.., |joining| joining.is_producer(&name)).collect();
            self.resume_producers(waiting, ctx);
        }
        if is_due {
            self.take_snapshot(ctx);
        }
    }

    /// Records that the publish with this token failed. Waiting producers keep waiting until the log has been replayed.
    pub(in crate::topic) fn sequence_failed(&mut self, token: u64) {
        if let Some(deduplication) = &mut self.followers.deduplication {
            deduplication.sequences.failed(token);
        }
    }

    /// Whether the producer must wait until its last stored sequence id is known.
    ///
    /// Otherwise a reconnecting producer would continue after messages that may still fail, or resend them before it is
    /// known whether they are duplicates.
    pub(in crate::topic) fn has_to_wait(
        &self,
        request: &NewProducer,
        ctx: &mut ShardContext<'_>,
    ) -> Result<bool, BrokerError> {
        let Some(deduplication) = &self.followers.deduplication else { return Ok(false) };
        let name_bytes = request.name.as_deref().map_or(0, str::len);
        if name_bytes > MAX_NAME_BYTES {
            let message = format!(
                "Producer name has {name_bytes} bytes: at most {MAX_NAME_BYTES} are possible on a topic with deduplication"
            );
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        match &deduplication.step {
            Step::Creating | Step::Reading(_) => Ok(true),
            Step::Failed(error) => Err(error.clone()),
            Step::Removing => Ok(false),
            Step::On => {
                let name = request.name.as_deref().unwrap_or_default();
                let is_connected = self.publishing.by_name.get(name).is_some_and(|key| {
                    let slot = self.publishing.producers[key].slot;
                    !ctx.out.outbox(slot).is_closed()
                });
                Ok(!is_connected && deduplication.sequences.is_in_flight(name))
            }
        }
    }

    pub(in crate::topic) fn wait_for_sequences(&mut self, joining: PendingJoin) {
        if let Some(deduplication) = &mut self.followers.deduplication {
            deduplication.waiting.push(joining);
        }
    }

    /// Retries the waiting producers; some may have to wait again.
    pub(super) fn admit_waiting_producers(&mut self, ctx: &mut ShardContext<'_>) {
        let waiting =
            self.followers.deduplication.as_mut().map(|one| std::mem::take(&mut one.waiting)).unwrap_or_default();
        self.resume_producers(waiting, ctx);
    }

    pub(super) fn resume_producers(&mut self, waiting: Vec<PendingJoin>, ctx: &mut ShardContext<'_>) {
        for joining in waiting.into_iter().filter(|joining| !joining.is_abandoned()) {
            joining.resume(self, ctx);
        }
        self.promote(ctx);
    }
}
