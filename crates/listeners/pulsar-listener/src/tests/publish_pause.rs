//! Publish rate limits: only the producers that exceed a limit are throttled.

use std::time::Duration;

use broker::BrokerConfig;
use broker::api::{NamespaceName, TopicName};
use futures_util::FutureExt as _;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::{Command, proto};
use serde_json::json;

use super::super::PulsarListenerConfig;
use super::client::{Client, block, send};
use super::fixture::{Fixture, until, with_fixture};

const SLOW: &str = "persistent://public/slow/t";

impl Fixture {
    /// Sets the publish rate limit of each topic in `public/slow`, in messages per second. -1 means no limit.
    async fn limit(&self, messages: i64) {
        let namespace = NamespaceName::parse("public/slow").unwrap();
        if self.broker.namespace(&namespace).await.unwrap().is_none() {
            self.broker.create_namespace(&namespace, None).await.unwrap();
        }
        let rate = json!({ "standalone": { "publishThrottlingRateInMsg": messages } });
        let change = |policies: &mut broker::api::Policies| {
            policies.rest.insert("publishMaxMessageRate".to_owned(), rate.clone());
            Ok::<(), broker::BrokerError>(())
        };
        self.broker.update_namespace(&namespace, change).await.unwrap();
        until("the limit is in force", async || {
            let policies = self.broker.effective_policies(&TopicName::parse(SLOW).unwrap()).await.unwrap();
            policies.publish_rate.is_some() == (messages > 0)
        })
        .await;
    }

    /// Returns a client whose producer 1 has sent so much that it is throttled for 15 minutes.
    async fn throttled_client(&self, topic: &str) -> Client {
        self.limit(1).await;
        let mut client = Client::handshake(self.address).await;
        client.open_producer(1, topic).await;
        let batch = proto::CommandSend { num_messages: Some(900), ..send(1, 0) };
        client.send_with_payload(batch, block(b"many").bytes()).await;
        assert_eq!(client.receipts(1).await, [(1, 0)]);
        client
    }
}

impl Client {
    async fn receipts(&mut self, count: usize) -> Vec<(u64, u64)> {
        let mut receipts = Vec::new();
        for _ in 0..count {
            match self.next_command().await {
                Command::SendReceipt(receipt) => receipts.push((receipt.producer_id, receipt.sequence_id)),
                other => panic!("expected a receipt, got {other:?}"),
            }
        }
        receipts
    }
}

fn in_order(from: u64, to: u64) -> Vec<(u64, u64)> {
    (from..to).map(|sequence_id| (1, sequence_id)).collect()
}

#[test]
fn other_producers_continue_and_a_raised_limit_applies_immediately() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = fixture.throttled_client(SLOW).await;
        client.open_producer(2, "t").await;
        for sequence_id in 1..20 {
            client.publish(1, sequence_id, b"late").await;
        }
        client.publish(2, 0, b"soon").await;
        assert_eq!(client.receipts(1).await, [(2, 0)]);
        client.assert_alive().await;
        client.assert_silent(Duration::from_millis(50)).await;
        assert_eq!((fixture.entries(SLOW).await, fixture.stats(SLOW).await.publish_rate_limited_times), (1, 1));

        fixture.limit(1_000_000).await;
        assert_eq!(client.receipts(19).await, in_order(1, 20));
        until("all memory is free", async || fixture.network.used_bytes() == 0).await;
    });
}

#[test]
fn throttled_publishes_take_bounded_memory_and_the_rest_stay_in_the_socket() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        for (count, size) in [(1500, 10), (40, 20_000), (4, 1_000_000)] {
            let mut client = fixture.throttled_client(&format!("{SLOW}-{size}")).await;
            for sequence_id in 1..count {
                client.publish(1, sequence_id, &vec![7; size]).await;
            }
            client.send_command(Command::Ping(proto::CommandPing {})).await;
            until("the connection is paused", async || fixture.listener.stats().paused == 1).await;
            assert!(fixture.network.used_bytes() < 1 << 20, "{size} bytes");
            fixture.limit(-1).await;
            // The PONG may arrive anywhere among the receipts, which come from a shard.
            let (mut receipts, mut pongs) = (Vec::new(), 0);
            for _ in 0..count {
                match client.next_command().await {
                    Command::SendReceipt(receipt) => receipts.push((receipt.producer_id, receipt.sequence_id)),
                    Command::Pong(_) => pongs += 1,
                    other => panic!("expected a receipt, got {other:?}"),
                }
            }
            assert_eq!((receipts, pongs), (in_order(1, count), 1));
        }
    });
}

#[test]
fn held_publishes_are_stored_when_the_client_closes() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = fixture.throttled_client(SLOW).await;
        client.publish(1, 1, b"a").await;
        client.publish(1, 2, b"b").await;
        client.send_command(proto::CommandCloseProducer { producer_id: 1, request_id: 9, ..Default::default() }).await;
        assert_eq!(client.receipts(2).await, in_order(1, 3));
        assert_eq!(client.next_type().await, Some(Type::Success));

        // A new producer of the first topic would wait for its debt.
        let other = "persistent://public/slow/other";
        let mut client = fixture.throttled_client(other).await;
        client.publish(1, 1, b"c").await;
        client.assert_alive().await;
        client.finish().await;
        until("it is stored", async || fixture.entries(other).await == 2).await;
        assert_eq!(fixture.entries(SLOW).await, 3);
        until("all memory is free", async || fixture.network.used_bytes() == 0).await;
    });
}

#[test]
fn a_reconnecting_producer_finds_its_name_free() {
    let liveness = Duration::from_secs(2);
    let config = BrokerConfig { connection_liveness_check_timeout: liveness, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut client = fixture.throttled_client(SLOW).await;
        for sequence_id in 1..1500 {
            client.publish(1, sequence_id, b"x").await;
        }
        until("the connection is paused", async || fixture.listener.stats().paused == 1).await;
        let name = fixture.stats(SLOW).await.publishers[0].producer_name.clone();
        let named = |request_id| proto::CommandProducer {
            topic: SLOW.into(),
            producer_id: 1,
            request_id,
            producer_name: Some(name.clone()),
            ..Default::default()
        };
        let mut again = Client::handshake(fixture.address).await;
        again.send_command(named(1)).await;
        assert_eq!(again.next_type().await, Some(Type::Error), "the first connection is still open");
        drop(client);
        again.send_command(named(2)).await;
        assert_eq!(again.next_type().await, Some(Type::ProducerSuccess));
        // The held publishes were not stored. The client resends those without a receipt.
        assert_eq!(fixture.entries(SLOW).await, 1);
    });
}

#[test]
fn a_topic_that_closes_leaves_nothing_behind() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = fixture.throttled_client(SLOW).await;
        client.publish(1, 1, b"a").await;
        client.assert_alive().await;
        assert!(fixture.network.used_bytes() > 0);
        fixture.unload(SLOW).await;
        assert_eq!(client.next_type().await, Some(Type::CloseProducer));
        until("all memory is free", async || fixture.network.used_bytes() == 0).await;
        // The client sends it again.
        fixture.limit(-1).await;
        client.open_producer(1, SLOW).await;
        client.publish(1, 1, b"a").await;
        assert_eq!(client.receipts(1).await, [(1, 1)]);
        assert_eq!(fixture.entries(SLOW).await, 1);
    });
}

#[test]
fn held_publishes_give_way_to_a_smaller_tenant_after_the_receipts_and_the_debt_stays() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        fixture.limit(1).await;
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, SLOW).await;
        client.publish(1, 0, b"first").await;
        assert_eq!(client.receipts(1).await, [(1, 0)]);
        fixture.bookie.hold_adds();
        let batch = proto::CommandSend { num_messages: Some(900), ..send(1, 1) };
        client.send_with_payload(batch, block(b"many").bytes()).await;
        client.publish(1, 901, &[7; 10_000]).await;
        until("one is stored and one is held", async || {
            fixture.bookie.held_adds() == 1 && fixture.network.used_bytes() > 10_000
        })
        .await;

        let buffer = fixture.network.publish_buffer();
        let (half, mut all) =
            (buffer.share("large").force(buffer.limit() / 2), buffer.acquire("small", buffer.limit()));
        assert!((&mut all).now_or_never().is_none());
        until("the held one is dropped", async || buffer.share("public").held() < 10_000).await;
        drop((all, half));
        client.publish(1, 902, b"on its way").await;
        client.assert_silent(Duration::from_millis(50)).await;
        fixture.bookie.resume_adds();
        assert_eq!(client.receipts(1).await, [(1, 1)]);
        assert_eq!(client.next_type().await, Some(Type::CloseProducer));

        client.open_producer(1, SLOW).await;
        client.publish(1, 901, b"again").await;
        client.assert_silent(Duration::from_millis(50)).await;
        assert_eq!(fixture.entries(SLOW).await, 2);
        fixture.limit(-1).await;
        assert_eq!(client.receipts(1).await, [(1, 901)]);
        until("all memory is free", async || fixture.network.used_bytes() == 0).await;
    });
}

#[test]
fn throttling_does_not_drop_non_persistent_messages() {
    let config = BrokerConfig { max_non_persistent_pending_per_connection: 5, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let topic = "non-persistent://public/slow/t";
        let mut client = fixture.throttled_client(topic).await;
        for sequence_id in 1..50 {
            client.publish(1, sequence_id, b"x").await;
        }
        client.assert_alive().await;
        fixture.limit(-1).await;
        assert_eq!(client.receipts(49).await, in_order(1, 50));
        assert_eq!(fixture.stats(topic).await.msg_in_counter, 949);
    });
}
