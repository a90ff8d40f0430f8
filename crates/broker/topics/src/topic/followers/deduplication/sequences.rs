//! Which messages of each producer are stored: the decision whether one is a duplicate, and nothing else of the topic.
//!
//! A producer's sequence ids only grow, and what it sends is stored in order or not at all. So the highest id that is stored
//! tells of all before it. What is on its way may still fail: about that nothing can be said yet.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use pulsar_proto::message_metadata::MetadataPeek;

/// Names are kept for as long as producers may come back.
pub(super) const MAX_NAME_BYTES: usize = 1024;

/// A snapshot lies in a node of the metadata store, too, and ZooKeeper takes up to 1 MiB.
const MAX_SNAPSHOT_BYTES: usize = 768 << 10;

/// What a producer takes there besides its name, at most.
const SNAPSHOT_OVERHEAD_BYTES: usize = 24;

/// What an entry says of the messages in it. The same is read when it comes and when it is read again after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Numbered<'a> {
    pub producer: &'a str,
    /// Sequence ids of its first and its last message.
    pub first: i64,
    pub last: i64,
    /// A chunk with others behind it: its message is stored when they are.
    pub is_continued: bool,
}

impl<'a> Numbered<'a> {
    /// `None` for markers, by which servers speak to each other.
    pub(super) fn of(metadata: &MetadataPeek<'a>) -> Option<Self> {
        if metadata.marker_type.is_some() {
            return None;
        }
        let first = metadata.sequence_id as i64;
        // Clients of the C++ family name only a batch's first id; the others follow it at least one by one.
        let counted = first.saturating_add(i64::from(metadata.messages()) - 1);
        let last = metadata.highest_sequence_id.map_or(counted, |highest| first.max(highest as i64));
        let is_continued = match (metadata.chunk_id, metadata.num_chunks_from_msg) {
            (Some(index), Some(count)) => index < count - 1,
            _ => false,
        };
        Some(Self { producer: metadata.producer_name, first, last, is_continued })
    }
}

/// What is to be done with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It is to be stored, and its outcome to be told.
    New,
    /// The same, but for its messages up to this sequence id: they are stored.
    NewBehind(i64),
    /// All of it is stored.
    Duplicate,
    /// It was handed over before, with an outcome that is not known yet.
    Undecided,
}

/// Invariant: `in_flight` holds what was judged new and has no outcome, in the order of its tokens.
#[derive(Debug, Default)]
pub(super) struct Sequences {
    /// By name, which strangers choose.
    producers: HashMap<Arc<str>, Known>,
    in_flight: VecDeque<InFlight>,
}

#[derive(Debug)]
struct Known {
    name: Arc<str>,
    /// The highest sequence id that is stored.
    stored: Option<i64>,
    /// Of those in flight.
    sent: i64,
    in_flight: usize,
    /// When it sent something or left, by the monotonic clock.
    used_ms: u64,
}

#[derive(Debug)]
struct InFlight {
    token: u64,
    producer: Arc<str>,
    last: i64,
}

impl Sequences {
    /// As a snapshot says.
    pub(super) fn restore(snapshot: impl IntoIterator<Item = (String, i64)>, now_ms: u64) -> Self {
        let known = |(name, id): (String, i64)| {
            let name: Arc<str> = name.into();
            (name.clone(), Known::new(name, Some(id), now_ms))
        };
        Self { producers: snapshot.into_iter().map(known).collect(), in_flight: VecDeque::new() }
    }

    /// An entry that was stored after the snapshot. In the order of the log, and before anything is judged.
    pub(super) fn replay(&mut self, message: &Numbered<'_>, now_ms: u64) {
        // Nobody comes back by such a name.
        if message.producer.len() > MAX_NAME_BYTES {
            return;
        }
        let known = self.known(message.producer);
        known.used_ms = now_ms;
        if !message.is_continued {
            // Not the higher of both: one that was forgotten may have begun anew.
            known.stored = Some(message.last);
        }
    }

    /// Decides about a message. One that is new gets the token, greater than all before.
    pub(super) fn judge(&mut self, message: &Numbered<'_>, token: u64, now_ms: u64) -> Verdict {
        let known = self.known(message.producer);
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
        stored.map_or(Verdict::New, Verdict::NewBehind)
    }

    /// Something is on its way to the log, asked or not.
    pub(super) fn sent(&mut self, producer: &str, last: i64, token: u64) {
        let known = self.known(producer);
        known.sent = if known.in_flight > 0 { known.sent.max(last) } else { last };
        known.in_flight += 1;
        let producer = known.name.clone();
        self.in_flight.push_back(InFlight { token, producer, last });
    }

    /// The message is durable. Answers with its producer if it was the last of that one in flight.
    pub(super) fn stored(&mut self, token: u64) -> Option<Arc<str>> {
        self.ended(token, |known, last| known.stored = known.stored.max(Some(last)))
    }

    /// The message is not stored, and what its producer sent behind it is not, either. It may come again.
    pub(super) fn failed(&mut self, token: u64) {
        self.ended(token, |_, _| {});
    }

    fn ended(&mut self, token: u64, note: impl FnOnce(&mut Known, i64)) -> Option<Arc<str>> {
        // Parts of a message and markers have an outcome, too, that nobody waits for.
        let message = self.in_flight.pop_front_if(|message| message.token == token)?;
        let known = self.known(&message.producer);
        note(known, message.last);
        known.in_flight -= 1;
        (known.in_flight == 0).then_some(message.producer)
    }

    /// The highest sequence id of the producer; -1 if there is none.
    pub(super) fn last(&self, producer: &str) -> i64 {
        match self.producers.get(producer) {
            Some(known) if known.in_flight > 0 => known.sent,
            Some(Known { stored: Some(stored), .. }) => *stored,
            _ => -1,
        }
    }

    /// Whether something of the producer has no outcome yet.
    pub(super) fn is_in_flight(&self, producer: &str) -> bool {
        self.producers.get(producer).is_some_and(|known| known.in_flight > 0)
    }

    /// The producer has left: from now on it is unused.
    pub(super) fn left(&mut self, producer: &str, now_ms: u64) {
        if let Some(known) = self.producers.get_mut(producer) {
            known.used_ms = now_ms;
        }
    }

    /// Forgets producers that have been unused for longer than `timeout_ms`. Answers whether there were any.
    pub(super) fn forget_unused(&mut self, now_ms: u64, timeout_ms: u64, is_connected: impl Fn(&str) -> bool) -> bool {
        let before = self.producers.len();
        self.producers.retain(|name, known| {
            known.in_flight > 0 || now_ms.saturating_sub(known.used_ms) <= timeout_ms || is_connected(name)
        });
        self.producers.len() < before
    }

    /// The highest stored id of each producer. If there are more than `max`, or more than fit, those unused for longest are
    /// forgotten, here, too: what holds after a restart holds before it.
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
        // What is in flight lies behind the snapshot, and is read again: it may be left out.
        let mut left = MAX_SNAPSHOT_BYTES;
        let fits = |(name, _): &(&Arc<str>, &Known)| {
            let has_room = left >= size(name);
            left = left.saturating_sub(size(name));
            has_room
        };
        let stored = |(name, known): (&Arc<str>, &Known)| Some((name.to_string(), known.stored?));
        self.producers.iter().filter(fits).filter_map(stored).collect()
    }

    fn known(&mut self, producer: &str) -> &mut Known {
        if !self.producers.contains_key(producer) {
            let name: Arc<str> = producer.into();
            self.producers.insert(name.clone(), Known::new(name, None, 0));
        }
        self.producers.get_mut(producer).expect("it is there or was just put there")
    }
}

impl Known {
    fn new(name: Arc<str>, stored: Option<i64>, used_ms: u64) -> Self {
        Self { name, stored, sent: 0, in_flight: 0, used_ms }
    }
}
