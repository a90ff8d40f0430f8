//! Tracks the stored sequence ids of each producer and decides whether a message is a duplicate. It knows nothing else
//! about the topic. A *token* identifies a publish until its outcome is known, and a *snapshot* is the stored copy of
//! each producer's ids.
//!
//! An entry after the producer's last id is new, as in Pulsar. Pulsar drops every other entry, whereas here it loses
//! only the messages that are stored. A message in flight may still fail, so a resend of it cannot be decided yet.

use std::collections::VecDeque;
use std::sync::Arc;

use runtime::HashMap;

use super::numbering::SequenceIds;
use super::snapshot::{self, RESERVED_PREFIX};
use super::stored_ids::StoredIds;

/// Maximum length of a producer name. It is limited because names are kept for as long as their producers may
/// reconnect.
pub(super) const MAX_NAME_BYTES: usize = 1024;

/// Maximum size of a snapshot. It is also stored in a metadata node, and ZooKeeper accepts up to 1 MiB.
const MAX_SNAPSHOT_BYTES: usize = 768 << 10;

/// Maximum size of what a snapshot has in addition to the last ids.
const MAX_DETAIL_BYTES: usize = 128 << 10;

/// The maximum bytes per producer in a snapshot, in addition to its name.
const SNAPSHOT_OVERHEAD_BYTES: usize = 24;

/// How long a producer is expected to return after it has lost its connection. The client tries at least once a minute,
/// whatever its send timeout is.
const RETURN_TIME_MS: u64 = 70_000;

/// How long a silent producer is expected to resend once it has returned.
const RESEND_TIME_MS: u64 = 10_000;

/// The deduplication decision for an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Store the entry and report its outcome.
    New,
    /// Like `New`, but some of its messages are already stored.
    PartlyNew,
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
    stored: Option<StoredIds>,
    /// The highest sequence id in flight.
    sent: i64,
    /// The number of the producer's entries in flight.
    in_flight: usize,
    /// When the producer last published or disconnected, in monotonic milliseconds.
    used_ms: u64,
    /// Receipts may have been lost, and the producer has sent nothing new since.
    may_resend: bool,
    /// The producer has sent nothing since it connected.
    has_just_connected: bool,
}

/// An entry whose outcome is not known yet.
#[derive(Debug)]
struct InFlight {
    token: u64,
    producer: Arc<str>,
    ids: SequenceIds<'static>,
}

impl Sequences {
    /// Restores the state from a snapshot.
    pub(super) fn restore(properties: impl IntoIterator<Item = (String, i64)>, now_ms: u64) -> Self {
        let known = |(name, ids): (String, StoredIds)| {
            let name: Arc<str> = name.into();
            (name.clone(), ProducerSequence::new(name, Some(ids), now_ms))
        };
        Self { producers: snapshot::producers(properties).into_iter().map(known).collect(), in_flight: VecDeque::new() }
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
        StoredIds::replay(&mut known.stored, message);
    }

    /// Applies an entry that another broker's snapshot covers. The last id stays at most `told`, the one in that
    /// snapshot, because a producer may be continuing after it.
    pub(super) fn correct(&mut self, message: &SequenceIds<'_>, told: i64) {
        let stored = &mut self.producer_state(message.producer).stored;
        StoredIds::replay(stored, message);
        if let Some(ids) = stored {
            ids.last = ids.last.min(told);
            ids.published_ms = None;
            ids.stored_ms = None;
        }
    }

    /// Decides whether a message is a duplicate. A new message is tracked under `token`, which must exceed all earlier
    /// tokens.
    pub(super) fn classify(&mut self, message: SequenceIds<'_>, token: u64, now_ms: u64) -> Verdict {
        let known = self.producer_state(message.producer);
        known.used_ms = now_ms;
        if std::mem::take(&mut known.has_just_connected)
            && let Some(stored) = &mut known.stored
        {
            stored.begin_with(&message);
        }
        if known.stored.as_ref().is_some_and(|stored| stored.are_reused_by(&message)) {
            if known.in_flight > 0 {
                return Verdict::Undecided;
            }
            known.stored = None;
        }
        let verdict = if Some(message.first) > known.last() { Verdict::New } else { self.classify_late(&message) };
        if matches!(verdict, Verdict::New | Verdict::PartlyNew) && !message.is_continued {
            self.sent(message, token);
        }
        verdict
    }

    /// Decides about an entry that is not after its producer's last id.
    #[cold]
    fn classify_late(&self, message: &SequenceIds<'_>) -> Verdict {
        let stored = self.stored_ids(message.producer).filter(|stored| message.first <= stored.last);
        if stored.is_some_and(|stored| message.messages().all(|run| stored.contains_all(run))) {
            Verdict::Duplicate
        } else if self.in_flight.iter().any(|one| *one.producer == *message.producer && one.ids.overlaps(message)) {
            Verdict::Undecided
        } else if stored.is_some_and(|stored| message.messages().any(|run| stored.contains_any(run))) {
            Verdict::PartlyNew
        } else {
            Verdict::New
        }
    }

    pub(super) fn stored_ids(&self, producer: &str) -> Option<&StoredIds> {
        self.producers.get(producer)?.stored.as_ref()
    }

    /// Records a message as in flight, whether or not it went through [`Self::classify`].
    pub(super) fn sent(&mut self, message: SequenceIds<'_>, token: u64) {
        let (known, last) = (self.producer_state(message.producer), message.last);
        known.sent = if known.in_flight > 0 { known.sent.max(last) } else { last };
        known.in_flight += 1;
        known.may_resend = false;
        let producer = known.name.clone();
        self.in_flight.push_back(InFlight { token, producer, ids: message.with_producer("") });
    }

    /// Records that the message is durable. Returns its producer if that has no more messages in flight.
    pub(super) fn stored(&mut self, token: u64) -> Option<Arc<str>> {
        self.ended(token, StoredIds::add)
    }

    /// Records that the message was not stored, and neither were its producer's later ones. It may be resent.
    pub(super) fn failed(&mut self, token: u64) {
        self.ended(token, |_, _| {});
    }

    fn ended(&mut self, token: u64, note: impl FnOnce(&mut Option<StoredIds>, &SequenceIds<'_>)) -> Option<Arc<str>> {
        // Earlier chunks and markers also report an outcome, but are not tracked.
        let message = self.in_flight.pop_front_if(|message| message.token == token)?;
        let known = self.producer_state(&message.producer);
        note(&mut known.stored, &message.ids);
        known.in_flight -= 1;
        (known.in_flight == 0).then_some(message.producer)
    }

    /// The sequence id after which the producer continues; -1 if there is none.
    pub(super) fn last(&self, producer: &str) -> i64 {
        self.producers.get(producer).and_then(ProducerSequence::last).unwrap_or(-1)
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
        let Some(known) = self.producers.get_mut(producer) else { return };
        known.has_just_connected = true;
        known.may_resend &= now_ms < known.used_ms + RETURN_TIME_MS;
        if known.may_resend {
            known.used_ms = now_ms;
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

    /// Returns the stored ids of each producer. If there are more than `max` producers or more than fit, the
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
            is_within_limit && !name.starts_with(RESERVED_PREFIX)
        };
        let stored =
            |(name, known): (&Arc<str>, &ProducerSequence)| Some((name.to_string(), known.stored.as_ref()?.last));
        let mut properties = self.producers.iter().filter(fits).filter_map(stored).collect();
        self.add_details(&mut properties);
        properties
    }

    /// Adds what the last ids do not say, for the most recently used producers first. Once half of the space is used,
    /// producers lose the gaps below their last id, which Pulsar never knows, and then the ids above it.
    fn add_details(&mut self, properties: &mut Vec<(String, i64)>) {
        let all = self.producers.values_mut().filter_map(|one| Some((one.used_ms, &one.name, one.stored.as_mut()?)));
        let mut by_age: Vec<_> =
            all.filter(|(_, _, ids)| ids.details().is_some() || ids.published_ms.is_some()).collect();
        by_age.sort_unstable_by_key(|(used_ms, name, _)| (*used_ms, *name));
        let mut left = MAX_DETAIL_BYTES;
        for (_, name, ids) in by_age.into_iter().rev() {
            if left < MAX_DETAIL_BYTES / 2 {
                ids.raise_floor(ids.last);
            }
            let details = snapshot::details(name, ids);
            let bytes: usize = details.iter().map(|(text, _)| text.len() + SNAPSHOT_OVERHEAD_BYTES).sum();
            if bytes <= left {
                left -= bytes;
                properties.extend(details);
            } else {
                *ids = StoredIds::up_to(ids.last);
            }
        }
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
    fn new(name: Arc<str>, stored: Option<StoredIds>, used_ms: u64) -> Self {
        Self { name, stored, sent: 0, in_flight: 0, used_ms, may_resend: false, has_just_connected: false }
    }

    fn last(&self) -> Option<i64> {
        self.stored.as_ref().map(|ids| ids.last).max((self.in_flight > 0).then_some(self.sent))
    }
}
