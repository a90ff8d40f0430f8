//! Topic discovery: lookup, partition metadata, topic lists and watchers, including for topics that do not exist.

use broker::{BrokerConfig, TopicType};
use pulsar_proto::Command;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::{self, ServerError};

use super::super::PulsarListenerConfig;
use super::client::{Client, producer, subscribe};
use super::fixture::with_fixture;

fn lookup(topic: &str) -> Command {
    proto::CommandLookupTopic { topic: topic.into(), request_id: 7, ..Default::default() }.into()
}

fn partitions(topic: &str) -> Command {
    proto::CommandPartitionedTopicMetadata { topic: topic.into(), request_id: 7, ..Default::default() }.into()
}

/// Formats a response as one line for comparison.
fn line(answer: Command) -> String {
    let error = |code: Option<i32>| code.map(|code| ServerError::try_from(code).unwrap());
    match answer {
        Command::LookupTopicResponse(found) => match error(found.error) {
            Some(error) => format!("Failed({}) {error:?}", found.response == Some(2)),
            None => format!(
                "Connect({}) {} authoritative={} through={}",
                found.response == Some(1),
                found.broker_service_url(),
                found.authoritative(),
                found.proxy_through_service_url()
            ),
        },
        Command::PartitionMetadataResponse(found) => match error(found.error) {
            Some(error) => format!("Failed({}) {error:?}", found.response == Some(1)),
            None => format!("partitions {}", found.partitions()),
        },
        Command::GetTopicsOfNamespaceResponse(found) => {
            format!("{:?} {} changed={}", found.topics, found.topics_hash(), found.changed())
        }
        Command::Error(refused) => format!("{:?}", refused.error()),
        other => format!("{:?}", other.command_type()),
    }
}

async fn check(client: &mut Client, command: Command, expected: &str) {
    client.send_command(command.clone()).await;
    assert_eq!(line(client.next_command().await), expected, "{command:?}");
}

#[test]
fn lookups_return_the_owner_of_the_topic() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        let here = "Connect(true) pulsar://localhost:6650 authoritative=true through=true";
        check(&mut client, lookup("t"), here).await;
        check(&mut client, lookup("persistent://public/default/never-heard-of"), here).await;
        check(&mut client, lookup("persistent://public/nowhere/t"), "Failed(true) TopicNotFound").await;
        check(&mut client, partitions("t"), "partitions 0").await;
        check(&mut client, partitions("persistent://public/nowhere/t"), "Failed(true) TopicNotFound").await;

        let list = |hash: Option<&str>| {
            Command::from(proto::CommandGetTopicsOfNamespace {
                request_id: 7,
                namespace: "public/default".into(),
                topics_hash: hash.map(str::to_owned),
                ..Default::default()
            })
        };
        check(&mut client, list(None), "[] 00000000 changed=true").await;
        client.open_producer(1, "b").await;
        client.open_producer(2, "a").await;
        let topics = ["persistent://public/default/a".to_owned(), "persistent://public/default/b".to_owned()];
        let hash = pulsar_proto::topics_hash::topics_hash(&topics);
        check(&mut client, list(None), &format!("{topics:?} {hash} changed=true")).await;
        check(&mut client, list(Some("0")), &format!("{topics:?} {hash} changed=true")).await;
        check(&mut client, list(Some(&hash)), &format!("[] {hash} changed=false")).await;
    });
}

#[test]
fn missing_topics_are_not_found_without_auto_creation() {
    let config = BrokerConfig { allow_auto_topic_creation: false, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        check(&mut client, partitions("missing"), "Failed(true) TopicNotFound").await;
        check(&mut client, producer(1, "missing"), "TopicNotFound").await;
        check(&mut client, subscribe(1, "missing"), "TopicNotFound").await;
        // The ids are free again, and the connection still works.
        check(&mut client, producer(1, "missing"), "TopicNotFound").await;
        check(&mut client, producer(1, "persistent://public/nowhere/t"), "TopicNotFound").await;
        client.assert_alive().await;
    });
}

#[test]
fn a_metadata_request_auto_creates_partitions() {
    let config = BrokerConfig {
        auto_topic_creation_type: TopicType::Partitioned,
        default_num_partitions: 3,
        ..BrokerConfig::default()
    };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        let quiet = proto::CommandPartitionedTopicMetadata {
            topic: "p".into(),
            request_id: 7,
            metadata_auto_creation_enabled: Some(false),
            ..Default::default()
        };
        check(&mut client, quiet.clone().into(), "Failed(true) TopicNotFound").await;
        check(&mut client, partitions("p"), "partitions 3").await;
        check(&mut client, quiet.into(), "partitions 3").await;
        client.open_producer(1, "persistent://public/default/p-partition-2").await;
    });
}

fn matching(pattern: &str, hash: Option<&str>) -> Command {
    proto::CommandGetTopicsOfNamespace {
        request_id: 7,
        namespace: "public/default".into(),
        mode: Some(proto::command_get_topics_of_namespace::Mode::All as i32),
        topics_pattern: Some(pattern.into()),
        topics_hash: hash.map(str::to_owned),
    }
    .into()
}

#[test]
fn lists_are_filtered_by_short_patterns() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        let names = ["persistent://public/default/a1", "persistent://public/default/b-partition-0"];
        let passing = "non-persistent://public/default/a2";
        fixture.broker.create_topic(&pulsar_proto::TopicName::parse(names[1]).unwrap()).await.unwrap();
        for (producer_id, name) in (1..).zip([names[0], names[1], passing]) {
            client.open_producer(producer_id, name).await;
        }
        let expected = |names: &[&str]| {
            let hash = pulsar_proto::topics_hash::topics_hash(names);
            (format!("{names:?} {hash} changed=true"), hash)
        };
        let (all_a, hash) = expected(&[passing, names[0]]);
        check(&mut client, matching("public/default/a.*", None), &all_a).await;
        check(&mut client, matching("persistent://public/default/a.*", None), &all_a).await;
        check(&mut client, matching("public/default/a.*", Some(&hash)), &format!("[] {hash} changed=false")).await;
        check(&mut client, matching("public/default/b", None), &expected(&[names[1]]).0).await;
        check(&mut client, matching("persistent://public/default/(?!b).*", None), &all_a).await;
        check(&mut client, matching("(", None), "NotAllowedError").await;
        // The client has to apply a back-reference, and what needs too much backtracking.
        for pattern in [r"public/default/(a)\1", r"(?:(?=.).|.)*(?<=!)"] {
            check(&mut client, matching(pattern, None), &expected(&[passing, names[0], names[1]]).0).await;
        }
        // The pattern is too long for the broker, so the client has to apply it.
        let long = format!("public/default/{}", "a".repeat(50));
        check(&mut client, matching(&long, None), &expected(&[passing, names[0], names[1]]).0).await;
    });
}

#[test]
fn watchers_are_notified_of_created_and_deleted_topics() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        let a = "persistent://public/default/a1".to_owned();
        client.open_producer(1, &a).await;
        let watch = |watcher_id, hash: Option<String>| {
            Command::WatchTopicList(proto::CommandWatchTopicList {
                request_id: 7,
                watcher_id,
                namespace: "public/default".into(),
                topics_pattern: "public/default/a.*".into(),
                topics_hash: hash,
            })
        };
        client.send_command(watch(1, None)).await;
        let Command::WatchTopicListSuccess(listed) = client.next_command().await else { panic!("no list") };
        let hash = pulsar_proto::topics_hash::topics_hash(&[&a]);
        assert_eq!((listed.request_id, listed.watcher_id), (7, 1));
        assert_eq!((listed.topic, listed.topics_hash), (vec![a.clone()], hash.clone()));
        check(&mut client, watch(1, None), "WatchTopicListSuccess").await;
        // The client already has the list.
        client.send_command(watch(2, Some(hash))).await;
        let Command::WatchTopicListSuccess(listed) = client.next_command().await else { panic!("no list") };
        assert!(listed.topic.is_empty());
        client
            .send_command(Command::WatchTopicListClose(proto::CommandWatchTopicListClose {
                request_id: 8,
                watcher_id: 2,
            }))
            .await;
        assert_eq!(client.next_type().await, Some(Type::Success));

        let (b, hash) = ("persistent://public/default/a2".to_owned(), |names: &[&String]| {
            pulsar_proto::topics_hash::topics_hash(names)
        });
        let mut other = Client::handshake(fixture.address).await;
        other.open_producer(1, "persistent://public/default/other").await;
        other.open_consumer(1, &b).await;
        let Command::WatchTopicUpdate(update) = client.next_command().await else { panic!("no update") };
        assert_eq!((update.watcher_id, update.new_topics, update.deleted_topics), (1, vec![b.clone()], vec![]));
        assert_eq!(update.topics_hash, hash(&[&a, &b]));
        fixture
            .broker
            .delete_topic(
                &fixture.broker.find().topic(&pulsar_proto::TopicName::parse(&b).unwrap()).await.unwrap(),
                true,
            )
            .await
            .unwrap();
        let Command::WatchTopicUpdate(update) = client.next_command().await else { panic!("no update") };
        assert_eq!((update.new_topics, update.deleted_topics), (vec![], vec![b]));
        assert_eq!(update.topics_hash, hash(&[&a]));
    });
}

#[test]
fn pipelined_list_requests_are_all_answered() {
    with_fixture(BrokerConfig::default(), PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        for _ in 0..100 {
            client.send_command(matching(".*", None)).await;
        }
        for _ in 0..100 {
            assert_eq!(client.next_type().await, Some(Type::GetTopicsOfNamespaceResponse));
        }
    });
}

#[test]
fn the_memory_of_watchers_is_limited_for_each_tenant() {
    let config = BrokerConfig { max_client_bytes: (1 << 20) / 3 * 4, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let watch = async |client: &mut Client, watcher_id, namespace: &str| {
            let (namespace, topics_pattern) = (namespace.to_owned(), ".*".to_owned());
            let watch = proto::CommandWatchTopicList { watcher_id, namespace, topics_pattern, ..Default::default() };
            client.send_command(Command::WatchTopicList(watch)).await;
            line(client.next_command().await)
        };
        let (mut greedy, mut other) =
            (Client::handshake(fixture.address).await, Client::handshake(fixture.address).await);
        let mut watchers = 0;
        while watch(&mut greedy, watchers, "public/default").await == "WatchTopicListSuccess" {
            watchers += 1;
        }
        assert!((10..32).contains(&watchers), "{watchers}");
        assert_eq!(watch(&mut greedy, watchers, "public/default").await, "NotAllowedError");
        assert_eq!(watch(&mut other, 0, "other/n").await, "WatchTopicListSuccess");
        // Lists that outgrow the budget end the connection, so that its client does not wait for updates.
        for id in 0..30 {
            other.open_producer(id, &format!("{id}{}", "x".repeat(2000))).await;
        }
        while let Some(kind) = greedy.next_type().await {
            assert_eq!(kind, Type::WatchTopicUpdate);
        }
        other.assert_alive().await;
    });
}

#[test]
fn patterns_may_be_left_to_the_client() {
    let config = BrokerConfig { max_topics_pattern_chars: None, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        client.open_producer(1, "t").await;
        let all = ["persistent://public/default/t"];
        let hash = pulsar_proto::topics_hash::topics_hash(&all);
        check(&mut client, matching("x", None), &format!("{all:?} {hash} changed=true")).await;
        let watch = proto::CommandWatchTopicList {
            request_id: 7,
            watcher_id: 1,
            namespace: "public/default".into(),
            topics_pattern: "x".into(),
            topics_hash: None,
        };
        check(&mut client, Command::WatchTopicList(watch), "NotAllowedError").await;
    });
}

#[test]
fn lookups_beyond_the_limit_are_refused() {
    let config = BrokerConfig { max_concurrent_lookups: 0, ..BrokerConfig::default() };
    with_fixture(config, PulsarListenerConfig::default(), async |fixture| {
        let mut client = Client::handshake(fixture.address).await;
        check(&mut client, lookup("t"), "Failed(true) TooManyRequests").await;
        check(&mut client, partitions("t"), "Failed(true) TooManyRequests").await;
        client.open_producer(1, "t").await;
    });
}
