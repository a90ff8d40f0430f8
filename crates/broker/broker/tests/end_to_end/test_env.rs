//! The test environment: a broker with in-memory storage, and a client that calls its API.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{BookieId, DigestType};
use broker::api::{
    AccessMode, Ack, AckId, AckIds, AckRequest, Broker, ConsumerHandle, InitialPosition, NewConsumer, NewProducer,
    Outbox, Outgoing, OutgoingMessage, Peer, Position, ProducerHandle, Publish, SubscriptionType, TopicName,
};
use broker::{BrokerConfig, BrokerError};
use ledger::{Ledgers, LedgersConfig};
use managed_ledger::{CacheBudget, Context, ManagedLedgerConfig};
use memory_bookie::MemoryBookie;
use metadata::{MemoryStore, MetadataStore};
use parking_lot::Mutex;
use pulsar_proto::TxnId;
use pulsar_proto::entry_metadata::EntryPrefix;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use rand::SeedableRng;
use rand::rngs::StdRng;

/// The storage that outlives a broker: the metadata store and a bookie.
pub(crate) struct TestEnv {
    pub(crate) store: MemoryStore,
    pub(crate) bookie: Arc<MemoryBookie>,
    pub(crate) ledger_config: ManagedLedgerConfig,
    /// The metadata session of the broker that was started last.
    session: Mutex<Option<Arc<MemoryStore>>>,
}

impl TestEnv {
    pub(crate) fn new() -> Self {
        Self {
            store: MemoryStore::new(),
            bookie: Arc::default(),
            ledger_config: ManagedLedgerConfig::default(),
            session: Mutex::default(),
        }
    }

    /// Returns an environment whose brokers add no timestamp and no index to an entry, like Pulsar by default. A test can
    /// then date its entries with [`stored_at`].
    pub(crate) fn without_timestamps() -> Self {
        let mut env = Self::new();
        env.ledger_config.adds_entry_metadata = false;
        env
    }

    pub(crate) fn lose_session(&self) {
        self.session.lock().as_ref().unwrap().lose_session();
    }

    pub(crate) fn regain_session(&self) {
        self.session.lock().as_ref().unwrap().regain_session();
    }

    pub(crate) async fn start(&self) -> Broker {
        self.start_with(BrokerConfig {
            shards: Some(2),
            ack_at_batch_index_level: true,
            // A connection without a socket never answers a liveness check.
            connection_liveness_check_timeout: Duration::ZERO,
            ..BrokerConfig::default()
        })
        .await
    }

    pub(crate) async fn start_with(&self, config: BrokerConfig) -> Broker {
        let metadata = Arc::new(self.store.connect());
        *self.session.lock() = Some(metadata.clone());
        self.start_with_store(config, metadata).await
    }

    pub(crate) async fn start_with_store(&self, config: BrokerConfig, metadata: Arc<dyn MetadataStore>) -> Broker {
        let bookies: Vec<(BookieId, Arc<dyn ledger::BookieAccess>)> = vec![("b:1".into(), self.bookie.clone())];
        let ledgers = Ledgers::new(metadata.clone(), bookies, LedgersConfig::default(), StdRng::seed_from_u64(1));
        ledger::initialize(&*metadata, "instance").await.unwrap();
        let storage = Context {
            metadata,
            ledgers: Arc::new(ledgers),
            digest: DigestType::Crc32c,
            config: Arc::new(self.ledger_config.clone()),
            cache: Arc::new(CacheBudget::new(16 << 20)),
            tiered: None,
        };
        Broker::start(config, storage).await.unwrap()
    }
}

pub(crate) fn topic(name: &str) -> TopicName {
    TopicName::parse(name).unwrap()
}

/// A client connection without a socket.
pub(crate) struct Client {
    pub(crate) broker: Broker,
    pub(crate) outbox: Arc<Outbox>,
    taken: Vec<Outgoing>,
    next_id: u64,
}

impl Client {
    pub(crate) fn new(broker: &Broker) -> Self {
        Self { broker: broker.clone(), outbox: broker.new_outbox(), taken: Vec::new(), next_id: 0 }
    }

    pub(crate) async fn produce_to(&mut self, name: &str) -> Result<ProducerHandle, BrokerError> {
        Ok(self.produce_as(name, None).await?.0)
    }

    pub(crate) async fn produce_as(
        &mut self,
        name: &str,
        producer: Option<&str>,
    ) -> Result<(ProducerHandle, String), BrokerError> {
        let request = self.producer(name, producer);
        let (handle, created) = self.broker.internal_session().create_producer(request).await?;
        Ok((handle, created.name))
    }

    pub(crate) fn producer(&mut self, name: &str, producer: Option<&str>) -> NewProducer {
        self.next_id += 1;
        NewProducer {
            topic: topic(name),
            producer_id: self.next_id,
            name: producer.map(str::to_owned),
            epoch: 0,
            user_provided_name: true,
            access_mode: AccessMode::Shared,
            topic_epoch: None,
            encrypted: false,
            metadata: Default::default(),
            options: Default::default(),
            schema: None,
            initial_subscription: None,
            supports_partial_producer: true,
            queued: None,
            peer: Peer::default(),
            outbox: self.outbox.clone(),
        }
    }

    pub(crate) async fn subscribe(
        &mut self,
        name: &str,
        subscription: &str,
        sub_type: SubscriptionType,
    ) -> Result<ConsumerHandle, BrokerError> {
        let request = self.consumer(name, subscription, sub_type);
        self.broker.internal_session().subscribe(request).await
    }

    pub(crate) fn consumer(&mut self, name: &str, subscription: &str, sub_type: SubscriptionType) -> NewConsumer {
        self.next_id += 1;
        NewConsumer {
            topic: topic(name),
            subscription: subscription.to_owned(),
            sub_type,
            consumer_id: self.next_id,
            name: format!("consumer-{}", self.next_id),
            priority_level: 0,
            durable: true,
            start_at: None,
            initial_position: InitialPosition::Earliest,
            start_rollback: None,
            read_compacted: false,
            force_topic_creation: true,
            consumer_epoch: None,
            key_shared: Default::default(),
            metadata: Default::default(),
            options: Default::default(),
            schema: None,
            takes_any_schema: false,
            replicated: false,
            subscription_properties: Default::default(),
            peer: Peer::default(),
            outbox: self.outbox.clone(),
        }
    }

    /// Returns the next item that the broker sends, within a deadline.
    pub(crate) async fn next(&mut self) -> Outgoing {
        self.next_but(|_| false).await
    }

    /// Returns the next item for which `may_be_between` is false. The skipped items stay queued.
    async fn next_but(&mut self, may_be_between: impl Fn(&Outgoing) -> bool) -> Outgoing {
        let deadline = Duration::from_secs(10);
        let mut looked_at = 0;
        loop {
            if let Some(at) = self.taken[looked_at..].iter().position(|item| !may_be_between(item)) {
                let item = self.taken.remove(looked_at + at);
                self.outbox.written(item.weight());
                return item;
            }
            looked_at = self.taken.len();
            let mut more = Vec::new();
            self.outbox.take(&mut more);
            if more.is_empty() {
                tokio::time::timeout(deadline, self.outbox.ready()).await.expect("the broker has something to send");
            }
            self.taken.extend(more);
        }
    }

    /// Returns the next receipt, skipping messages of earlier sends.
    pub(crate) async fn receipt(&mut self) -> (u64, Position) {
        match self.next_but(|item| matches!(item, Outgoing::Message(_))).await {
            Outgoing::Receipt { sequence_id, position, .. } => (sequence_id, position),
            other => panic!("expected a receipt, got {other:?}"),
        }
    }

    /// Returns the next message, skipping receipts of later sends.
    pub(crate) async fn message(&mut self) -> OutgoingMessage {
        match self.next_but(|item| matches!(item, Outgoing::Receipt { .. })).await {
            Outgoing::Message(message) => message,
            other => panic!("expected a message, got {other:?}"),
        }
    }

    /// Returns the next `count` messages, as `payload` or `payload+redeliveries`.
    pub(crate) async fn messages(&mut self, count: usize) -> String {
        let mut seen = Vec::new();
        for _ in 0..count {
            let message = self.message().await;
            let text = text(&message);
            seen.push(match message.redeliveries.to_wire() {
                0 => text,
                count => format!("{text}+{count}"),
            });
        }
        seen.join(" ")
    }

    pub(crate) async fn ack_response(&mut self) -> u64 {
        match self.next().await {
            Outgoing::AckResponse { request_id, error: None, .. } => request_id,
            other => panic!("expected an answer to an acknowledgement, got {other:?}"),
        }
    }
}

pub(crate) fn text(message: &OutgoingMessage) -> String {
    let block = PayloadBlock::parse(message.entry.clone()).unwrap();
    block.verify().expect("the client's checksum arrives as it was sent");
    String::from_utf8(block.payload().unwrap().to_vec()).unwrap()
}

pub(crate) fn publish(sequence_id: u64, payload: &[u8], batch: Option<u32>) -> Publish {
    publish_at(1, sequence_id, payload, batch)
}

pub(crate) fn publish_at(publish_time: u64, sequence_id: u64, payload: &[u8], batch: Option<u32>) -> Publish {
    let metadata = MessageMetadata {
        producer_name: "p".to_owned(),
        sequence_id,
        publish_time,
        num_messages_in_batch: batch.map(|count| count as i32),
        ..MessageMetadata::default()
    };
    publish_with(metadata, payload)
}

/// Makes a publish look as if a broker had stored it at that time. It needs [`TestEnv::without_timestamps`].
pub(crate) fn stored_at(time_ms: u64, publish: Publish) -> Publish {
    let payload = [EntryPrefix::new(time_ms, publish.sequence_id).as_bytes(), &publish.payload].concat();
    Publish { payload_crc: crc32c::crc32c(&payload), payload: payload.into(), ..publish }
}

pub(crate) fn publish_with(metadata: MessageMetadata, payload: &[u8]) -> Publish {
    let (sequence_id, batch) = (metadata.sequence_id, metadata.num_messages_in_batch);
    let payload = PayloadBlock::build(&metadata, payload).into_bytes();
    Publish {
        sequence_id,
        highest_sequence_id: None,
        messages: batch.map_or(1, |count| count as u32),
        payload_crc: crc32c::crc32c(&payload),
        payload,
        is_chunk: false,
        sequencing: Default::default(),
        times: None,
        deliver_at_ms: 0,
        transaction: metadata
            .txnid_most_bits
            .zip(metadata.txnid_least_bits)
            .map(|(most, least)| TxnId::new(most, least)),
    }
}

/// Sends these payloads and awaits their receipts.
pub(crate) async fn send(client: &mut Client, producer: &ProducerHandle, payloads: &str) -> Vec<Position> {
    let payloads: Vec<&str> = payloads.split_whitespace().collect();
    for (sequence_id, payload) in payloads.iter().enumerate() {
        producer.send(publish(sequence_id as u64, payload.as_bytes(), None));
    }
    let mut positions = Vec::new();
    for sequence_id in 0..payloads.len() {
        let (answered, position) = client.receipt().await;
        assert_eq!(answered, sequence_id as u64, "receipts come in the order of the sends");
        positions.push(position);
    }
    positions
}

pub(crate) fn ack(position: Position, ack_set: Option<&[i64]>, request_id: Option<u64>) -> AckRequest {
    let id = AckId { position, ack_set: ack_set.map(Box::from) };
    AckRequest { ack: Ack::Individual(AckIds::One(id)), request_id }
}

pub(crate) async fn eventually<T>(what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let reached = async {
        loop {
            match check().await {
                Some(found) => break found,
                None => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(20), reached).await.unwrap_or_else(|_| panic!("never: {what}"))
}
