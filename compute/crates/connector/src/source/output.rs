//! Publishes the records of a source, and stores its checkpoints behind them.
//!
//! **Invariant:** once a record has failed, no offset is stored any more. The instance ends, and the next one reads the
//! record again.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use client::schema::Schema;
use client::{Client, Producer, ProducerOptions, Receipt, SendError};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

use super::SourceRecord;
use super::offsets::OffsetTopic;
use crate::status::Status;
use crate::{Error, Identity};

/// The limit on the records that have no receipt yet, over all topics.
const MAX_PENDING_BYTES: usize = 8 << 20;
/// What a record counts against that limit besides its content.
const RECORD_BYTES: usize = 256;
/// The number of open producers beyond which all are closed.
const MAX_PRODUCERS: usize = 2048;

/// Where a source sends its records and checkpoints. Several readers may use it at the same time.
pub struct Output {
    client: Client,
    identity: Identity,
    options: ProducerOptions,
    /// The producers by topic, where `None` is the destination topic. One is removed only when it has nothing pending.
    producers: RefCell<HashMap<Option<Arc<str>>, Rc<Open>>>,
    /// Held while a record is queued, so that no producer is replaced meanwhile.
    sending: tokio::sync::Mutex<()>,
    receipts: Arc<Receipts>,
    /// The checkpoints that may differ from the stored offsets.
    checkpoints: RefCell<BTreeMap<String, Value>>,
    offsets: OffsetTopic,
    /// Held while offsets are stored, so that an older one cannot follow a newer one.
    storing: tokio::sync::Mutex<()>,
    pub(super) status: Status,
    /// The number of failures of the source since it was last connected.
    pub(super) failures: Cell<u32>,
}

struct Open {
    producer: Producer,
    schema: RefCell<Option<Arc<Schema>>>,
}

#[derive(Default)]
struct Receipts {
    state: Mutex<ReceiptState>,
    arrived: Notify,
}

#[derive(Default)]
struct ReceiptState {
    /// The sizes of all records that have been queued, and of those that have a receipt.
    queued_bytes: u64,
    confirmed_bytes: u64,
    failure: Option<SendError>,
}

impl Output {
    pub(super) fn new(
        client: Client,
        identity: Identity,
        options: ProducerOptions,
        offsets: OffsetTopic,
        status: Status,
    ) -> Self {
        let receipts = Arc::<Receipts>::default();
        let (collected, stats) = (receipts.clone(), status.stats.clone());
        let on_receipt = move |receipt: &Receipt| {
            let mut state = collected.state.lock();
            // The tag of a record is its size.
            state.confirmed_bytes += receipt.tags.iter().map(|(bytes, count)| bytes * u64::from(*count)).sum::<u64>();
            match &receipt.outcome {
                Ok(_) => stats.lock().processed(receipt.tags.iter().map(|(_, count)| *count as usize).sum()),
                Err(error) => _ = state.failure.get_or_insert_with(|| error.clone()),
            }
            collected.arrived.notify_one();
        };
        let options = ProducerOptions {
            on_receipt: Some(Arc::new(on_receipt)),
            one_key_per_batch: true,
            chunk_bytes: Some(usize::MAX),
            ..options
        };
        Output {
            client,
            identity,
            options,
            producers: RefCell::default(),
            sending: tokio::sync::Mutex::new(()),
            receipts,
            checkpoints: RefCell::default(),
            offsets,
            storing: tokio::sync::Mutex::new(()),
            status,
            failures: Cell::new(0),
        }
    }

    /// Reports that the origin works: this clears the error in the status, and resets the delay between attempts.
    pub fn connected(&self) {
        self.failures.set(0);
        self.status.available();
    }

    /// Clears the error in the status before a snapshot. That may fail again, so the delay between attempts keeps growing.
    pub fn clear_error(&self) {
        self.status.available();
    }

    /// Shows an error in the status after which the source goes on.
    pub fn warn(&self, text: &str) {
        self.status.warn(text);
    }

    /// Shows an error that only another configuration can end, and waits until the instance stops.
    pub async fn halt(&self, error: &Error) {
        self.status.unavailable(&error.to_string());
        std::future::pending().await
    }

    /// Returns the latest checkpoint of a name, of this process or an earlier one.
    pub fn offset(&self, name: &str) -> Option<Value> {
        self.checkpoints.borrow().get(name).cloned().or_else(|| self.stored(name)).filter(|offset| !offset.is_null())
    }

    /// Returns the latest checkpoint of every name, including those that other instances had stored when this one began.
    pub fn offsets(&self) -> BTreeMap<String, Value> {
        let mut all = self.offsets.all();
        all.extend(self.checkpoints.borrow().clone());
        all.retain(|_, offset| !offset.is_null());
        all
    }

    /// Returns the latest checkpoint of a name that is durable, as are all records before it.
    pub fn stored(&self, name: &str) -> Option<Value> {
        self.offsets.get(name)
    }

    /// Notes where to continue after the records that have been sent so far. It is stored when they are. Null removes
    /// the name. Two names are not stored atomically.
    pub fn checkpoint(&self, name: &str, offset: Value) {
        let mut checkpoints = self.checkpoints.borrow_mut();
        match checkpoints.get_mut(name) {
            Some(latest) => *latest = offset,
            None => _ = checkpoints.insert(name.to_owned(), offset),
        }
    }

    /// Queues a record behind the earlier ones. Waits while too many have no receipt.
    ///
    /// # Errors
    /// The topic cannot be opened, or a record has failed. The source must return the error.
    pub async fn send(&self, record: SourceRecord) -> Result<(), Error> {
        let SourceRecord { topic, schema, mut message } = record;
        let _sending = self.sending.lock().await;
        while self.receipts.pending_bytes()? >= MAX_PENDING_BYTES as u64 {
            self.receipts.arrived.notified().await;
        }
        let open = self.producer(topic, schema).await?;
        let properties: usize = message.properties.iter().map(|(name, value)| name.len() + value.len()).sum();
        let bytes = RECORD_BYTES + message.payload.len() + message.key.as_ref().map_or(0, String::len) + properties;
        message.tag = Some(bytes as u64);
        let queued = open.producer.queue(message).await;
        self.status.stats.lock().received(1);
        match queued {
            Ok(_) => self.receipts.state.lock().queued_bytes += bytes as u64,
            Err(error) => _ = self.receipts.state.lock().failure.get_or_insert(error),
        }
        self.receipts.check()
    }

    async fn producer(&self, topic: Option<Arc<str>>, schema: Option<Arc<Schema>>) -> Result<Rc<Open>, Error> {
        let known = self.producers.borrow().get(&topic).cloned();
        if let Some(open) = known {
            let pointer = |schema: &Option<Arc<Schema>>| schema.as_ref().map(Arc::as_ptr);
            if pointer(&open.schema.borrow()) == pointer(&schema) || *open.schema.borrow() == schema {
                open.schema.replace(schema);
                return Ok(open);
            }
            open.producer.flush().await;
            self.producers.borrow_mut().remove(&topic);
        } else if self.producers.borrow().len() >= MAX_PRODUCERS {
            self.flush_records().await?;
            self.producers.borrow_mut().clear();
        }
        let name = topic.as_deref().map(|name| self.identity.topic(name)).or_else(|| self.identity.output.clone());
        let name = name.ok_or_else(|| Error::Unavailable("the source has no destination topic".to_owned()))?;
        let options = ProducerOptions { schema: schema.as_deref().cloned(), ..self.options.clone() };
        let producer = self.client.producer(&name, options).await;
        let producer = producer.map_err(|error| Error::unavailable("cannot publish", &error))?;
        let open = Rc::new(Open { producer, schema: RefCell::new(schema) });
        self.producers.borrow_mut().insert(topic, open.clone());
        Ok(open)
    }

    /// Returns when all records and checkpoints so far are durable.
    ///
    /// # Errors
    /// A record or an offset has failed. The source must return the error.
    pub async fn flush(&self) -> Result<(), Error> {
        let _storing = self.storing.lock().await;
        // They are taken first, because a checkpoint that is made during the flush may be behind later records.
        let checkpoints = self.checkpoints.borrow().clone();
        self.flush_records().await?;
        self.offsets
            .store(&checkpoints)
            .await
            .map_err(|error| Error::unavailable("cannot store the offsets", &error))?;
        self.checkpoints.borrow_mut().retain(|name, offset| checkpoints.get(name) != Some(offset));
        Ok(())
    }

    /// Like [`flush`](Self::flush), but leaves the producers alone if there is no new checkpoint.
    pub(super) async fn store_if_needed(&self) -> Result<(), Error> {
        let is_needed = !self.checkpoints.borrow().is_empty();
        if is_needed { self.flush().await } else { self.receipts.check() }
    }

    async fn flush_records(&self) -> Result<(), Error> {
        let producers: Vec<Rc<Open>> = self.producers.borrow().values().cloned().collect();
        for open in producers {
            open.producer.flush().await;
        }
        self.receipts.check()
    }
}

impl Receipts {
    fn check(&self) -> Result<(), Error> {
        self.pending_bytes().map(drop)
    }

    fn pending_bytes(&self) -> Result<u64, Error> {
        let state = self.state.lock();
        match &state.failure {
            Some(error) => Err(Error::unavailable("cannot publish a record", error)),
            // A receipt may arrive before `queue` has returned.
            None => Ok(state.queued_bytes.saturating_sub(state.confirmed_bytes)),
        }
    }
}
