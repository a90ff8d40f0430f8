//! A system log as its state machine sees it: the records, the replies that wait for them, and the tenant's memory.

use std::collections::VecDeque;

use broker_types::BrokerError;
use futures_util::future::LocalBoxFuture;
use pulsar_proto::TopicName;
use tokio::sync::oneshot;

use crate::api::{Charge, Position, Purpose};
use crate::serving::Broker;
use crate::system_log::{LogRecord, SystemLog};

/// A state machine gets no request or event while this many bytes, or this many replies, wait for the log.
const MAX_UNCONFIRMED_BYTES: usize = 1 << 20;
const MAX_HELD_REPLIES: usize = 16_384;

/// A log that has not been opened yet.
pub struct Replay {
    broker: Broker,
    topic: TopicName,
}

/// The open log of a state machine. After a failure it ignores all records and replies, and the coordinator stops.
pub struct Log {
    backing: Backing,
    failure: Option<BrokerError>,
    /// The numbers of the last batch that was appended, and of the last that is durable.
    appended: u64,
    durable: u64,
    /// The replies, each with the batch that it waits for.
    held: VecDeque<(u64, Box<dyn FnOnce()>)>,
    memory: Charge,
}

enum Backing {
    Topic(Box<SystemLog>),
    /// There are no records. The future completes when the coordinator must stop.
    Election(LocalBoxFuture<'static, BrokerError>),
}

impl Replay {
    pub(super) fn new(broker: Broker, topic: TopicName) -> Replay {
        Replay { broker, topic }
    }

    /// Opens the log and calls `apply` for each record, as [`Broker::open_system_log`] does.
    pub async fn run<E: ToString>(
        self,
        apply: impl FnMut(LogRecord) -> Result<(), E> + Send,
    ) -> Result<Log, BrokerError> {
        let log = self.broker.open_system_log(&self.topic, apply).await?;
        Ok(self.into_log(Backing::Topic(Box::new(log))))
    }

    /// Opens no topic, for an elected state machine that keeps its state in the metadata store and never appends.
    pub(crate) fn without_records(self, deposed: LocalBoxFuture<'static, BrokerError>) -> Log {
        self.into_log(Backing::Election(deposed))
    }

    fn into_log(self, backing: Backing) -> Log {
        let memory = self.broker.memory().account(self.topic.tenant(), Purpose::Coordination).empty_charge();
        Log { backing, failure: None, appended: 0, durable: 0, held: VecDeque::new(), memory }
    }
}

impl Log {
    /// Appends an atomic batch of at most [`Self::max_batch_bytes`], and returns its number, counted from 1.
    pub fn append(&mut self, records: &[LogRecord]) -> u64 {
        let Backing::Topic(log) = &mut self.backing else { panic!("an elected coordinator has no records") };
        if self.failure.is_none() {
            self.failure = log.append(records).err();
        }
        self.appended += 1;
        assert!(self.appended < 20 || !runtime::has_injected_bug("coordinator panics"), "an injected bug");
        self.appended
    }

    /// Appends any number of records, in as many batches as they need. After a crash, a prefix of them is stored.
    pub fn append_all(&mut self, mut records: &[LogRecord]) {
        while !records.is_empty() {
            let mut bytes = 0;
            let fits = |record: &&LogRecord| {
                bytes += record.size();
                bytes <= self.max_batch_bytes()
            };
            let batch;
            (batch, records) = records.split_at(records.iter().take_while(fits).count().max(1));
            self.append(batch);
        }
    }

    /// Sends a reply when all records so far are durable. A reply that only reads waits too, because it may reveal them.
    pub fn reply<T: 'static>(&mut self, to: oneshot::Sender<T>, reply: T) {
        // Sending fails only if the caller has stopped waiting.
        if self.appended == self.durable {
            drop(to.send(reply));
        } else {
            self.held.push_back((self.appended, Box::new(move || drop(to.send(reply)))));
        }
    }

    /// Charges the size of the state to the log's tenant, in place of the last size. The state machine of a log that
    /// several tenants share charges each of them by itself instead.
    pub fn charge(&mut self, state_bytes: usize) {
        if state_bytes != self.memory.amount() {
            self.memory.force_resize(state_bytes);
        }
    }

    /// Returns by how many bytes the state of the log's tenant may grow.
    pub fn room(&self) -> usize {
        self.memory.account().room()
    }

    /// Returns a position after which [`Broker::find_in_system_log`] finds the records that are appended from now on.
    pub fn end(&self) -> Position {
        match &self.backing {
            Backing::Topic(log) => log.end(),
            Backing::Election(_) => Position::EARLIEST,
        }
    }

    /// Returns the limit for the sum of the [sizes](LogRecord::size) in a batch.
    pub fn max_batch_bytes(&self) -> usize {
        match &self.backing {
            Backing::Topic(log) => log.max_batch_bytes(),
            Backing::Election(_) => 0,
        }
    }

    pub(super) fn allow_compaction(&mut self, broker: &Broker) {
        if let (Backing::Topic(log), None) = (&mut self.backing, &self.failure) {
            log.allow_compaction(&broker.config().broker_id);
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.failure.is_none()
            && !matches!(&self.backing, Backing::Topic(log) if log.unconfirmed_bytes() >= MAX_UNCONFIRMED_BYTES)
            && self.held.len() < MAX_HELD_REPLIES
    }

    /// Writes the log until more batches are durable, and sends the replies that have waited for them. Cancel-safe.
    pub(super) async fn durable(&mut self) -> Result<u64, BrokerError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let log = match &mut self.backing {
            Backing::Topic(log) => log,
            Backing::Election(deposed) => return Err(deposed.await),
        };
        self.durable = match runtime::has_injected_bug("reply before durability") {
            false => log.durable().await?,
            true if self.durable < self.appended => self.appended,
            true => log.durable().await?.max(self.durable),
        };
        while let Some((_, send)) = self.held.pop_front_if(|(batch, _)| *batch <= self.durable) {
            send();
        }
        Ok(self.durable)
    }
}
