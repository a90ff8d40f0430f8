use std::pin::{Pin, pin};
use std::task::{Wake, Waker};

use super::*;

const KB: usize = 1 << 10;
const MB: usize = 1 << 20;

#[derive(Default)]
struct Counter(AtomicUsize);

impl Wake for Counter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, SeqCst);
    }
}

/// The soft limit is 80 MB. Every account is judged as if its messages were being answered.
fn budget() -> Arc<PublishBudget> {
    Arc::new(PublishBudget { min_first_share: usize::MAX, ..PublishBudget::new(100 * MB, 20 * MB) })
}

/// Returns a buffer that a second tenant has used.
fn shared_budget(limit: usize, largest_frame: usize) -> Arc<PublishBudget> {
    let budget = Arc::new(PublishBudget::new(limit, largest_frame));
    budget.account("earlier", None);
    budget
}

fn noop() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

fn is_open(account: &PublishAccount) -> bool {
    account.poll_open(&mut noop()).is_ready()
}

fn grows(room: &mut FrameRoom, wanted: usize, frame: usize) -> bool {
    room.poll_grow(wanted, frame, &mut noop()).is_ready()
}

fn try_finish<T>(future: Pin<&mut impl Future<Output = T>>) -> Option<T> {
    if let Poll::Ready(outcome) = future.poll(&mut noop()) { Some(outcome) } else { None }
}

/// Reads messages of this size, which are never answered, through new connections until one gets no room.
fn fill(budget: &Arc<PublishBudget>, tenant: &str, bytes: usize) -> Vec<Lease> {
    let mut held = Vec::new();
    loop {
        let (account, before) = (budget.account(tenant, None), held.len());
        while let Some(lease) = try_finish(pin!(account.acquire(bytes))) {
            held.push(lease);
        }
        if held.len() == before {
            return held;
        }
    }
}

#[test]
fn a_stuck_connection_leaves_room_for_its_tenant_and_that_for_the_next() {
    let budget = budget();
    let [stuck, sibling, neighbour] = ["a", "a", "b"].map(|tenant| budget.account(tenant, None));
    let _first = stuck.lease(60 * MB - 1);
    assert_eq!(stuck.poll_open(&mut noop()), Poll::Ready(Room::Plenty));
    let _second = stuck.lease(1);
    assert!(!is_open(&stuck));
    assert_eq!(sibling.poll_open(&mut noop()), Poll::Ready(Room::Scarce));
    let _third = stuck.lease(12 * MB);
    assert!(!is_open(&sibling));
    assert!(neighbour.try_acquire(6 * MB).is_some() && neighbour.try_acquire(6 * MB + 1).is_none());
    assert!(grows(&mut neighbour.begin_frame(1), 20 * MB, 20 * MB));
}

#[test]
fn an_account_goes_beyond_a_quarter_only_with_as_much_as_has_been_answered_to_it() {
    let budget = Arc::new(PublishBudget::new(100 * MB, 20 * MB));
    let [stuck, busy] = [(); 2].map(|()| budget.account("a", None));
    let _first = stuck.lease(20 * MB - 1);
    assert!(is_open(&stuck));
    let _second = stuck.lease(1);
    assert!(!is_open(&stuck) && !grows(&mut stuck.begin_frame(1), MB, MB));
    assert!(is_open(&busy));
    let _third = busy.lease(MB);
    assert!(!is_open(&busy));
    busy.note_answered(1000 * MB);
    assert!(is_open(&busy) && grows(&mut busy.begin_frame(2), MB, MB));
    assert!(grows(&mut budget.account("b", None).begin_frame(3), 53 * MB, 53 * MB));
}

#[test]
fn first_messages_take_a_third_of_what_others_leave_and_at_least_one_passes() {
    let budget = shared_budget(96 * MB, 12 * MB);
    let begin = |tenant: &str, frame: usize| {
        let mut room = budget.account(tenant, None).begin_frame(1);
        grows(&mut room, 48 * KB, frame).then_some(room)
    };
    let mut frames = Vec::from_iter(std::iter::from_fn(|| begin("a", 5 * MB)).take(20));
    assert_eq!(frames.len(), 5);
    assert!(begin("a", 3 * MB).is_some() && begin("a", 4 * MB).is_none());
    let task = budget.account("a", None);
    assert!(task.has_room_for(3 * MB) && !task.has_room_for(4 * MB));
    assert!(task.try_acquire(4 * MB).is_none() && try_finish(pin!(task.acquire(4 * MB))).is_none());
    assert!(frames.iter_mut().all(|room| grows(room, 5 * MB, 5 * MB)));
    assert!(grows(&mut budget.account("b", None).begin_frame(2), 56 * MB, 56 * MB));

    let _busy = budget.account("b", None).lease(40 * MB);
    let second = begin("b", 5 * MB);
    assert!(second.is_some() && begin("b", MB).is_none());
}

#[test]
fn a_first_message_counts_until_it_has_left_and_then_wakes_the_next() {
    let woken = Arc::new(Counter::default());
    let waker = Waker::from(Arc::clone(&woken));
    let (cx, budget) = (&mut Context::from_waker(&waker), shared_budget(24 * MB, 6 * MB));
    let [account, successor] = [(); 2].map(|()| budget.account("a", None));
    let mut lease = account.try_acquire(5 * MB).unwrap();
    let mut first = lease.first.take().unwrap();
    let _message = successor.lease(5 * MB - 100);
    first.follow(&successor);
    drop(lease);
    let mut next = budget.account("a", None).begin_frame(1);
    assert!(next.poll_grow(MB, 5 * MB, cx).is_pending());
    assert!(!first.note_answered(0) && !first.note_answered(4 * MB) && first.note_answered(MB));
    drop(first);
    assert_eq!(woken.0.load(SeqCst), 1);
    assert!(next.poll_grow(MB, 5 * MB, cx).is_ready());
}

#[test]
fn the_first_messages_of_the_only_tenant_are_not_limited() {
    let budget = Arc::new(PublishBudget::new(96 * MB, 12 * MB));
    budget.account(NO_TENANT, None);
    let leases = Vec::from_iter((0..12).map(|_| budget.account("a", None).try_acquire(5 * MB)));
    assert!(leases.iter().all(Option::is_some));
}

#[test]
fn forwarded_messages_and_those_without_a_tenant_are_no_first_messages() {
    let budget = shared_budget(96 * MB, 12 * MB);
    for (tenant, overdraft) in [(NO_TENANT, None), ("a", Some(Overdraft::new(0)))] {
        let leases = Vec::from_iter((0..12).map(|_| budget.account(tenant, overdraft.as_ref()).try_acquire(5 * MB)));
        assert!(leases.iter().all(Option::is_some), "{tenant}");
    }
}

#[test]
fn a_service_overdraws_by_its_limit_and_one_frame_that_always_completes() {
    let (budget, overdraft) = (shared_budget(96 * MB, 12 * MB), Overdraft::new(96 * MB));
    let _local = budget.account("a", None).lease(96 * MB);
    let link = budget.account("a", Some(&overdraft));
    let _forwarded = link.lease(6 * MB - 1);
    let [mut first, mut second] = [1, 2].map(|id| link.begin_frame(id));
    assert!(is_open(&link) && grows(&mut first, MB, 5 * MB));
    assert!(!is_open(&link) && !grows(&mut second, MB, 5 * MB) && grows(&mut first, 5 * MB, 5 * MB));
    let message = first.into_lease();
    assert!(!grows(&mut second, MB, 5 * MB));
    drop(message);
    assert!(grows(&mut second, MB, 5 * MB));
    drop(second);
    assert_eq!(budget.buffer.used(), 102 * MB - 1);
}

#[test]
fn the_held_messages_of_one_tenant_leave_another_its_overdraft() {
    let (budget, overdraft) = (shared_budget(96 * MB, 12 * MB), Overdraft::new(96 * MB));
    let [stuck, link] = ["a", "b"].map(|tenant| budget.account(tenant, Some(&overdraft)));
    // The local messages of `b` wait for the broker at the other end of `link`.
    let (_held, _local) = (stuck.lease(20 * MB), budget.account("b", None).lease(64 * MB));
    let mut frame = link.begin_frame(1);
    assert!(!is_open(&stuck) && is_open(&link) && grows(&mut frame, MB, 5 * MB));
    assert!(!is_open(&link) && !grows(&mut link.begin_frame(2), MB, 5 * MB));
    drop(frame);
    assert!(is_open(&link));
    let _beyond_the_ceiling = stuck.lease(18 * MB);
    assert!(!is_open(&link) && !grows(&mut link.begin_frame(2), MB, 5 * MB));
}

#[test]
fn the_next_huge_frame_of_a_stuck_tenant_does_not_queue_before_that_of_another() {
    let budget = shared_budget(96 * MB, 12 * MB);
    let stuck = budget.account("a", None);
    let _held = stuck.try_acquire(30 * MB).unwrap();
    let (mut same, mut sibling) = (stuck.begin_frame(1), budget.account("a", None).begin_frame(2));
    assert!(!grows(&mut same, MB, 30 * MB) && !grows(&mut sibling, MB, 30 * MB));
    assert!(grows(&mut budget.account("b", None).begin_frame(3), 54 * MB, 54 * MB));
    assert!(grows(&mut budget.account("a", None).begin_frame(4), 5 * MB, 5 * MB));
}

#[test]
fn stuck_tenants_together_leave_a_quiet_one_its_floor_within_the_limit() {
    for (bytes, tenants, large_frame) in [(16 * KB, 150, 10 * MB), (MB, 10, 10 * MB), (5 * MB, 150, 0)] {
        let budget = budget();
        let _held = Vec::from_iter((0..tenants).map(|tenant| fill(&budget, &tenant.to_string(), bytes)));
        assert!((80 * MB..=100 * MB).contains(&budget.buffer.used()), "{bytes}");
        let quiet = budget.account("quiet", None);
        assert!(is_open(&quiet) && grows(&mut quiet.begin_frame(1), large_frame, large_frame), "{bytes}");
    }
}

#[test]
fn the_floors_of_any_number_of_tenants_are_bounded() {
    let budget = budget();
    let _held = Vec::from_iter((0..1000).map(|tenant| fill(&budget, &tenant.to_string(), SMALL_FRAME)));
    assert!(budget.buffer.used() <= 80 * MB + 200 * SMALL_FRAME);
}

#[test]
fn a_stuck_tenant_is_woken_by_its_own_answers_and_by_large_releases_of_others() {
    let woken = Arc::new(Counter::default());
    let waker = Waker::from(Arc::clone(&woken));
    let (cx, budget) = (&mut Context::from_waker(&waker), budget());
    let [stuck, neighbour] = ["a", "b"].map(|tenant| budget.account(tenant, None));
    let (_held, own, small, large) =
        (stuck.lease(59 * MB), stuck.lease(1), neighbour.lease(MB), neighbour.lease(9 * MB));
    for (released, wakes) in [(small, 0), (own, 1), (large, 2)] {
        // The waker is registered only once.
        assert!(stuck.poll_open(cx).is_pending() && stuck.poll_open(cx).is_pending());
        assert!(budget.buffer.has_waiters());
        drop(released);
        assert_eq!(woken.0.load(SeqCst), wakes);
    }
    assert!(is_open(&stuck) && !budget.buffer.has_waiters());
}

#[test]
fn a_tenant_that_holds_nothing_is_woken_by_any_release() {
    let woken = Arc::new(Counter::default());
    let waker = Waker::from(Arc::clone(&woken));
    let (cx, budget) = (&mut Context::from_waker(&waker), budget());
    let other = budget.account("b", None);
    let (_held, last, mut room) = (other.lease(80 * MB), other.lease(1), budget.account("a", None).begin_frame(1));
    assert!(room.poll_grow(MB, 20 * MB, cx).is_pending());
    drop(last);
    assert_eq!(woken.0.load(SeqCst), 1);
    assert!(room.poll_grow(MB, 20 * MB, cx).is_ready());
}

#[test]
fn half_read_frames_never_keep_each_other_from_being_completed() {
    for (limit, tenants) in [(100 * MB, 1), (100 * MB, 10), (40 * MB, 1), (40 * MB, 3)] {
        // Ten frames of 30 MB arrive in pieces of ten.
        let budget = Arc::new(PublishBudget::new(limit, 30 * MB));
        let begin = |id: u64| (budget.account(&(id % tenants).to_string(), None).begin_frame(id), 0);
        let mut frames = Vec::from_iter((0..10).map(begin));
        while !frames.is_empty() {
            let mut has_progressed = false;
            frames.retain_mut(|(room, read)| {
                if grows(room, *read + 10 * MB, 30 * MB) {
                    (*read, has_progressed) = (*read + 10 * MB, true);
                }
                assert!(budget.buffer.used() <= limit.max(50 * MB));
                *read < 30 * MB
            });
            assert!(has_progressed, "limit {limit}, {tenants} tenants: no connection makes progress");
        }
        assert_eq!(budget.buffer.used(), 0);
    }
}

#[test]
fn a_frame_that_waits_for_its_tenant_keeps_nothing_from_another() {
    let budget = budget();
    let [stuck, neighbour] = ["a", "b"].map(|tenant| budget.account(tenant, None));
    let (held, mut waiting) = (stuck.lease(70 * MB), stuck.begin_frame(1));
    assert!(!grows(&mut waiting, MB, 20 * MB));
    assert!(grows(&mut neighbour.begin_frame(2), 20 * MB, 20 * MB));
    drop(held);
    assert!(grows(&mut waiting, MB, 20 * MB));
    assert_eq!(budget.buffer.used(), MB);
}

#[test]
fn huge_frames_take_turns_and_leave_the_room_above_the_soft_limit_to_others() {
    let budget = budget();
    let [mut first, mut second, mut large] = [1, 2, 3].map(|id| budget.account("a", None).begin_frame(id));
    assert!(grows(&mut first, 30 * MB, 50 * MB) && !grows(&mut second, MB, 50 * MB));
    let held = budget.account("b", None).lease(40 * MB);
    assert!(!grows(&mut first, 50 * MB, 50 * MB) && grows(&mut large, 20 * MB, 20 * MB));
    drop((held, large));
    assert!(grows(&mut first, 50 * MB, 50 * MB));
    drop(first);
    let mut third = budget.account("a", None).begin_frame(1);
    assert!(!grows(&mut third, MB, 50 * MB) && grows(&mut second, MB, 50 * MB));
}

#[test]
fn new_frames_leave_a_huge_one_the_bytes_that_it_waits_for() {
    let budget = budget();
    let (busy, mut huge) = (budget.account("a", None), budget.account("b", None).begin_frame(1));
    let (_held, flowing) = (busy.lease(30 * MB), busy.lease(25 * MB));
    assert!(is_open(&busy) && !grows(&mut huge, 40 * MB, 40 * MB));
    drop(flowing);
    assert!(!is_open(&busy) && !grows(&mut busy.begin_frame(2), MB, MB));
    assert!(grows(&mut huge, 40 * MB, 40 * MB));
    drop(huge);
    assert!(is_open(&busy));
}

#[test]
fn messages_of_any_size_pass_and_exceed_the_limit_one_at_a_time() {
    // These fit above the soft limit, only below it, and nowhere.
    for (size, at_once) in [(20 * MB, 4), (35 * MB, 3), (150 * MB, 1)] {
        let budget = budget();
        let accounts = Vec::from_iter((0..64).map(|_| budget.account("a", None)));
        let mut waiting = VecDeque::from_iter(accounts.iter().map(|account| Box::pin(account.acquire(size))));
        let mut held = VecDeque::new();
        while !waiting.is_empty() {
            waiting.retain_mut(|message| try_finish(message.as_mut()).map(|lease| held.push_back(lease)).is_none());
            assert_eq!(budget.buffer.used(), at_once * size);
            drop(held.pop_front());
        }
    }
}

#[test]
fn a_message_above_the_largest_frame_does_not_wait_for_a_stuck_topic() {
    let budget = Arc::new(PublishBudget::new(19 * MB, 5 * MB));
    let [stuck, first, next] = [(); 3].map(|()| budget.account("a", None));
    let (_held, lease) = (stuck.lease(5 * MB), try_finish(pin!(first.acquire(16 * MB))).unwrap());
    assert_eq!(budget.buffer.used(), 21 * MB);
    assert!(is_open(&budget.account("b", None)));
    let mut next = pin!(next.acquire(16 * MB));
    assert!(try_finish(next.as_mut()).is_none());
    drop(lease);
    assert!(try_finish(next).is_some());
}

#[test]
#[should_panic(expected = "3 bytes released, but only 2 charged")]
fn usage_never_goes_below_zero() {
    let account = budget().account("a", None);
    account.update(2, 0);
    account.update(0, 3);
}
