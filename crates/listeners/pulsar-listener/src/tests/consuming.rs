//! The position at which a consumer starts: pattern consumers on new topics, and seeks by time.

use std::time::Duration;

use broker::BrokerConfig;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::command_subscribe::InitialPosition;
use pulsar_proto::{Command, proto};

use super::super::NativeConfig;
use super::client::{Client, hello, subscribe};
use super::stage::{Stage, on_stage, until};

/// Creates a topic and publishes `messages` messages to it.
async fn filled(stage: &Stage, topic: &str, messages: u64) {
    let mut client = Client::hello(stage.address).await;
    client.open_producer(1, topic).await;
    for sequence_id in 0..messages {
        client.publish(1, sequence_id, b"x").await;
        assert_eq!(client.next_type().await, Some(Type::SendReceipt));
    }
}

async fn list(client: &mut Client, hash: Option<&str>) {
    let request = proto::CommandGetTopicsOfNamespace {
        request_id: 1,
        namespace: "public/default".into(),
        topics_hash: hash.map(str::to_owned),
        ..Default::default()
    };
    client.say(request).await;
    assert_eq!(client.next_type().await, Some(Type::GetTopicsOfNamespaceResponse));
}

/// The fields that a client library sends for a consumer.
#[derive(Clone, Copy, Debug)]
struct Said {
    library: &'static str,
    name: &'static str,
    force_topic_creation: Option<bool>,
    durable: bool,
}

const JAVA: Said =
    Said { library: "Pulsar-Java-v4.0.1", name: "a1b2c", force_topic_creation: Some(false), durable: true };
const GO: Said = Said { library: "Pulsar-Go-0.19.0", force_topic_creation: None, ..JAVA };
const PYTHON: Said = Said { library: "Pulsar-CPP-v3.7.0", name: "", ..GO };
const PYTHON_WITH_NAME: Said = Said { library: "Pulsar-CPP-v3.7.1", name: "mine", ..GO };
const ALL: [Said; 4] = [JAVA, GO, PYTHON, PYTHON_WITH_NAME];

async fn connect(stage: &Stage, said: Said) -> Client {
    let mut client = Client::connect(stage.address).await;
    client.say(proto::CommandConnect { client_version: said.library.into(), ..hello(21) }).await;
    assert_eq!(client.next_type().await, Some(Type::Connected));
    client
}

/// The backlog of a new subscription that asks for the latest position.
async fn backlog_from_latest(stage: &Stage, client: &mut Client, said: Said, topic: &str) -> u64 {
    let request = proto::CommandSubscribe {
        topic: topic.into(),
        subscription: "s".into(),
        consumer_id: 1,
        request_id: 1,
        consumer_name: Some(said.name.into()),
        durable: Some(said.durable),
        force_topic_creation: said.force_topic_creation,
        initial_position: Some(InitialPosition::Latest as i32),
        ..Default::default()
    };
    client.say(request).await;
    assert_eq!(client.next_type().await, Some(Type::Success), "{said:?}");
    let backlog = stage.stats(topic).await.subscriptions["s"].msg_backlog;
    client.say(proto::CommandUnsubscribe { consumer_id: 1, request_id: 2, ..Default::default() }).await;
    assert_eq!(client.next_type().await, Some(Type::Success));
    backlog
}

#[test]
fn a_consumer_of_a_pattern_misses_nothing_of_a_topic_that_it_hears_of_late() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        filled(&stage, "old", 3).await;
        // Times are compared with millisecond resolution.
        let a_little_later = async || tokio::time::sleep(Duration::from_millis(2)).await;
        a_little_later().await;
        let mut clients = Vec::new();
        for said in ALL {
            let mut lister = connect(&stage, said).await;
            list(&mut lister, None).await;
            clients.push((said, lister, connect(&stage, said).await));
        }
        a_little_later().await;
        filled(&stage, "new", 5).await;
        filled(&stage, "new-partition-1", 5).await;
        for (said, lister, other) in &mut clients {
            // A single-topic consumer starts at the end.
            let single = Said { name: "its own", force_topic_creation: None, ..*said };
            assert_eq!(backlog_from_latest(&stage, other, single, "new").await, 0, "{single:?}");
            a_little_later().await;
            list(lister, None).await;
            // The client may subscribe on a different connection from the one that listed.
            for client in [lister, other] {
                assert_eq!(backlog_from_latest(&stage, client, *said, "new").await, 5, "{said:?}");
                assert_eq!(backlog_from_latest(&stage, client, *said, "old").await, 0, "{said:?}");
                if said.library == JAVA.library {
                    // The same pattern consumer subscribes to a partition that was added.
                    let again = Said { force_topic_creation: Some(true), ..*said };
                    assert_eq!(backlog_from_latest(&stage, client, again, "new-partition-1").await, 5, "{again:?}");
                    // A single-topic consumer with the same name starts at the end.
                    assert_eq!(backlog_from_latest(&stage, client, again, "new").await, 0, "{again:?}");
                }
                let reader = Said { durable: false, force_topic_creation: None, ..*said };
                assert_eq!(backlog_from_latest(&stage, client, reader, "new").await, 0, "{reader:?}");
            }
        }
        drop(clients);
        until("the connections are closed", async || stage.door.stats().active == 0).await;
        // A new client has both topics on its first list.
        for said in ALL {
            let mut client = connect(&stage, said).await;
            list(&mut client, None).await;
            assert_eq!(backlog_from_latest(&stage, &mut client, said, "new").await, 0, "{said:?}");
            // For a client that reconnects with an older list, the topic is new.
            let mut client = connect(&stage, Said { library: "another", ..said }).await;
            list(&mut client, Some("00000000")).await;
            let said = Said { force_topic_creation: Some(false), ..said };
            assert_eq!(backlog_from_latest(&stage, &mut client, said, "new").await, 5, "{said:?}");
        }
    });
}

#[test]
fn who_wants_a_topic_only_if_it_exists_need_not_follow_a_pattern() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        filled(&stage, "new", 5).await;
        // The Java client disables auto-creation only for pattern consumers. It may have got its list from another
        // broker.
        for (library, expected) in [(JAVA.library, 5), ("another", 0), (PYTHON.library, 0)] {
            let said = Said { library, ..JAVA };
            let mut client = connect(&stage, said).await;
            assert_eq!(backlog_from_latest(&stage, &mut client, said, "new").await, expected, "{said:?}");
        }
    });
}

#[test]
fn times_have_a_sign() {
    on_stage(BrokerConfig::default(), NativeConfig::default(), async |stage| {
        filled(&stage, "t", 3).await;
        let mut client = Client::hello(stage.address).await;
        // Everything was published at 1 ms.
        for (time_ms, expected) in [(2, 0), (-60_000, 3), (2, 0), (i64::MIN, 3), (i64::MAX, 0), (0, 3), (2, 0)] {
            client.open_consumer(1, "t").await;
            let seek = proto::CommandSeek {
                consumer_id: 1,
                request_id: 1,
                message_publish_time: Some(time_ms as u64),
                ..Default::default()
            };
            client.say(seek).await;
            assert_eq!(client.next_type().await, Some(Type::CloseConsumer));
            assert_eq!(client.next_type().await, Some(Type::Success));
            assert_eq!(stage.stats("t").await.subscriptions["sub"].msg_backlog, expected, "{time_ms}");
        }
        // A negative rollback duration is ignored.
        let Command::Subscribe(mut request) = subscribe(1, "t") else { unreachable!() };
        request.start_message_rollback_duration_sec = Some(-60i64 as u64);
        client.say(*request).await;
        assert_eq!(client.next_type().await, Some(Type::Success));
        assert_eq!(stage.stats("t").await.subscriptions["sub"].msg_backlog, 0);
    });
}
