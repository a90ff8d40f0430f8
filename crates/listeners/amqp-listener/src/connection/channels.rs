//! Channels: their opening and closing, their modes, and transactions.

use std::collections::{BTreeMap, VecDeque};

use amq_protocol::protocol::{AMQPClass, access, basic, channel, confirm, tx};
use broker::api::BrokerError;
use gateway::ConsumerId;
use rustc_hash::FxHashMap;

use super::consuming::Replies;
use super::delivering::{Fate, Role, Unacked};
use super::publishing::{Incoming, Prepared};
use super::{Connection, MethodId, PUBLISH, Stop};
use crate::codec::{Frame, short};
use crate::confirms::Confirms;
use crate::declarer::Declarer;
use crate::exception::{Code, Exception};
use crate::inspection::ChannelView;
use crate::retries::Cause;

#[derive(Default)]
pub(super) struct Channel {
    pub(super) mode: Mode,
    /// The publish whose content is arriving.
    pub(super) incoming: Option<Incoming>,
    /// It follows the publishes in every mode.
    pub(super) confirms: Confirms,
    /// Whether the channel is about to be closed, and must confirm and deliver no more.
    pub(super) has_failed: bool,
    /// The limit of each consumer that starts from now on, and that of all together. 0 is no limit.
    pub(super) consumer_prefetch: u16,
    pub(super) shared_prefetch: u16,
    /// The number of unacknowledged deliveries that count against `shared_prefetch`.
    pub(super) prefetched: u32,
    pub(super) last_tag: u64,
    pub(super) unacked: BTreeMap<u64, Unacked>,
    /// The highest tag that a consumer timeout has taken back. The client may still settle such tags, without an effect.
    pub(super) last_timed_out_tag: u64,
    /// In the order in which they get the room that `shared_prefetch` leaves.
    pub(super) consumers: VecDeque<ConsumerId>,
    pub(super) replies: Option<Replies>,
    /// The queue that an empty name stands for.
    pub(super) last_queue: String,
}

#[derive(Default)]
pub(super) enum Mode {
    #[default]
    Plain,
    Confirming,
    Transactional(Transaction),
}

/// What takes effect at the next commit.
#[derive(Default)]
pub(super) struct Transaction {
    pub(super) publishes: Vec<Prepared>,
    pub(super) settlements: Vec<(u64, Unacked, Fate)>,
    /// Whether a queue has refused a publish of the commit that is under way.
    pub(super) is_partial: bool,
}

/// The acknowledgements of a commit that are not durable yet.
pub(super) struct Commit {
    pub(super) channel: u16,
    pub(super) awaited: FxHashMap<ConsumerId, u32>,
    pub(super) failure: Option<BrokerError>,
}

impl Connection {
    /// Looks up the queue or exchange that a channel names, with this client's permissions, and serves the client meanwhile.
    pub(super) async fn ask_declarer<T>(&mut self, question: impl AsyncFnOnce(Declarer<'_>) -> T) -> T {
        let vhost = self.vhost().clone();
        let session = self.links.session().clone();
        let holder = self.holder.clone();
        self.while_serving(question(Declarer { vhost: &vhost, session: &session, holder: Some(&holder) })).await
    }

    /// A channel stays in the map while one of its methods is handled and while it has consumers or publishes.
    pub(super) fn channel(&mut self, number: u16) -> &mut Channel {
        self.channels.get_mut(&number).expect("the channel is open")
    }

    /// Shows the present state of a channel to the management API.
    pub(super) fn list_channel(&self, number: u16) {
        let Some(channel) = self.channels.get(&number) else { return };
        let transaction = if let Mode::Transactional(transaction) = &channel.mode { Some(transaction) } else { None };
        let consumers = channel.consumers.iter().filter_map(|id| self.consumers.get(id));
        let consuming = consumers.filter(|consumer| matches!(consumer.role, Role::Consuming { .. }));
        self.listed.set_channel(ChannelView {
            number,
            confirm: matches!(channel.mode, Mode::Confirming),
            transactional: transaction.is_some(),
            consumer_count: consuming.count() + usize::from(channel.replies.is_some()),
            prefetch_count: channel.consumer_prefetch,
            global_prefetch_count: channel.shared_prefetch,
            messages_unacknowledged: channel.unacked.len(),
            messages_uncommitted: transaction.map_or(0, |transaction| transaction.publishes.len()),
            acks_uncommitted: transaction.map_or(0, |transaction| transaction.settlements.len()),
        });
    }

    pub(super) fn on_frame_without_channel(&mut self, number: u16, frame: &Frame) -> Result<(), Exception> {
        let method = if let Frame::Method(AMQPClass::Channel(method)) = frame { Some(method) } else { None };
        match (self.closing.contains(&number), method) {
            (true, Some(channel::AMQPMethod::CloseOk(_))) => {
                self.closing.retain(|other| *other != number);
                self.last_closed = Some(number);
            }
            // Both sides have closed the channel at the same time.
            (true, Some(channel::AMQPMethod::Close(_))) => self.send_close_ok(number),
            (true, _) | (false, Some(channel::AMQPMethod::CloseOk(_))) => {}
            (false, Some(channel::AMQPMethod::Open(_))) if (1..=self.terms.tuning.channel_max).contains(&number) => {
                self.channels.insert(number, Channel::default());
                self.list_channel(number);
                self.last_closed.take_if(|closed| *closed == number);
                self.send(number, AMQPClass::Channel(channel::AMQPMethod::OpenOk(channel::OpenOk {})));
            }
            (false, Some(channel::AMQPMethod::Open(_))) => {
                let max = self.terms.tuning.channel_max;
                return Err(Code::NotAllowed.because(format!("channel {number} is not from 1 to channel_max ({max})")));
            }
            (false, _) if self.last_closed == Some(number) => {}
            (false, _) => return Err(Code::ChannelError.because("expected 'channel.open'")),
        }
        Ok(())
    }

    /// Handles every method of an open channel other than `basic.publish` and `basic.ack`.
    pub(super) async fn on_method(&mut self, number: u16, method: AMQPClass) -> Result<(), Stop> {
        // The counts of messages are listed only at each tick.
        let changes_settings = matches!(
            method,
            AMQPClass::Basic(basic::AMQPMethod::Qos(_) | basic::AMQPMethod::Consume(_) | basic::AMQPMethod::Cancel(_))
                | AMQPClass::Confirm(_)
                | AMQPClass::Tx(tx::AMQPMethod::Select(_))
        );
        self.answer_method(number, method).await?;
        if changes_settings {
            self.list_channel(number);
        }
        Ok(())
    }

    async fn answer_method(&mut self, number: u16, method: AMQPClass) -> Result<(), Stop> {
        let answer = match method {
            AMQPClass::Basic(method) => return Box::pin(self.on_basic_method(number, method)).await,
            AMQPClass::Queue(_) | AMQPClass::Exchange(_) => return self.on_declaration(number, method).await,
            AMQPClass::Tx(method) => Some(AMQPClass::Tx(self.on_tx_method(number, &method).await?)),
            AMQPClass::Confirm(confirm::AMQPMethod::Select(select)) => {
                self.flush().await?;
                let channel = self.channel(number);
                match channel.mode {
                    Mode::Plain => (channel.mode, channel.confirms) = (Mode::Confirming, Confirms::default()),
                    Mode::Confirming => {}
                    Mode::Transactional(_) => return Err(precondition("cannot switch from tx to confirm mode")),
                }
                (!select.nowait).then_some(AMQPClass::Confirm(confirm::AMQPMethod::SelectOk(confirm::SelectOk {})))
            }
            AMQPClass::Channel(channel::AMQPMethod::Close(_)) => {
                self.shut_channel(number).await?;
                self.send_close_ok(number);
                None
            }
            AMQPClass::Channel(channel::AMQPMethod::Flow(channel::Flow { active: true })) => {
                Some(AMQPClass::Channel(channel::AMQPMethod::FlowOk(channel::FlowOk { active: true })))
            }
            AMQPClass::Channel(channel::AMQPMethod::Flow(_)) => {
                return Err(Code::NotImplemented.because("active=false").into());
            }
            AMQPClass::Channel(channel::AMQPMethod::Open(_)) => {
                return Err(Code::ChannelError.because("second 'channel.open' seen").into());
            }
            AMQPClass::Access(access::AMQPMethod::Request(_)) => {
                Some(AMQPClass::Access(access::AMQPMethod::RequestOk(access::RequestOk {})))
            }
            _ => return Err(unexpected_method().into()),
        };
        answer.into_iter().for_each(|answer| self.send(number, answer));
        Ok(())
    }

    async fn on_basic_method(&mut self, number: u16, method: basic::AMQPMethod) -> Result<(), Stop> {
        use basic::AMQPMethod as Method;
        match method {
            Method::Qos(qos) => self.on_qos(number, &qos),
            Method::Consume(consume) => self.on_consume(number, consume).await?,
            Method::Cancel(cancel) => self.on_cancel(number, cancel).await?,
            // Some clients answer a cancellation by the broker.
            Method::CancelOk(_) => {}
            Method::Get(get) => self.on_get(number, &get).await?,
            Method::Nack(nack) => {
                self.on_settle(number, nack.delivery_tag, nack.multiple, Fate::of(nack.requeue, Cause::Release))?
            }
            Method::Reject(reject) => {
                self.on_settle(number, reject.delivery_tag, false, Fate::of(reject.requeue, Cause::Failure))?
            }
            Method::Recover(basic::Recover { requeue: true }) => {
                self.requeue_all(number, Cause::Release);
                self.send_basic(number, Method::RecoverOk(basic::RecoverOk {}));
            }
            Method::RecoverAsync(basic::RecoverAsync { requeue: true }) => self.requeue_all(number, Cause::Release),
            Method::Recover(_) | Method::RecoverAsync(_) => {
                return Err(Code::NotImplemented.because("requeue=false").into());
            }
            _ => return Err(unexpected_method().into()),
        }
        Ok(())
    }

    async fn on_tx_method(&mut self, number: u16, method: &tx::AMQPMethod) -> Result<tx::AMQPMethod, Stop> {
        let mode = &mut self.channel(number).mode;
        match (method, &mut *mode) {
            (tx::AMQPMethod::Select(_), Mode::Confirming) => Err(precondition("cannot switch from confirm to tx mode")),
            (tx::AMQPMethod::Select(_), Mode::Plain | Mode::Transactional(_)) => {
                if matches!(mode, Mode::Plain) {
                    *mode = Mode::Transactional(Transaction::default());
                }
                Ok(tx::AMQPMethod::SelectOk(tx::SelectOk {}))
            }
            (tx::AMQPMethod::Commit(_), Mode::Transactional(transaction)) => {
                let publishes = std::mem::take(&mut transaction.publishes);
                let bytes = publishes.iter().map(Prepared::bytes).sum();
                let outcome = self.commit(number, publishes).await;
                self.memory.unbuffer(bytes);
                outcome?;
                Ok(tx::AMQPMethod::CommitOk(tx::CommitOk {}))
            }
            (tx::AMQPMethod::Rollback(_), Mode::Transactional(_)) => {
                self.roll_back(number);
                Ok(tx::AMQPMethod::RollbackOk(tx::RollbackOk {}))
            }
            (tx::AMQPMethod::Commit(_) | tx::AMQPMethod::Rollback(_), _) => {
                Err(precondition("channel is not transactional"))
            }
            _ => Err(unexpected_method().into()),
        }
    }

    /// The publishes are durable before anything is acknowledged, so a crash in between repeats work and loses none.
    async fn commit(&mut self, number: u16, publishes: Vec<Prepared>) -> Result<(), Stop> {
        for publish in publishes {
            self.send_to_queues(number, publish.at_commit()?).await?;
            if !self.fanouts.is_empty() {
                self.flush().await?;
            }
        }
        self.flush().await?;
        let settlements = match &mut self.channel(number).mode {
            Mode::Transactional(transaction) if !transaction.is_partial => std::mem::take(&mut transaction.settlements),
            _ => return Err(self.take_failure(number).map_or(precondition("partial tx completion"), Stop::from)),
        };
        self.commit = Some(Commit { channel: number, awaited: FxHashMap::default(), failure: None });
        settlements.into_iter().for_each(|(_, unacked, fate)| self.settle(number, unacked, fate));
        let is_durable = |connection: &Self| connection.commit.as_ref().is_none_or(|commit| commit.awaited.is_empty());
        let waited = self.await_topics(|connection| connection.is_flushed() && is_durable(connection)).await;
        let failure = self.commit.take().and_then(|commit| commit.failure).map(Exception::from);
        waited?;
        failure.or_else(|| self.take_failure(number)).map_or(Ok(()), |failure| Err(failure.into()))
    }

    /// What the transaction has settled is unacknowledged again.
    fn roll_back(&mut self, number: u16) {
        let channel = self.channel(number);
        let Mode::Transactional(transaction) = &mut channel.mode else { return };
        let Transaction { publishes, settlements, .. } = std::mem::take(transaction);
        channel.unacked.extend(settlements.into_iter().map(|(tag, unacked, _)| (tag, unacked)));
        // The last look for consumer timeouts has not seen these deliveries.
        self.next_timeout_ms = 0;
        self.memory.unbuffer(publishes.iter().map(Prepared::bytes).sum());
    }

    /// Has a channel closed as soon as no method is being handled.
    pub(super) fn fail_channel(&mut self, number: u16, exception: Exception) {
        self.fail_channel_in(number, exception, PUBLISH);
    }

    /// Like [`Self::fail_channel`], and names the method that has failed.
    pub(super) fn fail_channel_in(&mut self, number: u16, exception: Exception, method: MethodId) {
        if self.channels.get_mut(&number).is_some_and(|channel| !std::mem::replace(&mut channel.has_failed, true)) {
            self.failed.push_back((number, exception, method));
        }
    }

    fn take_failure(&mut self, number: u16) -> Option<Exception> {
        let at = self.failed.iter().position(|(failed, ..)| *failed == number)?;
        self.failed.remove(at).map(|(_, exception, _)| exception)
    }

    pub(super) async fn close_failed_channels(&mut self) -> Result<(), Stop> {
        self.method = (0, 0);
        while let Some((number, exception, method)) = self.failed.pop_front() {
            if !exception.code.closes_only_channel() {
                return Err(exception.into());
            }
            self.close_channel(number, &exception, method).await?;
        }
        self.delete_abandoned_queues().await;
        Ok(())
    }

    pub(super) async fn close_channel(
        &mut self,
        number: u16,
        exception: &Exception,
        method: MethodId,
    ) -> Result<(), Stop> {
        tracing::debug!(channel = number, reason = exception.to_string(), "channel closed");
        self.shut_channel(number).await?;
        self.closing.push(number);
        let (reply_code, reply_text) = (exception.code as u16, short(&exception.to_string()));
        let close = channel::Close { reply_code, reply_text, class_id: method.0, method_id: method.1 };
        self.send(number, AMQPClass::Channel(channel::AMQPMethod::Close(close)));
        Ok(())
    }

    /// On return nothing refers to the channel any more, so its number can be used again.
    async fn shut_channel(&mut self, number: u16) -> Result<(), Stop> {
        self.cancel_consumers_of(number);
        self.end_last_attempts(number);
        self.await_topics(|connection| {
            connection.channels.get(&number).is_none_or(|channel| channel.confirms.is_empty())
                && connection.dying.values().all(|dying| dying.channel != number)
        })
        .await?;
        self.await_rejoining(|other| other == number).await;
        self.settle_unwritten_of(number);
        self.release_channel(number);
        self.delete_abandoned_queues().await;
        Ok(())
    }

    /// Returns the channel's unacknowledged messages to their queues, and forgets it.
    pub(super) fn release_channel(&mut self, number: u16) {
        self.roll_back(number);
        self.requeue_all(number, Cause::Failure);
        self.requeue_unproven(number);
        self.take_failure(number);
        self.forget_slow_method_of(number);
        let Some(channel) = self.channels.remove(&number) else { return };
        self.listed.remove_channel(number);
        self.memory.unbuffer(channel.incoming.as_ref().map_or(0, Incoming::bytes));
        for id in channel.consumers {
            if let Some(consumer) = self.consumers.remove(&id) {
                self.retire(id, consumer);
            }
        }
    }

    fn send_close_ok(&mut self, number: u16) {
        self.send(number, AMQPClass::Channel(channel::AMQPMethod::CloseOk(channel::CloseOk {})));
    }
}

pub(super) fn precondition(text: impl Into<String>) -> Stop {
    Code::PreconditionFailed.because(text).into()
}

pub(super) fn unexpected_method() -> Exception {
    Code::CommandInvalid.because("a client cannot send this method on this channel")
}
