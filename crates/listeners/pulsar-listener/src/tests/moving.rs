//! Topics that are unloaded, and connections that move to the thread of their topics.

use std::collections::BTreeSet;
use std::time::Duration;

use broker::BrokerConfig;
use bytes::BytesMut;
use pulsar_proto::frame::encode_command;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::{CommandConnect, CommandPing, ServerError};
use pulsar_proto::{Command, NamespaceName, TopicName};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::super::PulsarListenerConfig;
use super::client::{Client, DEADLINE, connect_command, flow, producer, subscribe};
use super::fixture::with_fixture;

#[test]
fn a_producer_is_redirected_to_the_new_owner_once_the_topic_is_served_again() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        for round in 0..10 {
            let mut client = Client::handshake(fixture.address).await;
            client.open_producer(1, "t").await;
            let began = Instant::now();
            let unloading = async {
                match round % 2 {
                    0 => fixture.unload("t").await,
                    _ => fixture
                        .broker
                        .bundle_moves()
                        .unload_namespace(&NamespaceName::parse("public/default").unwrap())
                        .await
                        .unwrap(),
                }
            };
            let returning = async {
                let Command::CloseProducer(close) = client.next_command().await else { panic!("not closed") };
                match close.assigned_broker_service_url {
                    Some(owner) => assert_eq!(owner, fixture.broker.config().service_url),
                    None => {
                        return assert!(
                            began.elapsed() >= Duration::from_secs(1),
                            "only a slow move may omit the new owner"
                        );
                    }
                }
                client.open_producer(1, "t").await;
                client.publish(1, round, b"x").await;
                assert_eq!(client.next_type().await, Some(Type::SendReceipt));
            };
            tokio::join!(unloading, returning);
        }
    });
}

#[test]
fn non_persistent_producers_are_not_redirected_to_the_new_owner() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let (mut client, topic) = (Client::handshake(fixture.address).await, "non-persistent://public/default/t");
        client.open_producer(1, topic).await;
        fixture.unload(topic).await;
        let Command::CloseProducer(close) = client.next_command().await else { panic!("not closed") };
        assert_eq!(close.assigned_broker_service_url, None);
    });
}

#[test]
fn a_producer_or_consumer_that_is_closed_before_its_client_knows_it_is_refused() {
    // Tokio lets a task take 128 results before it must yield, so the topic closes while most requests are unanswered.
    const PAIRS: u64 = 300;
    // The test client makes the id of a request by adding these to the id of the producer or consumer.
    const OF_PRODUCER: u64 = 100;
    const OF_CONSUMER: u64 = 200;
    let config = BrokerConfig { shards: Some(1), ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut first = Client::handshake(fixture.address).await;
        first.open_consumer(1, "t").await;
        let mut client = Client::handshake(fixture.address).await;
        let (blocked, is_blocked) = oneshot::channel();
        let (resume, is_resumed) = std::sync::mpsc::channel();
        let broker = fixture.broker.clone();
        fixture.broker.spawn_on(0, ::runtime::TaskKind::Job("test"), move || async move {
            blocked.send(()).unwrap();
            is_resumed.recv_timeout(DEADLINE).unwrap();
            let topic = TopicName::parse("t").unwrap();
            let attached = async { while broker.topic_stats(&topic).await.unwrap().publishers.is_empty() {} };
            timeout(DEADLINE, attached).await.unwrap();
            broker.unload_topic(&topic).await.unwrap();
        });
        is_blocked.await.unwrap();
        let mut requests = BytesMut::new();
        for id in 0..PAIRS {
            encode_command(producer(id, "t"), &mut requests);
            encode_command(subscribe(PAIRS + id, "t"), &mut requests);
        }
        client.write(&requests).await;
        resume.send(()).unwrap();

        let mut open = BTreeSet::new();
        let mut closed = 0;
        let mut refused = 0;
        while closed + refused < 2 * PAIRS {
            let request_id = match client.next_command().await {
                Command::ProducerSuccess(success) if open.insert(success.request_id) => continue,
                Command::Success(success) if open.insert(success.request_id) => continue,
                Command::Error(error) if error.message.ends_with("/t is temporarily unavailable") => {
                    assert_eq!(error.error(), ServerError::ServiceNotReady);
                    assert!(!open.contains(&error.request_id), "request {} has two answers", error.request_id);
                    refused += 1;
                    continue;
                }
                Command::CloseProducer(close) => OF_PRODUCER + close.producer_id,
                Command::CloseConsumer(close) => OF_CONSUMER + close.consumer_id,
                other => panic!("unexpected {other:?}"),
            };
            assert!(open.remove(&request_id), "request {request_id} is closed before its success");
            closed += 1;
        }
        assert!(refused > 0, "each request was answered before the topic closed");

        // The last ids, which were closed early, are free again.
        let (producer_id, consumer_id) = (PAIRS - 1, 2 * PAIRS - 1);
        client.open_producer(producer_id, "other").await;
        client.publish(producer_id, 0, b"x").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));
        client.open_consumer(consumer_id, "other").await;
        client.send_command(flow(consumer_id, 1)).await;
        assert_eq!(client.next_type().await, Some(Type::Message));
    });
}

#[test]
fn only_an_old_go_client_is_told_again_that_the_consumer_of_its_permits_is_closed() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        for (library, is_told_again) in [
            ("Pulsar Go v0.9.0", true),
            ("Pulsar Go 0.19.0", true),
            ("Pulsar-Go-v0.19.0-orders", true),
            ("Pulsar-Go-v0.20.0", false),
            ("Pulsar-Go-v1.0.0", false),
            ("Pulsar-Go-version-unknown", false),
            ("Pulsar-CPP-v4.0.1", false),
        ] {
            let mut client = Client::connect(fixture.address).await;
            client.send_command(CommandConnect { client_version: library.into(), ..connect_command(21) }).await;
            assert_eq!(client.next_type().await, Some(Type::Connected));
            client.open_consumer(1, "t").await;
            fixture.unload("t").await;
            assert_eq!(client.next_type().await, Some(Type::CloseConsumer));
            client.send_command(flow(1, 1000)).await;
            if is_told_again {
                assert_eq!(client.next_type().await, Some(Type::CloseConsumer));
            }
            client.send_command(Command::Ping(CommandPing {})).await;
            assert_eq!(client.next_type().await, Some(Type::Pong), "{library}");
        }
    });
}

#[test]
fn nothing_is_lost_when_a_connection_changes_threads() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        // The connections are assigned to the two threads round-robin, so one of them is not on the topic's thread.
        let (mut producer, mut consumer) =
            (Client::handshake(fixture.address).await, Client::handshake(fixture.address).await);
        producer.open_producer(1, "t").await;
        consumer.open_consumer(1, "t").await;
        consumer.send_command(flow(1, 1_000_000)).await;
        let mut since_the_move = 0;
        for number in 0..20_000 {
            producer.publish(1, number, b"x").await;
            let Command::SendReceipt(receipt) = producer.next_command().await else { panic!("no receipt") };
            let Command::Message(message) = consumer.next_command().await else { panic!("no message") };
            assert_eq!((receipt.sequence_id, message.message_id.entry_id), (number, number));
            since_the_move += u32::from(fixture.listener.stats().moved > 0);
            if since_the_move == 20 {
                return fixture.listener.stop().await;
            }
            // Leave the topic's thread with spare capacity.
            sleep(Duration::from_millis(5)).await;
        }
        panic!("no connection has moved");
    });
}
