//! The event loop of every connection.
//!
//! A protocol is a [`Handler`], which decodes, encodes and decides. The loop does the rest: it writes and reads the
//! socket, waits for the outbox, keeps the time, moves the connection between shards, and throttles its close.
//!
//! Each round lets the handler [advance](Handler::advance), and then polls all sources of events together. So one
//! wake-up costs at most one read, and as many writes as the socket accepts.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use runtime::TaskKind;
use tokio::time::timeout;
use tracing::{Instrument as _, Span, debug};

use crate::accept_throttle::AcceptCost;
use crate::framing::Framing;
use crate::transport::{CloseTurn, Closed, Intake, Transport};

thread_local! {
    /// Whether the future that is being polled has waited in this module.
    static HAS_WAITED: Cell<bool> = const { Cell::new(false) };
}

/// A protocol's side of one connection. The methods are listed in the order of a round.
pub trait Handler {
    type Framing: Framing;

    /// Why the loop ends.
    type Stop: From<Closed>;

    fn transport(&mut self) -> &mut Transport<Self::Framing>;

    /// Handles the input and the items of the outbox. The loop has taken the outbox's signal by then.
    ///
    /// If it has to wait, it must do that together with [`wait`], so that heartbeats and deadlines go on. A build with
    /// debug assertions checks that.
    fn advance(&mut self) -> impl Future<Output = Result<(), Self::Stop>> {
        async { Ok(()) }
    }

    /// Returns the shard that owns the connection's topics, if one does. It is asked only now and then.
    fn shard_of_topics(&mut self) -> Option<usize> {
        None
    }

    /// Whether the connection lets those that produce or consume go first each time that it is woken.
    fn is_background(&self) -> bool {
        false
    }

    /// Polls what the protocol itself waits for, such as requests in progress. What it encodes is written in this round.
    /// Ready if another round must follow.
    fn poll(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Self::Stop>> {
        Poll::Pending
    }

    /// Returns what may be read now.
    fn intake(&mut self, cx: &mut Context<'_>) -> Intake;

    /// Learns what the socket has done. Ready if another round must follow, which it always does after input.
    fn poll_after_io(&mut self, _io: Io, _cx: &mut Context<'_>) -> Poll<Result<(), Self::Stop>> {
        Poll::Pending
    }

    /// Called at the time that was passed to [`Transport::wake_at`], and possibly earlier.
    fn on_timer(&mut self) {}

    /// Called at the interval that was passed to [`Transport::set_tick`].
    fn on_tick(&mut self) -> Result<(), Self::Stop> {
        Ok(())
    }
}

/// What the socket has done in one round.
#[derive(Clone, Copy, Debug)]
pub struct Io {
    /// What the protocol had asked for.
    pub intake: Intake,
    pub read_bytes: usize,
    /// Whether reading was paused before this round, and no longer is.
    pub has_resumed: bool,
    /// Whether the peer has become slow. The protocol must then copy the payloads that it has queued out of their shared
    /// blocks, as shards do from now on.
    pub has_become_slow: bool,
    /// Whether the output has drained below a watermark, or is [lost](Transport::is_output_lost).
    pub(crate) has_output_changed: bool,
}

/// A connection whose caller takes the frames by itself.
struct Bare<'a, F: Framing> {
    transport: &'a mut Transport<F>,
    intake: Intake,
}

/// Serves a connection on the threads of its topics, and then calls `close` with the reason for its end.
pub async fn run<H, C>(mut handler: Box<H>, span: Span, close: C)
where
    H: Handler + Send + 'static,
    C: AsyncFnOnce(&mut H, H::Stop) + Send + 'static,
{
    match drive(&mut *handler).instrument(span.clone()).await {
        Ok(shard) => move_to(shard, handler, span, close),
        Err(stop) => {
            let closing = async move {
                close(&mut handler, stop).await;
                handler.transport().throttle_close(CloseTurn::AfterProtocol).await;
            };
            Box::pin(closing.instrument(span)).await;
        }
    }
}

fn move_to<H, C>(shard: usize, mut handler: Box<H>, span: Span, close: C)
where
    H: Handler + Send + 'static,
    C: AsyncFnOnce(&mut H, H::Stop) + Send + 'static,
{
    debug!(parent: &span, shard, "moving the connection to another shard thread");
    let broker = handler.transport().network().broker().clone();
    broker.spawn_on(shard, TaskKind::Connection("client connection"), move || async move {
        handler.transport().arrive();
        run(handler, span, close).await;
    });
}

/// Serves a connection that never names a shard, and so stays on its thread.
pub async fn drive_in_place<H: Handler>(handler: &mut H) -> H::Stop {
    loop {
        if let Err(stop) = drive(handler).await {
            return stop;
        }
    }
}

/// Serves a connection until it stops or should move. `Ok` holds the shard on whose thread the caller must then call
/// [`Transport::arrive`] and this function again.
pub async fn drive<H: Handler>(handler: &mut H) -> Result<usize, H::Stop> {
    let outcome = repeat_rounds(handler).await;
    if outcome.is_err() {
        Box::pin(handler.transport().throttle_close(CloseTurn::BeforeProtocol)).await;
    }
    outcome
}

async fn repeat_rounds<H: Handler>(handler: &mut H) -> Result<usize, H::Stop> {
    loop {
        advance(handler).await?;
        if handler.transport().is_move_due() {
            let shard_of_topics = handler.shard_of_topics();
            if let Some(shard) = handler.transport().choose_shard(shard_of_topics) {
                return Ok(shard);
            }
        }
        if handler.is_background() {
            Box::pin(wait_in_background(handler)).await?;
        } else {
            wait(handler).await?;
        }
        // The outbox and a protocol's own sources may always be ready, and would never make the task yield.
        tokio::task::coop::consume_budget().await;
    }
}

#[inline]
async fn advance<H: Handler>(handler: &mut H) -> Result<(), H::Stop> {
    let mut work = pin!(handler.advance());
    poll_fn(|cx| {
        HAS_WAITED.set(false);
        let outcome = work.as_mut().poll(cx);
        debug_assert!(outcome.is_ready() || HAS_WAITED.get(), "a request waits without serving its connection");
        outcome
    })
    .await
}

async fn wait_in_background<H: Handler>(handler: &mut H) -> Result<(), H::Stop> {
    let network = handler.transport().network().clone();
    let throttle = network.accept_throttle(handler.transport().shard());
    throttle.run_throttled(AcceptCost::Plain, wait(handler)).await
}

/// Does all of a round but [`Handler::advance`], and returns when that may have something to do. This is cancel-safe.
pub async fn wait<H: Handler>(handler: &mut H) -> Result<(), H::Stop> {
    poll_fn(|cx| poll_events(handler, cx)).await
}

fn poll_events<H: Handler>(handler: &mut H, cx: &mut Context<'_>) -> Poll<Result<(), H::Stop>> {
    // The timer is polled first, so that a busy socket cannot use up the task's budget before it.
    let is_timer_due = handler.transport().poll_timer(cx).is_ready();
    let mut has_news = handler.poll(cx)?.is_ready();
    let intake = handler.intake(cx);
    let io = handler.transport().exchange(intake, cx)?;
    has_news |= io.read_bytes > 0 || io.has_output_changed;
    has_news |= handler.poll_after_io(io, cx)?.is_ready();
    // It is handled after the read, so that a peer does not seem silent only because this process has been paused.
    if is_timer_due {
        on_timer(handler)?;
        return Poll::Ready(Ok(()));
    }
    has_news |= handler.transport().poll_outbox(cx).is_ready();
    if has_news { Poll::Ready(Ok(())) } else { Poll::Pending }
}

#[cold]
fn on_timer<H: Handler>(handler: &mut H) -> Result<(), H::Stop> {
    let is_tick_due = handler.transport().on_timer()?;
    handler.on_timer();
    if is_tick_due {
        handler.on_tick()?;
        handler.transport().tick();
    }
    Ok(())
}

/// Lets a connection that has stopped finish its requests, and leaves its socket alone. `poll_done` is called each time
/// that the task or the outbox is woken. Returns false if the time has run out.
pub async fn drain<H: Handler>(
    handler: &mut H,
    within: Duration,
    mut poll_done: impl FnMut(&mut H, &mut Context<'_>) -> Poll<()>,
) -> bool {
    let drained = poll_fn(|cx| {
        while poll_done(handler, cx).is_pending() {
            ready!(handler.transport().poll_outbox(cx));
        }
        Poll::Ready(())
    });
    timeout(within, drained).await.is_ok()
}

impl<F: Framing> Transport<F> {
    /// Writes the output and waits for input, for an exchange that is written as a sequence of steps, such as a login.
    /// It may return without input. This is cancel-safe.
    pub async fn io(&mut self, intake: Intake) -> Result<(), Closed> {
        wait(&mut Bare { transport: self, intake }).await
    }

    /// Runs a step of a login. A password may wait long for its check, and an evicted connection must not keep its
    /// socket that long.
    pub async fn unless_closed<T>(&mut self, step: impl Future<Output = T>) -> Result<T, Closed> {
        let mut step = Box::pin(step);
        loop {
            // The first branch is cancel-safe, and comes first so that no step starts for an evicted connection.
            runtime::select! {
                biased;
                waited = self.io(Intake::Nothing) => waited?,
                outcome = &mut step => return Ok(outcome),
            }
        }
    }

    /// Takes the place of [`wait`] for a connection that has stopped, and must write nothing more. This is cancel-safe.
    pub async fn wait_for_outbox(&mut self) {
        poll_fn(|cx| self.poll_outbox(cx)).await;
    }

    #[inline]
    fn poll_outbox(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.update_budget();
        HAS_WAITED.set(true);
        self.outbox().poll_ready(cx)
    }
}

impl<F: Framing> Handler for Bare<'_, F> {
    type Framing = F;
    type Stop = Closed;

    fn transport(&mut self) -> &mut Transport<F> {
        self.transport
    }

    fn intake(&mut self, _: &mut Context<'_>) -> Intake {
        self.intake
    }
}
