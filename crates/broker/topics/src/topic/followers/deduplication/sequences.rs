//! Tracks the stored sequence ids of each producer and decides whether a message is a duplicate. It knows nothing else
//! about the topic. A *token* identifies a publish until its outcome is known, and a *snapshot* is the stored copy of
//! each producer's highest id.
//!
//! A producer's sequence ids only increase, and its messages are stored in order or not at all, so the highest stored
//! id covers all earlier ones. A message in flight may still fail, so a resend of it cannot be decided yet.

use std::collections::VecDeque;
use std::sync::Arc;

use pulsar_proto::message_metadata::MetadataPeek;
use runtime::HashMap;

/// Maximum length of a producer name. It is limited because names are kept for as long as their producers may
/// reconnect.
pub(super) const MAX_NAME_BYTES: usize = 1024;

/// Maximum size of a snapshot. It is also stored in a metadata node, and ZooKeeper accepts up to 1 MiB.
const MAX_SNAPSHOT_BYTES: usize = 768 << 10;

/// The maximum bytes per producer in a snapshot, in addition to its name.
const SNAPSHOT_OVERHEAD_BYTES: usize = 24;

/// How long a producer is expected to return after it has lost its connection. The client tries at least once a minute,
/// whatever its send timeout is.
const RETURN_TIME_MS: u64 = 70_000;

/// How long a silent producer is expected to resend once it has returned.
const RESEND_TIME_MS: u64 = 10_000;

/// The producer and sequence ids of an entry. They are read the same way on publish and on replay after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SequenceIds<'a> {
    pub producer: &'a str,
    /// The sequence ids of the entry's first and last message.
    pub first: i64,
    pub last: i64,
    /// The entry is a chunk other than the last. Its message counts as stored only with the last chunk.
    pub is_continued: bool,
}

impl<'a> SequenceIds<'a> {
    /// Returns `None` for markers, which are internal to brokers.
    pub(super) fn of(metadata: &MetadataPeek<'a>) -> Option<Self> {
        if metadata.marker_type.is_some() {
            return None;
        }
        let first = metadata.sequence_id as i64;
        // C++-based clients send only a batch's first id; each following message has an id at least one higher.
        let counted = first.saturating_add(i64::from(metadata.messages()) - 1);
        let last = metadata.highest_sequence_id.map_or(counted, |highest| first.max(highest as i64));
        let is_continued = match (metadata.chunk_id, metadata.num_chunks_from_msg) {
            (Some(index), Some(count)) => index < count - 1,
            _ => false,
        };
        Some(Self { producer: metadata.producer_name, first, last, is_continued })
    }
}

/// The deduplication decision for an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Store the entry and report its outcome.
    New,
    /// Like `New`, but the messages up to and including this sequence id are already stored.
    NewAfter(i64),
    /// All of the entry's messages are already stored.
    Duplicate,
    /// An earlier copy is in flight, and its outcome is not known yet.
    Undecided,
}

/// The sequence ids of all producers of a topic.
///
/// Invariant: `in_flight` holds the entries that were judged new and have no outcome yet, in token order.
#[derive(Debug, Default)]
pub(super) struct Sequences {
    /// Keyed by producer name, which untrusted clients choose, hence the default DoS-resistant hasher.
    producers: HashMap<Arc<str>, ProducerSequence>,
    in_flight: VecDeque<InFlight>,
}

/// The sequence ids of one producer.
#[derive(Debug)]
struct ProducerSequence {
    name: Arc<str>,
    /// The highest sequence id that is stored.
    stored: Option<i64>,
    /// The highest sequence id in flight.
    sent: i64,
    /// The number of the producer's entries in flight.
    in_flight: usize,
    /// When the producer last published or disconnected, in monotonic milliseconds.
    used_ms: u64,
    /// Receipts may have been lost, and the producer has sent nothing new since.
    may_resend: bool,
}

/// An entry whose outcome is not known yet, with the sequence id of its last message.
#[derive(Debug)]
struct InFlight {
    token: u64,
    producer: Arc<str>,
    last: i64,
}

impl Sequences {
    /// Restores the state from a snapshot.
    pub(super) fn restore(snapshot: impl IntoIterator<Item = (String, i64)>, now_ms: u64) -> Self {
        let known = |(name, id): (String, i64)| {
            let name: Arc<str> = name.into();
            (name.clone(), ProducerSequence::new(name, Some(id), now_ms))
        };
        Self { producers: snapshot.into_iter().map(known).collect(), in_flight: VecDeque::new() }
    }

    /// Applies an entry that was stored after the snapshot. Call this in log order, before any [`Self::classify`].
    pub(super) fn replay(&mut self, message: &SequenceIds<'_>, now_ms: u64) {
        // No producer can connect with such a name.
        if message.producer.len() > MAX_NAME_BYTES {
            return;
        }
        let known = self.producer_state(message.producer);
        known.used_ms = now_ms;
        known.may_resend = true;
        if !message.is_continued {
            // Do not take the maximum: a producer that was forgotten may have restarted its sequence.
            known.stored = Some(message.last);
        }
    }

    /// Decides whether a message is a duplicate. A new message is tracked under `token`, which must exceed all earlier
    /// tokens.
    pub(super) fn classify(&mut self, message: &SequenceIds<'_>, token: u64, now_ms: u64) -> Verdict {
        let known = self.producer_state(message.producer);
        known.used_ms = now_ms;
        if known.stored.is_some_and(|stored| message.last <= stored) {
            return Verdict::Duplicate;
        }
        if known.in_flight > 0 && message.first <= known.sent {
            return Verdict::Undecided;
        }
        let stored = known.stored.filter(|stored| message.first <= *stored);
        if !message.is_continued {
            self.sent(message.producer, message.last, token);
        }
        stored.map_or(Verdict::New, Verdict::NewAfter)
    }

    /// Records a message as in flight, whether or not it went through [`Self::classify`].
    pub(super) fn sent(&mut self, producer: &str, last: i64, token: u64) {
        let known = self.producer_state(producer);
        known.sent = if known.in_flight > 0 { known.sent.max(last) } else { last };
        known.in_flight += 1;
        known.may_resend = false;
        let producer = known.name.clone();
        self.in_flight.push_back(InFlight { token, producer, last });
    }

    /// Records that the message is durable. Returns its producer if that has no more messages in flight.
    pub(super) fn stored(&mut self, token: u64) -> Option<Arc<str>> {
        self.ended(token, |known, last| known.stored = known.stored.max(Some(last)))
    }

    /// Records that the message was not stored, and neither were its producer's later ones. It may be resent.
    pub(super) fn failed(&mut self, token: u64) {
        self.ended(token, |_, _| {});
    }

    fn ended(&mut self, token: u64, note: impl FnOnce(&mut ProducerSequence, i64)) -> Option<Arc<str>> {
        // Earlier chunks and markers also report an outcome, but are not tracked.
        let message = self.in_flight.pop_front_if(|message| message.token == token)?;
        let known = self.producer_state(&message.producer);
        note(known, message.last);
        known.in_flight -= 1;
        (known.in_flight == 0).then_some(message.producer)
    }

    /// The highest sequence id of the producer; -1 if there is none.
    pub(super) fn last(&self, producer: &str) -> i64 {
        match self.producers.get(producer) {
            Some(known) if known.in_flight > 0 => known.sent,
            Some(ProducerSequence { stored: Some(stored), .. }) => *stored,
            _ => -1,
        }
    }

    pub(super) fn awaits_resends(&self, now_ms: u64, is_connected: impl Fn(&str) -> bool) -> bool {
        let patience_ms = |name: &str| if is_connected(name) { RESEND_TIME_MS } else { RETURN_TIME_MS };
        self.producers.values().any(|known| known.may_resend && now_ms < known.used_ms + patience_ms(&known.name))
    }

    pub(super) fn set_may_resend(&mut self, producer: &str, may_resend: bool) {
        if let Some(known) = self.producers.get_mut(producer) {
            known.may_resend = may_resend;
        }
    }

    /// Starts the time in which a producer resends, if it is still expected.
    pub(super) fn producer_connected(&mut self, producer: &str, now_ms: u64) {
        match self.producers.get_mut(producer).filter(|known| known.may_resend) {
            Some(known) if now_ms < known.used_ms + RETURN_TIME_MS => known.used_ms = now_ms,
            Some(known) => known.may_resend = false,
            None => {}
        }
    }

    /// Whether the producer has messages without an outcome.
    pub(super) fn is_in_flight(&self, producer: &str) -> bool {
        self.producers.get(producer).is_some_and(|known| known.in_flight > 0)
    }

    /// Records that the producer has disconnected, which starts its inactivity timeout.
    pub(super) fn producer_disconnected(&mut self, producer: &str, now_ms: u64) {
        if let Some(known) = self.producers.get_mut(producer) {
            known.used_ms = now_ms;
        }
    }

    /// Forgets the producers that have been inactive for longer than `timeout_ms`. Returns whether there were any.
    pub(super) fn forget_unused(&mut self, now_ms: u64, timeout_ms: u64, is_connected: impl Fn(&str) -> bool) -> bool {
        let before = self.producers.len();
        self.producers.retain(|name, known| {
            known.in_flight > 0 || now_ms.saturating_sub(known.used_ms) <= timeout_ms || is_connected(name)
        });
        self.producers.len() < before
    }

    /// Returns the highest stored id of each producer. If there are more than `max` producers or more than fit, the
    /// least recently used are dropped. They are dropped from memory too, so that behaviour is the same before and
    /// after a restart.
    pub(super) fn snapshot(&mut self, max: usize) -> Vec<(String, i64)> {
        let size = |name: &str| name.len() + SNAPSHOT_OVERHEAD_BYTES;
        let mut bytes: usize = self.producers.keys().map(|name| size(name)).sum();
        if self.producers.len() > max || bytes > MAX_SNAPSHOT_BYTES {
            let idle = self.producers.iter().filter(|(_, known)| known.in_flight == 0);
            let mut by_age: Vec<(u64, Arc<str>)> = idle.map(|(name, known)| (known.used_ms, name.clone())).collect();
            by_age.sort_unstable();
            for (_, name) in by_age {
                if self.producers.len() <= max && bytes <= MAX_SNAPSHOT_BYTES {
                    break;
                }
                self.producers.remove(&name);
                bytes -= size(&name);
            }
        }
        // Producers with messages in flight may be omitted: those messages come after the snapshot and are replayed.
        let mut left = MAX_SNAPSHOT_BYTES;
        let fits = |(name, _): &(&Arc<str>, &ProducerSequence)| {
            let is_within_limit = left >= size(name);
            left = left.saturating_sub(size(name));
            is_within_limit
        };
        let stored = |(name, known): (&Arc<str>, &ProducerSequence)| Some((name.to_string(), known.stored?));
        self.producers.iter().filter(fits).filter_map(stored).collect()
    }

    fn producer_state(&mut self, producer: &str) -> &mut ProducerSequence {
        if !self.producers.contains_key(producer) {
            let name: Arc<str> = producer.into();
            self.producers.insert(name.clone(), ProducerSequence::new(name, None, 0));
        }
        self.producers.get_mut(producer).expect("the producer was inserted above if it was missing")
    }
}

impl ProducerSequence {
    fn new(name: Arc<str>, stored: Option<i64>, used_ms: u64) -> Self {
        Self { name, stored, sent: 0, in_flight: 0, used_ms, may_resend: false }
    }
}
