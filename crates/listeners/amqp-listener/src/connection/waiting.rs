//! What a connection does while a method waits for the metadata store or for another broker.
//!
//! It always goes on with heartbeats, confirms and deliveries. A method on a queue or an exchange that takes long also
//! continues as a task, so that the frames of other channels are handled. Reading then stops at the next frame of its own
//! channel that is not an acknowledgement. Most clients send none before they have the answer.

use std::sync::Arc;
use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use runtime::TaskKind;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::timeout;
use tracing::Instrument as _;

use super::declaring::{Declared, Declaring};
use super::{Connection, MethodId, Stop, delete_exclusive_queue};
use crate::codec;
use crate::exception::{Code, Exception};

/// For this long, a method on a queue or an exchange keeps its place before the frames of all channels.
const PATIENCE: Duration = Duration::from_secs(1);

/// A method that continues as a task.
pub(super) struct SlowMethod {
    /// `None` once its channel has been closed.
    channel: Option<u16>,
    id: MethodId,
    outcome: oneshot::Receiver<Declared>,
}

impl Connection {
    /// Awaits work that is not cancel-safe, and reads no frame meanwhile. If the connection ends, the event loop learns
    /// that afterwards.
    pub(super) async fn while_serving<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        if let Some(outcome) = work.as_mut().now_or_never() {
            return outcome;
        }
        loop {
            self.advance();
            // The second branch is cancel-safe.
            runtime::select! {
                biased;
                outcome = &mut work => return outcome,
                () = self.wait_without_reading() => {}
            }
        }
    }

    pub(super) async fn wait_without_reading(&mut self) {
        if self.is_closing || self.pending_stop.is_some() {
            self.transport.wait_for_outbox().await;
        } else {
            self.pending_stop = self.wait(None).await.err();
        }
    }

    /// Handles a method on a queue or an exchange.
    pub(super) async fn on_declaration(&mut self, number: u16, method: AMQPClass) -> Result<(), Stop> {
        if matches!(method, AMQPClass::Queue(_)) {
            self.flush().await?;
        }
        let declaring = Declaring {
            vhost: self.vhost().clone(),
            session: self.links.session().clone(),
            holder: self.holder.clone(),
            audit: self.shared.settings.audit,
            last_queue: self.channel(number).last_queue.clone(),
            exclusive_queue: None,
        };
        let mut work = declaring.run(method).boxed();
        match self.while_serving(timeout(PATIENCE, &mut work)).await {
            Ok(declared) => self.on_declared(Some(number), declared)?,
            Err(_) => self.continue_as_task(number, work),
        }
        Ok(())
    }

    fn on_declared(&mut self, channel: Option<u16>, declared: Declared) -> Result<(), Exception> {
        self.exclusive_queues.extend(declared.exclusive_queue);
        let Some(number) = channel else { return Ok(()) };
        self.channel(number).last_queue = declared.last_queue;
        declared.answer?.into_iter().for_each(|answer| self.send(number, answer));
        Ok(())
    }

    #[cold]
    fn continue_as_task(&mut self, number: u16, work: BoxFuture<'static, Declared>) {
        let (sender, outcome) = oneshot::channel();
        self.slow_methods.push(SlowMethod { channel: Some(number), id: self.method, outcome });
        let vhost = self.vhost().clone();
        let outbox = Arc::clone(self.links.outbox());
        let task = async move {
            match sender.send(work.await) {
                Err(Declared { exclusive_queue: Some(queue), .. }) => delete_exclusive_queue(&vhost, &queue).await,
                Ok(()) | Err(_) => outbox.wake(),
            }
        };
        runtime::spawn(TaskKind::Job("a slow method of an AMQP channel"), task.in_current_span());
    }

    /// Answers the slow methods that have ended.
    #[inline]
    pub(super) fn finish_slow_methods(&mut self) {
        if self.slow_methods.is_empty() {
            return;
        }
        for mut method in std::mem::take(&mut self.slow_methods) {
            let answered = match method.outcome.try_recv() {
                Ok(declared) => self.on_declared(method.channel, declared),
                Err(TryRecvError::Closed) => Err(Code::InternalError.because("the method has failed")),
                Err(TryRecvError::Empty) => {
                    self.slow_methods.push(method);
                    continue;
                }
            };
            if let Some((number, exception)) = method.channel.zip(answered.err()) {
                self.fail_channel_in(number, exception, method.id);
            }
        }
    }

    /// Whether the next frame must wait for a slow method. A method of the connection waits for all of them.
    #[inline]
    pub(super) fn is_behind_slow_method(&mut self) -> bool {
        !self.slow_methods.is_empty()
            && codec::next_ordered_channel(self.transport.input())
                .is_some_and(|next| next == 0 || self.slow_methods.iter().any(|method| method.channel == Some(next)))
    }

    /// Drops the answer to the slow method of a channel that is closed.
    pub(super) fn forget_slow_method_of(&mut self, number: u16) {
        for method in &mut self.slow_methods {
            method.channel.take_if(|channel| *channel == number);
        }
    }

    /// Leaves it to the tasks of a closing connection to delete the exclusive queues that they still declare.
    pub(super) fn abandon_slow_methods(&mut self) {
        for mut method in std::mem::take(&mut self.slow_methods) {
            method.outcome.close();
            self.exclusive_queues.extend(method.outcome.try_recv().ok().and_then(|declared| declared.exclusive_queue));
        }
    }
}
