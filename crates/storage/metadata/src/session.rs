//! The session that owns a store's ephemeral nodes, as its users see it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

/// The state of a session at one moment. If `generation` has changed, the ephemeral nodes of the earlier session are
/// gone, whatever happened in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    pub state: SessionState,
    /// Increases each time a lost session is replaced.
    pub generation: u64,
    /// The session timeout granted by the servers: how long they keep the ephemeral nodes without contact with this
    /// client.
    pub timeout: Duration,
}

/// Whether a session still owns its ephemeral nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionState {
    /// The session owns its ephemeral nodes.
    Alive,
    /// There is no contact with the servers, so the session may or may not still own its nodes. Users should make no
    /// new decisions that depend on them.
    Suspended,
    /// The session has ended, and other clients may already have taken over its nodes. This is also the state of a
    /// closed store.
    Lost,
}

/// Observes a session. Only the latest state is kept; a change of `generation` shows that a loss was missed.
#[derive(Clone, Debug)]
pub struct SessionWatch {
    shared: Arc<Mutex<Shared>>,
    seen: Session,
}

impl SessionWatch {
    /// Returns the current state of the session.
    pub fn current(&self) -> Session {
        self.shared.lock().session
    }

    /// Returns how often the session has changed. Two equal results show that it was not interrupted between them.
    pub fn changes(&self) -> u64 {
        self.shared.lock().changes
    }

    /// Waits until the session differs from the value that this method last returned, or initially from its state when
    /// the watch was created.
    pub async fn changed(&mut self) -> Session {
        poll_fn(|cx| {
            let mut shared = self.shared.lock();
            if shared.session != self.seen {
                self.seen = shared.session;
                return Poll::Ready(self.seen);
            }
            if !shared.wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
                shared.wakers.push(cx.waker().clone());
            }
            Poll::Pending
        })
        .await
    }
}

/// The publishing side of [`SessionWatch`].
#[derive(Clone, Debug)]
pub struct SessionCell {
    shared: Arc<Mutex<Shared>>,
}

/// The current session, and the wakers of the tasks that wait for it to change.
#[derive(Debug)]
struct Shared {
    session: Session,
    changes: u64,
    wakers: Vec<Waker>,
}

impl SessionCell {
    /// Creates a live session with an unlimited timeout, as suits an in-process store. Remote stores set the timeout
    /// once they know it.
    pub fn new(generation: u64) -> SessionCell {
        let session = Session { state: SessionState::Alive, generation, timeout: Duration::MAX };
        SessionCell { shared: Arc::new(Mutex::new(Shared { session, changes: 0, wakers: Vec::new() })) }
    }

    pub fn get(&self) -> Session {
        self.shared.lock().session
    }

    pub fn set(&self, session: Session) {
        let mut shared = self.shared.lock();
        shared.changes += u64::from(shared.session != session);
        shared.session = session;
        let wakers = std::mem::take(&mut shared.wakers);
        drop(shared);
        wakers.into_iter().for_each(Waker::wake);
    }

    pub fn watch(&self) -> SessionWatch {
        SessionWatch { seen: self.get(), shared: self.shared.clone() }
    }
}
