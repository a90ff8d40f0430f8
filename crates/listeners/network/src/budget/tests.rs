use std::pin::pin;
use std::task::Waker;

use super::*;

const MIB: usize = 1 << 20;

fn grows(room: &mut FrameRoom, wanted: usize, frame: usize) -> bool {
    room.poll_grow(wanted, frame, &mut Context::from_waker(Waker::noop())).is_ready()
}

/// Takes messages of 1 MiB through a new account until one would wait.
fn fill(pool: &Pool, tenant: &str) -> Vec<Lease> {
    let account = PublishAccount::new(pool, tenant);
    std::iter::from_fn(|| account.try_acquire(MIB)).collect()
}

#[test]
fn a_stuck_connection_leaves_room_for_its_tenant_and_that_for_the_next() {
    let pool = Pool::new(100 * MIB);
    let held = ["a", "a", "a", "b"].map(|tenant| fill(&pool, tenant));
    assert_eq!(held.each_ref().map(Vec::len), [45, 23, 11, 9]);
    drop(held);
    assert_eq!(pool.used(), 0);
}

#[test]
fn an_account_waits_for_its_own_answers_or_for_the_releases_of_others() {
    let pool = Pool::new(100 * MIB);
    let account = PublishAccount::new(&pool, "a");
    for is_own in [true, false] {
        let (mut own, mut other) = (Some(account.lease(MIB)), Some(pool.share("b").force(99 * MIB)));
        let mut admitted = pin!(account.until_admitted(1));
        assert!(admitted.as_mut().now_or_never().is_none() && !pool.is_wanted());
        drop((own.take_if(|_| is_own), other.take_if(|_| !is_own)));
        assert!(admitted.now_or_never().is_some());
    }
}

#[test]
fn half_read_frames_never_keep_each_other_from_being_completed() {
    const FRAME: usize = 5 * MIB;
    let pool = Pool::new(20 * MIB);
    let mut rooms = Vec::from_iter((0..30).map(|at| PublishAccount::new(&pool, ["a", "b"][at % 2]).begin_frame()));
    for wanted in [MIB, 3 * MIB] {
        for room in &mut rooms {
            grows(room, wanted, FRAME);
        }
    }
    while !rooms.is_empty() {
        let before = rooms.len();
        rooms.retain_mut(|room| !grows(room, FRAME, FRAME));
        assert!(rooms.len() < before && pool.used() <= Pool::peak(20 * MIB, FRAME), "{before} frames, {pool:?}");
    }
    assert_eq!(pool.used(), 0);
}

#[test]
fn a_message_above_the_buffer_does_not_wait_for_a_stuck_topic() {
    let pool = Pool::new(10 * MIB);
    let (_stuck, account) = (PublishAccount::new(&pool, "a").lease(2 * MIB), PublishAccount::new(&pool, "a"));
    let _huge = account.acquire(30 * MIB).now_or_never().unwrap();
    assert_eq!(pool.used(), 32 * MIB);
    assert!(PublishAccount::new(&pool, "b").acquire(30 * MIB).now_or_never().is_none());
}
