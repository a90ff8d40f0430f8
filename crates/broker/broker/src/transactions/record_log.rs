//! The log of a transaction coordinator: a system topic whose entries are bare records, as in Pulsar.

use std::sync::Arc;

use broker_types::BrokerError;
use bytes::Bytes;
use managed_ledger::Position;
use pulsar_proto::TopicName;
use topics::{
    Ack, AckId, AckIds, AckRequest, ConsumerHandle, EntryChoice, InitialPosition, NewConsumer, Outbox, ProducerHandle,
    Publish, SubscriptionRequest, SubscriptionType, TopicRequest, Unacked,
};

use crate::attaching::{attach_consumer, attach_writer, new_consumer};
use crate::catalog::Creation;
use crate::own_outbox::{OwnOutbox, Receipt};
use crate::publishing::shared_producer;
use crate::routing::TopicRouter;

/// A log with a single writer, which reads it back when it starts. The cursor tracks which records are still needed.
pub(super) struct RecordLog {
    producer: ProducerHandle,
    consumer: ConsumerHandle,
    outbox: OwnOutbox,
    /// Number of records sent so far, which provides their sequence ids.
    written: u64,
    /// Number of records that are durable.
    confirmed: u64,
    /// Records that are written together with the next record that a request waits for.
    held_back: Vec<Vec<u8>>,
    /// The Unix time, in milliseconds, at which the held-back records are written at the latest.
    flush_ms: Option<u64>,
}

/// An opened log with the contents that recovery needs.
pub(super) struct OpenedLog {
    pub(super) log: RecordLog,
    /// The entries that are still needed, oldest first.
    pub(super) needed: Vec<Unacked>,
    /// The log's last entry, even if it is no longer needed.
    pub(super) last: Option<Bytes>,
}

impl RecordLog {
    /// Opens the log and reads it. From here on there is no other writer.
    pub(super) async fn open(
        router: &TopicRouter,
        outbox: Arc<Outbox>,
        topic: &TopicName,
        cursor: &str,
    ) -> Result<OpenedLog, BrokerError> {
        // Create the cursor first: without one, no entry is retained.
        let reader = NewConsumer {
            sub_type: SubscriptionType::Exclusive,
            name: "transactions".to_owned(),
            initial_position: InitialPosition::Earliest,
            ..new_consumer(topic.clone(), cursor, &outbox)
        };
        let consumer = attach_consumer(router, reader, Creation::Always).await?;
        let writer = shared_producer(topic.clone(), Arc::clone(&outbox));
        let (producer, _) = attach_writer(router, writer, Creation::Never).await?;
        let log = RecordLog {
            producer,
            consumer,
            outbox: OwnOutbox::new(outbox),
            written: 0,
            confirmed: 0,
            held_back: Vec::new(),
            flush_ms: None,
        };
        let mut needed: Vec<Unacked> = Vec::new();
        loop {
            let from = needed.last().map_or(Position::EARLIEST, |last| last.entry.position.next_entry());
            let ask = |reply| TopicRequest::Subscription {
                name: cursor.to_owned(),
                incarnation: None,
                request: SubscriptionRequest::Unacked { from, reply },
            };
            let next = router.ask_topic(topic, Creation::Never, ask).await?;
            if next.is_empty() {
                break;
            }
            needed.extend(next);
        }
        let ask = |reply| TopicRequest::Entry { which: EntryChoice::NthFromEnd(1), reply };
        let last = router.ask_topic(topic, Creation::Never, ask).await?;
        Ok(OpenedLog { log, needed, last: last.map(|entry| entry.payload()) })
    }

    /// Appends a record. [`Self::next`] reports the completions in the order of the writes.
    pub(super) fn write(&mut self, record: Vec<u8>) {
        self.flush();
        self.send(record);
    }

    /// Holds a record back until the next [`Self::write`] or [`Self::flush`]. The flush is due at the Unix time
    /// `due_ms`.
    pub(super) fn write_later(&mut self, record: Vec<u8>, due_ms: u64) {
        self.held_back.push(record);
        self.flush_ms.get_or_insert(due_ms);
    }

    /// Returns the Unix time at which a flush is due.
    pub(super) fn flush_ms(&self) -> Option<u64> {
        self.flush_ms
    }

    pub(super) fn flush(&mut self) {
        self.flush_ms = None;
        for record in std::mem::take(&mut self.held_back) {
            self.send(record);
        }
    }

    fn send(&mut self, record: Vec<u8>) {
        self.written += 1;
        self.producer.send(Publish::single(self.written, record.into()));
    }

    /// Waits until the next record is durable and returns its position. Cancel-safe.
    ///
    /// # Errors
    /// The log accepts no more writes, or the outcome of a write is unknown.
    pub(super) async fn next(&mut self) -> Result<Position, BrokerError> {
        let Receipt { sequence_id, position } = self.outbox.receipt().await?;
        self.confirmed += 1;
        // The coordinator takes each receipt for that of its oldest unconfirmed record.
        assert_eq!(sequence_id, self.confirmed, "the records of a transaction log are confirmed out of order");
        Ok(position)
    }

    /// Acknowledges records that are no longer needed, so that they can be deleted.
    pub(super) fn forget(&self, records: impl IntoIterator<Item = Position>) {
        let ids = records.into_iter().map(|position| AckId { position, ack_set: None }).collect();
        self.consumer.ack(AckRequest { ack: Ack::Individual(AckIds::Many(ids)), request_id: None });
    }
}
