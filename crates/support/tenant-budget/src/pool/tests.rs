use std::pin::pin;

use tokio::time::timeout;

use super::*;

fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Option<T> {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

fn granted(request: &mut Request) -> Option<Grant> {
    poll(Pin::new(request))
}

fn queued(mut request: Request) -> Request {
    assert!(granted(&mut request).is_none(), "{request:?} is granted");
    request
}

/// Takes grants of this amount until one would wait.
fn fill(pool: &Pool, tenant: &str, amount: usize) -> Vec<Grant> {
    std::iter::from_fn(|| granted(&mut pool.acquire(tenant, amount))).collect()
}

#[test]
fn a_tenant_fills_nine_tenths_of_what_the_others_leave_and_a_new_one_gets_a_request_beyond_that() {
    // The limit, the amount of each request, and how many each tenant gets.
    for (limit, amount, expected) in [
        (1000, 1, [900, 90, 9, 1, 1]),
        (1000, 100, [9, 1, 1, 0, 0]),
        (1000, 5000, [1, 0, 0, 0, 0]),
        (2, 1, [1, 1, 0, 0, 0]),
        (3, 1, [2, 1, 0, 0, 0]),
    ] {
        let pool = Pool::new(limit);
        let grants = ["a", "b", "c", "d", "e"].map(|tenant| fill(&pool, tenant, amount));
        assert_eq!(grants.each_ref().map(Vec::len), expected, "{amount} of {limit}");
        assert!(pool.used() <= Pool::peak(limit, amount));
        drop(grants);
        assert_eq!((pool.used(), pool.usage().len(), pool.is_wanted()), (0, 0, false));
    }
}

#[test]
fn what_a_tenant_was_forced_to_hold_beyond_its_share_stops_no_small_request_of_another() {
    let pool = Pool::new(1000);
    let _forced = pool.share("a").force(5000);
    assert_eq!([pool.share("b").would_grant(100), pool.share("b").would_grant(500)], [true, false]);
}

#[test]
fn the_tenant_that_would_hold_least_is_served_first_and_equal_ones_take_turns() {
    let pool = Pool::new(1000);
    let (_held, mut stuck) = (pool.share("large").force(100), Some(pool.share("stuck").force(1000)));
    let mut requests = Vec::from_iter(["large", "a", "a", "b"].map(|name| (name, queued(pool.acquire(name, 600)))));
    let mut order = Vec::new();
    while !requests.is_empty() {
        drop(stuck.take());
        let mut polled = requests.iter_mut().enumerate();
        let (at, grant) = polled.find_map(|(at, (_, request))| Some((at, granted(request)?))).unwrap();
        order.push(requests.remove(at).0);
        stuck = Some(grant);
    }
    assert_eq!(order, ["a", "b", "a", "large"]);
}

#[test]
fn a_tenant_at_its_share_does_not_keep_the_larger_request_of_a_new_one_waiting() {
    let pool = Pool::new(1000);
    let _held = [("a", 10), ("b", 990)].map(|(name, amount)| pool.share(name).force(amount));
    let _first = queued(pool.acquire("a", 5));
    assert!(granted(&mut pool.acquire("c", 100)).is_some());
}

#[test]
fn small_requests_pass_a_large_one_of_their_tenant_but_not_for_ever() {
    let pool = Pool::new(1000);
    let (share, _stuck) = (pool.share("a"), pool.share("a").force(200));
    let mut held = share.force(100);
    let mut large = queued(share.acquire(700));
    let mut passed = 0;
    while let Some(next) = granted(&mut share.acquire(100)) {
        (held, passed) = (next, passed + 1);
        assert!(passed < 100);
    }
    assert_eq!(passed, 12);
    drop(held);
    assert!(granted(&mut large).is_some());
}

#[test]
fn a_waiting_tenant_takes_the_room_of_those_that_hold_no_less() {
    let pool = Pool::new(1000);
    let _held = [("a", 500), ("b", 200), ("c", 100)].map(|(name, amount)| pool.share(name).force(amount));
    let rooms = || ["a", "b", "c"].map(|name| pool.share(name).room());
    assert_eq!(rooms(), [130, 160, 170]);
    let (request, mut freed) = (queued(pool.acquire("b", 300)), pin!(pool.freed()));
    assert_eq!(rooms(), [0, 0, 170]);
    assert_eq!(["a", "b", "c"].map(|name| pool.share(name).is_reclaimed()), [true, false, false]);
    assert!(poll(freed.as_mut()).is_none() && pool.usage()[1].is_waiting);
    drop(request);
    assert!(poll(freed).is_some() && !pool.usage()[1].is_waiting);
}

#[test]
fn those_who_wait_for_room_are_woken_by_large_releases_only() {
    let pool = Pool::new(3200);
    let share = pool.share("a");
    share.charge(2000);
    let mut freed = pin!(pool.freed());
    share.release(100);
    assert!(poll(freed.as_mut()).is_none() && pool.is_contended());
    share.release(1);
    assert!(poll(freed).is_some() && !pool.is_contended());
}

#[test]
fn a_request_that_is_dropped_after_its_turn_has_come_gives_its_amount_back() {
    let pool = Pool::new(10);
    let held = pool.share("a").force(9);
    let request = queued(pool.acquire("a", 5));
    drop(held);
    assert_eq!(pool.used(), 5);
    drop(request);
    assert_eq!(pool.used(), 0);
}

#[test]
fn holders_of_parts_never_keep_each_other_from_finishing() {
    let pool = Pool::new(1000);
    let share = pool.share("a");
    let parts = Vec::from_iter(std::iter::from_fn(|| share.try_take(100, 400)));
    assert_eq!(parts.len(), 6);
    // This one is first, and fits only when the parts have gone.
    let other = queued(pool.acquire("b", 800));
    assert!(granted(&mut share.acquire(300)).is_none() && granted(&mut share.acquire_rest(300)).is_some());
    drop((other, parts));
    assert_eq!(pool.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn only_old_holdings_are_reclaimed_and_only_for_a_smaller_tenant() {
    let pool = Pool::new(1000);
    let (share, _held) = (pool.share("a"), pool.share("a").force(900));
    let (_own, mut reclaimed) = (queued(share.acquire(100)), pin!(share.reclaimed()));
    assert!(timeout(100 * MIN_AGE, reclaimed.as_mut()).await.is_err());
    let _other = queued(pool.acquire("b", 500));
    assert!(poll(reclaimed).is_some());
    assert!(timeout(MIN_AGE / 2, share.reclaimed()).await.is_err());
    assert!(timeout(2 * MIN_AGE, share.reclaimed()).await.is_ok());
}

#[test]
fn a_tenant_that_later_ones_have_displaced_gives_way_to_itself() {
    let pool = Pool::new(1000);
    let (share, _held) = (pool.share("a"), pool.share("a").force(800));
    let _own = queued(share.acquire(150));
    assert!(!share.is_reclaimed());
    let _later = pool.share("b").force(201);
    assert!(share.is_reclaimed());
}

#[test]
#[should_panic(expected = "1 released, but only 0 held")]
fn usage_never_goes_below_zero() {
    Pool::new(10).share("a").release(1);
}

#[tokio::test(start_paused = true)]
async fn a_read_ends_its_job_only_if_it_hangs_while_a_smaller_tenant_waits() {
    let (pool, patience) = (Pool::new(1), Duration::from_secs(1));
    let permit = pool.acquire("a", 1).await;
    let read = async |time| permit.share().unless_hung(patience, tokio::time::sleep(time)).await;
    let _own = queued(pool.acquire("a", 1));
    assert_eq!(read(100 * patience).await, Some(()));
    let _other = queued(pool.acquire("b", 1));
    assert_eq!((read(patience / 2).await, read(2 * patience).await), (Some(()), None));
}

#[test]
fn a_tenant_learns_of_room_when_its_last_grant_goes_however_small() {
    let pool = Pool::new(1000);
    let (_others, share) = (pool.share("b").force(995), pool.share("a"));
    let own = share.force(5);
    let mut room = pin!(share.until_room(10));
    assert!(poll(room.as_mut()).is_none());
    drop(own);
    assert!(poll(room).is_some());
}
