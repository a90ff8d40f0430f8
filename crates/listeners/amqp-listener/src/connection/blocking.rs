//! Decides when a publisher is told with `connection.blocked` that the broker has stopped reading from it.

use std::time::Duration;

use tokio::time::Instant;

/// Shorter pauses are ordinary flow control, of which RabbitMQ says nothing either.
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Default)]
pub(super) enum Blocking {
    #[default]
    Reading,
    Paused {
        blocked_at: Instant,
    },
    Blocked,
}

impl Blocking {
    /// Returns whether the connection has become blocked or unblocked. Call it after each attempt to read.
    #[inline]
    pub(super) fn update(&mut self, is_paused: bool, now: impl Fn() -> Instant) -> bool {
        let was_blocked = self.is_blocked();
        *self = match *self {
            _ if !is_paused => Blocking::Reading,
            Blocking::Reading => Blocking::Paused { blocked_at: now() + PATIENCE },
            Blocking::Paused { blocked_at } if now() < blocked_at => Blocking::Paused { blocked_at },
            Blocking::Paused { .. } | Blocking::Blocked => Blocking::Blocked,
        };
        self.is_blocked() != was_blocked
    }

    /// Returns when [`Self::update`] is due, if nothing else happens.
    pub(super) fn deadline(self) -> Option<Instant> {
        if let Blocking::Paused { blocked_at } = self { Some(blocked_at) } else { None }
    }

    pub(super) fn is_blocked(self) -> bool {
        matches!(self, Blocking::Blocked)
    }
}
