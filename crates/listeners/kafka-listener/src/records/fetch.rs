//! Fetch: reads the partitions of a request at the same time, waits for messages, and decides when to answer.
//!
//! A partition that is slow to open or to read does not hold up the others. The request is answered without it, and the
//! work goes on, so that a later request finds its result.
//!
//! The partition that has waited longest for its turn comes first. So those with a backlog advance together, and share the
//! reads of their interleaved entries. After a large answer, the next ones are *read ahead*, so that the disk works while
//! the client does.
//!
//! A partition that waits for messages *rests*: it is not visited until its log wakes it. In a session, that lasts across
//! requests, so each costs in proportion to the partitions that it names or that have changed.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use broker::api::{Fetch, FetchError, IsolationLevel, LogOffsets, Outbox, PoolGrant, PoolRequest, Share};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kafka_protocol::messages::FetchResponse;
use kafka_records::ReadOptions;
use runtime::HashMap;
use runtime::clock::since_start;
use tokio::time::{Instant, Sleep, sleep_until};

use super::changes::Changes;
use super::fetch_response::{Head, PartitionAnswer, encode};
use super::fetch_session::{self, Session};
use super::memory::Held;
use super::partition::{Failure, MAX_OPENING, PartitionKey};
use super::read_options;
use super::reading::{OpenLog, Read};
use super::requests::{FetchPartition, FetchRequest};
use crate::quotas::Direction;
use crate::{Body, Call, Code, ConnectionState, Cx, Reply};

/// The most bytes of one answer, unless its first batch is larger.
const MAX_ANSWER_BYTES: usize = 8 << 20;

/// What an answer may have even if its tenant has no room.
const MIN_ANSWER_BYTES: usize = 64 << 10;

/// While others wait for memory, what has been read is kept for this long, and a read that nobody awaits goes on for the
/// second time.
const UNUSED_READ_LIFETIME: Duration = Duration::from_millis(250);
const UNATTENDED_LIFETIME: Duration = Duration::from_secs(5);

/// The reads of one connection that are in progress at the same time.
const MAX_READING: usize = 16;

/// A smaller answer keeps the client too briefly for reading ahead to gain anything.
const READ_AHEAD_AFTER_BYTES: usize = 512 << 10;

/// How long an answer that has enough, and room for more, waits for the other partitions that it has begun to read.
const STRAGGLER_WAIT: Duration = Duration::from_millis(50);

/// How long an empty answer waits for memory, and for the partitions that it has begun to read, even if the client asked for less.
const READ_WAIT: Duration = Duration::from_secs(5);

/// A partition that no request has named for this long is closed.
const UNUSED_LIFETIME: Duration = Duration::from_secs(30);

/// How often a session visits its resting partitions too, because a lost permission or an expired record wakes none.
const FULL_VISIT_INTERVAL: Duration = Duration::from_secs(1);

/// The partitions that one connection reads, and its request.
pub(super) struct Fetching {
    readers: Vec<Reader>,
    by_key: HashMap<PartitionKey, usize>,
    /// Counts the requests.
    number: u64,
    /// The highest [`Reader::turn`].
    turns: u64,
    request: Option<Request>,
    session: Option<Session>,
    /// The partitions that the request has visited or will visit.
    slots: Vec<Slot>,
    /// The indexes of the slots that do not rest, in the order of their visits.
    active: Vec<usize>,
    changes: Changes,
    /// The indexes of the readers that have been woken, or that did not rest at the last answer.
    changed: Vec<usize>,
    /// Until when the partitions of a session may rest, and the isolation level with which they wait.
    rest: (Instant, i8),
    /// Unused readers are closed at this time, or when there are this many.
    prune_at: (Instant, usize),
    /// Never later than the request must be looked at. It is kept across requests, because setting a timer may cost a
    /// system call.
    timer: Pin<Box<Sleep>>,
    /// Runs while there may be work that an answer has left out.
    leftovers: Option<Pin<Box<Sleep>>>,
    /// The reads to begin before the next request, each with the index of its reader. The last is begun first.
    ahead: Vec<(usize, Fetch, ReadOptions)>,
}

/// One partition of a connection.
struct Reader {
    key: PartitionKey,
    state: ReaderState,
    /// The last offsets that were seen.
    offsets: Option<LogOffsets>,
    /// A read that no answer has taken yet.
    finished: Option<(Fetch, Read, Held)>,
    /// Whether the last read was begun for the next request.
    is_ahead: bool,
    /// When an answer last took batches of the partition, as a count of such times.
    turn: u64,
    /// The number and the time of the last request that had a slot for the partition, and the index of that slot.
    named: (u64, Instant),
    slot: usize,
    waker: Waker,
}

enum ReaderState {
    Closed,
    Opening(BoxFuture<'static, Result<Box<OpenLog>, Failure>>),
    Idle(Box<OpenLog>),
    Reading(Fetch, BoxFuture<'static, (Box<OpenLog>, Result<Read, FetchError>)>),
}

/// The request that is being served.
struct Request {
    cx: Cx,
    isolation: IsolationLevel,
    options: ReadOptions,
    min_bytes: usize,
    max_bytes: usize,
    /// The limit of one read, such that those in progress together fit an answer.
    read_bytes: usize,
    received: Instant,
    deadline: Instant,
    /// When the request first had enough.
    satisfied: Option<Instant>,
    bytes: usize,
    /// A partition has failed or a limit is reached, so waiting gains nothing.
    is_final: bool,
    /// Its place in the queue of the pool, and then the memory for one read.
    turn: Option<PoolRequest>,
    granted: Option<PoolGrant>,
    /// A finished read has not fitted into the answer.
    is_overflowing: bool,
    opening: usize,
    reading: usize,
    /// What the current pass over the partitions has found.
    pass: Pass,
}

#[derive(Default)]
struct Pass {
    /// Work that this request began is in progress.
    is_working: bool,
    /// Some work has ended, so that other work may begin.
    has_progressed: bool,
    has_deferred: bool,
    /// The share and the estimate of the first read that lacks memory.
    lacking: Option<(Share, usize)>,
}

/// One partition of a request.
#[derive(Default)]
struct Slot {
    reader: usize,
    /// The offset after what has been read.
    offset: i64,
    /// The offset that the client has asked for.
    first_offset: i64,
    /// The leader epoch in which the client has checked its position.
    leader_epoch: i32,
    max_bytes: usize,
    bytes: usize,
    batches: Vec<Bytes>,
    memory: Vec<Held>,
    failure: Option<Box<Failure>>,
    state: SlotState,
    has_opened: bool,
    /// Whether the last read gave nothing.
    was_empty: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum SlotState {
    /// It is visited in each pass. Work that its reader has in progress is that of an earlier request.
    #[default]
    Active,
    /// It has messages, and waits until fewer reads are in progress.
    Queued,
    /// Its reader opens or reads the partition for this request.
    Working,
    /// It waits for messages, and is not visited until its log wakes it.
    Resting,
    /// It takes nothing more.
    Done,
}

pub(super) fn serve(state: &mut ConnectionState, call: Call, body: Bytes) -> Reply {
    let Some(mut request) = FetchRequest::decode(&body, call.version) else {
        return Reply::Close("a Fetch request is malformed or exceeds a limit");
    };
    if let Some(quota) = state.quota(&call.client_id, Direction::Fetch) {
        request.max_bytes = request.max_bytes.min(quota.bytes_per_second.try_into().unwrap_or(i32::MAX));
    }
    let cx = state.cx(&call);
    let now = Instant::now();
    cx.shared.areas.records.partitions.sweep(since_start());
    let fetching = state.areas.records.fetching.get_or_insert_with(|| Box::new(Fetching::new(now)));
    if let Err(code) = fetch_session::apply(&mut fetching.session, &cx, &request) {
        return Reply::of(&FetchResponse::default().with_error_code(code.code()), call.version);
    }
    fetching.begin(cx, request, &state.outbox, now);
    Reply::Poll(poll_answer)
}

fn poll_answer(state: &mut ConnectionState, cx: &mut Context<'_>) -> Poll<Reply> {
    let fetching = state.areas.records.fetching.as_mut().expect("a request is waiting");
    ready!(fetching.poll_due(&state.outbox, cx));
    let request = fetching.request.take().expect("a request is waiting");
    let throttle = state.charge_quota(&request.cx.client_id, Direction::Fetch, request.bytes);
    let fetching = state.areas.records.fetching.as_mut().expect("a request is waiting");
    fetching.count_turns();
    if request.bytes >= READ_AHEAD_AFTER_BYTES && throttle.is_zero() {
        fetching.plan_ahead(&request);
    }
    let has_leftover = |slot: &Slot| fetching.readers[slot.reader].has_leftover();
    if fetching.leftovers.is_none() && (!fetching.ahead.is_empty() || fetching.slots.iter().any(has_leftover)) {
        fetching.leftovers = Some(Box::pin(sleep_until(Instant::now() + UNUSED_READ_LIFETIME)));
    }
    if let Some(held) = fetching.slots.iter().find_map(|slot| slot.memory.first()) {
        state.outbox.adopt_tenant(held.account());
    }
    // The answer releases what the slots hold, which the pool would pass on at once.
    state.outbox.charge(request.bytes);
    let (parts, bytes, shard) = fetching.answer(&request, throttle);
    fetching.poll_leftovers(&state.outbox, cx);
    if let Some(shard) = shard {
        state.worked_on_shard(shard);
    }
    Poll::Ready(Reply::Now(Body::Charged(parts, bytes)))
}

impl Fetching {
    fn new(now: Instant) -> Fetching {
        Fetching {
            readers: Vec::new(),
            by_key: HashMap::default(),
            number: 0,
            turns: 0,
            request: None,
            session: None,
            slots: Vec::new(),
            active: Vec::new(),
            changes: Changes::default(),
            changed: Vec::new(),
            rest: (now, 0),
            prune_at: (now, 0),
            timer: Box::pin(sleep_until(now + READ_WAIT)),
            leftovers: None,
            ahead: Vec::new(),
        }
    }

    fn begin(&mut self, cx: Cx, mut request: FetchRequest, outbox: &Outbox, now: Instant) {
        self.ahead.clear();
        if now >= self.prune_at.0 || self.readers.len() >= self.prune_at.1 {
            self.prune(now);
        }
        self.number += 1;
        let session = self.session.as_ref().filter(|session| session.is_incremental);
        let may_rest = now < self.rest.0 && request.isolation_level == self.rest.1 && request.forgotten.is_empty();
        if session.is_none() || !may_rest {
            request.topics = session.map_or(request.topics, Session::wanted);
            self.rest = (now + FULL_VISIT_INTERVAL, request.isolation_level);
        }
        let named = || request.topics.iter().map(|(_, partitions)| partitions.len()).sum();
        let count = self.session.as_ref().map_or_else(named, |session| session.partitions);
        let affordable = outbox.share().room() / 8;
        let max_bytes = at_least_one(request.max_bytes).min(affordable.clamp(MIN_ANSWER_BYTES, MAX_ANSWER_BYTES));
        self.request = Some(Request {
            isolation: isolation(request.isolation_level),
            options: read_options(&cx.shared, cx.version >= 10),
            min_bytes: usize::try_from(request.min_bytes).unwrap_or(0).min(max_bytes),
            max_bytes,
            read_bytes: max_bytes / count.clamp(1, MAX_READING),
            received: now,
            deadline: now + Duration::from_millis(request.max_wait_ms.max(0) as u64),
            satisfied: None,
            bytes: 0,
            is_final: count == 0,
            turn: None,
            granted: None,
            is_overflowing: false,
            opening: 0,
            reading: 0,
            pass: Pass::default(),
            cx,
        });
        for (topic, partitions) in request.topics {
            let mut key = PartitionKey { topic, index: 0 };
            let mut detached = None;
            for partition in partitions {
                key.index = partition.index;
                let index = self.by_key.get(&key).copied().unwrap_or_else(|| {
                    let topic = detached.get_or_insert_with(|| key.topic.detached()).clone();
                    self.add_reader(PartitionKey { topic, index: key.index }, now)
                });
                self.add_slot(index, partition);
            }
        }
    }

    fn add_reader(&mut self, key: PartitionKey, now: Instant) -> usize {
        let index = self.readers.len();
        self.by_key.insert(key.clone(), index);
        let state = ReaderState::Closed;
        let waker = self.changes.waker_for(index);
        self.readers.push(Reader {
            key,
            state,
            offsets: None,
            finished: None,
            is_ahead: false,
            turn: 0,
            named: (0, now),
            slot: 0,
            waker,
        });
        index
    }

    fn add_slot(&mut self, index: usize, wanted: FetchPartition) {
        let request = self.request.as_mut().expect("a request is waiting");
        let reader = &mut self.readers[index];
        if std::mem::replace(&mut reader.named, (self.number, request.received)).0 == self.number {
            // A partition that is named twice is answered once.
            return;
        }
        request.opening += usize::from(matches!(reader.state, ReaderState::Opening(_)));
        request.reading += usize::from(matches!(reader.state, ReaderState::Reading(..)));
        reader.slot = self.slots.len();
        self.active.push(reader.slot);
        let is_read_ahead = std::mem::take(&mut reader.is_ahead) && matches!(reader.state, ReaderState::Reading(..));
        self.slots.push(Slot {
            reader: index,
            offset: wanted.offset,
            first_offset: wanted.offset,
            state: if is_read_ahead { SlotState::Working } else { SlotState::Active },
            leader_epoch: wanted.leader_epoch,
            max_bytes: at_least_one(wanted.max_bytes),
            ..Slot::default()
        });
    }

    /// Ends the rest of the changed partitions that the request or its session wants.
    fn activate_changed(&mut self, task: &Waker) {
        self.changes.take(task, &mut self.changed);
        while let Some(index) = self.changed.pop() {
            let reader = &self.readers[index];
            if reader.named.0 == self.number {
                let slot = &mut self.slots[reader.slot];
                if slot.is_resting() {
                    slot.state = SlotState::Active;
                    self.active.push(reader.slot);
                }
            } else if let Some(wanted) = self.session.as_ref().and_then(|session| session.wanted_of(&reader.key)) {
                self.add_slot(index, wanted);
            }
        }
        self.active.sort_unstable_by_key(|slot| self.readers[self.slots[*slot].reader].rank(self.slots[*slot].reader));
    }

    /// Puts the partitions of this answer behind the others, in the same order.
    fn count_turns(&mut self) {
        let mut served = Vec::from_iter(self.slots.iter().filter(|slot| slot.bytes > 0).map(|slot| slot.reader));
        served.sort_unstable_by_key(|index| self.readers[*index].rank(*index));
        for index in served {
            self.turns += 1;
            self.readers[index].turn = self.turns;
        }
    }

    /// Chooses the partitions whose turn is next and that have at least as much left as this answer takes of them, as many
    /// as fill an answer.
    fn plan_ahead(&mut self, request: &Request) {
        let mut next = Vec::from_iter(self.slots.iter().filter(|slot| slot.failure.is_none() && !slot.is_resting()));
        next.sort_unstable_by_key(|slot| self.readers[slot.reader].rank(slot.reader));
        let mut bytes = 0;
        for slot in next {
            let reader = &self.readers[slot.reader];
            let left = reader.offsets.map_or(0, |offsets| offsets.stable as i64 - slot.offset);
            let max_bytes = slot.max_bytes.min(request.read_bytes);
            if bytes >= request.max_bytes || left < (slot.offset - slot.first_offset).max(1) {
                continue;
            }
            bytes += match &reader.state {
                ReaderState::Idle(open) if read_estimate(open) > 0 => read_estimate(open),
                _ => max_bytes,
            };
            if !reader.has_leftover() {
                let fetch = Fetch { offset: slot.offset as u64, max_bytes, isolation: request.isolation };
                self.ahead.push((slot.reader, fetch, request.options));
            }
        }
        self.ahead.reverse();
    }

    /// Begins planned reads while few are in progress, and nobody lacks memory.
    fn read_ahead(&mut self, outbox: &Outbox, cx: &mut Context<'_>) {
        let is_reading = |reader: &Reader| usize::from(matches!(reader.state, ReaderState::Reading(..)));
        let mut reading: usize = self.readers.iter().map(is_reading).sum();
        while reading < MAX_READING
            && let Some((index, fetch, options)) = self.ahead.pop()
        {
            let reader = &mut self.readers[index];
            let has_memory = |open: &OpenLog| {
                !outbox.share().pool().is_wanted() && open.partition.read_account.share().room() > read_estimate(open)
            };
            reader.state = match std::mem::replace(&mut reader.state, ReaderState::Closed) {
                ReaderState::Idle(open) if has_memory(&open) => begin_read(open, fetch, options),
                state => state,
            };
            reader.is_ahead = true;
            reader.poll_unattended(cx);
            reading += is_reading(reader);
        }
    }

    /// Continues the work that answers have left out, because it may hold a turn to read from storage. If others lack
    /// memory, it drops the reads for which the client has not come back.
    #[inline]
    pub(super) fn poll_leftovers(&mut self, outbox: &Outbox, cx: &mut Context<'_>) {
        if self.leftovers.is_some() {
            self.continue_leftovers(outbox, cx);
        }
    }

    #[cold]
    fn continue_leftovers(&mut self, outbox: &Outbox, cx: &mut Context<'_>) {
        let current = self.request.as_ref().map(|_| self.number);
        for reader in self.readers.iter_mut().filter(|reader| Some(reader.named.0) != current) {
            reader.poll_unattended(cx);
        }
        if !self.ahead.is_empty() {
            self.read_ahead(outbox, cx);
        }
        while self.leftovers.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            let now = Instant::now();
            let lacks_memory = outbox.share().pool().is_wanted();
            for reader in self.readers.iter_mut().filter(|reader| lacks_memory && reader.has_leftover()) {
                if Some(reader.named.0) != current && now >= reader.named.1 + UNUSED_READ_LIFETIME {
                    reader.finished = None;
                    if reader.has_leftover() && now >= reader.named.1 + UNATTENDED_LIFETIME {
                        reader.state = ReaderState::Closed;
                    }
                }
            }
            let has_more = self.readers.iter().any(Reader::has_leftover);
            self.leftovers = has_more.then(|| Box::pin(sleep_until(now + UNUSED_READ_LIFETIME)));
        }
    }

    #[cold]
    fn prune(&mut self, now: Instant) {
        self.readers.retain(|one| now < one.named.1 + UNUSED_LIFETIME && !matches!(one.state, ReaderState::Closed));
        self.by_key = self.readers.iter().enumerate().map(|(index, reader)| (reader.key.clone(), index)).collect();
        self.prune_at = (now + UNUSED_LIFETIME, 2 * self.readers.len() + 64);
        // The indexes have changed, so each reader gets a new waker, and is visited again.
        self.changes = Changes::default();
        self.changed.clear();
        self.readers.iter_mut().enumerate().for_each(|(index, reader)| reader.waker = self.changes.waker_for(index));
        self.rest.0 = now;
    }

    /// Works on the request, and is ready when it should be answered.
    fn poll_due(&mut self, outbox: &Outbox, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.activate_changed(cx.waker());
            let request = self.request.as_mut().expect("a request is waiting");
            request.pass = Pass::default();
            self.active.retain(|index| {
                let slot = &mut self.slots[*index];
                self.readers[slot.reader].advance(slot, request, cx);
                !slot.is_resting()
            });
            request.granted = None;
            if request.pass.has_progressed && request.pass.has_deferred || request.poll_memory(cx).is_ready() {
                continue;
            }
            let now = Instant::now();
            let due = request.due(now);
            // An answer that waits for `min_bytes` holds memory.
            let is_old = request.bytes > 0 && now >= request.received + UNUSED_READ_LIFETIME;
            if now >= due || is_old && outbox.share().pool().is_wanted() {
                return Poll::Ready(());
            }
            let next_look = if request.bytes > 0 { due.min(now + UNUSED_READ_LIFETIME) } else { due };
            if self.timer.deadline() > next_look || self.timer.is_elapsed() {
                self.timer.as_mut().reset(next_look);
            }
            ready!(self.timer.as_mut().poll(cx));
        }
    }

    /// Ends the request. Returns the answer, the bytes of its batches, and the shard that most of them came from.
    fn answer(&mut self, request: &Request, throttle: Duration) -> (Vec<Bytes>, usize, Option<usize>) {
        let shard = self.slots.iter().filter(|slot| slot.bytes > 0).max_by_key(|slot| slot.bytes).and_then(|slot| {
            if let ReaderState::Idle(open) = &self.readers[slot.reader].state { Some(open.shard) } else { None }
        });
        if let Some(session) = &self.session {
            // A client that does not move on must get the same batches again.
            let unsettled = self.slots.iter().filter(|slot| !slot.is_resting() || !slot.memory.is_empty());
            self.changed.extend(unsettled.map(|slot| slot.reader));
            if session.is_incremental {
                self.slots.sort_by_key(|slot| &self.readers[slot.reader].key.topic);
            }
        }
        let answers = self.slots.iter_mut().map(|slot| PartitionAnswer {
            key: &self.readers[slot.reader].key,
            offsets: self.readers[slot.reader].offsets,
            failure: slot.failure.as_deref(),
            batches: std::mem::take(&mut slot.batches),
        });
        let session_id = self.session.as_ref().map_or(0, |session| session.id);
        let head = Head { throttle_ms: throttle.as_millis() as i32, session_id };
        let answers = answers.filter(|answer| self.session.as_mut().is_none_or(|session| session.tell(answer)));
        let parts = encode(head, answers.collect(), request.isolation, request.cx.version);
        self.slots.clear();
        self.active.clear();
        (parts, request.bytes, shard)
    }
}

impl Request {
    fn has_enough(&self) -> bool {
        self.is_final || self.bytes >= self.min_bytes.max(1)
    }

    /// Queues for the read that lacks memory, unless there is something to answer with. Ready when it may begin.
    fn poll_memory(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some((share, bytes)) = self.pass.lacking.as_ref().filter(|_| self.bytes == 0) else {
            self.is_final |= self.pass.lacking.is_some();
            self.turn = None;
            return Poll::Pending;
        };
        self.pass.is_working = true;
        self.granted = Some(ready!(Pin::new(self.turn.get_or_insert_with(|| share.acquire(*bytes))).poll(cx)));
        self.turn = None;
        Poll::Ready(())
    }

    /// Returns when the request is answered if nothing more happens.
    fn due(&mut self, now: Instant) -> Instant {
        // The reads that cannot join a full answer go on while it is sent. A partition that opens may have an error to tell.
        if (self.is_overflowing || self.bytes >= self.max_bytes) && self.opening == 0 {
            return now;
        }
        match (self.has_enough(), self.pass.is_working) {
            (true, true) => *self.satisfied.get_or_insert(now) + STRAGGLER_WAIT,
            (true, false) => now,
            (false, true) if self.bytes == 0 => self.deadline.max(self.received + READ_WAIT),
            (false, false) if self.min_bytes == 0 => now,
            (false, _) => self.deadline,
        }
    }
}

impl Reader {
    /// The place of the reader with this index in the order of visits.
    fn rank(&self, index: usize) -> (u64, usize) {
        (self.turn, index)
    }

    fn has_leftover(&self) -> bool {
        self.finished.is_some() || matches!(self.state, ReaderState::Opening(_) | ReaderState::Reading(..))
    }

    /// Continues the work that no request waits for. A failure is kept for the next one.
    fn poll_unattended(&mut self, cx: &mut Context<'_>) {
        match &mut self.state {
            ReaderState::Opening(opening) => match opening.as_mut().poll(cx) {
                Poll::Ready(Ok(open)) => self.state = ReaderState::Idle(open),
                Poll::Ready(failed) => *opening = Box::pin(std::future::ready(failed)),
                Poll::Pending => {}
            },
            ReaderState::Reading(fetch, reading) => match reading.as_mut().poll(cx) {
                Poll::Ready((open, Ok(read))) => {
                    let fetch = *fetch;
                    self.keep(fetch, read, &open);
                    self.state = ReaderState::Idle(open);
                }
                Poll::Ready(failed) => *reading = Box::pin(std::future::ready(failed)),
                Poll::Pending => {}
            },
            ReaderState::Closed | ReaderState::Idle(_) => {}
        }
    }

    fn keep(&mut self, fetch: Fetch, read: Read, open: &OpenLog) {
        let memory = Held::new(&open.partition.read_account, read.bytes);
        open.partition.read_bytes.store(read.bytes, Relaxed);
        self.finished = Some((fetch, read, memory));
    }

    /// Does for the slot whatever needs no waiting.
    fn advance(&mut self, slot: &mut Slot, request: &mut Request, cx: &mut Context<'_>) {
        while slot.state != SlotState::Done {
            let (state, step) = match std::mem::replace(&mut self.state, ReaderState::Closed) {
                ReaderState::Closed => self.open(slot, request),
                ReaderState::Opening(mut opening) => match opening.as_mut().poll(cx) {
                    Poll::Pending => (ReaderState::Opening(opening), Poll::Pending),
                    Poll::Ready(opened) => {
                        request.opening -= 1;
                        request.pass.has_progressed = true;
                        slot.has_opened = true;
                        slot.state = SlotState::Active;
                        let failed = |failure| {
                            slot.fail(failure, request);
                            ReaderState::Closed
                        };
                        (opened.map_or_else(failed, ReaderState::Idle), Poll::Ready(()))
                    }
                },
                ReaderState::Idle(open) => self.read(open, slot, request),
                ReaderState::Reading(fetch, mut reading) => match reading.as_mut().poll(cx) {
                    Poll::Pending => (ReaderState::Reading(fetch, reading), Poll::Pending),
                    Poll::Ready((open, result)) => {
                        request.reading -= 1;
                        request.pass.has_progressed = true;
                        slot.state = SlotState::Active;
                        (self.on_read(open, fetch, result, slot, request), Poll::Ready(()))
                    }
                },
            };
            self.state = state;
            if step.is_pending() {
                request.pass.is_working |= slot.state == SlotState::Working;
                return;
            }
        }
    }

    #[cold]
    fn open(&mut self, slot: &mut Slot, request: &mut Request) -> (ReaderState, Poll<()>) {
        self.offsets = None;
        self.finished = None;
        if slot.has_opened || slot.bytes > 0 {
            slot.fail(Failure::moved(), request);
            return (ReaderState::Closed, Poll::Ready(()));
        }
        if request.opening >= MAX_OPENING {
            request.pass.has_deferred = true;
            return (ReaderState::Closed, Poll::Pending);
        }
        request.opening += 1;
        slot.state = SlotState::Working;
        let cx = request.cx.clone();
        let key = self.key.clone();
        let opening = Box::pin(async move { OpenLog::open(&cx, &key).await.map(Box::new) });
        (ReaderState::Opening(opening), Poll::Ready(()))
    }

    /// Takes a finished read, begins one, or waits for messages.
    fn read(&mut self, open: Box<OpenLog>, slot: &mut Slot, request: &mut Request) -> (ReaderState, Poll<()>) {
        // Each finished read of a backlog begins a pass, in which most partitions still wait for their turn.
        if slot.state == SlotState::Queued && request.reading >= MAX_READING {
            request.pass.has_deferred = true;
            return (ReaderState::Idle(open), Poll::Pending);
        }
        // A partition that was closed may be open here again, and if not, opening it finds its owner.
        let Ok(offsets) = open.log.offsets() else { return (ReaderState::Closed, Poll::Ready(())) };
        self.offsets = Some(offsets);
        if open.log.history().end_of(slot.leader_epoch).is_some() {
            slot.fail(Failure::new(Code::FencedLeaderEpoch, "the log may have been truncated"), request);
            return (ReaderState::Idle(open), Poll::Ready(()));
        }
        let Some(offset) = u64::try_from(slot.offset).ok().filter(|at| offsets.start <= *at) else {
            slot.fail(open.refusal(&FetchError::OutOfRange(offsets)).into(), request);
            return (ReaderState::Idle(open), Poll::Ready(()));
        };
        if let Some((fetch, read, memory)) = self.finished.take().filter(|(fetch, ..)| slot.wants(fetch, request)) {
            let fits_slot = slot.bytes == 0 || slot.bytes + read.bytes <= slot.max_bytes;
            let fits_answer = request.bytes == 0 || request.bytes + read.bytes <= request.max_bytes;
            request.is_overflowing |= !fits_answer;
            if fits_slot && fits_answer {
                slot.take(read, memory, &open, request);
            } else {
                self.finished = Some((fetch, read, memory));
                slot.finish(request);
            }
            return (ReaderState::Idle(open), Poll::Ready(()));
        }
        if request.bytes >= request.max_bytes || (slot.bytes > 0 && request.has_enough()) {
            return (ReaderState::Idle(open), Poll::Pending);
        }
        // This also waits while a dispatch rate is exceeded. An offset beyond the end is refused by its read.
        if open.log.is_in_range(offset, offsets)
            && open.log.poll_beyond(offset, request.isolation, &mut Context::from_waker(&self.waker)).is_pending()
        {
            slot.state = SlotState::Resting;
            return (ReaderState::Idle(open), Poll::Pending);
        }
        if request.reading >= MAX_READING {
            slot.state = SlotState::Queued;
            request.pass.has_deferred = true;
            return (ReaderState::Idle(open), Poll::Pending);
        }
        let share = open.partition.read_account.share();
        let estimate = read_estimate(&open);
        // The grant is kept until the read has been charged instead.
        let granted = request.granted.take();
        if granted.is_none() && share.room() <= estimate {
            request.pass.has_deferred = true;
            request.pass.lacking.get_or_insert_with(|| (share.clone(), estimate.max(1)));
            return (ReaderState::Idle(open), Poll::Pending);
        }
        request.reading += 1;
        slot.state = SlotState::Working;
        let max_bytes = slot.max_bytes.saturating_sub(slot.bytes).min(request.read_bytes);
        let fetch = Fetch { offset, max_bytes, isolation: request.isolation };
        (begin_read(open, fetch, request.options), Poll::Ready(()))
    }

    fn on_read(
        &mut self,
        open: Box<OpenLog>,
        fetch: Fetch,
        result: Result<Read, FetchError>,
        slot: &mut Slot,
        request: &mut Request,
    ) -> ReaderState {
        match result {
            Ok(read) => self.keep(fetch, read, &open),
            Err(FetchError::Moved) => return ReaderState::Closed,
            Err(error) if slot.wants(&fetch, request) => {
                if let FetchError::OutOfRange(offsets) = error {
                    self.offsets = Some(offsets);
                }
                slot.fail(open.refusal(&error).into(), request);
            }
            // The client has gone on to another offset.
            Err(_) => {}
        }
        ReaderState::Idle(open)
    }
}

impl Slot {
    fn is_resting(&self) -> bool {
        self.state == SlotState::Resting
    }

    /// Ends the slot, and with it the request's wait for more.
    fn finish(&mut self, request: &mut Request) {
        self.state = SlotState::Done;
        request.is_final = true;
    }

    fn wants(&self, fetch: &Fetch, request: &Request) -> bool {
        fetch.offset as i64 == self.offset && fetch.isolation == request.isolation
    }

    fn take(&mut self, read: Read, memory: Held, open: &OpenLog, request: &mut Request) {
        let counters = &open.partition.counters;
        counters.bytes_out.fetch_add(read.bytes as u64, Relaxed);
        counters.messages_out.fetch_add(read.messages, Relaxed);
        counters.entries_out.fetch_add(read.entries, Relaxed);
        // A read gets nowhere if a dispatch rate was exceeded meanwhile, or if it needs more memory. It is repeated
        // once, so that nothing can spin.
        if self.was_empty && read.batches.is_empty() {
            self.state = SlotState::Done;
        }
        self.was_empty = read.batches.is_empty();
        // Skipped offsets take hundreds of covers, one for each answer, so none may wait for `min_bytes`.
        request.is_final |= read.is_cover && read.next_offset as i64 - self.offset >= i64::from(i32::MAX);
        self.offset = read.next_offset as i64;
        self.bytes += read.bytes;
        request.bytes += read.bytes;
        self.memory.push(memory);
        if self.batches.is_empty() {
            self.batches = read.batches;
        } else if !read.is_cover {
            self.batches.extend(read.batches);
        }
    }

    /// Ends the slot. If it has batches, they are sent, and the next request meets the failure again.
    #[cold]
    fn fail(&mut self, mut failure: Failure, request: &mut Request) {
        // The answer has no room for the message, which would only hold memory.
        failure.refusal.message = String::new();
        self.finish(request);
        self.failure = self.batches.is_empty().then(|| Box::new(failure));
    }
}

/// The memory that the next read is expected to take.
fn read_estimate(open: &OpenLog) -> usize {
    open.partition.read_bytes.load(Relaxed).max(open.joining_bytes)
}

fn begin_read(mut open: Box<OpenLog>, fetch: Fetch, options: ReadOptions) -> ReaderState {
    // Without this, all connections that look at the budget before their reads end would take the same memory.
    let reserved = Held::new(&open.partition.read_account, read_estimate(&open));
    let reading = Box::pin(async move {
        let _reserved = reserved;
        let result = open.read(fetch, options).await;
        (open, result)
    });
    ReaderState::Reading(fetch, reading)
}

pub(super) fn isolation(level: i8) -> IsolationLevel {
    if level == 1 { IsolationLevel::ReadCommitted } else { IsolationLevel::ReadUncommitted }
}

fn at_least_one(bytes: i32) -> usize {
    bytes.max(1) as usize
}
