//! One connection without its protocol: the socket, both buffers, and its share of the memory budget.
//!
//! A *shard* is a broker thread that owns a share of the topics. Shards send receipts and messages to the connection
//! through a queue, its *outbox*. The *budget* is the publish buffer, which tenants share for what is not durable yet.

mod frame_checks;
mod reading;
mod writing;

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use authentication::Validity;
use broker::api::Outbox;
use futures_util::task::AtomicWaker;
use tracing::debug;

use self::reading::Reading;
use self::writing::Writing;
use crate::accept_throttle::AcceptCost;
use crate::admission::{AdmissionPermit, unless_evicted};
use crate::framing::{Framing, SizePrefixed};
use crate::listener::ListenerState;
use crate::shard_affinity::ShardAffinity;
use crate::shared::Network;
use crate::stream::Stream;

pub use self::frame_checks::LONG_MESSAGE;
pub use self::reading::{Intake, TenantSlot};
pub use self::writing::{OUTPUT_HIGH_WATERMARK, QueuedItems};

/// The network side of one connection, owned by the task that serves it. Dropping it closes the socket and the outbox,
/// and releases the connection's memory.
///
/// A simple protocol calls [`Self::next_frame`], [`Self::encode`] and [`Self::io`] in a loop. A protocol that queues
/// messages of its own polls the parts of [`Self::poll_io`] separately.
pub struct Transport<F: Framing = SizePrefixed> {
    network: Network,
    listener: Arc<ListenerState>,
    /// Connection-limit permit. It is declared before the socket so that it is dropped first: a client that sees the
    /// close can reconnect at once.
    permit: Option<AdmissionPermit>,
    stream: Stream,
    remote: SocketAddr,
    outbox: Arc<Outbox>,
    /// Wakes the connection's task when the listener stops.
    on_stop: Arc<AtomicWaker>,
    affinity: ShardAffinity,
    is_established: bool,
    validity: Validity,
    reading: Reading<F>,
    writing: Writing,
}

/// Why the network layer ends a connection.
#[derive(Debug, thiserror::Error)]
pub enum Closed {
    #[error("closed by the peer")]
    ByPeer,
    #[error("connection lost")]
    Lost(#[source] io::Error),
    /// This is also the reason while the broker is [left behind](broker::Proof).
    #[error("the broker is stopping")]
    Stopping,
    /// The peer's unread messages hold memory that a smaller tenant needs. They are redelivered when it reconnects.
    #[error(
        "the peer has stopped reading, another tenant waits for the memory of its messages, and the disk has no room for them"
    )]
    NotReading,
    /// The peer stalled in the middle of a large frame. It may resend the frame when it reconnects.
    #[error(
        "the peer stalled in the middle of a large frame, and other connections are waiting for the memory that the frame holds"
    )]
    NotSending,
    #[error("evicted before completing the handshake because a connection limit was reached")]
    Evicted,
    #[error("the credentials have been revoked")]
    Revoked,
}

impl<F: Framing> Transport<F> {
    pub(crate) fn new(
        listener: Arc<ListenerState>,
        stream: Stream,
        remote: SocketAddr,
        permit: Option<AdmissionPermit>,
        shard: usize,
    ) -> Self {
        let network = listener.network.clone();
        let outbox = network.broker().new_outbox();
        Self {
            on_stop: listener.on_connection_opened(outbox.id()),
            network,
            listener,
            permit,
            stream,
            remote,
            outbox,
            affinity: ShardAffinity::new(shard),
            is_established: false,
            validity: Validity::default(),
            reading: Reading::new(),
            writing: Writing::new(),
        }
    }

    pub fn network(&self) -> &Network {
        &self.network
    }

    pub fn remote(&self) -> SocketAddr {
        self.remote
    }

    /// The address that the peer has connected to. A connection from inside the process has none.
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.stream.local_address()
    }

    /// The client's verified mTLS certificate, in DER format.
    pub fn certificate(&self) -> Option<&[u8]> {
        self.stream.certificate()
    }

    /// The queue through which shards send to this connection. The protocol waits for it and takes its items.
    pub fn outbox(&self) -> &Arc<Outbox> {
        &self.outbox
    }

    /// The shard whose thread currently serves the connection.
    pub fn shard(&self) -> usize {
        self.affinity.shard()
    }

    /// Records that the peer has completed the protocol's handshake, which protects the connection from eviction.
    pub fn mark_established(&mut self) {
        if !std::mem::replace(&mut self.is_established, true) {
            self.listener.counters.handshake();
        }
        if let Some(permit) = &mut self.permit {
            permit.mark_established();
        }
    }

    /// Runs a login. A password may wait long for its check, and an evicted connection must not keep its socket that long.
    pub async fn unless_evicted<T>(&mut self, login: impl Future<Output = T> + Unpin) -> Result<T, Closed> {
        unless_evicted(&mut self.permit, login).await.ok_or(Closed::Evicted)
    }

    /// Ends the connection with [`Closed::Revoked`] when this login is revoked. A renewed login replaces the last one.
    pub fn close_on_revocation(&mut self, validity: &Validity) {
        self.validity = validity.clone();
    }

    /// Counts a message that was refused because its checksum was wrong.
    pub fn count_checksum_error(&self) {
        self.listener.counters.checksum_error();
    }

    /// Whether the listener is stopping.
    pub fn is_stopping(&self) -> bool {
        self.listener.is_stopping()
    }

    /// Whether the peer has closed its side, even if unread data precedes the close.
    pub fn has_hung_up(&self) -> bool {
        self.stream.has_hung_up()
    }

    /// Ready when the connection has been evicted, its login is revoked, or the listener is stopping.
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<Closed> {
        if let Some(permit) = &mut self.permit
            && permit.poll_evicted(cx).is_ready()
        {
            return Poll::Ready(Closed::Evicted);
        }
        self.on_stop.register(cx.waker());
        if self.is_stopping() {
            return Poll::Ready(Closed::Stopping);
        }
        self.validity.poll_revoked(cx).map(|()| Closed::Revoked)
    }

    /// Writes the output and reads once. Ready when input has arrived, when the output, or its part in memory,
    /// has drained to less than half of [`OUTPUT_HIGH_WATERMARK`], or when [`Self::is_output_lost`] has become true.
    ///
    /// A client that awaits no answer may close its socket right after its last message. A failed write therefore
    /// ends the connection only after the input that has arrived.
    pub fn poll_io(&mut self, intake: Intake, cx: &mut Context<'_>) -> Poll<Result<(), Closed>> {
        let was_full = self.fullness();
        if self.poll_write_or_discard(cx)?.is_ready() {
            return Poll::Ready(Ok(()));
        }
        while self.poll_slow_reader(QueuedItems::default(), cx)?.is_ready() {}
        if let Poll::Ready(closed) = self.poll_closed(cx) {
            return Poll::Ready(Err(closed));
        }
        match self.poll_read(intake, cx) {
            Poll::Pending if self.fullness() < was_full => Poll::Ready(Ok(())),
            // A connection that has nothing left to read need not wait for memory to find that out.
            Poll::Pending if intake == Intake::Publishes && self.is_output_lost() => {
                match self.stream.poll_first_byte(cx) {
                    Poll::Ready(None) => Poll::Ready(Err(Closed::ByPeer)),
                    Poll::Ready(Some(_)) | Poll::Pending => Poll::Pending,
                }
            }
            read => read,
        }
    }

    /// Counts how many of the output and its part in memory are congested.
    #[inline]
    fn fullness(&self) -> u8 {
        u8::from(self.is_backlogged()) + u8::from(self.is_congested())
    }

    /// Waits for [`Self::poll_io`]. This is cancel-safe.
    pub async fn io(&mut self, intake: Intake) -> Result<(), Closed> {
        poll_fn(|cx| self.poll_io(intake, cx)).await
    }

    /// Frees the buffers of a connection that has become idle, and allows it to move to another thread again. Call it
    /// once per keepalive interval.
    pub fn tick(&mut self) {
        self.reading.tick();
        self.writing.tick();
        self.affinity.tick();
    }

    /// Returns the shard to whose thread the connection should move, if any. Call it once per loop iteration, and
    /// [`Self::arrive`] on the new thread.
    ///
    /// `shard_of_topics` is called only now and then. It returns the shard that owns all of the connection's topics.
    pub fn better_shard(&mut self, shard_of_topics: impl FnOnce() -> Option<usize>) -> Option<usize> {
        if !self.affinity.is_check_due() {
            return None;
        }
        self.network.choose_shard(&mut self.affinity, shard_of_topics())
    }

    /// Has [`Self::better_shard`] check at once, because input has come after a pause. Otherwise a fleet of connections
    /// that each send little would take hours to reach the threads of their topics.
    pub fn note_pause(&mut self) {
        self.affinity.note_pause();
    }

    /// Registers the socket with the thread to which the connection has moved.
    pub fn arrive(&mut self) {
        self.listener.counters.moved();
        if let Err(error) = self.stream.register_with_current_runtime() {
            debug!(remote = %self.remote, %error, "cannot register the socket with the new thread; the previous thread keeps polling it");
        }
    }

    /// Waits until the thread has time to close the connection, which is most of the cost of a short connection. Do not
    /// call it for an evicted connection: it has lost its permit, and permits bound the number of open sockets.
    pub async fn throttle_close(&mut self) {
        self.free_empty_input();
        self.network.accept_throttle(self.shard()).pass(AcceptCost::Plain).await;
    }
}

impl<F: Framing> Drop for Transport<F> {
    fn drop(&mut self) {
        self.outbox.close();
        self.stop_reading();
        self.listener.on_connection_closed(self.outbox.id(), self.is_established);
    }
}
