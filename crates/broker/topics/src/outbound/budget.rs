//! The process-wide limit on memory held by messages between the topics and the sockets.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicIsize, AtomicU64, AtomicUsize};

use parking_lot::Mutex;
use runtime::HashMap;
use tenant_budget::Level;

use crate::mailbox::{Command, Mailbox};

/// Shares a memory limit among an unknown number of connections.
///
/// A connection may queue a fraction of what is *still free*. Each stalled connection leaves less for the next, none
/// can take everything, and a single connection gets a large share.
///
/// A tenant may fill three quarters of what the other tenants leave, and nine tenths through connections whose peers
/// have acknowledged a message. So clients that never read cannot starve those that do, and a tenant whose clients read
/// slowly leaves room for the next one.
///
/// Some messages cannot be refused, such as those that another broker has sent. What a tenant so holds beyond the largest
/// share comes on top of the limit, and takes no room from other tenants.
pub struct OutboundBudget {
    /// The memory limit in bytes.
    limit: usize,
    /// The bytes currently queued for all connections.
    used: AtomicUsize,
    /// The most that one tenant is admitted to hold, in bytes.
    largest_share: usize,
    /// The part of `used` that tenants hold beyond `largest_share`. A release may be counted just before its charge.
    excess: AtomicIsize,
    /// The part of `used` that each tenant holds. It is locked only when an outbox is given its tenant.
    tenants: Mutex<HashMap<Box<str>, Arc<AtomicUsize>>>,
    /// Bit n is set if shard n was denied memory and waits for a notification.
    waiting: AtomicU64,
    /// Waiting shards are notified when usage falls to this many bytes. Notifying them on every release would wake them
    /// for nothing.
    notify_at: AtomicUsize,
    shards: Arc<[Arc<Mailbox>]>,
}

/// The most one connection may queue, in bytes; more does not make a socket faster.
const MAX_CONNECTION_BYTES: usize = 4 << 20;
/// One connection may queue 1/`SHARE` of the free memory. Twenty connections that stall one after another leave a third
/// of it.
const SHARE: usize = 16;
/// 1/`RESERVE` of the limit is reserved for connections that are known to read. While no more than that is in use, the
/// shares of tenants are not computed.
const RESERVE: usize = 4;
/// While more than the limit is in use, each tenant may still hold 1/`FLOOR_DIVISOR` of it.
const FLOOR_DIVISOR: usize = 1024;
/// Waiting shards are notified when 1/`NOTIFY_DIVISOR` of the limit has been freed.
const NOTIFY_DIVISOR: usize = 16;

impl OutboundBudget {
    /// Creates a budget that notifies the given shards, of which there may be at most 64.
    pub fn new(limit_bytes: usize, shards: Arc<[Arc<Mailbox>]>) -> Self {
        assert!(shards.len() <= 64, "the waiting set has a bit for each shard");
        Self {
            limit: limit_bytes,
            used: AtomicUsize::new(0),
            largest_share: Level { own: 0, others: 0 }.share(limit_bytes),
            excess: AtomicIsize::new(0),
            tenants: Mutex::default(),
            waiting: AtomicU64::new(0),
            notify_at: AtomicUsize::new(0),
            shards,
        }
    }

    pub fn used_bytes(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// Whether a topic or a fetch waits for memory that connections hold.
    pub fn is_contended(&self) -> bool {
        self.waiting.load(SeqCst) != 0
    }

    /// The free bytes available to a connection, given `unflushed` bytes that are about to be queued but are not
    /// charged yet. `own` returns the bytes that its tenant holds.
    #[inline]
    pub(super) fn free(&self, peer_reads: bool, unflushed: usize, own: impl FnOnce() -> usize) -> usize {
        let (used, reserve) = (self.used_bytes() + unflushed, self.limit / RESERVE);
        if used > reserve {
            // Unflushed bytes may be those of any tenant, so each counts them as its own.
            return self.free_for_tenant(peer_reads, used, own() + unflushed);
        }
        if peer_reads { self.limit - used } else { self.limit - reserve - used }
    }

    #[cold]
    fn free_for_tenant(&self, peer_reads: bool, used: usize, own: usize) -> usize {
        // A tenant with an excess of its own gets nothing, whatever the others hold.
        let excess = self.excess.load(SeqCst).max(0).cast_unsigned();
        let level = Level { own, others: used.saturating_sub(own + excess) };
        let share = match (own, peer_reads) {
            // The first message of a tenant may be as large as all that the others leave.
            (0, _) => self.limit.saturating_sub(level.others),
            (_, true) => level.share(self.limit),
            (_, false) => level.bulk_share(self.limit),
        };
        // Messages that several tenants could not refuse must not stop the small ones of all others.
        let floor = if used > self.limit { self.limit / FLOOR_DIVISOR } else { 0 };
        share.max(floor).saturating_sub(own)
    }

    /// Whether a tenant that holds these bytes has more than it could have been admitted.
    #[inline]
    pub(super) fn is_excessive(&self, own: usize) -> bool {
        own > self.largest_share
    }

    /// Records that the bytes which a tenant holds have changed.
    #[inline]
    pub(super) fn note_held(&self, before: usize, after: usize) {
        if self.is_excessive(before.max(after)) {
            let excess = |own: usize| own.saturating_sub(self.largest_share).cast_signed();
            self.excess.fetch_add(excess(after) - excess(before), SeqCst);
        }
    }

    /// Returns the counter of the bytes that a tenant holds.
    pub(super) fn tenant(&self, name: &str) -> Arc<AtomicUsize> {
        let mut tenants = self.tenants.lock();
        if !tenants.contains_key(name) {
            tenants.retain(|_, held| Arc::strong_count(held) > 1);
        }
        Arc::clone(tenants.entry(name.into()).or_default())
    }

    /// The usage at which a tenant that holds `own` bytes and was denied more should retry. One that holds little cannot
    /// release much, and the others may never release anything.
    pub(super) fn retry_at(&self, own: usize, unflushed: usize) -> usize {
        let step = self.limit / NOTIFY_DIVISOR;
        (self.used_bytes() + unflushed).saturating_sub(if own == 0 { step } else { step.min(own.div_ceil(2)) })
    }

    /// The bytes that one connection may queue while `free` bytes are free.
    pub(crate) fn connection_limit(free: usize) -> usize {
        (free / SHARE).min(MAX_CONNECTION_BYTES)
    }

    pub(super) fn charge(&self, bytes: usize) {
        self.used.fetch_add(bytes, SeqCst);
    }

    pub(super) fn release(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        let charged = self.used.fetch_sub(bytes, SeqCst);
        // An outbox releases its bytes when it is dropped, and a second panic would abort the process.
        assert!(bytes <= charged || std::thread::panicking(), "{bytes} bytes released, but only {charged} charged");
        self.notify_if_due(charged.saturating_sub(bytes));
    }

    #[inline]
    fn notify_if_due(&self, used: usize) {
        if self.waiting.load(SeqCst) != 0 && used <= self.notify_at.load(SeqCst) {
            // `await_budget` takes the opposite order, so no shard is left waiting without its threshold.
            self.notify_at.store(0, SeqCst);
            let waiting_shards = self.waiting.swap(0, SeqCst);
            self.post(waiting_shards, || Command::BudgetAvailable);
        }
    }

    pub(super) fn post(&self, shards: u64, command: impl Fn() -> Command) {
        for (index, mailbox) in self.shards.iter().enumerate() {
            if shards & (1 << index) != 0 {
                mailbox.post(command());
            }
        }
    }

    /// Wakes every shard except `awake`.
    pub(crate) fn wake_shards_except(&self, awake: usize) {
        self.shards.iter().enumerate().filter(|(shard, _)| *shard != awake).for_each(|(_, mailbox)| mailbox.wake());
    }

    /// Requests a [`Command::BudgetAvailable`] to `shard` once usage has fallen to `retry_at`. The shard also retries
    /// periodically: if only connections that do not read remain, nothing is released and no notification is sent.
    pub(crate) fn await_budget(&self, shard: usize, retry_at: usize) {
        self.waiting.fetch_or(1 << shard, SeqCst);
        self.notify_at.fetch_max(retry_at, SeqCst);
        // The memory may have been released since it was denied.
        self.notify_if_due(self.used_bytes());
    }

    /// Withdraws the request of `shard` for a notification.
    pub fn stop_waiting(&self, shard: usize) {
        self.waiting.fetch_and(!(1 << shard), SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbound::{Admission, Outbox, Outboxes, Outgoing};

    const LIMIT: usize = 32 << 20;

    struct Fixture {
        budget: Arc<OutboundBudget>,
        mailbox: Arc<Mailbox>,
        next: u64,
    }

    impl Fixture {
        fn new() -> Self {
            Self::with_limit(LIMIT)
        }

        fn with_limit(limit: usize) -> Self {
            let mailbox = Arc::new(Mailbox::default());
            Self { budget: Arc::new(OutboundBudget::new(limit, Arc::from([mailbox.clone()]))), mailbox, next: 0 }
        }

        fn connection(&mut self) -> Outbox {
            self.next += 1;
            Outbox::new(self.next, self.budget.clone())
        }

        fn connection_of(&mut self, tenant: &str) -> Outbox {
            let outbox = self.connection();
            outbox.set_tenant(tenant);
            outbox
        }

        fn notifications(&self) -> String {
            let mut commands = Vec::new();
            self.mailbox.take(&mut commands);
            let name = |command: &Command| match command {
                Command::BudgetAvailable => "budget available".to_owned(),
                Command::Resume { outbox } => format!("resume {outbox}"),
                _ => "something else".to_owned(),
            };
            commands.iter().map(name).collect::<Vec<_>>().join(" ")
        }
    }

    /// Queues messages of this weight until no more are admitted. Returns the bytes queued.
    fn fill(outbox: &Outbox, weight: usize) -> usize {
        let before = outbox.bytes();
        while outbox.admits(weight, 0, 0) == Admission::Yes {
            push(outbox, weight);
        }
        outbox.bytes() - before
    }

    fn push(outbox: &Outbox, weight: usize) {
        let entry = bytes::Bytes::from(vec![0; weight - Outgoing::message_weight(0)]);
        let message = crate::outbound::OutgoingMessage {
            consumer_id: 1,
            position: managed_ledger::Position::new(1, 1),
            first_index: None,
            partition: -1,
            redeliveries: Default::default(),
            ack_set: None,
            consumer_epoch: None,
            entry,
        };
        outbox.push_all(&mut vec![Outgoing::Message(message)]);
    }

    #[test]
    fn stalled_connections_leave_memory_for_one_that_reads() {
        let mut fixture = Fixture::new();
        let stalled: Vec<Outbox> = (0..100).map(|_| fixture.connection()).collect();
        let taken: Vec<usize> = stalled.iter().map(|outbox| fill(outbox, 1024)).collect();
        assert!(taken[0] <= MAX_CONNECTION_BYTES && taken[0] > 1 << 20, "a single one gets much: {}", taken[0]);
        assert!(taken.is_sorted_by(|a, b| a >= b) && taken[99] > 0, "{taken:?}");
        assert!(fixture.budget.used_bytes() <= LIMIT - LIMIT / RESERVE);
        let reader = fixture.connection();
        reader.mark_reading();
        assert!(fill(&reader, 1024) > 256 << 10);
        reader.mark_not_reading();
        assert_eq!(fill(&reader, 1024), 0);
        drop(stalled);
        drop(reader);
        assert_eq!(fixture.budget.used_bytes(), 0);
    }

    #[test]
    fn large_messages_stay_below_the_limit_and_readers_get_theirs() {
        let mut fixture = Fixture::new();
        let large = 5 << 20;
        let stalled: Vec<Outbox> = (0..20).map(|_| fixture.connection()).collect();
        let taken: usize = stalled.iter().map(|outbox| fill(outbox, large)).sum();
        assert_eq!(taken, 4 * large);
        assert_eq!(stalled[19].admits(large, 0, 0), Admission::WaitForBudget);
        let reader = fixture.connection();
        reader.mark_reading();
        assert_eq!(fill(&reader, large), large);
        assert_eq!(reader.admits(large, 0, 0), Admission::WaitForDrain(0));
        // A message larger than the whole budget is admitted when nothing else is queued.
        assert_eq!(reader.admits(2 * LIMIT, 0, 0), Admission::WaitForDrain(0));
        drop(stalled);
        reader.written(large);
        assert_eq!(reader.admits(2 * LIMIT, 0, 0), Admission::Yes);
    }

    #[test]
    fn waiting_shard_is_notified_once_enough_is_freed() {
        let mut fixture = Fixture::new();
        let (a, b) = (fixture.connection(), fixture.connection());
        push(&a, 8 << 20);
        push(&b, 8 << 20);
        fixture.budget.await_budget(0, a.retry_at(1, 0));
        assert!(fixture.budget.is_contended() && a.holds_contended_memory());
        a.written(1 << 20);
        assert_eq!(fixture.notifications(), "");
        a.written(1 << 20);
        assert_eq!(fixture.notifications(), "budget available");
        assert!(!fixture.budget.is_contended());

        assert!(a.await_drained(0, 100));
        a.written((6 << 20) - 101);
        assert_eq!(fixture.notifications(), "");
        a.written(1);
        assert_eq!(fixture.notifications(), "resume 1");
        assert!(!a.await_drained(0, 100));

        fixture.budget.await_budget(0, b.retry_at(1, 0));
        b.close();
        assert_eq!(fixture.notifications(), "budget available");
        assert_eq!(fixture.budget.used_bytes(), 100);
    }

    #[test]
    fn a_tenant_that_fills_its_share_leaves_room_for_the_largest_message_of_another() {
        const MIB: usize = 1 << 20;
        // Whether its peers read, the weight of its messages, the bytes without a tenant, and the MiB that it gets.
        for (reads, weight, cached, expected) in [
            (false, 5 * MIB, 0, 50),
            (true, 5 * MIB, 0, 60),
            (false, MIB, 0, 54),
            (true, MIB, 0, 64),
            (true, MIB, 18 * MIB, 48),
        ] {
            let mut fixture = Fixture::with_limit(72 * MIB);
            let cache = fixture.connection();
            cache.charge(cached);
            let stalled: Vec<Outbox> = (0..100).map(|_| fixture.connection_of("a")).collect();
            stalled.iter().filter(|_| reads).for_each(Outbox::mark_reading);
            assert_eq!(stalled.iter().map(|outbox| fill(outbox, weight)).sum::<usize>(), expected * MIB);
            assert_eq!(fixture.connection_of("a").admits(weight, 0, 0), Admission::WaitForBudget);
            let other = fixture.connection_of("b");
            assert!(other.room_for(false, 5 * MIB).is_some());
            assert_eq!(fill(&other, 5 * MIB), 5 * MIB);
            assert!(fixture.budget.used_bytes() <= 72 * MIB);
        }
    }

    #[test]
    fn what_a_tenant_holds_beyond_the_largest_share_is_contended_and_takes_no_room_from_others() {
        let mut fixture = Fixture::with_limit(1000);
        let [stalled, idle, other] = ["a", "a", "b"].map(|tenant| fixture.connection_of(tenant));
        // The bytes of the stalled connection, whether they are contended, and the room of its tenant and of the other.
        let mut held = 0;
        for (bytes, expected) in [(800, (false, 100, 200)), (5000, (true, 0, 100)), (850, (false, 50, 150))] {
            if bytes > held {
                stalled.charge(bytes - held)
            } else {
                stalled.written(held - bytes)
            }
            held = bytes;
            assert_eq!((stalled.holds_contended_memory(), idle.room(true), other.room(true)), expected);
        }
        stalled.charge(5000);
        other.charge(10);
        assert!(!other.holds_contended_memory() && !idle.holds_contended_memory());
        stalled.close();
        assert_eq!(fixture.budget.excess.load(SeqCst), 0);
    }

    #[test]
    fn small_messages_pass_while_other_tenants_exceed_the_limit_together() {
        let mut fixture = Fixture::new();
        let [a, b, quiet] = ["a", "b", "c"].map(|tenant| fixture.connection_of(tenant));
        a.charge(LIMIT);
        b.charge(LIMIT / 2);
        assert_eq!([&a, &b, &quiet].map(|outbox| outbox.room(true)), [0, 0, 32 << 10]);
        assert_eq!(fill(&quiet, 10_000), 10_000);
    }

    #[test]
    fn a_connection_is_charged_to_its_first_tenant_from_then_on() {
        let mut fixture = Fixture::new();
        let (outbox, held) = (fixture.connection(), fixture.budget.tenant("a"));
        outbox.charge(100);
        outbox.set_tenant("a");
        outbox.set_tenant("b");
        outbox.charge(30);
        assert_eq!(held.load(SeqCst), 30);
        outbox.written(100);
        outbox.charge(5);
        outbox.close();
        assert_eq!((held.load(SeqCst), fixture.budget.used_bytes()), (0, 0));
        drop((outbox, held));
        fixture.budget.tenant("c");
        assert_eq!(fixture.budget.tenants.lock().len(), 1);
    }

    #[test]
    fn a_tenant_with_a_small_share_is_notified_of_its_own_releases() {
        let mut fixture = Fixture::new();
        let [first, second, busy] = ["a", "c", "b"].map(|tenant| fixture.connection_of(tenant));
        first.charge(LIMIT / 2);
        second.charge(LIMIT / 2 - (1 << 20));
        busy.charge(768 << 10);
        let mut out = Outboxes::new(0, fixture.budget.clone());
        let slot = out.register(&Arc::new(fixture.connection_of("b")));
        assert!(!out.admits(slot, 1024, 1));
        out.flush();
        assert_eq!(fixture.notifications(), "");
        busy.written(384 << 10);
        assert_eq!(fixture.notifications(), "budget available");
        assert!(out.admits(slot, 1024, 1));
    }

    #[test]
    fn a_denial_that_is_due_to_unflushed_bytes_is_retried_at_once() {
        let mut fixture = Fixture::new();
        let (outbox, unflushed) = (fixture.connection_of("b"), LIMIT - LIMIT / RESERVE);
        assert_eq!(outbox.admits(1024, 0, unflushed), Admission::WaitForBudget);
        fixture.budget.await_budget(0, outbox.retry_at(1024, unflushed));
        assert_eq!(fixture.notifications(), "budget available");
    }

    #[test]
    fn a_fetch_that_lacks_memory_is_contention_until_memory_is_released() {
        let mut fixture = Fixture::new();
        let (stalled, fetching) = (fixture.connection_of("a"), fixture.connection_of("a"));
        stalled.charge(23 << 20);
        assert_eq!(fetching.room_for(false, 1 << 20), Some(1 << 20));
        assert!(!stalled.holds_contended_memory());
        assert_eq!(fetching.room_for(false, 2 << 20), None);
        assert!(stalled.holds_contended_memory());
        stalled.close();
        assert!(!fetching.is_budget_contended());
    }

    #[test]
    fn slow_outbox_copies_messages_out_of_shared_blocks() {
        let mut fixture = Fixture::new();
        let outbox = fixture.connection();
        let block = bytes::Bytes::from(vec![7; 1 << 20]);
        let mut items = vec![Outgoing::Message(crate::outbound::OutgoingMessage {
            consumer_id: 1,
            position: managed_ledger::Position::new(1, 1),
            first_index: None,
            partition: -1,
            redeliveries: Default::default(),
            ack_set: None,
            consumer_epoch: None,
            entry: block.slice(10..20),
        })];
        outbox.set_slow(true);
        outbox.push_all(&mut items);
        assert!(block.is_unique());
        outbox.take(&mut items);
        assert!(matches!(&items[0], Outgoing::Message(message) if message.entry[..] == [7; 10]));
    }

    #[test]
    #[should_panic(expected = "1 bytes released, but only 0 charged")]
    fn usage_never_goes_below_zero() {
        Fixture::new().budget.release(1);
    }
}
