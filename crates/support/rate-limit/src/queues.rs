//! Queues that hold the items of rate-limited senders while they are throttled.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashMap;

use crate::limit::Limit;
use crate::throttle::SenderThrottle;

/// One queue for each sender that has rate limits. A sender's items stay in order and do not delay other senders.
///
/// Invariant: a non-empty queue has exactly one valid entry in `due`.
#[derive(Debug)]
pub struct ThrottledQueues<T> {
    /// The thread number under which limits are charged.
    thread: usize,
    queues: FxHashMap<u64, SenderQueue<T>>,
    /// The times at which queues may send again, each with its sender, earliest first. Outdated entries are skipped.
    due: BinaryHeap<Reverse<(Duration, u64)>>,
    /// The number of queued items of all senders.
    held: usize,
    held_bytes: usize,
    /// The latest time until which any sender is throttled.
    latest_resume: Duration,
    /// Whether `latest_resume` may be too late, because that sender has left or its wait was shortened.
    is_latest_resume_stale: bool,
}

#[derive(Debug)]
struct SenderQueue<T> {
    throttle: SenderThrottle,
    held: VecDeque<QueuedItem<T>>,
    /// The time of this queue's valid entry in the `due` heap.
    due: Option<Duration>,
}

#[derive(Debug)]
struct QueuedItem<T> {
    item: T,
    messages: u64,
    bytes: usize,
}

impl<T> ThrottledQueues<T> {
    /// Creates empty queues. `thread` is the thread number for [`Limit::charge`].
    pub fn new(thread: usize) -> Self {
        Self {
            thread,
            queues: FxHashMap::default(),
            due: BinaryHeap::new(),
            held: 0,
            held_bytes: 0,
            latest_resume: Duration::ZERO,
            is_latest_resume_stale: false,
        }
    }

    /// Returns whether no sender has rate limits.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Returns the number of queued items.
    pub fn queued_count(&self) -> usize {
        self.held
    }

    /// Returns the total size of the queued items in bytes.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns whether any item of this sender is queued.
    pub fn holds(&self, sender: u64) -> bool {
        self.queues.get(&sender).is_some_and(|queue| !queue.held.is_empty())
    }

    /// Returns the latest time until which any sender is throttled, or `None` if none is.
    pub fn throttled_until(&self, now: Duration) -> Option<Duration> {
        Some(self.latest_resume).filter(|until| *until > now)
    }

    /// Replaces a sender's limits. It must also be called when the rates of its current limits have changed.
    pub fn set_limits(&mut self, sender: u64, limits: Arc<[Arc<Limit>]>) {
        let is_unlimited = limits.is_empty();
        let resume_time = |queues: &FxHashMap<u64, SenderQueue<T>>| {
            queues.get(&sender).map_or(Duration::ZERO, |queue| queue.throttle.until())
        };
        let before = resume_time(&self.queues);
        match self.queues.get_mut(&sender) {
            None if is_unlimited => {}
            None => {
                _ = self.queues.insert(
                    sender,
                    SenderQueue { throttle: SenderThrottle::behind_debt(limits), held: VecDeque::new(), due: None },
                )
            }
            Some(queue) if is_unlimited && queue.held.is_empty() => _ = self.queues.remove(&sender),
            Some(queue) => {
                queue.throttle.set_limits(limits);
                if queue.due.is_some() {
                    queue.schedule(sender, &mut self.due);
                }
            }
        }
        let after = resume_time(&self.queues);
        self.is_latest_resume_stale |= after < before && before == self.latest_resume;
        // This may be called for all senders in turn, so it avoids scanning the other senders each time.
        self.latest_resume = self.latest_resume.max(after);
        let resume_times = || self.queues.values().map(|queue| queue.throttle.until());
        if std::mem::take(&mut self.is_latest_resume_stale) && !resume_times().any(|until| until == self.latest_resume)
        {
            self.latest_resume = resume_times().max().unwrap_or_default();
        }
    }

    /// Returns whether the sender may send an item now, and charges the item if so. Otherwise the caller must pass it
    /// to [`Self::hold`].
    pub fn try_charge(&mut self, now: Duration, sender: u64, messages: u64, bytes: usize) -> bool {
        let Some(queue) = self.queues.get_mut(&sender) else { return true };
        let passes = queue.held.is_empty() && queue.throttle.throttled_until(now).is_none();
        if passes {
            queue.throttle.charge(now, self.thread, messages, bytes as u64);
            self.latest_resume = self.latest_resume.max(queue.throttle.until());
        }
        passes
    }

    /// Queues an item that could not be sent, until [`Self::next`] returns it.
    pub fn hold(&mut self, sender: u64, item: T, messages: u64, bytes: usize) {
        let queue = self.queues.get_mut(&sender).expect("only senders with rate limits are throttled");
        queue.held.push_back(QueuedItem { item, messages, bytes });
        (self.held, self.held_bytes) = (self.held + 1, self.held_bytes + bytes);
        if queue.due.is_none() {
            queue.throttle.record_wait();
            queue.schedule(sender, &mut self.due);
        }
    }

    /// Returns the time at which [`Self::next`] can return an item, or `None` if nothing is queued.
    pub fn due(&self) -> Option<Duration> {
        self.due.peek().map(|Reverse((due, _))| *due)
    }

    /// Returns the next item that may be sent now, with its sender, and charges it.
    pub fn next(&mut self, now: Duration) -> Option<(u64, T)> {
        while let Some(Reverse((due, sender))) = self.due.peek().copied().filter(|Reverse((due, _))| *due <= now) {
            let Some(queue) = self.queues.get_mut(&sender).filter(|line| line.due == Some(due)) else {
                self.due.pop();
                continue;
            };
            if queue.throttle.throttled_until(now).is_some() {
                self.due.pop();
                queue.schedule(sender, &mut self.due);
                continue;
            }
            let QueuedItem { item, messages, bytes } = queue.held.pop_front().expect("only non-empty queues are due");
            queue.throttle.charge(now, self.thread, messages, bytes as u64);
            self.latest_resume = self.latest_resume.max(queue.throttle.until());
            (self.held, self.held_bytes) = (self.held - 1, self.held_bytes - bytes);
            if queue.held.is_empty() {
                self.due.pop();
                (queue.due, queue.held) = (None, VecDeque::new());
                if queue.throttle.is_unlimited() {
                    self.remove(sender);
                }
            }
            return Some((sender, item));
        }
        None
    }

    /// Removes a sender and returns its queued items. They are charged as if they had been sent, so other senders under
    /// the same limits wait for them.
    pub fn drain_sender(&mut self, now: Duration, sender: u64) -> Vec<T> {
        let Some(mut queue) = self.remove(sender) else { return Vec::new() };
        let pass = |QueuedItem { item, messages, bytes }| {
            queue.throttle.charge(now, self.thread, messages, bytes as u64);
            item
        };
        queue.held.into_iter().map(pass).collect()
    }

    /// Removes a sender and drops its queued items. Returns their number and total bytes.
    pub fn discard_sender(&mut self, sender: u64) -> (usize, usize) {
        let held = self.remove(sender).map(|queue| queue.held).unwrap_or_default();
        (held.len(), held.iter().map(|held| held.bytes).sum())
    }

    fn remove(&mut self, sender: u64) -> Option<SenderQueue<T>> {
        let queue = self.queues.remove(&sender)?;
        self.is_latest_resume_stale |= queue.throttle.until() == self.latest_resume;
        self.held -= queue.held.len();
        self.held_bytes -= queue.held.iter().map(|held| held.bytes).sum::<usize>();
        Some(queue)
    }
}

impl<T> SenderQueue<T> {
    /// Schedules this queue for the end of its throttling. A new heap entry invalidates the previous one.
    fn schedule(&mut self, sender: u64, due: &mut BinaryHeap<Reverse<(Duration, u64)>>) {
        let until = self.throttle.until();
        if self.due != Some(until) {
            self.due = Some(until);
            due.push(Reverse((until, sender)));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Rate, Rates};

    fn limits(messages: i64) -> Arc<[Arc<Limit>]> {
        let rates = Rates { messages: Rate::per_second(messages), bytes: None };
        if rates.is_limited() { [Arc::new(Limit::new(rates))].into() } else { [].into() }
    }

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(100 + seconds)
    }

    /// Sends one message of 10 bytes.
    fn send(lines: &mut ThrottledQueues<char>, now: Duration, sender: u64, message: char) -> bool {
        let passes = lines.try_charge(now, sender, 1, 10);
        if !passes {
            lines.hold(sender, message, 1, 10);
        }
        passes
    }

    fn released(lines: &mut ThrottledQueues<char>, now: Duration) -> String {
        std::iter::from_fn(|| lines.next(now)).map(|(sender, message)| format!("{sender}{message}")).collect()
    }

    #[test]
    fn a_throttled_sender_does_not_delay_others() {
        let mut lines = ThrottledQueues::new(0);
        lines.set_limits(1, limits(1));
        lines.set_limits(2, limits(2));
        let now = seconds(0);
        let mut passed = String::new();
        for (sender, message) in "1a 1b 1c 1d 2a 2b 2c 2d 2e 3a 3b".split(' ').map(|send| send.split_at(1)) {
            if send(&mut lines, now, sender.parse().unwrap(), message.parse().unwrap()) {
                passed += &format!("{sender}{message}");
            }
        }
        // A message may be sent even if the remaining allowance does not cover it; it creates debt.
        assert_eq!(passed, "1a1b2a2b2c3a3b");
        assert_eq!(
            (lines.queued_count(), lines.held_bytes(), lines.due()),
            (4, 40, Some(now + Duration::from_millis(500)))
        );
        assert_eq!((lines.throttled_until(now), lines.holds(2), lines.holds(3)), (Some(seconds(1)), true, false));
        assert_eq!(released(&mut lines, now), "");
        assert_eq!(released(&mut lines, now + Duration::from_millis(500)), "2d");
        assert_eq!(released(&mut lines, seconds(1)), "1c2e");
        assert_eq!(released(&mut lines, seconds(2)), "1d");
        assert_eq!((lines.queued_count(), lines.held_bytes(), lines.due()), (0, 0, None));
        assert_eq!((lines.throttled_until(seconds(2)), lines.throttled_until(seconds(3))), (Some(seconds(3)), None));
    }

    #[test]
    fn changed_limits_apply_immediately() {
        let mut lines = ThrottledQueues::new(0);
        let now = seconds(0);
        for sender in [1, 2] {
            lines.set_limits(sender, limits(1));
            for message in "abcdef".chars() {
                send(&mut lines, now, sender, message);
            }
        }
        lines.set_limits(1, limits(3));
        assert_eq!(lines.throttled_until(now), Some(seconds(1)));
        assert_eq!(released(&mut lines, now), "1c1d1e1f");
        lines.set_limits(2, limits(0));
        assert!(!send(&mut lines, now, 2, 'g'), "it may not overtake");
        assert_eq!(released(&mut lines, now), "2c2d2e2f2g");
        assert!(send(&mut lines, now, 2, 'h') && !lines.is_empty());
        lines.set_limits(1, limits(0));
        assert!(lines.is_empty());
    }

    #[test]
    fn throttling_of_a_removed_sender_ends_with_the_next_change() {
        let (mut lines, now) = (ThrottledQueues::new(0), seconds(0));
        for sender in [1, 2] {
            lines.set_limits(sender, limits(1));
        }
        assert!(lines.try_charge(now, 1, 100, 10));
        lines.discard_sender(1);
        lines.set_limits(2, limits(2));
        assert_eq!((lines.throttled_until(now), send(&mut lines, now, 2, 'a')), (None, true));
    }

    #[test]
    fn a_new_sender_waits_for_the_debt_of_its_limits() {
        let (mut lines, now, limits) = (ThrottledQueues::new(0), seconds(0), limits(1));
        limits[0].charge(now, 0, 6, 0);
        lines.set_limits(1, limits);
        assert!(!send(&mut lines, now, 1, 'a'));
        assert_eq!(
            (released(&mut lines, seconds(4)), released(&mut lines, seconds(5))),
            (String::new(), "1a".to_owned())
        );
    }

    #[test]
    fn a_drained_sender_is_charged_for_its_queue() {
        let (mut lines, now) = (ThrottledQueues::new(0), seconds(0));
        let limits = limits(1);
        lines.set_limits(1, limits.clone());
        lines.set_limits(2, limits.clone());
        for sender in [1, 2] {
            for message in "abc".chars() {
                send(&mut lines, now, sender, message);
            }
        }
        assert_eq!(lines.drain_sender(now, 1), ['c']);
        assert_eq!(limits[0].paid_at(), seconds(3));
        assert_eq!((lines.discard_sender(2), lines.queued_count(), lines.held_bytes()), ((2, 20), 0, 0));
        assert_eq!((limits[0].paid_at(), limits[0].waits()), (seconds(3), 2));
        assert_eq!((released(&mut lines, seconds(100)), lines.is_empty()), (String::new(), true));
        assert!(lines.drain_sender(now, 1).is_empty() && send(&mut lines, now, 1, 'd'));
    }

    proptest! {
        /// However the limits change, all messages of each sender are released, in order.
        #[test]
        fn nothing_is_lost_or_reordered(steps in prop::collection::vec((0_u64..4, 0_u8..8, 0_i64..50), 1..300)) {
            let mut lines = ThrottledQueues::new(0);
            let (mut now, mut sent, mut passed) = (seconds(0), [0; 4], [0; 4]);
            for (sender, step, number) in steps {
                match step {
                    0 => lines.set_limits(sender, limits(number)),
                    1 => now += Duration::from_millis(number as u64 * 20),
                    _ => {
                        let message = (sender, sent[sender as usize]);
                        sent[sender as usize] += 1;
                        if lines.try_charge(now, sender, 1, 1) {
                            prop_assert_eq!(passed[sender as usize], message.1);
                            passed[sender as usize] += 1;
                        } else {
                            lines.hold(sender, message, 1, 1);
                        }
                    }
                }
                while let Some((sender, message)) = lines.next(now) {
                    prop_assert_eq!((sender, passed[sender as usize]), message);
                    passed[sender as usize] += 1;
                }
                let held = sent.iter().sum::<i32>() - passed.iter().sum::<i32>();
                prop_assert_eq!((lines.queued_count(), lines.held_bytes()), (held as usize, held as usize));
                prop_assert!(held == 0 || lines.due().is_some_and(|due| due > now));
            }
            while let Some(due) = lines.due() {
                while let Some((sender, _)) = lines.next(due) {
                    passed[sender as usize] += 1;
                }
            }
            prop_assert_eq!(sent, passed);
        }
    }
}
