//! Runs a sink that appends each message exactly once, by committing its [`Positions`] together with the records.
//!
//! The sink converts records as they come, so only their ids wait for the commit. A commit that fails is repeated.
//! After any other failure the broker delivers all that is unacknowledged again, and the stored positions tell what the
//! target has. Before it skips a message, the sink reads ahead for the [`Proofs`] that they are about these messages.
//!
//! **Invariant:** a message is acknowledged only when a stored position covers it. Its dead letter is stored before that.

use std::convert::Infallible;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use client::{Client, Consumer, Message, MessageId, SubscriptionType};
use crc32c::crc32c_append;
use instance::{Fatal, Process, STOP_STEP, chain};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::info;

use super::driver::{DeadLetterTopic, IDLE_TIME, Parts, RECEIVER_QUEUE_BYTES, is_part_of};
use super::intake::Intake;
use super::positions::{Position, Positions, Witness};
use super::proofs::Proofs;
use super::{Batching, Reads, Rejection};
use crate::status::Status;
use crate::{Error, Record, backoff};

/// How long the first commit of a process collects a backlog whose time is up already.
const LEAST_FIRST_DELAY: Duration = Duration::from_secs(1);
/// The time without a message of its partition after which a witness counts as missing.
const WITNESS_WAIT: Duration = Duration::from_secs(10);

/// Appends records to a target that has atomic commits. The sink limits the time of its own requests.
#[async_trait(?Send)]
pub trait AppendingSink {
    /// Returns the limits on the records and on the time of one commit.
    fn batching(&self) -> Batching;

    /// Replaces the connections. It is called first, and after each error.
    fn connect(&mut self) -> Result<(), Error>;

    /// Forgets the records that are not committed, and the positions that it has read.
    async fn begin(&mut self) -> Result<(), Error>;

    /// Returns the positions of the table that takes a message with these properties, or `None` if no table does.
    async fn positions(&mut self, properties: &[(String, String)]) -> Result<Option<&mut Positions>, Error>;

    /// Adds records to the next commit, and returns those that can never be written.
    async fn append(&mut self, records: &[Record]) -> Result<Vec<Rejection>, Error>;

    /// Returns whether the commit should not wait for more records.
    fn is_full(&self) -> bool;

    /// Stores the records of each table and [its new positions](Positions::after) in one step, which must fail if the
    /// stored positions have changed since they were read. Returns false if they have, and that table has got nothing.
    ///
    /// # Errors
    /// The outcome is unknown.
    async fn commit(&mut self) -> Result<bool, Error>;

    /// Checks that the target still has what was committed since [`begin`](Self::begin).
    ///
    /// # Errors
    /// Among others, its commits are not atomic, and another one has replaced that.
    async fn verify(&mut self) -> Result<(), Error>;

    /// Returns whether a commit that has failed can be repeated. Beginning anew would store its records once more.
    fn can_commit_again(&self) -> bool;
}

struct Driver {
    sink: Box<dyn AppendingSink>,
    consumer: Consumer,
    intake: Intake,
    dead_letters: DeadLetterTopic,
    status: Status,
    /// The number of failures since the last commit that no refused entry has cut short.
    failures: u32,
    /// The first message of the entry that last failed to be appended. The earlier ones get a commit of their own: if
    /// they came again after a repair of the table, they would bring back the column that this entry conflicts with.
    refused: Option<MessageId>,
    has_committed: bool,
    proofs: Proofs,
}

/// Why the work on a commit has ended without one.
enum Interruption {
    /// Another instance has written some of the messages.
    Overtaken,
    /// The messages have been read only to find their witnesses.
    ReadAhead,
    Failed(Error),
    Fatal(Fatal),
}

impl From<Error> for Interruption {
    fn from(error: Error) -> Self {
        Interruption::Failed(error)
    }
}

/// Runs a sink until SIGTERM or a fatal error.
pub(crate) async fn serve(process: &Process, client: Client, parts: Parts<dyn AppendingSink>) -> Result<(), Fatal> {
    let Parts { sink, mut transform, dead_letter_topic, settings, status } = parts;
    if let Some(function) = &mut transform {
        function.context().log_topic = process.log_topic(&client).await?;
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (subscription, mut options) = (process.start.details.subscription(), settings.consumer);
    // A position covers all earlier messages, so they must come in order.
    options.subscription_type = SubscriptionType::Failover;
    options.batch_index_ack = false;
    options.receiver_queue_bytes = Some(RECEIVER_QUEUE_BYTES);
    options.schema = Some(client::schema::auto_consume());
    let mut driver = Driver {
        sink,
        consumer: client.subscribe_all(settings.inputs, &subscription, options).await?,
        intake: Intake::new(client.clone(), transform, Reads::Bytes),
        dead_letters: DeadLetterTopic::new(&client, dead_letter_topic, subscription),
        status,
        failures: 0,
        refused: None,
        has_committed: false,
        proofs: Proofs::default(),
    };
    info!(sink = settings.function, instance = process.start.instance_id, "instance started");
    process.report_ready();
    // The messages of dropped work are not acknowledged, and come again.
    let outcome = tokio::select! {
        fatal = driver.run() => Err(fatal),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    let _ = timeout(STOP_STEP, driver.consumer.close()).await;
    let _ = timeout(STOP_STEP, client.close()).await;
    outcome
}

impl Driver {
    async fn run(&mut self) -> Fatal {
        loop {
            match self.attempt().await {
                Err(Interruption::Fatal(fatal)) => return fatal,
                Err(Interruption::Overtaken) => info!("another instance has written the messages first"),
                Err(Interruption::ReadAhead) => {}
                Err(Interruption::Failed(error)) => self.pause(&error).await,
            }
            self.consumer.redeliver_unacknowledged();
        }
    }

    async fn pause(&mut self, error: &Error) {
        self.status.unavailable(&error.to_string());
        self.failures = self.failures.saturating_add(1);
        sleep(backoff::delay(self.failures)).await;
    }

    async fn attempt(&mut self) -> Result<Infallible, Interruption> {
        self.sink.connect()?;
        // The status shows an unusable target before there is a message.
        self.sink.begin().await?;
        let mut entry = Vec::new();
        loop {
            if entry.is_empty() && !self.receive(&mut entry, Instant::now() + IDLE_TIME).await? {
                // A commit that was under way during the first check has landed by now.
                self.sink.verify().await?;
                self.status.available();
                allocator::release_free_pages();
                self.consumer.receive_entry(&mut entry).await.map_err(|error| Interruption::Fatal(error.into()))?;
            }
            self.commit_from(&mut entry).await?;
            // An entry that is left has been refused before, or lacks its proof, so the sink may not have recovered.
            if entry.is_empty() {
                self.status.available();
                self.failures = 0;
            }
        }
    }

    /// Returns false if no entry has come in time.
    async fn receive(&self, entry: &mut Vec<Message>, due: Instant) -> Result<bool, Interruption> {
        let Ok(received) = timeout_at(due, self.consumer.receive_entry(entry)).await else { return Ok(false) };
        received.map(|()| true).map_err(|error| Interruption::Fatal(error.into()))
    }

    /// Writes and acknowledges an entry, and those that follow it until the commit is due. It may leave the first
    /// entry of the next commit in `entry`.
    async fn commit_from(&mut self, entry: &mut Vec<Message>) -> Result<(), Interruption> {
        self.sink.begin().await?;
        let Batching { max_records, mut max_delay, .. } = self.sink.batching();
        // A restart must not begin the wait anew, or a sink that is restarted often enough would never commit.
        if let Some(first) = entry.first().filter(|_| !self.has_committed) {
            max_delay = max_delay.saturating_sub(age(first)).max(LEAST_FIRST_DELAY).min(max_delay);
        }
        let (mut ids, mut new, mut written, due) = (Vec::new(), Vec::new(), 0, Instant::now() + max_delay);
        loop {
            let first = entry.first().map(Message::id);
            if first == self.refused && !ids.is_empty() {
                break;
            }
            if self.lacks_proof(entry).await? {
                if !ids.is_empty() {
                    break;
                }
                self.find_witnesses(entry).await?;
                return Err(Interruption::ReadAhead);
            }
            for message in entry.drain(..) {
                ids.push((message.id(), message.connection()));
                if !is_part_of(message.topic(), &self.dead_letters.name) && self.admit(&message).await? {
                    new.push(message);
                }
            }
            written += self.append(&mut new).await.inspect_err(|_| self.refused = first)?;
            let is_due = ids.len() >= max_records || self.sink.is_full() || Instant::now() >= due;
            if is_due || !self.receive(entry, due).await? {
                break;
            }
        }
        if !self.commit().await? {
            return Err(Interruption::Overtaken);
        }
        self.sink.verify().await?;
        self.has_committed = true;
        self.status.stats.lock().processed(written);
        // The acknowledgements of a former connection may be lost. Later ones would then remove the witness of those messages.
        ids.retain(|(id, connection)| self.consumer.connection_of(*id) == Some(*connection));
        // A cumulative acknowledgement could cover the first chunks of a later message. A lost one does no harm.
        ids.into_iter().for_each(|(id, _)| _ = self.consumer.acknowledge(id));
        self.consumer.flush_acknowledgements();
        Ok(())
    }

    /// Returns whether a message belongs to this commit. The sink judges one that no table takes.
    async fn admit(&mut self, message: &Message) -> Result<bool, Error> {
        let Some(positions) = self.sink.positions(&message.properties).await? else { return Ok(true) };
        let topic = message.topic();
        let is_new =
            positions.admit(topic, position(message), message.publish_time_ms()).map_err(Error::Unavailable)?;
        if is_new {
            positions.set_witness(topic, as_witness(message));
        }
        Ok(is_new)
    }

    /// Returns the witness that a message which is not new needs, unless its connection has delivered that.
    async fn lacking_witness(&mut self, message: &Message) -> Result<Option<Witness>, Error> {
        if is_part_of(message.topic(), &self.dead_letters.name) {
            return Ok(None);
        }
        let Some(positions) = self.sink.positions(&message.properties).await? else { return Ok(None) };
        let witness = positions.witness(message.topic(), position(message));
        Ok(witness.filter(|witness| !self.proofs.has(*witness, message.connection())))
    }

    async fn lacks_proof(&mut self, entry: &[Message]) -> Result<bool, Error> {
        for message in entry {
            if self.lacking_witness(message).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads on until the witnesses of all messages on the way have come. It keeps no message, so a replay may have any size.
    async fn find_witnesses(&mut self, entry: &mut Vec<Message>) -> Result<(), Interruption> {
        self.proofs.begin_search();
        let mut due = Instant::now() + WITNESS_WAIT;
        loop {
            for message in entry.drain(..) {
                if let Some(witness) = self.lacking_witness(&message).await? {
                    self.proofs.expect(message.topic(), witness);
                }
                let compared = self.proofs.compare(message.topic(), as_witness(&message), message.connection());
                if compared.map_err(Error::Unavailable)? {
                    due = Instant::now() + WITNESS_WAIT;
                }
            }
            let Some(reason) = self.proofs.missing() else { return Ok(()) };
            if !self.receive(entry, due).await? {
                return Err(Error::Unavailable(reason).into());
            }
        }
    }

    async fn commit(&mut self) -> Result<bool, Error> {
        loop {
            match self.sink.commit().await {
                Err(error) if self.sink.can_commit_again() => self.pause(&error).await,
                outcome => return outcome,
            }
            self.sink.connect()?;
        }
    }

    /// Takes messages of one entry, and returns the number of records that the sink has accepted.
    async fn append(&mut self, messages: &mut Vec<Message>) -> Result<usize, Error> {
        let mut records = Vec::with_capacity(messages.len());
        self.status.stats.lock().received(messages.len());
        self.intake.convert(messages, &mut records, &self.status).await;
        let defective: Vec<Record> = records.extract_if(.., |record| record.defect.is_some()).collect();
        let rejected = self.sink.append(&records).await?;
        let letters = defective.iter().filter_map(|record| Some((record, record.defect.as_ref()?)));
        for (record, reason) in letters.chain(rejected.iter().map(|one| (&records[one.index], &one.reason))) {
            let published = self.dead_letters.publish(record.original(), self.status.clean(reason)).await;
            published.map_err(|error| Error::Unavailable(chain(&error)))?;
            self.status.warn(&self.dead_letters.notice(record, reason));
        }
        Ok(records.len() - rejected.len())
    }
}

fn position(message: &Message) -> Position {
    let id = message.id().id();
    (id.ledger_id, id.entry_id, id.batch_index)
}

fn as_witness(message: &Message) -> Witness {
    let texts = [message.topic(), message.producer_name(), message.key.as_deref().unwrap_or_default()];
    let checksum = checksum(texts, [message.sequence_id, message.publish_time_ms()], &message.payload);
    Witness { at: position(message), checksum }
}

/// Targets store the result, so neither its parts nor their order may change.
fn checksum(texts: [&str; 3], numbers: [u64; 2], payload: &[u8]) -> u32 {
    let sum = texts.iter().fold(0, |sum, text| crc32c_append(sum, text.as_bytes()));
    let sum = numbers.iter().fold(sum, |sum, number| crc32c_append(sum, &number.to_be_bytes()));
    crc32c_append(sum, payload)
}

#[expect(clippy::disallowed_methods, reason = "a wrong clock only makes one commit early")]
fn age(message: &Message) -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(Duration::from_millis(message.publish_time_ms()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_stored_checksum() {
        assert_eq!(super::checksum(["topic", "producer", "key"], [1, 2], b"payload"), 1_267_517_186);
    }
}
