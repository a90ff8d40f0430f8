//! Decides when a publisher is told with `connection.blocked` that the broker has stopped reading from it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// Shorter pauses are ordinary flow control, of which RabbitMQ says nothing either.
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Blocking {
    state: State,
    /// A busy publisher pauses often, so one timer serves many pauses. It never ends later than the present one.
    timer: Option<Pin<Box<Sleep>>>,
}

#[derive(Clone, Copy, Default)]
enum State {
    #[default]
    Reading,
    Paused {
        blocked_at: Instant,
    },
    Blocked,
}

impl Blocking {
    /// Ready when the connection has become blocked or unblocked. Poll it after each attempt to read.
    #[inline]
    pub(super) fn poll_change(&mut self, is_paused: bool, cx: &mut Context<'_>) -> Poll<()> {
        let blocked_at = match (self.state, is_paused) {
            (State::Reading | State::Paused { .. }, false) => {
                self.state = State::Reading;
                return Poll::Pending;
            }
            (State::Blocked, false) => {
                self.state = State::Reading;
                return Poll::Ready(());
            }
            (State::Blocked, true) => return Poll::Pending,
            (State::Reading, true) => Instant::now() + PATIENCE,
            (State::Paused { blocked_at }, true) => blocked_at,
        };
        self.state = State::Paused { blocked_at };
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(blocked_at)));
        ready!(timer.as_mut().poll(cx));
        if timer.deadline() < blocked_at {
            timer.as_mut().reset(blocked_at);
            ready!(timer.as_mut().poll(cx));
        }
        *self = Blocking { state: State::Blocked, timer: None };
        Poll::Ready(())
    }

    pub(super) fn is_blocked(&self) -> bool {
        matches!(self.state, State::Blocked)
    }

    /// A timer belongs to its thread, so call this when the connection moves to another.
    pub(super) fn drop_timer(&mut self) {
        self.timer = None;
    }
}
