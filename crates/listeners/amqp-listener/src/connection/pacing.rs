//! Lets the copies of messages into the publish buffer only as it has room.
//!
//! To stop reading is not enough: one small frame may complete a large message, commit a transaction or reject many
//! deliveries, and each of these messages may have many queues.

use std::sync::Arc;

use futures_util::future::join_all;
use network::{Lease, SMALL_FRAME};
use runtime::TaskKind;
use tokio::sync::oneshot;

use super::{Connection, Stop};
use crate::queue::Queue;

/// The most queues of a message for which its body waits.
const MAX_AWAITED_QUEUES: usize = 16;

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
    /// Whether a long body must first [wait for its queues](Self::wait_for_queues). That of a consumer does not, because
    /// the acknowledgement behind it may be what frees a queue.
    pub(super) fn must_wait_for_queues(&self, body_bytes: usize) -> bool {
        self.consumers.is_empty()
            && self.transport.network().is_buffer_scarce(self.memory.publishes_of_tenant() + body_bytes)
    }

    /// Leaves a body in the socket while one of its queues is held, as [`network::Transport::poll_frame_topic`] does.
    pub(super) async fn wait_for_queues(&mut self, queues: Vec<Arc<Queue>>) -> Result<(), Stop> {
        let awaited = queues.iter().take(MAX_AWAITED_QUEUES);
        let probes = Vec::from_iter(awaited.filter_map(|queue| self.links.until_admitted(queue.topic.clone(), 0)));
        if probes.is_empty() {
            return Ok(());
        }
        let (_wait, mut admitted) = (self.transport.account().begin_wait(), join_all(probes));
        loop {
            self.advance_and_check().await;
            // Both branches are cancel-safe.
            runtime::select! {
                biased;
                _ = &mut admitted => return Ok(()),
                outcome = self.wait(None) => outcome?,
            }
        }
    }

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
