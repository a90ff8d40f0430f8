//! What is stored already is not stored again, where the namespace wants that.
//!
//! [`sequences`] decides, [`publishing`] asks it, [`remainder`] takes batches apart that are stored in part. What it knows lies in the cursor `pulsar.dedup`, in the original's form: its
//! properties are the highest sequence id of each producer, and the entries behind its position are read again when the topic
//! opens ([`cursor`]). Until then no producer is let in.

mod cursor;
mod publishing;
mod remainder;
mod sequences;
#[cfg(test)]
mod tests;

use broker_types::BrokerError;
use bytes::Bytes;
use managed_ledger::{Entry, Position};
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;

use self::sequences::{Numbered, Sequences};
use super::{Along, SystemCursor};
use crate::backoff::Backoff;
use crate::topic::Turn;
use crate::topic::owners::Owner;
use crate::topic::rates::Window;
use crate::topic::subscriptions::Joining;

/// The original's name.
pub(in crate::topic) const CURSOR: &str = "pulsar.dedup";

/// Of a topic whose namespace wants it, or that has something left from when it did.
pub(in crate::topic) struct Deduplication {
    step: Step,
    sequences: Sequences,
    /// The last entry that `sequences` tells of.
    end: Position,
    /// Stored since the last snapshot.
    entries: u64,
    cursor: SystemCursor,
    /// Where the snapshot was taken that is being written.
    snapshot: Position,
    snapshot_taken_ms: u64,
    snapshot_window: Window,
    forgetting_window: Window,
    backoff: Backoff,
    /// Producers that want in before it is known what is stored of them.
    waiting: Vec<Joining>,
}

enum Step {
    /// The cursor is being created; meanwhile producers that were there before go on.
    Creating,
    /// Entries behind the snapshot are being read. There are no producers.
    Reading(Along),
    On,
    /// One of those did not work. It is tried again; producers that come before that hear why.
    Failed(BrokerError),
    /// It is not wanted any more, and the cursor goes.
    Removing,
}

impl Deduplication {
    /// Nothing is known but what comes after `end`.
    fn new(step: Step, end: Position, turn: &Turn<'_>) -> Self {
        let now_ms = turn.now.monotonic_ms;
        Self {
            step,
            sequences: Sequences::default(),
            end,
            entries: 0,
            cursor: SystemCursor::new(CURSOR, Owner::Deduplication),
            snapshot: end,
            snapshot_taken_ms: now_ms,
            snapshot_window: Window::new(now_ms),
            forgetting_window: Window::new(now_ms),
            backoff: Backoff::default(),
            waiting: Vec::new(),
        }
    }

    /// As in statistics.
    pub(in crate::topic) fn status(&self) -> &'static str {
        match self.step {
            Step::Creating | Step::Reading(_) => "Recovering",
            Step::On => "Enabled",
            Step::Failed(_) => "Failed",
            Step::Removing => "Removing",
        }
    }

    /// The highest sequence id of the producer; -1 if there is none.
    pub(in crate::topic) fn last_sequence_id(&self, producer: &str) -> i64 {
        self.sequences.last(producer)
    }

    pub(in crate::topic) fn producer_left(&mut self, producer: &str, now_ms: u64) {
        self.sequences.left(producer, now_ms);
    }

    pub(in crate::topic) fn lets_producers_in(&self) -> bool {
        matches!(self.step, Step::On | Step::Removing)
    }

    pub(in crate::topic) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    fn learn(&mut self, entries: &[Entry], now_ms: u64) {
        for entry in entries {
            look_at(entry.payload(), |message| self.sequences.replay(message, now_ms));
            self.end = entry.position;
            self.entries += 1;
        }
    }
}

/// `None`: the entry does not say what is in it, or came over REST, so that it can be no duplicate.
fn look_at<T>(payload: Bytes, what: impl FnOnce(&Numbered<'_>) -> T) -> Option<T> {
    let block = PayloadBlock::parse(payload).ok()?;
    let metadata = MetadataPeek::parse(block.metadata().ok()?).ok()?;
    Numbered::of(&metadata)
        .filter(|message| !message.producer.starts_with(broker_types::REST_PRODUCER))
        .as_ref()
        .map(what)
}
