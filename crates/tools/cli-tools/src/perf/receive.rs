//! The receive loop shared by `hulse perf consume` and `hulse perf read`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client::{Message, ReceiveError};
use tokio::time::{Instant, sleep_until, timeout};

use super::meter::Meter;
use super::run::Control;
use crate::failure::Failure;
use crate::rate_schedule::RateSchedule;
use crate::runtime::wall_clock_ms;
use crate::terminal::print_error;

/// The number of messages that the whole run may still receive.
#[derive(Debug)]
pub(super) struct MessageBudget {
    left: Option<AtomicU64>,
}

impl MessageBudget {
    /// Creates a budget of `messages`. 0 means unlimited.
    pub(super) fn new(messages: u64) -> Self {
        MessageBudget { left: (messages > 0).then(|| AtomicU64::new(messages)) }
    }

    /// Takes one message from the budget. Returns whether the message is within the budget and whether the budget is
    /// now used up.
    fn take(&self) -> (bool, bool) {
        let Some(left) = &self.left else { return (true, false) };
        match left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)) {
            Ok(before) => (true, before == 1),
            Err(_) => (false, true),
        }
    }
}

/// How often an idle consumer checks whether the run is over.
const END_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Receives messages until the run is over. `next` waits for a message. `acknowledge` is called for each message within
/// the budget and returns whether it acknowledged the message.
pub(super) async fn receive<F: Future<Output = Result<Message, ReceiveError>>>(
    control: &Control,
    meter: &Meter,
    budget: &MessageBudget,
    schedule: Option<RateSchedule>,
    mut next: impl FnMut() -> F,
    mut acknowledge: impl FnMut(&Message) -> bool,
) -> Result<(), Failure> {
    let mut index = 0;
    let mut now_ms = wall_clock_ms();
    while !control.is_over() {
        if let Some(schedule) = schedule {
            let due = schedule.due(index);
            // Sleep in short steps, so that the end of the run is noticed.
            if due > Instant::now() {
                sleep_until(due.min(Instant::now() + END_CHECK_INTERVAL)).await;
                continue;
            }
        }
        let message = match timeout(END_CHECK_INTERVAL, next()).await {
            Err(_) => continue,
            Ok(Err(error @ ReceiveError::Unreadable { .. })) => {
                print_error(&format!("hulse perf: {error}"));
                meter.count(|counts| counts.failed += 1);
                continue;
            }
            Ok(received) => received?,
        };
        let (is_within_budget, is_last) = budget.take();
        if is_within_budget {
            // Publish times have millisecond precision, so consecutive messages of a batch can share one clock reading.
            if index % 8 == 0 || now_ms < message.publish_time_ms() {
                now_ms = wall_clock_ms();
            }
            let acknowledged = u64::from(acknowledge(&message));
            let age_us = now_ms.saturating_sub(message.publish_time_ms()).saturating_mul(1000);
            meter.count(|counts| {
                counts.messages += 1;
                counts.bytes += message.payload.len() as u64;
                counts.acknowledged += acknowledged;
                counts.record(age_us, 1);
            });
            index += 1;
        }
        if is_last {
            control.end();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::MessageBudget;

    #[test]
    fn the_budget_admits_exactly_its_count() {
        let left = MessageBudget::new(2);
        assert_eq!([left.take(), left.take(), left.take()], [(true, false), (true, true), (false, true)]);
        assert_eq!(MessageBudget::new(0).take(), (true, false));
    }
}
