//! The pending-ack log of one subscription: a separate managed ledger that records transactional acknowledgements,
//! served by its own task.
//!
//! This module is the I/O driver. The topic sends it [`AckLogCommand`]s and receives [`AckLogEvent`]s; the decisions
//! are made in `topic::pending_acks`.

use std::collections::VecDeque;
use std::sync::Arc;

use bookkeeper_proto::{AddDone, AddSink};
use broker_types::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{LocalBoxFuture, try_join_all};
use futures_util::stream::FuturesUnordered;
use ledger::ErrorChain;
use managed_ledger::{
    Ack, CacheBudget, Context, CursorId, Effect, Effects, Entry, Event, FirstLedger, Guard, InitialPosition,
    ManagedLedger, ManagedLedgerConfig, NewCursor, NewEntry, Now, OpenError, OpenOptions, Position, Read, ReadError,
    ReadLimit, Retention, Revision, TaskResult, stored_list,
};
use pulsar_proto::TopicName;
use pulsar_proto::topic_name::encode_form;
use tokio::sync::mpsc;
use transactions::formats::pending_ack_log::{self, CURSOR, NAME_SUFFIX};
use transactions::pending_acks::Record;

use crate::backoff::Backoff;
use crate::formats::properties::ACK_LOG_TOPIC;
use crate::mailbox::Reply;
use crate::ownership::{GrantIssuer, open_log};
use crate::stats::LogStats;
use crate::topic::log_stats;

/// The size limit of one read while the log is recovered.
const READ_LIMIT: ReadLimit = ReadLimit { max_entries: 1000, max_bytes: 1 << 20 };

/// The task of one pending-ack log, which the shard spawns. When the command channel is dropped, the task ends
/// immediately without closing the log.
pub(crate) struct AckLog {
    pub topic: TopicName,
    pub subscription: Arc<str>,
    /// The topic's managed ledger configuration.
    pub config: ManagedLedgerConfig,
    /// Whether the log already exists. It may then contain acknowledgements, so opening it is retried indefinitely.
    pub exists: bool,
    /// The time of the last command, which serves as the task's clock.
    pub now: Now,
    /// Commands from the topic. The topic bounds this channel by rejecting acknowledgements when too many are in
    /// flight.
    pub commands: mpsc::UnboundedReceiver<(Now, AckLogCommand)>,
}

/// A command from the topic to the log's task.
pub(crate) enum AckLogCommand {
    /// Appends a record. Answered by [`AckLogEvent::Written`], in order.
    Write(Record),
    /// Marks `records`, and all records up to `through`, as no longer needed. Answered by [`AckLogEvent::Forgotten`] if
    /// a token is given.
    Forget {
        records: Vec<Position>,
        through: Position,
        token: Option<u64>,
    },
    Stats(Reply<LogStats>),
    /// Runs the managed ledger's periodic maintenance.
    Tick,
    Close,
    Delete,
}

/// A notification from the log's task to the topic.
pub(crate) enum AckLogEvent {
    /// The log was created, and the topic's managed ledger had this version afterwards. `Opened` follows.
    Created {
        topic_revision: Option<Revision>,
    },
    /// The log is open. Carries the entries that are still needed, oldest first.
    Opened(Vec<(Position, Vec<Record>)>),
    CannotOpen(BrokerError),
    /// The result of a write. After an error it is unknown whether the record was stored.
    Written(Result<Position, BrokerError>),
    /// The token of a `Forget` command and the result of storing it.
    Forgotten(u64, Result<(), BrokerError>),
    /// Another broker has opened the log.
    Fenced,
    /// The task has ended; no event follows.
    Ended,
}

/// Returns the names of the topic's cursors that have a pending-ack log.
pub(crate) async fn find(
    context: &Context,
    topic: &TopicName,
    ledger: &ManagedLedger,
) -> Result<Vec<String>, OpenError> {
    let check = async |name: &str| {
        let found = log_owner(context, topic, name).await?;
        Ok((found == LogOwner::ThisTopic).then(|| name.to_owned()))
    };
    Ok(try_join_all(ledger.cursors().map(|(_, name)| check(name))).await?.into_iter().flatten().collect())
}

/// Deletes a log that is not open. A log that cannot be deleted contains only acknowledgements of open transactions.
#[expect(clippy::disallowed_methods, reason = "the log belongs to a subscription that is being deleted")]
pub(crate) async fn delete(context: &Context, topic: &TopicName, subscription: &str) {
    // A later subscription of this name has a log of the same name.
    let cursor = stored_list::cursor_path_of(&topic.managed_ledger_name(), subscription);
    let guard = Guard::unconditional(context.metadata.clone()).while_absent(cursor);
    let context = &Context { metadata: Arc::new(guard), ..context.clone() };
    let deleted = async {
        match log_owner(context, topic, subscription).await? {
            LogOwner::ThisTopic => ManagedLedger::delete(context, &name_of(topic, subscription)).await,
            LogOwner::Missing | LogOwner::OtherTopic => Ok(()),
        }
    };
    if let Err(error) = deleted.await
        && !matches!(&error, OpenError::Metadata { source, .. } if source.is_superseded())
    {
        tracing::warn!(%topic, subscription, error = %ErrorChain(&error), "cannot delete the pending-ack log; it remains in storage");
    }
}

fn name_of(topic: &TopicName, subscription: &str) -> String {
    format!("{}-{}{NAME_SUFFIX}", topic.managed_ledger_name(), encode_form(subscription))
}

/// Which topic a stored log with the expected name belongs to.
#[derive(PartialEq, Eq)]
enum LogOwner {
    Missing,
    ThisTopic,
    OtherTopic,
}

async fn log_owner(context: &Context, topic: &TopicName, subscription: &str) -> Result<LogOwner, OpenError> {
    let stored = match ManagedLedger::stored(&*context.metadata, &name_of(topic, subscription)).await {
        // The subscription's name just fits in a metadata path, but the longer name of its log does not.
        Err(OpenError::Metadata { source, .. }) if source.is_invalid_path() => None,
        stored => stored?,
    };
    let Some(stored) = stored else { return Ok(LogOwner::Missing) };
    // Logs written by Pulsar do not have this property.
    let named = stored.info.properties.iter().find(|property| property.key == ACK_LOG_TOPIC);
    Ok(if named.is_none_or(|named| named.value == topic.as_str()) { LogOwner::ThisTopic } else { LogOwner::OtherTopic })
}

/// What happens to the log when its task ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExitAction {
    Keep,
    Delete,
}

impl AckLog {
    pub(crate) async fn run(
        mut self,
        context: Context,
        issuer: Option<Arc<dyn GrantIssuer>>,
        notify: impl Fn(AckLogEvent),
    ) {
        // Written entries are not read back, so caching them is useless.
        let context = Context { cache: Arc::new(CacheBudget::new(0)), ..context };
        let mut backoff = Backoff::default();
        let exit_action = loop {
            let error = match self.open(&context, issuer.as_deref(), &notify).await {
                Ok((log, cursor)) => break self.serve(log, cursor, &notify).await,
                Err(error) => error,
            };
            notify(AckLogEvent::CannotOpen(error.clone()));
            if !self.exists {
                break ExitAction::Keep;
            }
            tracing::error!(topic = %self.topic, subscription = %self.subscription, %error,
                "cannot open the pending-ack log; dispatch on the subscription is paused, retrying");
            backoff.failed(self.now.monotonic_ms);
            if let Some(then) = self.wait_for_retry(backoff, &error).await {
                break then;
            }
        };
        if exit_action == ExitAction::Delete {
            delete(&context, &self.topic, &self.subscription).await;
        }
        notify(AckLogEvent::Ended);
    }

    async fn open(
        &self,
        context: &Context,
        issuer: Option<&dyn GrantIssuer>,
        notify: &impl Fn(AckLogEvent),
    ) -> Result<(LogDriver, CursorId), BrokerError> {
        let name = name_of(&self.topic, &self.subscription);
        let found = log_owner(context, &self.topic, &self.subscription).await.map_err(|error| failed(&name, &error))?;
        if found == LogOwner::OtherTopic {
            let message =
                format!("pending-ack log `{name}` belongs to another topic: give the subscription another name");
            return Err(BrokerError::new(BrokerErrorKind::NotAllowed, message));
        }
        let config = ManagedLedgerConfig {
            adds_entry_metadata: false,
            uses_reserve: true,
            retention: Retention::default(),
            offload: Default::default(),
            ..self.config.clone()
        };
        let options = OpenOptions {
            owner: 0,
            create_if_missing: true,
            config: Some(Arc::new(config)),
            properties: vec![(ACK_LOG_TOPIC.to_owned(), self.topic.to_string())],
            now: self.now,
        };
        let opened = open_log(context, &name, options, FirstLedger::AtFirstAdd, &self.topic, issuer).await;
        let ledger = opened.map_err(|error| failed(&name, &error))?;
        if !self.exists {
            let revision = ManagedLedger::stored_revision(&*context.metadata, &self.topic.managed_ledger_name()).await;
            notify(AckLogEvent::Created { topic_revision: revision.map_err(|error| failed(&name, &error))? });
        }
        let mut log = LogDriver::new(ledger, context.clone(), self.now);
        let cursor = log.cursor().await?;
        notify(AckLogEvent::Opened(log.read_needed_records(cursor).await?));
        Ok((log, cursor))
    }

    /// Handles commands until the backoff has elapsed. Returns `None` when it is time to retry opening the log.
    async fn wait_for_retry(&mut self, backoff: Backoff, error: &BrokerError) -> Option<ExitAction> {
        while !backoff.is_due(self.now.monotonic_ms) {
            let Some((now, command)) = self.commands.recv().await else { return Some(ExitAction::Keep) };
            self.now = now;
            match command {
                AckLogCommand::Close => return Some(ExitAction::Keep),
                AckLogCommand::Delete => return Some(ExitAction::Delete),
                AckLogCommand::Stats(reply) => drop(reply.send(Err(error.clone()))),
                AckLogCommand::Tick => {}
                AckLogCommand::Write(_) | AckLogCommand::Forget { .. } => {
                    unreachable!("these commands are sent only after the `Opened` event")
                }
            }
        }
        None
    }

    async fn serve(&mut self, mut log: LogDriver, cursor: CursorId, notify: &impl Fn(AckLogEvent)) -> ExitAction {
        let mut closing = None;
        loop {
            // Results come first because clients are waiting for them. Both branches are cancel-safe.
            let next = runtime::select! {
                biased;
                effect = log.next() => {
                    let name = log.ledger.name();
                    match effect {
                        Effect::Added { position, .. } => notify(AckLogEvent::Written(Ok(position))),
                        Effect::AddFailed { error, .. } => notify(AckLogEvent::Written(Err(failed(name, &error)))),
                        Effect::AckDone { token, result } => {
                            notify(AckLogEvent::Forgotten(token, result.map_err(|error| failed(name, &error))));
                        }
                        Effect::Fenced { .. } => {
                            notify(AckLogEvent::Fenced);
                            return ExitAction::Keep;
                        }
                        // State that was not stored is recovered the next time the log is opened.
                        Effect::Closed { .. } => return closing.unwrap_or(ExitAction::Keep),
                        _ => {}
                    }
                    continue;
                }
                next = self.commands.recv() => next,
            };
            let Some((now, command)) = next else { return ExitAction::Keep };
            log.now = now;
            let (ledger, out) = (&mut log.ledger, &mut log.effects);
            match command {
                AckLogCommand::Write(record) => {
                    let payload = Bytes::from(pending_ack_log::write(&record));
                    let entry = NewEntry { payload_crc: crc32c::crc32c(&payload), payload, messages: 1, token: 0 };
                    ledger.add(now, entry, out);
                }
                AckLogCommand::Forget { records, through, token } => {
                    // Oldest first, so that a transaction's end record is never dropped before its acknowledgements.
                    let later = records.into_iter().filter(|position| *position > through);
                    let mut last = Ack::Cumulative { position: through, remaining: Vec::new() };
                    for position in later {
                        ledger.ack(now, cursor, &last, None, out);
                        last = Ack::Individual { position, remaining: Vec::new() };
                    }
                    ledger.ack(now, cursor, &last, token, out);
                }
                AckLogCommand::Stats(reply) => drop(reply.send(Ok(log_stats(ledger)))),
                AckLogCommand::Tick => ledger.tick(now, out),
                AckLogCommand::Close | AckLogCommand::Delete if closing.is_some() => {}
                AckLogCommand::Close | AckLogCommand::Delete => {
                    closing = Some(if matches!(command, AckLogCommand::Delete) {
                        ExitAction::Delete
                    } else {
                        ExitAction::Keep
                    });
                    ledger.close(now, 0, out);
                }
            }
        }
    }
}

fn failed(log: &str, error: &dyn std::error::Error) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Persistence, format!("cannot use pending-ack log `{log}`: {}", ErrorChain(error)))
}

/// A managed ledger together with the driver that performs its writes and tasks.
struct LogDriver {
    ledger: ManagedLedger,
    context: Context,
    /// The time of the last command, at most one second old.
    now: Now,
    effects: Effects,
    /// Effects that report results and that [`Self::next`] has not returned yet.
    answers: VecDeque<Effect>,
    sink: Arc<dyn AddSink>,
    added: mpsc::UnboundedReceiver<Vec<AddDone>>,
    tasks: FuturesUnordered<LocalBoxFuture<'static, TaskResult>>,
}

/// Forwards the bookies' add results to the log's task.
struct Sink(mpsc::UnboundedSender<Vec<AddDone>>);

impl AddSink for Sink {
    fn added(&self, done: Vec<AddDone>) {
        // The receiver is gone if the log's task has ended.
        let _ = self.0.send(done);
    }
}

impl LogDriver {
    fn new(ledger: ManagedLedger, context: Context, now: Now) -> Self {
        let (sink, added) = mpsc::unbounded_channel();
        let (effects, answers, tasks) = Default::default();
        Self { ledger, context, now, effects, answers, sink: Arc::new(Sink(sink)), added, tasks }
    }

    /// Performs I/O effects and returns the next effect that reports a result. Cancel-safe.
    async fn next(&mut self) -> Effect {
        loop {
            for effect in self.effects.drain(..) {
                match effect {
                    Effect::Append { bookie, op } => bookie.add(op, &self.sink),
                    Effect::Run(task) => {
                        let context = self.context.clone();
                        self.tasks.push(Box::pin(async move { task.run(&context).await }));
                    }
                    answer => self.answers.push_back(answer),
                }
            }
            if let Some(answer) = self.answers.pop_front() {
                return answer;
            }
            // Tasks come first because there are few of them. Both branches are cancel-safe.
            runtime::select! {
                biased;
                Some(result) = self.tasks.next() => self.ledger.on_event(self.now, Event::Finished(result), &mut self.effects),
                Some(done) = self.added.recv() => self.ledger.appended(self.now, done, &mut self.effects),
            }
        }
    }

    async fn cursor(&mut self) -> Result<CursorId, BrokerError> {
        if let Some(cursor) = self.ledger.cursor_named(CURSOR) {
            return Ok(cursor);
        }
        let new = NewCursor {
            name: CURSOR.to_owned(),
            initial: InitialPosition::Earliest,
            durable: true,
            properties: Vec::new(),
            cursor_properties: Vec::new(),
        };
        self.ledger.create_cursor(self.now, new, 0, &mut self.effects);
        loop {
            if let Effect::CursorCreated { result, .. } = self.next().await {
                return result.map_err(|error| failed(self.ledger.name(), &error));
            }
        }
    }

    async fn read_needed_records(&mut self, cursor: CursorId) -> Result<Vec<(Position, Vec<Record>)>, BrokerError> {
        let (mut needed, mut from) = (Vec::new(), Position::EARLIEST);
        loop {
            from = self.ledger.next_unacked(cursor, from);
            let entries = match self.read(from).await {
                Ok(entries) => entries,
                Err(error) => {
                    let resume_at = self.ledger.skip_lost(self.now, cursor, from, &error, &mut self.effects);
                    let resume_at = resume_at.ok_or_else(|| failed(self.ledger.name(), &error))?;
                    tracing::error!(log = self.ledger.name(), position = %from, error = %ErrorChain(&error),
                        "pending-ack log entries are lost; the messages they acknowledged will be redelivered (autoSkipNonRecoverableData)");
                    from = resume_at;
                    continue;
                }
            };
            let Some(last) = entries.last() else { break };
            from = last.position.next_entry();
            for entry in entries.iter().filter(|entry| !self.ledger.is_acked(cursor, entry.position)) {
                let records = pending_ack_log::read(&entry.payload());
                needed.push((entry.position, records.map_err(|error| failed(self.ledger.name(), &error))?));
            }
        }
        self.ledger.forget_reader(0);
        Ok(needed)
    }

    /// Reads the next entries. Returns an empty vector at the end of the log.
    async fn read(&mut self, from: Position) -> Result<Vec<Entry>, ReadError> {
        match self.ledger.read(0, from, READ_LIMIT, &mut self.effects) {
            Read::Ready(entries) => Ok(entries),
            Read::AtEnd => Ok(Vec::new()),
            Read::Pending => loop {
                if let Effect::EntriesRead { result, .. } = self.next().await {
                    break result;
                }
            },
        }
    }
}
