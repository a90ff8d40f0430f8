//! Topics that are unloaded, and connections that move to the thread of their topics.

use std::time::Duration;

use broker::BrokerConfig;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::{Command, NamespaceName};
use tokio::time::{Instant, sleep};

use super::super::PulsarListenerConfig;
use super::client::{Client, flow};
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
