//! Transactional acknowledgements. A message that a transaction has acknowledged is not delivered while the transaction
//! is open. A commit acknowledges it for good, and an abort redelivers it.

#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerId};
use broker::api::SubscriptionType::{Exclusive, Failover, KeyShared, Shared};
use broker::api::{
    AckedEntry, Acks, Broker, ConsumerHandle, EntryPart, Outcome, Outgoing, Position, SeekTo, SubscriptionType,
    TopicsMode, TransactionalAck, TxnId,
};
use broker::{BrokerConfig, BrokerErrorKind, TransactionsConfig};
use managed_ledger::ManagedLedger;
use metadata::{Expected, MetadataStore};

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, eventually, send, text, topic};

fn config() -> BrokerConfig {
    BrokerConfig {
        shards: Some(1),
        transactions: Some(TransactionsConfig { max_active: None }),
        connection_liveness_check_timeout: Duration::ZERO,
        active_consumer_failover_delay: Duration::ZERO,
        ..BrokerConfig::default()
    }
}

/// A subscription `s` whose consumer has received `a`, `b` and `c`.
struct Fixture {
    env: TestEnv,
    broker: Broker,
    sub_type: SubscriptionType,
    client: Client,
    consumer: Option<ConsumerHandle>,
    positions: Vec<Position>,
}

impl Fixture {
    async fn new(sub_type: SubscriptionType) -> Fixture {
        let env = TestEnv::new();
        let broker = env.start_with(config()).await;
        let client = Client::new(&broker);
        let mut fixture = Fixture { env, broker, sub_type, client, consumer: None, positions: Vec::new() };
        // This subscription keeps the topic from being trimmed.
        fixture.client.subscribe(TOPIC, "other", Exclusive).await.unwrap();
        fixture.positions = fixture.send("a b c").await;
        fixture.play("join =abc").await;
        fixture
    }

    async fn send(&self, payloads: &str) -> Vec<Position> {
        let mut writer = Client::new(&self.broker);
        let producer = writer.produce_to(TOPIC).await.unwrap();
        send(&mut writer, &producer, payloads).await
    }

    /// Runs a script of these steps:
    ///
    /// - `1a`: transaction 1 acknowledges `a`. `1<b`: it acknowledges everything up to `b`. A trailing `!` expects a
    ///   conflict.
    /// - `+1`, `-1`: transaction 1 is committed or aborted.
    /// - `=ab`: these messages arrive. With a trailing `.`, a message `.` is published first, to show that nothing else
    ///   arrives.
    async fn play(&mut self, script: &str) {
        for step in script.split_whitespace() {
            match step.split_at(1) {
                _ if step == "join" => self.join().await,
                _ if step == "unload" => self.broker.unload_topic(&topic(TOPIC)).await.unwrap(),
                _ if step.starts_with("rewind") => {
                    let to = SeekTo::Position { position: Position::EARLIEST, ack_set: None };
                    let refusal = self.consumer.as_ref().unwrap().seek(to).await.err().map(|error| error.kind);
                    assert_eq!(refusal, step.ends_with('!').then_some(BrokerErrorKind::ConsumerBusy), "{script}");
                }
                ("+", id) => self.end(id.parse().unwrap(), Outcome::Committed).await.unwrap(),
                ("-", id) => self.end(id.parse().unwrap(), Outcome::Aborted).await.unwrap(),
                ("=", expected) => {
                    if expected.ends_with('.') {
                        self.send(".").await;
                    }
                    let mut seen = String::new();
                    while seen.len() < expected.len() {
                        if let Outgoing::Message(message) = self.client.next().await {
                            seen += &text(&message);
                        }
                    }
                    assert_eq!(seen, expected, "{:?}: {script}", self.sub_type);
                }
                (id, what) => {
                    let expected = what.ends_with('!').then_some(BrokerErrorKind::TransactionConflict);
                    assert_eq!(self.ack(id.parse().unwrap(), what).await, expected, "{step} of {script}");
                }
            }
        }
    }

    async fn join(&mut self) {
        self.consumer = None;
        self.client = Client::new(&self.broker);
        self.consumer.insert(self.client.subscribe(TOPIC, "s", self.sub_type).await.unwrap()).flow(100);
    }

    async fn ack(&mut self, sequence: u64, what: &str) -> Option<BrokerErrorKind> {
        let mut named =
            what.bytes().filter(u8::is_ascii_lowercase).map(|letter| self.positions[usize::from(letter - b'a')]);
        let acks = match what.starts_with('<') {
            true => Acks::Cumulative(entry(named.next().unwrap()), EntryPart::Whole),
            false => Acks::Individual(named.map(|position| (entry(position), EntryPart::Whole)).collect()),
        };
        acknowledge(&mut self.client, self.consumer.as_ref().unwrap(), sequence, acks).await
    }

    async fn end(&self, sequence: u64, outcome: Outcome) -> Result<(), BrokerErrorKind> {
        let ended = self
            .broker
            .transactions()
            .end_transaction_on_subscription(&topic(TOPIC), "s", TxnId::new(0, sequence), outcome, None)
            .await;
        ended.map_err(|error| error.kind)
    }

    async fn log(&self) -> Option<managed_ledger::StoredManagedLedger> {
        let name = format!("{}-s__transaction_pending_ack", topic(TOPIC).managed_ledger_name());
        ManagedLedger::stored(&self.env.store, &name).await.unwrap()
    }
}

fn entry(position: Position) -> AckedEntry {
    AckedEntry::new(position.ledger.0, position.entry.0)
}

async fn acknowledge(
    client: &mut Client,
    consumer: &ConsumerHandle,
    sequence: u64,
    acks: Acks,
) -> Option<BrokerErrorKind> {
    consumer.ack_in_transaction(TransactionalAck { id: TxnId::new(0, sequence), acks }, Some(1));
    match client.next().await {
        Outgoing::AckResponse { error, .. } => error.map(|(kind, _)| kind),
        other => panic!("expected an answer to an acknowledgement, got {other:?}"),
    }
}

async fn check(types: &[SubscriptionType], script: &str) {
    for sub_type in types {
        let mut fixture = Fixture::new(*sub_type).await;
        fixture.play(script).await;
        fixture.broker.shutdown().await;
    }
}

#[tokio::test]
async fn individual_acknowledgements() {
    for script in [
        "1ac +1 +1 join =b.",
        "1b -1 -1 =b.",
        "1a 2b join =c -2 +1 =b.",
        "1a 2b unload join =c 3a! -2 +1 =b.",
        "1a 2b unload +1 -2 unload join =bc.",
        "1a 1a! 2ba! 2b +1 2a!",
        "1a -1 =a 2a unload +2 join =bc.",
        // The acknowledgement arrives after the transaction has timed out.
        "-1 1a! join =abc.",
        // The open transaction retains the start of the log, and the commit is not applied again.
        "1a 2b +2 rewind unload join =bc.",
    ] {
        check(&[Exclusive, Failover, Shared, KeyShared], script).await;
    }
}

#[tokio::test]
async fn cumulative_acknowledgements() {
    for script in [
        "1<a 1<b +1 join =c.",
        "1<b 1<a! 2<c! 2a! 2c",
        "1a 2<b! 1<b +1 2<b! join =c.",
        // A consumer that joins in the meantime waits for the transaction to end.
        "1<b join +1 =c.",
        "1<b unload join -1 =abc.",
        "1<b rewind! +1 rewind join =abc.",
        // The seek is refused whether or not the log has been read by then.
        "1<b unload join rewind!",
        "1<a 1c unload +1 join =b.",
    ] {
        check(&[Exclusive, Failover], script).await;
    }
    let mut fixture = Fixture::new(Shared).await;
    assert_eq!(fixture.ack(1, "<b").await, Some(BrokerErrorKind::NotAllowed));
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn pending_acks_do_not_count_as_unacknowledged() {
    let mut fixture = Fixture::new(Shared).await;
    for (script, unacked) in [("1a 2b", 1), ("+1", 1), ("-2 =b", 2)] {
        fixture.play(script).await;
        let stats = fixture.broker.topic_stats(&topic(TOPIC)).await.unwrap();
        assert_eq!(stats.subscriptions["s"].unacked_messages, unacked, "{script}");
    }
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn a_subscription_holds_no_more_than_fits() {
    let mut fixture = Fixture::new(Shared).await;
    fixture.play("1a").await;
    // This many acknowledgements fit only if the one already pending is gone.
    let many = Acks::Individual(vec![(entry(fixture.positions[1]), EntryPart::Whole); 1 << 19]);
    for expected in [BrokerErrorKind::TooManyRequests, BrokerErrorKind::TransactionConflict] {
        let refusal = acknowledge(&mut fixture.client, fixture.consumer.as_ref().unwrap(), 2, many.clone()).await;
        assert_eq!(refusal, Some(expected));
        fixture.play("+1").await;
    }
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn records_are_released_with_their_transactions_but_the_last_only_when_all_have_ended() {
    let mut fixture = Fixture::new(Shared).await;
    for (script, needed) in [("1a 2b +2", 2), ("3c -3", 2), ("unload +2", 2), ("+1", 0)] {
        fixture.play(script).await;
        let log = fixture
            .broker
            .transactions()
            .pending_ack_log_stats(&topic(TOPIC), "s")
            .await
            .unwrap()
            .managed_ledger_internal_stats;
        let cursor = &log.cursors["__pending_ack_state"];
        assert_eq!(cursor.number_of_entries_since_first_not_acked_message, needed, "{script}");
    }
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn messages_of_a_transaction_forgotten_by_its_coordinator_are_redelivered() {
    let mut fixture = Fixture::new(Shared).await;
    fixture.play("1a").await;
    let (name, id) = (topic(TOPIC), TxnId::new(0, 5));
    fixture
        .broker
        .transactions()
        .end_transaction_on_subscription(&name, "s", id, Outcome::Committed, Some(5))
        .await
        .unwrap();
    fixture.play("=a 4a!").await;
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn a_commit_that_cannot_be_written_can_be_retried() {
    let mut fixture = Fixture::new(Shared).await;
    fixture.play("1a").await;
    fixture.env.bookie.fail_next_adds(usize::MAX);
    assert_eq!(fixture.end(1, Outcome::Committed).await, Err(BrokerErrorKind::Persistence));
    fixture.env.bookie.heal();
    eventually("the commit", async || fixture.end(1, Outcome::Committed).await.ok()).await;
    fixture.play("unload join =bc").await;
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn a_lost_record_stops_its_subscription_unless_losses_are_skipped() {
    let mut fixture = Fixture::new(Shared).await;
    fixture.play("1a 1b unload").await;
    let ledger = LedgerId(fixture.log().await.unwrap().info.ledger_info[0].ledger_id);
    fixture.env.bookie.corrupt(ledger, EntryId(0));
    fixture.join().await;
    assert_eq!(fixture.end(1, Outcome::Committed).await, Err(BrokerErrorKind::Persistence));
    assert_eq!(fixture.ack(2, "a").await, Some(BrokerErrorKind::Persistence), "and no message comes before");
    assert_eq!(fixture.broker.transactions().pending_ack_stats(&topic(TOPIC), "s").await.unwrap().state, "Error");
    fixture.broker.shutdown().await;

    fixture.env.ledger_config.skips_lost_entries = true;
    fixture.broker = fixture.env.start_with(config()).await;
    fixture.play("+1 join =ac.").await;
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn the_log_is_not_a_topic_and_is_deleted_with_its_subscription() {
    let mut fixture = Fixture::new(Shared).await;
    assert!(fixture.log().await.is_none());
    fixture.play("1a").await;
    let properties = fixture.log().await.unwrap().info.properties;
    assert!(properties.iter().any(|one| (&*one.key, &*one.value) == ("hulse.topic", TOPIC)), "{properties:?}");
    let listed = fixture.broker.topics(&topic(TOPIC).namespace(), TopicsMode::All, true).await.unwrap();
    assert!(!listed.iter().any(|name| name.contains("pending_ack")), "{listed:?}");
    for log in [&*format!("{TOPIC}-s__transaction_pending_ack"), "persistent://pulsar/system/__transaction_log_0"] {
        assert_eq!(fixture.client.produce_to(log).await.err().unwrap().kind, BrokerErrorKind::NotAllowed);
    }

    fixture.consumer.as_ref().unwrap().unsubscribe(false).await.unwrap();
    assert!(fixture.log().await.is_none());
    fixture.play("+1 join =abc 2a").await;
    fixture.broker.delete_topic(&fixture.broker.find().topic(&topic(TOPIC)).await.unwrap(), true).await.unwrap();
    assert!(fixture.log().await.is_none());
    fixture.play("+2").await;
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn two_subscriptions_never_share_a_log() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    for (name, subscription, expected) in [("x", "y-z", None), ("x-y", "z", Some(BrokerErrorKind::NotAllowed))] {
        let mut client = Client::new(&broker);
        let consumer = client.subscribe(name, subscription, Shared).await.unwrap();
        let producer = client.produce_to(name).await.unwrap();
        let acks = Acks::Individual(vec![(entry(send(&mut client, &producer, "a").await[0]), EntryPart::Whole)]);
        assert_eq!(acknowledge(&mut client, &consumer, 1, acks).await, expected);
    }
    broker.delete_topic(&broker.find().topic(&topic("x-y")).await.unwrap(), true).await.unwrap();
    broker.unload_topic(&topic("x")).await.unwrap();
    broker.transactions().pending_ack_log_stats(&topic("x"), "y-z").await.expect("it has not gone with the other");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_stale_owner_confirms_nothing_in_a_log_that_the_next_owner_does_not_know() {
    let mut fixture = Fixture::new(Exclusive).await;
    // A next owner begins by writing the topic's node.
    let path = format!("/managed-ledgers/{}", topic(TOPIC).managed_ledger_name());
    let node = fixture.env.store.get(&path).await.unwrap().unwrap();
    fixture.env.store.put(&path, node.value, Expected::Any).await.unwrap();

    let acks = Acks::Individual(vec![(entry(fixture.positions[0]), EntryPart::Whole)]);
    let ack = TransactionalAck { id: TxnId::new(0, 1), acks };
    fixture.consumer.as_ref().unwrap().ack_in_transaction(ack, Some(1));
    loop {
        if let Outgoing::AckResponse { error, .. } = fixture.client.next().await {
            assert_eq!(error.map(|(kind, _)| kind), Some(BrokerErrorKind::ServiceNotReady));
            break;
        }
    }
    fixture.broker.shutdown().await;
}
