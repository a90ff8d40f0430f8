//! Lets the copies of messages into the publish buffer only as it has room.
//!
//! To stop reading is not enough: one small frame may complete a large message, commit a transaction or reject many
//! deliveries, and each of these messages may have many queues.

use network::{Lease, SMALL_FRAME};
use runtime::TaskKind;
use tokio::sync::oneshot;

use super::Connection;

#[derive(Default)]
pub(super) struct Pacing {
    /// The bytes of the small copies since the last one that has asked for room.
    unasked_bytes: usize,
    /// The room for which the next copy waits.
    awaited: Option<oneshot::Receiver<Lease>>,
}

impl Pacing {
    /// Counts the next copy, and returns whether it needs [`Connection::take_room`]. Small copies ask about as often as
    /// small frames do.
    pub(super) fn must_ask(&mut self, bytes: usize) -> bool {
        let must_ask = self.unasked_bytes + bytes > SMALL_FRAME;
        if !must_ask {
            self.unasked_bytes += bytes;
        }
        must_ask
    }
}

impl Connection {
    /// Returns the room for the next copy. After `None`, ask again for the same copy when the outbox is woken.
    pub(super) fn take_room(&mut self, bytes: usize) -> Option<Lease> {
        self.transport.update_budget();
        let room = match &mut self.pacing.awaited {
            Some(awaited) => Some(awaited.try_recv().ok()?),
            None => self.transport.account().try_acquire(bytes),
        };
        match room {
            Some(_) => self.pacing = Pacing::default(),
            None => self.start_waiting_for_room(bytes),
        }
        room
    }

    /// A task does the waiting, so that it goes on while the connection is busy with a method.
    #[cold]
    fn start_waiting_for_room(&mut self, bytes: usize) {
        // A dead letter can arise in the middle of a frame, which may hold the very room that it waits for.
        self.transport.release_frame();
        let (account, outbox) = (self.transport.account().clone(), self.links.outbox().clone());
        let (mut granted, awaited) = oneshot::channel();
        self.pacing.awaited = Some(awaited);
        runtime::spawn(TaskKind::Critical("waiting for the publish buffer"), async move {
            // Both branches are cancel-safe. A connection that has closed needs no room.
            let room = runtime::select! {
                biased;
                () = granted.closed() => return,
                room = account.acquire(bytes) => room,
            };
            if granted.send(room).is_ok() {
                outbox.wake();
            }
        });
    }
}
