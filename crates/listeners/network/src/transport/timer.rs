//! The one timer of a connection. It serves the ticks, the deadlines of the login, and the protocol.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use runtime::clock;
use tokio::time::{Instant, Sleep, sleep_until};

use super::{Closed, Transport};
use crate::framing::Framing;

const DEFAULT_TICK: Duration = Duration::from_secs(30);

pub(super) struct Timer {
    /// It ends no later than any of the times below. Only a time that is earlier moves it.
    sleep: Pin<Box<Sleep>>,
    tick_interval: Duration,
    next_tick: Instant,
    login_deadline: Option<Instant>,
    /// When the credentials expire, in Unix milliseconds.
    expires_at_ms: Option<u64>,
}

impl Timer {
    pub(super) fn new() -> Timer {
        let next_tick = Instant::now() + DEFAULT_TICK;
        let sleep = Box::pin(sleep_until(next_tick));
        Timer { sleep, tick_interval: DEFAULT_TICK, next_tick, login_deadline: None, expires_at_ms: None }
    }

    /// Registers the timer with the current thread.
    pub(super) fn arrive(&mut self) {
        self.sleep.set(sleep_until(self.sleep.deadline()));
    }

    #[inline]
    fn wake_at(&mut self, at: Instant) {
        if at < self.sleep.deadline() {
            self.sleep.as_mut().reset(at);
        }
    }

    /// The wall clock may be set, so a distant expiry is looked at again at each tick.
    fn watch_expiry(&mut self) {
        if let Some(at_ms) = self.expires_at_ms {
            let left = Duration::from_millis(at_ms.saturating_sub(clock::unix_ms()));
            self.wake_at(Instant::now() + left.min(self.tick_interval));
        }
    }
}

impl<F: Framing> Transport<F> {
    /// Sets the interval of [`Handler::on_tick`](crate::Handler::on_tick), which is 30 seconds by default, and begins
    /// one. A connection that has been idle for a tick also frees its buffers.
    pub fn set_tick(&mut self, interval: Duration) {
        self.timer.tick_interval = interval;
        self.timer.next_tick = Instant::now() + interval;
        self.timer.wake_at(self.timer.next_tick);
    }

    /// Has a round begin at this time or earlier. Call it before each wait for as long as the time matters.
    #[inline]
    pub fn wake_at(&mut self, at: Instant) {
        self.timer.wake_at(at);
    }

    /// Ends the connection with [`Closed::LoginTimeout`] unless it is established within this time. `None` lifts that.
    pub fn limit_login(&mut self, within: Option<Duration>) {
        self.timer.login_deadline = within.map(|within| Instant::now() + within);
        if let Some(deadline) = self.timer.login_deadline {
            self.timer.wake_at(deadline);
        }
    }

    /// Ends the connection with [`Closed::Expired`] at this time, in Unix milliseconds. It replaces the last one.
    pub fn close_at_expiry(&mut self, expires_at_ms: Option<u64>) {
        self.timer.expires_at_ms = expires_at_ms;
        self.timer.watch_expiry();
    }

    /// Ready until [`Self::on_timer`] is called.
    #[inline]
    pub(crate) fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.timer.sleep.as_mut().poll(cx)
    }

    /// Sets the timer again, and returns whether a tick is due.
    pub(crate) fn on_timer(&mut self) -> Result<bool, Closed> {
        let timer = &mut self.timer;
        let now = Instant::now();
        if timer.login_deadline.take_if(|deadline| *deadline <= now).is_some() {
            return Err(Closed::LoginTimeout);
        }
        if timer.expires_at_ms.take_if(|at_ms| *at_ms <= clock::unix_ms()).is_some() {
            return Err(Closed::Expired);
        }
        let is_tick_due = timer.next_tick <= now;
        if is_tick_due {
            timer.next_tick = now + timer.tick_interval;
        }
        let next = timer.login_deadline.map_or(timer.next_tick, |deadline| deadline.min(timer.next_tick));
        timer.sleep.as_mut().reset(next);
        timer.watch_expiry();
        Ok(is_tick_due)
    }
}
