//! The dispatch rules of a [work queue](crate::work_queue): which entries may be repeats, who holds entries after a
//! move, and priorities.

use std::collections::BTreeSet;

use managed_ledger::Position;
use prost::Message as _;
use pulsar_proto::proto::MessageMetadata;
use pulsar_proto::{PayloadBlock, entry_metadata};

use super::consumer::Pending;
use super::priorities::Priorities;
use super::{Deliverable, Mode, ReadKind, ReadRequest, Subscription};
use crate::formats::wire;
use crate::mailbox::Reply;
use crate::options::SubscriptionFlag::{StrictPriorities, TwoPriorities};
use crate::work_queue::{DEFAULT_STRICT_PRIORITY, HIGH_PRIORITY, MAX_STRICT_PRIORITY, Notice, PRIORITY};

/// The state of a subscription that has had a [`Worker`](crate::work_queue::Worker).
pub(crate) struct WorkQueue {
    pub handover: Handover,
    /// When the wait for the workers ends, in monotonic milliseconds.
    pub deadline_ms: u64,
    /// Whether the cursor says that this owner delivers messages, which voids the handover that it has found there.
    pub is_recorded: bool,
    /// The purges that wait until it is known which entries are held.
    pub purges: Vec<Reply<()>>,
    max_priority: u8,
    rule: PriorityRule,
    /// The number of entries that [`PriorityRule::Two`] has chosen.
    fair_choices: u64,
    priorities: Priorities,
    /// The entries in the replay queue that come from `priorities`.
    chosen: BTreeSet<Position>,
    /// If set, only the chosen entries of this priority are sent.
    chosen_priority: Option<u8>,
    /// Whether the turn may pass on when a worker settles its entries, or when the awaited workers are back.
    pub(super) is_turn_open: bool,
}

/// How a work queue orders its entries if it has a `max_priority`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PriorityRule {
    /// The workers have set it. A returned entry waits for higher priorities again.
    #[default]
    OfWorkers,
    /// See [`TwoPriorities`].
    Two,
    /// See [`StrictPriorities`].
    Strict,
}

/// What the owner of a work queue tells the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Handover {
    /// A client may have had the entries up to this one, whatever their attempts say.
    pub delivered_through: Position,
    /// Nothing is sent until this many workers have said what they hold.
    pub awaited: usize,
    /// The number of workers that have not returned, whether or not they are awaited. After a crash it is unknown.
    pub absent: Option<usize>,
    /// The number of messages that the awaited workers held.
    pub held: u64,
    /// The priority level of the worker whose turn it is.
    pub active_level: Option<i32>,
}

impl Handover {
    pub(crate) const NOTHING: Handover =
        Handover { delivered_through: Position::EARLIEST, awaited: 0, absent: Some(0), held: 0, active_level: None };

    /// What the next owner finds after a crash.
    pub(crate) const UNKNOWN: Handover =
        Handover { delivered_through: Position::LATEST, absent: None, ..Self::NOTHING };
}

impl WorkQueue {
    pub(crate) fn new(handover: Handover, deadline_ms: u64) -> Box<WorkQueue> {
        let (purges, priorities, chosen) = Default::default();
        Box::new(WorkQueue {
            handover,
            deadline_ms,
            is_recorded: false,
            purges,
            max_priority: 0,
            rule: PriorityRule::default(),
            fair_choices: 0,
            priorities,
            chosen,
            chosen_priority: None,
            is_turn_open: false,
        })
    }

    pub(super) fn rewind(&mut self) {
        (self.max_priority, self.rule, self.priorities, self.chosen) = Default::default();
    }

    /// An entry stays chosen until it is sent, or later ones would overtake it when a connection has been full.
    pub(super) fn sent(&mut self, position: Position) {
        self.chosen.remove(&position);
    }

    /// Whether a client may have had an entry more often than its attempt says.
    pub(super) fn is_in_doubt(&self, position: Position) -> bool {
        position <= self.handover.delivered_through
    }
}

impl Subscription {
    pub(crate) fn awaits_workers(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.handover.awaited > 0)
    }

    /// Whether consumers of the previous owner may still return.
    pub(crate) fn misses_workers(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.handover.absent != Some(0))
    }

    /// Whether workers may hold entries without this owner's knowledge.
    pub(crate) fn has_unknown_holders(&self) -> bool {
        self.awaits_workers() || self.queue.as_ref().is_some_and(|queue| queue.handover.absent.is_none())
    }

    /// Returns the number of unacknowledged messages, including those of the workers that are awaited.
    pub(crate) fn unacked_anywhere(&self) -> u64 {
        let waiting = self.queue.as_ref().filter(|_| self.awaits_workers());
        self.unacked().max(waiting.map_or(0, |queue| queue.handover.held))
    }

    /// Returns what the next owner must know if the topic closes now, besides the attempts.
    pub(crate) fn handover(&self) -> Option<Handover> {
        let Handover { delivered_through, awaited, absent, active_level, .. } = self.queue.as_ref()?.handover;
        let workers = || self.consumers.iter().filter(|one| one.worker.is_some_and(|worker| !worker.is_sweeper));
        let must_wait = awaited > 0 || workers().any(|one| one.pending_entries > 0 || one.is_standby);
        Some(Handover {
            delivered_through,
            awaited: if must_wait { awaited.max(absent.unwrap_or(0)) + workers().count() } else { 0 },
            absent: absent.map(|absent| absent + workers().count()),
            held: self.unacked_anywhere(),
            active_level,
        })
    }

    /// Handles a worker's notice at the Unix time `now_ms`. `is_open` tells whether an entry exists and is not acknowledged.
    pub(crate) fn on_notice(
        &mut self,
        key: u64,
        notice: Notice,
        positions: &[Position],
        now_ms: u64,
        is_open: impl Fn(Position) -> bool,
    ) {
        let (Some(queue), Some(Mode::Shared)) = (&mut self.queue, &self.mode) else { return };
        match notice {
            Notice::Holding => {
                queue.handover.awaited = queue.handover.awaited.saturating_sub(1);
                queue.handover.absent = queue.handover.absent.map(|absent| absent.saturating_sub(1));
                for &position in positions {
                    let has_room = self.consumers.unacked() < self.limits.unacked_per_subscription;
                    if has_room && is_open(position) && self.consumers.holder(position).is_none() {
                        self.replay.remove(position);
                        self.consumers.hold(position, Pending { consumer: key, messages: 1, key_slot: None });
                    }
                }
                self.review_turn();
            }
            Notice::Unseen => {
                let whole = self.chunks.as_ref().map(|chunks| chunks.with_siblings(positions));
                for (position, pending) in self.consumers.take_from(key, whole.as_deref().or(Some(positions))) {
                    self.restart_chunks_of(position);
                    self.queue_for_replay(position, pending);
                }
                self.unblock(key);
            }
            Notice::Returned(how) => self.take_back(key, Some(positions), how, now_ms),
            Notice::Cancelled => {
                self.consumers.change(key, |consumer| {
                    consumer.permits = 0;
                    wire::mark_cancelled(&mut consumer.metadata);
                });
                queue.end_turn(key, &mut self.consumers, self.chunks.as_deref());
            }
        }
    }

    /// Forgets the entries that no consumer holds, because they are being acknowledged. Returns the others in order.
    pub(crate) fn forget_unheld(&mut self) -> Vec<Position> {
        self.forget_replay(Position::EARLIEST, Position::LATEST);
        if let Some(attempts) = self.attempts.if_used() {
            attempts.forget_through(Position::LATEST, |position| self.consumers.holder(position).is_some());
        }
        if let Some(queue) = &mut self.queue {
            (queue.priorities, queue.chosen) = Default::default();
        }
        let mut held: Vec<Position> = self.consumers.pending().collect();
        held.sort_unstable();
        held
    }

    /// Moves up to `most` entries of the highest priority to the replay queue. Returns false if there are none yet.
    pub(crate) fn choose_by_priority(&mut self, most: usize) -> bool {
        // Entries that are still in the replay queue wait for a failed read.
        let Some(queue) = self.queue.as_mut().filter(|_| self.replay.len() == 0) else { return false };
        queue.chosen.clear();
        if !queue.priorities.is_full() && self.delays.as_mut().is_some_and(|delayed| delayed.is_catching_up()) {
            return false;
        }
        while queue.chosen.is_empty() {
            queue.chosen_priority = queue.priorities.priority_to_check();
            let taken = match queue.rule {
                PriorityRule::Two => queue.priorities.take_fairly(most, &mut queue.fair_choices),
                PriorityRule::OfWorkers | PriorityRule::Strict => queue.priorities.take(most),
            };
            if taken.is_empty() {
                return false;
            }
            queue.chosen.extend(taken.into_iter().filter(|position| self.consumers.holder(*position).is_none()));
        }
        queue.chosen.iter().for_each(|position| self.replay.insert(*position, None));
        true
    }

    /// Returns the size of a read. With priorities, new entries are read whether or not there are permits for them.
    pub(crate) fn entries_to_read(&self, request: ReadRequest) -> usize {
        let has_priorities = self.queue.as_ref().is_some_and(|queue| queue.max_priority > 0);
        if has_priorities && request.kind == ReadKind::Next { self.limits.read_entries } else { request.entries }
    }

    /// Whether an entry of the replay queue waits for the reader. A worker has had it from the previous owner, and it
    /// must not overtake older ones. With delayed messages, the reader may never come to it.
    pub(super) fn is_ahead_of_reader(&self, position: Position) -> bool {
        self.queue.is_some() && self.delays.is_none() && position >= self.read_position
    }

    pub(super) fn has_read_far_ahead(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.priorities.is_full())
    }

    /// Returns true if an entry that was read is not to be sent now: a worker has it from the previous owner, or it
    /// must wait for higher priorities.
    pub(super) fn sets_aside(&mut self, kind: ReadKind, entry: &Deliverable) -> bool {
        if kind == ReadKind::Next {
            if self.consumers.holder(entry.position).is_some() {
                return true;
            }
            if let Some(replay) = self.replay.if_used() {
                replay.remove(entry.position);
            }
        }
        let Some(queue) = self.queue.as_mut().filter(|queue| queue.max_priority > 0) else { return false };
        let is_chosen = queue.chosen.contains(&entry.position);
        let was_returned = match kind {
            // An entry that has just become due for its first delivery is no return.
            ReadKind::Replay => entry.deliver_at_ms.is_none() || self.attempts.of(entry.position).is_some(),
            // Not all chunks of a message need have an attempt, and they must keep their order.
            ReadKind::Next => {
                queue.rule == PriorityRule::Strict
                    && entry.chunk.is_none()
                    && self.attempts.of(entry.position).is_some()
            }
        };
        let comes_first = was_returned && !is_chosen && queue.rule != PriorityRule::OfWorkers;
        if is_chosen && queue.chosen_priority.is_none() || comes_first {
            return false;
        }
        let level = match (queue.rule, priority_of(entry)) {
            (PriorityRule::OfWorkers, priority) => priority.unwrap_or(0),
            (PriorityRule::Two, priority) => u8::from(priority >= Some(HIGH_PRIORITY)),
            (PriorityRule::Strict, priority) => priority.unwrap_or(DEFAULT_STRICT_PRIORITY),
        };
        let level = level.min(queue.max_priority);
        if is_chosen && queue.chosen_priority == Some(level) {
            return false;
        }
        if !queue.chosen.remove(&entry.position) && entry.chunk.is_some() && kind == ReadKind::Replay {
            // The later chunks of its message must not overtake it.
            queue.chosen.clear();
        }
        // A gap would upset the share of each priority, or contain an entry that is not due.
        if queue.rule == PriorityRule::Two || self.delays.is_some() {
            queue.priorities.insert(level, entry.position);
        } else {
            queue.priorities.insert_roughly(level, entry.position);
        }
        true
    }

    /// Applies [`StrictPriorities`] or [`TwoPriorities`] until the last consumer leaves. A sweeper alone goes without,
    /// because each sweep would read the whole backlog.
    pub(crate) fn follow_queue_properties(&mut self) {
        let Some(queue) = self.queue.as_mut().filter(|queue| queue.max_priority == 0) else { return };
        let rules =
            [(StrictPriorities, PriorityRule::Strict, MAX_STRICT_PRIORITY), (TwoPriorities, PriorityRule::Two, 1)];
        if let Some((_, rule, max_priority)) = rules.into_iter().find(|(flag, ..)| flag.is_in(&self.properties))
            && self.consumers.iter().any(|one| one.worker.is_some_and(|worker| !worker.is_sweeper))
        {
            queue.rule = rule;
            queue.max_priority = max_priority;
        }
    }

    pub(super) fn worker_joined(&mut self, key: u64) {
        let Some(worker) = self.consumers.get(key).and_then(|consumer| consumer.worker) else { return };
        let queue = self.queue.get_or_insert_with(|| WorkQueue::new(Handover::NOTHING, 0));
        queue.max_priority = queue.max_priority.max(worker.max_priority);
        if worker.turn.is_some() {
            queue.choose_turn(&mut self.consumers, self.chunks.as_deref());
        }
        self.follow_queue_properties();
    }

    /// To be called before a consumer is removed. Its client may have had the entries that it holds.
    pub(super) fn worker_leaves(&mut self, key: u64) {
        self.doubt_entries_of(key);
        if let Some(queue) = &mut self.queue {
            queue.end_turn(key, &mut self.consumers, self.chunks.as_deref());
        }
    }

    /// Passes on a turn that has waited for something. Returns true if dispatch may be possible again.
    #[inline]
    pub(crate) fn review_turn(&mut self) -> bool {
        let Some(queue) = self.queue.as_mut().filter(|queue| queue.is_turn_open) else { return false };
        queue.choose_turn(&mut self.consumers, self.chunks.as_deref());
        true
    }
}

fn priority_of(entry: &Deliverable) -> Option<u8> {
    let block = PayloadBlock::parse(entry_metadata::strip(entry.payload.clone()).ok()?).ok()?;
    let metadata = MessageMetadata::decode(block.metadata().ok()?).ok()?;
    metadata.properties.iter().find(|property| property.key == PRIORITY)?.value.parse().ok()
}
