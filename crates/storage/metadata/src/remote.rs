//! What the stores behind a network have in common.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{ConnectError, MetadataError, SessionState};

/// Waits between tries to get a session: short at first, since most interruptions are.
pub(crate) struct Backoff {
    next: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(50);
    const LONGEST: Duration = Duration::from_secs(5);

    pub(crate) fn new() -> Backoff {
        Backoff { next: Backoff::FIRST }
    }

    pub(crate) async fn wait(&mut self) {
        sleep(self.next).await;
        self.next = (self.next * 2).min(Backoff::LONGEST);
    }
}

/// Why there is no first session.
pub(crate) enum NoSession {
    /// There will be none.
    Ever(ConnectError),
    Yet(String),
}

/// Whoever starts a process is told what it waits for when a try has failed, or has taken so long.
const TELL_AFTER: Duration = Duration::from_secs(2);

/// Tries to get a first session until there is one, or `within` is over.
pub(crate) async fn first_session<T, F: Future<Output = Result<T, NoSession>>>(
    servers: &str,
    within: Duration,
    open: impl Fn() -> F,
) -> Result<T, ConnectError> {
    let (reason, failed) = (Mutex::new("no server answers".to_owned()), Notify::new());
    let tries = async {
        let mut backoff = Backoff::new();
        loop {
            match open().await {
                Ok(session) => return Ok(session),
                Err(NoSession::Ever(error)) => return Err(error),
                Err(NoSession::Yet(why)) => *reason.lock() = why,
            }
            failed.notify_one();
            backoff.wait().await;
        }
    };
    let telling = async {
        // Either is the time to tell.
        let _ = timeout(TELL_AFTER, failed.notified()).await;
        let reason = reason.lock().clone();
        tracing::warn!(servers, reason, "waiting for the metadata store, up to {within:?}");
        std::future::pending().await
    };
    // Both go on until there is a result.
    let result = tokio::select! {
        result = timeout(within, tries) => result,
        () = telling => unreachable!("it waits for ever"),
    };
    result.unwrap_or_else(|_| {
        Err(ConnectError::Unreachable { servers: servers.to_owned(), within, reason: reason.lock().clone() })
    })
}

/// What becomes of a session that loses its connection is otherwise heard only when it is over.
pub(crate) fn tell_interruption(servers: &str, before: SessionState, now: SessionState) {
    match (before, now) {
        (SessionState::Alive, SessionState::Suspended) => {
            tracing::info!(servers, "the metadata store does not answer; the session lasts for a while");
        }
        (SessionState::Suspended, SessionState::Alive) => tracing::info!(servers, "the metadata store answers again"),
        _ => {}
    }
}

/// Bytes of calls that may be on their way to a server, also while it cannot be reached: whoever brings more waits.
const ROOM_BYTES: usize = 32 << 20;
/// What a call occupies besides its value.
const CALL_BYTES: usize = 1 << 10;

/// Bounds what waits for a server.
#[derive(Debug)]
pub(crate) struct Room {
    bytes: Semaphore,
}

impl Room {
    pub(crate) fn new() -> Room {
        Room { bytes: Semaphore::new(ROOM_BYTES) }
    }

    /// Waits until a call with a value of `bytes` has room, which it has until the permit is dropped. After `deadline`
    /// nothing was sent.
    pub(crate) async fn enter(&self, bytes: usize, deadline: Instant) -> Result<SemaphorePermit<'_>, MetadataError> {
        let wanted = (bytes + CALL_BYTES).min(ROOM_BYTES) as u32;
        match timeout_at(deadline, self.bytes.acquire_many(wanted)).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) => Err(MetadataError::Closed),
            Err(_) => {
                Err(MetadataError::Unreachable { reason: "too many calls wait for their answers already".into() })
            }
        }
    }
}

/// Remembers which ephemeral nodes one session tried to create, because that can prove what an answer that was lost with
/// its connection would have said: if the node is there, belongs to this session, and the session tried once only, then
/// that try succeeded.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    by_path: Mutex<HashMap<String, u32>>,
}

impl Attempts {
    /// Before a request to create `path` leaves.
    pub(crate) fn begin(&self, path: &str) {
        *self.by_path.lock().entry(path.to_owned()).or_default() += 1;
    }

    /// It is certain that the session owns no node at `path` any more: a lone try was refused, or the node was deleted.
    pub(crate) fn forget(&self, path: &str) {
        self.by_path.lock().remove(path);
    }

    /// A try was refused. What other tries did stays open.
    pub(crate) fn refused(&self, path: &str) {
        let mut by_path = self.by_path.lock();
        if by_path.get(path) == Some(&1) {
            by_path.remove(path);
        }
    }

    /// Whether a node of this session at `path` must come from the only try there was.
    pub(crate) fn was_only_one(&self, path: &str) -> bool {
        self.by_path.lock().get(path) == Some(&1)
    }

    /// The session is over, and so are its nodes.
    pub(crate) fn clear(&self) {
        self.by_path.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_first_session_is_waited_for_until_it_is_hopeless() {
        let tries = Mutex::new(0);
        let open = |needed: usize| {
            *tries.lock() += 1;
            ready(if *tries.lock() == needed { Ok(()) } else { Err(NoSession::Yet("refused".to_owned())) })
        };
        let within = Duration::from_secs(30);
        first_session("a:1", within, || open(5)).await.unwrap();
        let error = first_session("a:1", within, || open(0)).await.unwrap_err().to_string();
        assert!(error.contains("a:1") && error.contains("refused") && error.contains("30s"), "{error}");
        let old = || ConnectError::TooOld { service: "x", oldest: "2" };
        let began = Instant::now();
        let ended = first_session("a:1", within, || ready(Err::<(), _>(NoSession::Ever(old())))).await;
        assert!(matches!(ended, Err(ConnectError::TooOld { .. })) && began.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn calls_wait_for_room_until_their_deadline() {
        let room = Room::new();
        let deadline = Instant::now() + Duration::from_secs(1);
        let first = room.enter(ROOM_BYTES, deadline).await.unwrap();
        assert!(matches!(room.enter(0, deadline).await, Err(MetadataError::Unreachable { .. })));
        drop(first);
        drop(room.enter(0, deadline + Duration::from_secs(1)).await.unwrap());
    }

    /// `+`: a try; `-`: it was refused; `x`: the node was deleted.
    #[test]
    fn only_a_lone_try_proves_anything() {
        for (history, proves) in
            [("+", true), ("++", false), ("++-", false), ("+-", false), ("+-+", true), ("+x+", true), ("", false)]
        {
            let attempts = Attempts::default();
            for step in history.chars() {
                match step {
                    '+' => attempts.begin("/a"),
                    '-' => attempts.refused("/a"),
                    _ => attempts.forget("/a"),
                }
            }
            assert_eq!(attempts.was_only_one("/a"), proves, "{history}");
        }
    }
}
