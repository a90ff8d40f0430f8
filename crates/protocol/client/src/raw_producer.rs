//! A producer for entries that are already encoded, as brokers use it to copy a topic to another cluster.
//!
//! It keeps nothing and retries nothing. After any failure, its owner drops it and opens a new one.

use std::sync::Arc;

use bytes::Bytes;
use pulsar_proto::Command;
use pulsar_proto::proto::{
    CommandCloseProducer, CommandGetOrCreateSchema, CommandProducer, CommandProducerSuccess, KeyValue, Schema,
    ServerError,
};

use crate::client::Client;
use crate::connection::{Connection, Route, ToProducer};
use crate::error::RequestError;

/// A producer on one topic or partition that writes complete SEND frames. Dropping it closes it.
pub struct RawProducer {
    connection: Connection,
    topic: String,
    name: Option<String>,
    id: u64,
}

/// What the broker has told a [`RawProducer`].
#[derive(Debug)]
pub enum RawEvent {
    /// The entry with this sequence id is stored, or was a duplicate.
    Stored {
        sequence_id: u64,
        /// The ledger and entry of the receipt.
        position: Option<(i64, i64)>,
    },
    Refused {
        sequence_id: u64,
        code: ServerError,
        message: String,
    },
    /// The broker closed the producer, or the connection was lost.
    Closed,
}

struct Callback<F>(F);

impl<F: Fn(RawEvent) + Send + Sync> Route<ToProducer> for Callback<F> {
    fn on_event(&self, event: ToProducer) {
        self.0(match event {
            ToProducer::Receipt(receipt) => RawEvent::Stored {
                sequence_id: receipt.sequence_id,
                position: receipt.message_id.map(|id| (id.ledger_id as i64, id.entry_id as i64)),
            },
            ToProducer::Refused(error) => {
                RawEvent::Refused { sequence_id: error.sequence_id, code: error.error(), message: error.message }
            }
            ToProducer::Gone | ToProducer::Moved => RawEvent::Closed,
            // A replicator copies to the cluster that it was configured for.
            ToProducer::Migrated(_) => return,
        });
    }
}

impl Client {
    /// Makes one attempt to open a raw producer. `on_event` runs on the connection's task and must not block. The
    /// future may be dropped at any time.
    ///
    /// # Errors
    /// [`RequestError`] if the topic's owner cannot be reached or refuses the producer.
    pub async fn raw_producer(
        &self,
        topic: &str,
        name: &str,
        schema: Option<Schema>,
        metadata: Vec<KeyValue>,
        on_event: impl Fn(RawEvent) + Send + Sync + 'static,
    ) -> Result<RawProducer, RequestError> {
        let (topic, producer_name) = (topic.to_owned(), Some(name.to_owned()));
        let request = CommandProducer { topic, producer_name, schema, metadata, ..Default::default() };
        Ok(self.raw_producer_with(request, on_event).await?.0)
    }

    /// Like [`Self::raw_producer`], for any request that has a name. Its ids are set here.
    pub async fn raw_producer_with(
        &self,
        request: CommandProducer,
        on_event: impl Fn(RawEvent) + Send + Sync + 'static,
    ) -> Result<(RawProducer, CommandProducerSuccess), RequestError> {
        let (topic, name) = (request.topic.clone(), request.producer_name.clone());
        // It exists before the request, so that a producer whose answer never arrives does not keep its name.
        let producer = RawProducer { connection: self.owner(&topic).await?, topic, name, id: self.new_id() };
        if !producer.connection.add_producer(producer.id, Arc::new(Callback(on_event))) {
            return Err(producer.connection.lost());
        }
        let ask = |request_id| CommandProducer {
            producer_id: producer.id,
            request_id,
            user_provided_producer_name: Some(true),
            ..request
        };
        match producer.connection.request(ask).await? {
            Command::ProducerSuccess(answer) => Ok((producer, answer)),
            _ => Err(producer.connection.unexpected()),
        }
    }
}

impl RawProducer {
    /// The producer id that the frames must carry.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The `host:port` of the broker or proxy.
    pub fn address(&self) -> &str {
        self.connection.address()
    }

    /// The broker's `maxMessageSize`.
    pub fn max_message_bytes(&self) -> usize {
        self.connection.max_message_bytes()
    }

    /// Queues complete SEND frames. The caller bounds how much it queues.
    pub fn send(&self, frames: Bytes) {
        self.connection.send_block(&[], frames);
    }

    /// Returns the topic's version of a schema, which is registered if it is new.
    ///
    /// # Errors
    /// [`RequestError::Refused`] if the topic does not accept the schema.
    pub async fn register_schema(&self, schema: Schema) -> Result<Bytes, RequestError> {
        let topic = self.topic.clone();
        let ask = |request_id| CommandGetOrCreateSchema { request_id, topic, schema, producer_name: self.name.clone() };
        match self.connection.request(ask).await? {
            Command::GetOrCreateSchemaResponse(answer) if answer.error_code.is_some() => {
                Err(RequestError::Refused { code: answer.error_code(), message: answer.error_message().to_owned() })
            }
            Command::GetOrCreateSchemaResponse(answer) => Ok(answer.schema_version.unwrap_or_default()),
            _ => Err(self.connection.unexpected()),
        }
    }
}

impl Drop for RawProducer {
    fn drop(&mut self) {
        self.connection.remove_producer(self.id);
        self.connection.send(CommandCloseProducer { producer_id: self.id, ..Default::default() });
    }
}
