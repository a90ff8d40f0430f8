//! Topics that are unloaded, and connections that move to the thread of their topics.

use std::time::Duration;

use broker::BrokerConfig;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::{Command, NamespaceName};
use tokio::time::{Instant, sleep};

use super::super::NativeConfig;
use super::client::{Client, flow};
use super::stage::on_stage;

#[test]
fn a_producer_hears_where_its_topic_is_when_that_serves_again() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        for round in 0..10 {
            let mut client = Client::hello(stage.address).await;
            client.open_producer(1, "t").await;
            let began = Instant::now();
            let unloading = async {
                match round % 2 {
                    0 => stage.unload("t").await,
                    _ => stage.broker.unload_namespace(&NamespaceName::parse("public/default").unwrap()).await.unwrap(),
                }
            };
            let returning = async {
                let Command::CloseProducer(close) = client.next_command().await else { panic!("not closed") };
                match close.assigned_broker_service_url {
                    Some(owner) => assert_eq!(owner, stage.broker.config().service_url),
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
fn where_nothing_is_kept_producers_are_not_back_before_consumers() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        let (mut client, topic) = (Client::hello(stage.address).await, "non-persistent://public/default/t");
        client.open_producer(1, topic).await;
        stage.unload(topic).await;
        let Command::CloseProducer(close) = client.next_command().await else { panic!("not closed") };
        assert_eq!(close.assigned_broker_service_url, None);
    });
}

#[test]
fn nothing_is_lost_when_a_connection_changes_threads() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        // The connections are assigned to the two threads round-robin, so one of them is not on the topic's thread.
        let (mut producer, mut consumer) = (Client::hello(stage.address).await, Client::hello(stage.address).await);
        producer.open_producer(1, "t").await;
        consumer.open_consumer(1, "t").await;
        consumer.say(flow(1, 1_000_000)).await;
        let mut since_the_move = 0;
        for number in 0..20_000 {
            producer.publish(1, number, b"x").await;
            let Command::SendReceipt(receipt) = producer.next_command().await else { panic!("no receipt") };
            let Command::Message(message) = consumer.next_command().await else { panic!("no message") };
            assert_eq!((receipt.sequence_id, message.message_id.entry_id), (number, number));
            since_the_move += u32::from(stage.door.stats().moved > 0);
            if since_the_move == 20 {
                return stage.door.stop().await;
            }
            // Leave the topic's thread with spare capacity.
            sleep(Duration::from_millis(5)).await;
        }
        panic!("no connection has moved");
    });
}
