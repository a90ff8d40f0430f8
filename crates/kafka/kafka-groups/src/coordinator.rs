//! The groups of one partition of the offsets topic, and the rule that replies wait for the log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::api::{Answer, Call, Commit, Config, GroupError, Now, Offset, Partition, Reply, Request, Resolved, TopicId};
use crate::committed::StoredOffset;
use crate::format::{MAX_STRING_BYTES, Record};
use crate::group::Group;
use crate::step::{Output, Step, Stop};

/// The number of transaction outcomes that are remembered to recognize offsets that arrive after their transaction.
const REMEMBERED_OUTCOMES: usize = 4096;

/// The members of a coordinator's existing groups may always take one in this many bytes of the reserve.
const GUARANTEED_PART: usize = 32;

#[derive(Clone, Debug)]
pub enum Event {
    /// Every request gets exactly one [`Effect::Reply`] with its token.
    Request { token: u64, request: Request },
    /// All batches up to this one are durable.
    Durable { batch: u64 },
    /// [`Coordinator::next_tick`] has come.
    Tick,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Append an atomic batch. Batches are numbered from 1. If it fails, drop the coordinator and replay the log.
    Append {
        batch: u64,
        records: Vec<Record>,
    },
    Reply {
        token: u64,
        reply: Reply,
    },
}

/// Decides everything about the groups of one partition of the offsets topic.
///
/// A change takes effect in memory at once, and every reply, also one that only reads, is held until all batches before
/// it are durable. So no client ever learns of a state that a successor might not have.
pub struct Coordinator {
    config: Config,
    groups: BTreeMap<String, Box<Slot>>,
    timers: BTreeSet<(u64, String)>,
    /// `None` while there are no groups.
    next_expiry: Option<u64>,
    /// The groups that have staged offsets.
    staging: BTreeSet<String>,
    /// The producers of the last outcomes, oldest first, and the number of all outcomes.
    recent_outcomes: VecDeque<i64>,
    outcomes: u64,
    used_bytes: usize,
    room_bytes: usize,
    reserve_bytes: usize,
    /// The part of `used_bytes` that members take.
    active_bytes: usize,
    /// See [`Self::take_moved`].
    moved: BTreeMap<String, i64>,
    /// See [`Self::take_withheld`].
    has_withheld: bool,
    appended: u64,
    durable: u64,
    /// Replies with the batch that they wait for.
    held: VecDeque<(u64, u64, Reply)>,
}

/// A group with what the coordinator has recorded about it.
#[derive(Default)]
struct Slot {
    group: Group,
    /// Its entry in `timers`.
    wake_at: Option<u64>,
    /// Its shares of `used_bytes` and `active_bytes`.
    bytes: usize,
    active_bytes: usize,
}

impl Coordinator {
    /// Starts the sessions of the replayed groups. `records` are written first.
    pub(crate) fn start(
        config: Config,
        now: Now,
        groups: BTreeMap<String, Group>,
        records: Vec<Record>,
        out: &mut Vec<Effect>,
    ) -> Self {
        let mut this = Self {
            config,
            groups: BTreeMap::new(),
            timers: BTreeSet::new(),
            next_expiry: None,
            staging: BTreeSet::new(),
            recent_outcomes: VecDeque::new(),
            outcomes: 0,
            used_bytes: 0,
            room_bytes: usize::MAX,
            reserve_bytes: 0,
            active_bytes: 0,
            moved: BTreeMap::new(),
            has_withheld: false,
            appended: 0,
            durable: 0,
            held: VecDeque::new(),
        };
        let mut output = Output { records, ..Output::default() };
        for (id, group) in groups {
            this.groups.insert(id.clone(), Box::new(Slot { group, ..Slot::default() }));
            this.step(now, &id, &Resolved::default(), &mut output, |group, step| {
                group.start(step);
                step.moved_since_ms = Some(i64::MIN);
                group.expire(step);
            });
        }
        this.emit(output, out);
        this
    }

    pub fn on_event(&mut self, now: Now, event: Event, out: &mut Vec<Effect>) {
        let mut output = Output::default();
        match event {
            Event::Request { token, request } => match self.on_request(now, token, request, &mut output) {
                Ok(answer) => output.replies.push((token, Ok(answer))),
                Err(Stop::Refused(error)) => output.replies.push((token, Err(error))),
                Err(Stop::Resolve { names, regex }) => {
                    output.replies.push((token, Ok(Answer::Resolve { names, regex })));
                }
                Err(Stop::Parked) => {}
            },
            Event::Durable { batch } => {
                assert!(batch <= self.appended, "batch {batch} is durable, but was never appended");
                self.durable = self.durable.max(batch);
            }
            Event::Tick => self.on_tick(now, &mut output),
        }
        self.emit(output, out);
    }

    /// Returns when the coordinator wants [`Event::Tick`], in monotonic milliseconds.
    pub fn next_tick(&self) -> Option<u64> {
        self.timers.first().map(|(at, _)| *at).into_iter().chain(self.next_expiry).min()
    }

    /// Returns an estimate of the memory that the groups take.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    /// Sets by how much each of the following requests may raise [`Self::used_bytes`]. Without room, existing members
    /// still rebalance and existing offsets still move.
    pub fn set_room(&mut self, bytes: usize) {
        self.room_bytes = bytes;
    }

    /// Keeps the last bytes of the room from new groups, half of them from new offsets, and a quarter from new members. So
    /// abandoned groups, however many, leave room for the members of the existing ones, and those for their partitions.
    pub fn set_reserve(&mut self, bytes: usize) {
        self.reserve_bytes = bytes;
    }

    /// Returns all committed offsets with their groups, including those that are not durable yet.
    pub fn offsets(&self) -> impl Iterator<Item = (&str, Partition, Offset)> {
        self.groups.keys().flat_map(|id| self.offsets_of(id).map(move |(at, stored)| (id.as_str(), at, stored.offset)))
    }

    /// Returns the committed offsets of a group, ordered by topic.
    pub fn offsets_of(&self, id: &str) -> impl Iterator<Item = (Partition, StoredOffset)> {
        self.groups.get(id).into_iter().flat_map(|slot| slot.group.offsets.committed().iter())
    }

    pub fn offset_of(&self, id: &str, partition: &Partition) -> Option<StoredOffset> {
        self.groups.get(id)?.group.offsets.committed().get(partition)
    }

    /// Returns the topics that a group has committed offsets for, some of them more than once.
    pub fn topics_of(&self, id: &str) -> impl Iterator<Item = (&str, TopicId)> {
        self.groups.get(id).into_iter().flat_map(|slot| slot.group.offsets.committed().topics())
    }

    /// Like [`Self::topics_of`], for all groups.
    pub fn topics(&self) -> impl Iterator<Item = (&str, TopicId)> {
        self.groups.keys().flat_map(|id| self.topics_of(id))
    }

    pub fn has_members(&self, id: &str) -> bool {
        self.groups.get(id).is_some_and(|slot| slot.group.has_members())
    }

    pub fn has_moved(&self) -> bool {
        !self.moved.is_empty()
    }

    /// Returns the groups whose offsets have moved since the last call, each with the earliest time of those commits.
    ///
    /// The time is `i64::MIN` for all groups after a replay, and for those with members after each retention check.
    pub fn take_moved(&mut self) -> BTreeMap<String, i64> {
        std::mem::take(&mut self.moved)
    }

    /// Returns whether, since the last call, a member was not given new topics or partitions because of a limit. It is
    /// not told, because an error would also end its work on the others.
    pub fn take_withheld(&mut self) -> bool {
        std::mem::take(&mut self.has_withheld)
    }

    fn on_request(&mut self, now: Now, token: u64, request: Request, output: &mut Output) -> Result<Answer, Stop> {
        match request {
            Request::Group { group, call, resolved } => {
                // Old clients commit offsets without a group id, which Kafka still allows.
                let needs_id = matches!(
                    *call,
                    Call::Join(_) | Call::Sync(_) | Call::Heartbeat(_) | Call::Leave(_) | Call::ConsumerHeartbeat(_)
                );
                if (needs_id && group.is_empty()) || group.len() > MAX_STRING_BYTES {
                    return Err(GroupError::InvalidGroupId.into());
                }
                match &*call {
                    Call::Commit(Commit { staging: Some(staging), .. })
                        if self.has_ended(staging.producer_id, staging.outcomes) =>
                    {
                        return Err(GroupError::TransactionEnded.into());
                    }
                    Call::Fetch { .. } if self.config.confirms_reads => output.records.push(Record::probe()),
                    _ => {}
                }
                self.step(now, &group, &resolved, output, |group, step| group.on_call(token, *call, step))
            }
            Request::List => Ok(Answer::Groups(self.groups.iter().map(|(id, slot)| slot.group.listing(id)).collect())),
            Request::DeleteTopics(topics) => {
                let affected = self.groups.keys().filter(|id| self.topics_of(id).any(|(_, id)| topics.contains(&id)));
                for id in affected.cloned().collect::<Vec<_>>() {
                    self.step(now, &id, &Resolved::default(), output, |group, step| {
                        group.offsets.delete_topics(&topics, step);
                        group.expire(step);
                    });
                }
                Ok(Answer::Done)
            }
            Request::CountOutcomes => Ok(Answer::Outcomes(self.outcomes)),
            Request::EndTransaction { producer_id, is_committed } => {
                if self.recent_outcomes.len() == REMEMBERED_OUTCOMES {
                    self.recent_outcomes.pop_front();
                }
                self.recent_outcomes.push_back(producer_id);
                self.outcomes += 1;
                for id in self.staging.clone() {
                    self.step(now, &id, &Resolved::default(), output, |group, step| {
                        group.offsets.end_transaction(producer_id, is_committed, step);
                    });
                }
                // "Nothing is staged" is true only if no successor has taken the log and staged something.
                if output.records.is_empty() && self.config.confirms_reads {
                    output.records.push(Record::probe());
                }
                Ok(Answer::Done)
            }
        }
    }

    /// Returns whether an outcome for the producer may have arrived after the first `outcomes` ones.
    fn has_ended(&self, producer_id: i64, outcomes: u64) -> bool {
        let since = self.outcomes.checked_sub(outcomes).and_then(|since| usize::try_from(since).ok());
        let Some(since) = since.filter(|since| *since <= self.recent_outcomes.len()) else { return true };
        self.recent_outcomes.iter().rev().take(since).any(|ended| *ended == producer_id)
    }

    fn on_tick(&mut self, now: Now, output: &mut Output) {
        let due = self.timers.iter().take_while(|(at, _)| *at <= now.monotonic_ms);
        for timer in due.cloned().collect::<Vec<_>>() {
            self.timers.remove(&timer);
            if let Some(slot) = self.groups.get_mut(&timer.1) {
                slot.wake_at = None;
            }
            self.step(now, &timer.1, &Resolved::default(), output, Group::on_tick);
        }
        if self.next_expiry.take_if(|at| *at <= now.monotonic_ms).is_some() {
            for id in self.groups.keys().cloned().collect::<Vec<_>>() {
                self.step(now, &id, &Resolved::default(), output, |group, step| {
                    step.moved_since_ms = group.has_members().then_some(i64::MIN);
                    group.expire(step);
                });
            }
        }
    }

    /// Lets a group act, and updates what the coordinator records about it. A group that does not exist acts as an
    /// unused one, and is kept only if it is in use afterwards.
    fn step<T>(
        &mut self,
        now: Now,
        id: &str,
        resolved: &Resolved,
        output: &mut Output,
        act: impl FnOnce(&mut Group, &mut Step<'_>) -> T,
    ) -> T {
        let slot = match self.groups.get_mut(id) {
            Some(slot) => slot,
            None => self.groups.entry(id.to_owned()).or_default(),
        };
        let room_beyond = |reserve: usize| self.room_bytes.saturating_sub(reserve);
        let is_new = slot.group.offsets.is_empty() && !slot.group.has_members();
        // A replay or other coordinators may have used up the reserve too.
        let guaranteed = (self.reserve_bytes / GUARANTEED_PART).saturating_sub(self.active_bytes);
        let mut step = Step {
            now,
            config: &self.config,
            group: id,
            resolved,
            admitted_room_bytes: self.room_bytes.max(guaranteed),
            room_bytes: match is_new {
                true => room_beyond(self.reserve_bytes),
                false => room_beyond(self.reserve_bytes / 4).max(guaranteed),
            },
            offset_room_bytes: room_beyond(if is_new { self.reserve_bytes } else { self.reserve_bytes / 2 }),
            moved_since_ms: None,
            wake_at: slot.wake_at,
            output,
        };
        let result = act(&mut slot.group, &mut step);
        slot.group.release_memory();
        if let Some(since_ms) = step.moved_since_ms {
            self.moved.entry(id.to_owned()).and_modify(|known| *known = since_ms.min(*known)).or_insert(since_ms);
        }

        let is_unused = slot.group.is_unused();
        let wake_at = step.wake_at.filter(|_| !is_unused);
        if wake_at != slot.wake_at {
            if let Some(at) = std::mem::replace(&mut slot.wake_at, wake_at) {
                self.timers.remove(&(at, id.to_owned()));
            }
            self.timers.extend(wake_at.map(|at| (at, id.to_owned())));
        }
        let bytes = if is_unused { 0 } else { slot.group.bytes(id) };
        self.used_bytes = self.used_bytes - std::mem::replace(&mut slot.bytes, bytes) + bytes;
        let bytes = slot.group.active_bytes();
        self.active_bytes = self.active_bytes - std::mem::replace(&mut slot.active_bytes, bytes) + bytes;
        if !slot.group.offsets.has_staged() {
            self.staging.remove(id);
        } else if !self.staging.contains(id) {
            self.staging.insert(id.to_owned());
        }
        if is_unused {
            self.groups.remove(id);
            self.moved.remove(id);
        } else if self.next_expiry.is_none() {
            self.next_expiry = Some(now.monotonic_ms.saturating_add(self.config.retention_check_interval_ms.max(1)));
        }
        result
    }

    /// Appends the records, and sends the replies that wait for nothing more.
    ///
    /// The records of an event are one batch unless they exceed its size. A change of protocol never does. Offsets and
    /// the members of a KIP-848 group may, and their records are ordered so that any prefix is a valid state.
    fn emit(&mut self, output: Output, out: &mut Vec<Effect>) {
        self.has_withheld |= output.is_withholding;
        let mut rest = output.records.into_iter().peekable();
        while let Some(first) = rest.next() {
            let mut bytes = first.stored_bytes();
            let mut records = vec![first];
            while let Some(next) = rest.next_if(|next| bytes + next.stored_bytes() <= self.config.max_batch_bytes) {
                bytes += next.stored_bytes();
                records.push(next);
            }
            self.appended += 1;
            out.push(Effect::Append { batch: self.appended, records });
        }
        self.held.extend(output.replies.into_iter().map(|(token, reply)| (self.appended, token, reply)));
        while let Some((_, token, reply)) = self.held.pop_front_if(|(batch, ..)| *batch <= self.durable) {
            out.push(Effect::Reply { token, reply });
        }
    }
}
