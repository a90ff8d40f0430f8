//! What a group is given, and what it produces, while it handles one event.

use std::collections::BTreeSet;

use crate::api::{Answer, Config, GroupError, Now, Reply, Resolved, Topic};
use crate::format::{Key, Record};

/// Why a call has no answer of its own.
pub(crate) enum Stop {
    Refused(GroupError),
    /// The call has changed nothing, and must be repeated with these topics.
    Resolve {
        names: BTreeSet<String>,
        regex: Option<String>,
    },
    /// The group has taken the call's token, and answers it with [`Step::reply`], now or later.
    Parked,
}

pub(crate) type Outcome = Result<Answer, Stop>;

impl From<GroupError> for Stop {
    fn from(error: GroupError) -> Self {
        Stop::Refused(error)
    }
}

/// The records and replies of one event.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) records: Vec<Record>,
    pub(crate) replies: Vec<(u64, Reply)>,
    /// See [`crate::Coordinator::take_withheld`].
    pub(crate) is_withholding: bool,
}

pub(crate) struct Step<'a> {
    pub(crate) now: Now,
    pub(crate) config: &'a Config,
    pub(crate) group: &'a str,
    pub(crate) resolved: &'a Resolved,
    /// The bytes by which the group may grow for the members that it has, for a new member, and for its offsets.
    pub(crate) admitted_room_bytes: usize,
    pub(crate) room_bytes: usize,
    pub(crate) offset_room_bytes: usize,
    /// The earliest commit time of the offsets that have moved in this step.
    pub(crate) moved_since_ms: Option<i64>,
    /// When the group wants its next tick, at the latest.
    pub(crate) wake_at: Option<u64>,
    pub(crate) output: &'a mut Output,
}

impl Step<'_> {
    pub(crate) fn put(&mut self, key: &Key, value: &[u8]) {
        self.output.records.push(Record::new(key.encode(self.group), value, self.now.unix_ms));
    }

    pub(crate) fn delete(&mut self, key: &Key) {
        self.output.records.push(Record { key: key.encode(self.group), value: None });
    }

    pub(crate) fn reply(&mut self, token: u64, reply: Reply) {
        self.output.replies.push((token, reply));
    }

    /// Returns the time after `delay_ms`, and asks for a tick then.
    pub(crate) fn timer(&mut self, delay_ms: impl Into<u64>) -> u64 {
        let at = self.now.monotonic_ms.saturating_add(delay_ms.into());
        self.wake(at);
        at
    }

    /// Returns whether the time has come, and otherwise asks for a tick then.
    pub(crate) fn is_due(&mut self, at: u64) -> bool {
        let is_due = at <= self.now.monotonic_ms;
        if !is_due {
            self.wake(at);
        }
        is_due
    }

    pub(crate) fn wake(&mut self, at: u64) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns the existing topics of a subscription, ordered by id.
    pub(crate) fn topics(&self, names: &BTreeSet<String>, regex: Option<&String>) -> Result<Vec<Topic>, Stop> {
        let matched = self.resolved.regex.as_ref().filter(|(resolved, _)| Some(resolved) == regex);
        if regex.is_some() != matched.is_some() || !names.iter().all(|name| self.resolved.names.contains_key(name)) {
            return Err(Stop::Resolve { names: names.clone(), regex: regex.cloned() });
        }
        let named = names.iter().filter_map(|name| self.resolved.names[name].as_ref());
        let mut topics: Vec<Topic> = named.chain(matched.into_iter().flat_map(|(_, topics)| topics)).cloned().collect();
        topics.sort_by_key(|topic| topic.id);
        topics.dedup_by_key(|topic| topic.id);
        Ok(topics)
    }
}
