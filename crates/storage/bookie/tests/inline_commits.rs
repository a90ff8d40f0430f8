//! Inline commits: a caller with nothing else to do borrows the log and commits on its own thread.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, ThreadId};
use std::time::Duration;

use bookie::{Bookie, BookieConfig};
use bookkeeper_proto::{AddDone, AddSink, BookieError, EntryId, LedgerId};
use disk::simulated::SimDisk;

use crate::common::{Collected, KEY, add_op, config, entry_bytes};

/// The timeout that turns a hang into a test failure.
const TIMEOUT: Duration = Duration::from_secs(60);

struct Sink<F>(F);

impl<F: Fn(Vec<AddDone>) + Send + Sync> AddSink for Sink<F> {
    fn added(&self, done: Vec<AddDone>) {
        self.0(done);
    }
}

fn open(disk: &SimDisk) -> Bookie {
    let config = BookieConfig { segment_bytes: 1 << 20, commit_bytes: 256 << 10, ..config() };
    Bookie::open(config, Arc::new(disk.clone())).unwrap().0
}

/// Adds up to `most` entries to ledger 1, one at a time, until one is committed on this thread, which then runs
/// `inside`. Returns the number of entries added.
fn until_borrowed(bookie: &Bookie, len: usize, most: i64, inside: impl Fn() + Send + Sync + 'static) -> Option<i64> {
    let (own, (sender, receiver)) = (thread::current().id(), channel::<ThreadId>());
    let sink: Arc<dyn AddSink> = Arc::new(Sink(move |done: Vec<AddDone>| {
        assert!(done[0].result.is_ok());
        if thread::current().id() == own {
            inside();
        }
        sender.send(thread::current().id()).unwrap();
    }));
    let is_borrowed = |entry: &i64| {
        bookie.add_all_maybe_inline([add_op(1, *entry, len)], &sink);
        let by = receiver.recv_timeout(TIMEOUT).unwrap();
        // Give the log thread time to fall asleep.
        thread::sleep(Duration::from_micros(200));
        by == own
    };
    (0..most).find(is_borrowed).map(|last| last + 1)
}

fn answers() -> (Arc<dyn AddSink>, Receiver<AddDone>) {
    let (sender, receiver): (Sender<AddDone>, _) = channel();
    (Arc::new(Sink(move |done: Vec<AddDone>| done.into_iter().for_each(|done| sender.send(done).unwrap()))), receiver)
}

#[test]
fn an_inline_commit_is_durable_when_it_is_answered() {
    let disk = SimDisk::new(1);
    let (bookie, to_cut) = (open(&disk), disk.clone());
    let entries = until_borrowed(&bookie, 100, 100_000, move || to_cut.crash_now()).unwrap();
    assert!(entries > 8, "inline commits start only after a streak of fast commits");
    for seed in 0..10 {
        let last = open(&disk.after_crash(seed)).read(LedgerId(1), EntryId(entries - 1));
        assert_eq!(last.unwrap(), entry_bytes(1, entries - 1, entries - 2, 100, 0));
    }
}

#[test]
fn large_adds_are_left_to_the_log_thread() {
    for _ in 0..10 {
        let bookie = open(&SimDisk::new(1));
        until_borrowed(&bookie, 100, 100_000, || {}).unwrap();
        assert_eq!(until_borrowed(&bookie, 64 << 10, 1, || {}), None);
    }
}

#[test]
fn inline_commits_can_be_disabled() {
    let config = BookieConfig { allow_inline_commits: false, ..BookieConfig::default() };
    assert_eq!(until_borrowed(&Bookie::open(config, Arc::new(SimDisk::new(1))).unwrap().0, 100, 100, || {}), None);
}

#[test]
fn requests_posted_during_an_inline_commit_are_committed_next() {
    for away in [Duration::ZERO, Duration::from_millis(60)] {
        let (bookie, (sink, results)) = (Arc::new(open(&SimDisk::new(1))), answers());
        let other = bookie.clone();
        let post = move || {
            other.add_all_maybe_inline([add_op(2, 0, 100)], &sink);
            thread::sleep(away);
        };
        until_borrowed(&bookie, 100, 100_000, post).unwrap();
        assert!(results.recv_timeout(TIMEOUT).unwrap().result.is_ok());
        bookie.close();
    }
}

#[test]
fn callers_and_the_log_thread_keep_each_ledgers_order() {
    let bookie = open(&SimDisk::new(1));
    thread::scope(|threads| {
        for ledger in 1..=3 {
            let bookie = &bookie;
            threads.spawn(move || {
                let (sink, results) = answers();
                for first in (0..3000).step_by(3) {
                    bookie.add_all_maybe_inline([add_op(ledger, first, 500)], &sink);
                    bookie.add(add_op(ledger, first + 1, 500), &sink);
                    bookie.add_all_maybe_inline([add_op(ledger, first + 2, 500)], &sink);
                    for entry in first..first + 3 {
                        let done = results.recv_timeout(TIMEOUT).unwrap();
                        assert_eq!((done.entry.0, done.result.is_ok()), (entry, true));
                    }
                    thread::sleep(Duration::from_micros(300));
                }
                assert_eq!(bookie.fence(LedgerId(ledger), KEY).unwrap().last_add_confirmed, EntryId(2998));
                bookie.add_all_maybe_inline([add_op(ledger, 3000, 500)], &sink);
                assert!(matches!(results.recv_timeout(TIMEOUT).unwrap().result, Err(BookieError::Fenced { .. })));
            });
        }
    });
}

#[test]
fn a_panic_during_an_inline_commit_fails_other_requests() {
    let (bookie, collected) = (Arc::new(open(&SimDisk::new(1))), Arc::new(Collected::default()));
    let (own, other, sink) = (bookie.clone(), bookie.clone(), collected.clone());
    let panic = move || {
        other.add(add_op(2, 0, 100), &(sink.clone() as Arc<dyn AddSink>));
        panic!("on purpose");
    };
    assert!(thread::spawn(move || until_borrowed(&own, 100, 100_000, panic)).join().is_err());
    assert!(matches!(collected.take()[0].result, Err(BookieError::Gone { .. })));
    assert!(matches!(bookie.store_counter(7), Err(BookieError::Gone { .. })) && bookie.is_read_only());
    bookie.close();
}
