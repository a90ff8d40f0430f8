//! Sessions, offsets, policies and the ends of transactions are written while the disks are full.
//!
//! The logs are smaller than usual, so that a few megabytes fill them.

mod history;

use client::{ConsumerOptions, OutgoingMessage, SubscriptionType};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{ListOffsetsRequest, TopicName};
use tokio::time::timeout;

use crate::simulation::node::shrink_logs;
use crate::simulation::protocols::kafka::{self, Routed};
use crate::simulation::protocols::mqtt::{Login, Message, PUBACK};
use crate::simulation::protocols::patiently;
use crate::simulation::protocols::rocketmq::{UPDATE_OFFSET, of_queue};
use crate::simulation::script::*;

const MB: u64 = 1 << 20;

/// A backlog of so many [texts](text) is enough to let writes resume when it is deleted.
const BACKLOG: usize = 96;

const SETTINGS: &str = "transactionCoordinatorEnabled=true mqttSessionLogPartitions=2 offsetsTopicNumPartitions=2
    kafkaTxnLogTopicNumPartitions=2 kafkaListeners=PLAINTEXT://HOST:9092 mqttListeners=mqtt://HOST:1883
    amqpListeners=amqp://HOST:5672 rocketmqListeners=rocketmq://HOST:9876 kafkaLogRetentionCheckIntervalMs=5000";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Standalone,
    Nodes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Restart {
    None,
    Clean,
    PowerLoss,
}

/// A standalone or three nodes.
struct Site {
    servers: Vec<Server>,
    /// The free space at which the logs refuse entries, at most.
    kept_bytes: u64,
}

#[test]
fn an_absent_mqtt_client_returns_and_frees_the_disks() {
    on_both_sites(async |site, restart| {
        site.leave_mqtt_backlog().await;
        site.fill("ballast", restart).await;

        let mut returned = site.last().mqtt(Login::lasting("absent")).await;
        assert!(returned.has_resumed);
        assert!(returned.take(BACKLOG).await.into_iter().eq(backlog()));
        site.until_writable().await;
    });
}

#[test]
fn an_mqtt_client_returns_while_its_wills_cannot_be_stored_and_its_messages_follow_them() {
    on_both_sites(async |site, restart| {
        site.leave_mqtt_session("watcher", "status").await;
        site.leave_mqtt_backlog().await;
        site.fill("ballast", Restart::None).await;
        for (will, server) in ["first", "first", "replaced", "latest"].into_iter().zip(site.servers.iter().cycle()) {
            drop(server.mqtt(absent_with_will(will)).await);
            wait(SECOND).await;
        }
        // This makes the last will overdue too.
        drop(site.first().mqtt(Login { will: None, ..absent_with_will("") }).await);
        wait(SECOND).await;
        // The space must be free before a topic gives up waiting for a ledger, which it does after 30 seconds.
        site.servers.iter().for_each(|server| server.set("gcWaitTime=5000"));
        site.restart(restart).await;

        let mut returned = site.last().mqtt(Login::lasting("absent")).await;
        assert!(returned.has_resumed);
        assert!(returned.take(1).await.into_iter().eq(backlog().take(1)));
        returned.send(&Message::new("status", "back")).await;
        // This SUBSCRIBE to `t` waits for that message. The acknowledgements behind it must not.
        returned.write(&[0x82, 7, 0, 2, 0, 0, 1, b't', 1]).await;
        assert!(returned.take(BACKLOG - 1).await.into_iter().eq(backlog().skip(1)));
        assert_eq!(returned.answer(PUBACK, 1).await, 0);
        assert_eq!(site.first().mqtt(Login::lasting("watcher")).await.take(3).await, ["first", "latest", "back"]);
    });
}

#[test]
fn an_mqtt_session_ends_while_its_will_cannot_be_stored() {
    for expires in [false, true] {
        script(async move || {
            let site = Site::start(Kind::Standalone, "").await;
            site.leave_mqtt_session("watcher", "status").await;
            site.leave_mqtt_backlog().await;
            site.fill("ballast", Restart::None).await;
            let expiry_s = if expires { 5 } else { 3600 };
            drop(site.first().mqtt(Login { expiry_s, ..absent_with_will("gone") }).await);
            wait(SECOND).await;
            if !expires {
                let mut returned = site.first().mqtt(Login::clean("absent")).await;
                assert!(!returned.has_resumed);
                returned.disconnect().await;
            }

            site.until_writable().await;
            assert_eq!(site.first().mqtt(Login::lasting("watcher")).await.receive().await, "gone");
            assert!(!site.first().mqtt(Login::lasting("absent")).await.has_resumed);
        });
    }
}

#[test]
fn one_waiting_message_does_not_keep_the_disks_full() {
    on_both_sites(async |site, restart| {
        let server = site.first();
        let shared = || ConsumerOptions { subscription_type: SubscriptionType::Shared, ..ConsumerOptions::default() };
        server.post("namespaces/public/default/carryRemainders", true).await;
        server.subscribe_with("t", "s", shared()).await.close().await;
        let producer = server.producer("t").await;
        let deliver_at_ms = Some(unix_ms() + DAY.as_millis() as u64);
        producer.send(OutgoingMessage { deliver_at_ms, ..message("reminder") }).await.unwrap();
        producer.publish(backlog()).await;
        producer.close().await;
        // The ledger with the last entry stays whole.
        server.put(&topic("t/unload"), ()).await;
        server.publish("t", ["last"]).await;
        site.fill("ballast", restart).await;

        let consumer = server.subscribe_with("t", "s", shared()).await;
        consumer.take(BACKLOG + 1).await;
        site.until_writable().await;
        assert_eq!(server.read("t").await[0], "reminder");
    });
}

#[test]
fn a_kafka_group_joins_reads_and_commits() {
    on_both_sites(async |site, restart| {
        let mut client = site.kafka_topic("", ["a", "b"].map(String::from)).await;
        site.fill("ballast", restart).await;

        client.join().await;
        assert_eq!(client.leader().await.read("t", 0).await, ["0=a", "1=b"]);
        client.commit(2).await;
        assert!(!site.is_writable().await);
        site.restart(Restart::PowerLoss).await;
        assert_eq!(client.committed().await, Some(2));
    });
}

#[test]
fn an_amqp_consumer_frees_the_disks() {
    on_both_sites(async |site, restart| {
        let mut channel = site.first().amqp().await;
        channel.declare("q", Value::Null).await;
        channel.publish("q", backlog()).await;
        channel.close().await;
        site.fill("ballast", restart).await;

        let mut channel = site.last().amqp().await;
        channel.consume("q").await;
        for expected in backlog() {
            let delivery = channel.delivery().await;
            assert!(delivery.content.body == expected);
            channel.acknowledge(delivery.tag).await;
        }
        site.until_writable().await;
    });
}

#[test]
fn an_ordered_rocketmq_consumer_frees_the_disks() {
    const TOPIC: &str = "public|default%t";
    on_both_sites(async |site, restart| {
        site.first().put(&topic("t/partitions"), 1).await;
        site.commit_for_rocketmq(TOPIC, 0).await;
        let mut producer = site.owner_of("t-partition-0").await.rocketmq().await;
        for text in backlog() {
            producer.send(TOPIC, &text, Value::Null).await;
        }
        site.fill("ballast", restart).await;

        let mut consumer = site.owner_of("t-partition-0").await.rocketmq().await;
        consumer.retries = 10;
        consumer.join("c", TOPIC).await;
        assert_eq!(consumer.lock("c", TOPIC, &[0]).await, [0]);
        assert!(consumer.bodies(TOPIC, 0, BACKLOG).await.into_iter().eq(backlog()));
        consumer.commit(TOPIC, BACKLOG as u64).await;
        site.until_writable().await;
    });
}

#[test]
fn lowering_retention_ms_succeeds_and_frees_the_disks() {
    on_both_sites(async |site, restart| {
        let mut client = site.kafka_topic("retention.ms=-1", backlog()).await;
        site.fill("ballast", restart).await;

        let mut kafka = client.leader().await;
        kafka.alter("t", "retention.ms=1000").await;
        assert_eq!(kafka.config("t", "retention.ms").await, "1000");
        until_equal(async || kafka.log_start("t").await, BACKLOG as i64).await;
        site.until_writable().await;
    });
}

#[test]
fn the_first_topic_policy_of_a_namespace_can_be_set() {
    on_both_sites(async |site, restart| {
        site.fill("t", restart).await;
        let (path, owner) = (topic("t/messageTTL"), site.owner_of("t").await);
        owner.post(&format!("{path}?messageTTL=3600"), ()).await;
        assert_eq!(owner.get(&path).await, 3600);
    });
}

#[test]
fn policies_and_offsets_are_written_when_another_program_has_taken_the_space_for_compaction() {
    on_both_sites(async |site, restart| {
        let mut client = site.kafka_topic("", ["a".to_owned()]).await;
        site.fill("ballast", Restart::None).await;
        for disk in site.servers.iter().map(Server::disk) {
            disk.set_capacity_bytes(Some(disk.used_bytes() + site.kept_bytes / 2));
        }
        site.restart(restart).await;

        let (path, owner) = (topic("ballast/messageTTL"), site.owner_of("ballast").await);
        owner.post(&format!("{path}?messageTTL=3600"), ()).await;
        assert_eq!(owner.get(&path).await, 3600);
        client.commit(1).await;
        assert_eq!(client.committed().await, Some(1));
        assert!(!site.is_writable().await);
    });
}

#[test]
fn a_change_of_configs_that_takes_effect_succeeds_although_its_copy_cannot_be_written() {
    script(async || {
        announce("cannot copy the changed configs of a topic to its policies");
        let site = Site::start_with_reserve(Kind::Standalone, "", 40 * MB).await;
        let mut client = site.kafka_topic("retention.ms=-1", backlog()).await;
        site.fill("ballast", Restart::None).await;
        // Below a quarter of the reserve, only the metadata store can still write.
        let disk = site.first().disk();
        disk.set_capacity_bytes(Some(disk.used_bytes() + 9 * MB));

        let mut kafka = client.leader().await;
        kafka.alter("t", "retention.ms=1000").await;
        assert!(is_logged("cannot copy the changed configs"));
        until_equal(async || kafka.log_start("t").await, BACKLOG as i64).await;
    });
}

#[test]
fn a_kafka_transaction_ends() {
    on_both_sites(async |site, restart| {
        site.kafka_topic("", []).await;
        let mut client = Routed::transactional(site.first().host(), "t", "id");
        let end = client.open_transaction(["a"]).await;
        site.fill("ballast", restart).await;

        // After a restart, it ends by its timeout.
        if restart == Restart::None {
            client.commit_transaction(end).await;
        }
        until_equal(async || last_stable_offset(&mut client.leader().await).await, 2).await;
        assert!(!site.is_writable().await);
    });
}

#[test]
fn a_pulsar_transaction_ends_in_a_topic_whose_writes_have_failed() {
    on_both_sites(async |site, restart| {
        site.first().subscribe("t", "s").await.close().await;
        let producer = site.first().producer("t").await;
        let mut transaction = site.first().pulsar().transaction(HOUR).await.unwrap();
        transaction.queue(&producer, message("in the transaction")).await.unwrap();
        producer.publish(["after it"]).await;
        site.fill("t", restart).await;

        patiently("the commit", transaction.commit()).await.unwrap();
        assert_eq!(site.last().subscribe("t", "s").await.take(2).await, ["in the transaction", "after it"]);
        assert!(!site.is_writable().await);
    });
}

#[test]
fn an_orphaned_pulsar_transaction_is_aborted_in_a_topic_whose_writes_have_failed() {
    // Without a further transaction, only the topics of a coordinator's own broker learn what it has ended.
    script(async || {
        announce("aborting a transaction that its coordinator does not have any more");
        let site = Site::start(Kind::Standalone, "").await;
        site.first().subscribe("t", "s").await.close().await;
        let producer = site.first().producer("t").await;
        let transaction = site.first().pulsar().transaction(HOUR).await.unwrap();
        // The coordinator is not told of this topic.
        producer.send(OutgoingMessage { transaction: Some(transaction.id()), ..message("orphaned") }).await.unwrap();
        producer.publish(["after it"]).await;
        site.fill("t", Restart::None).await;

        patiently("the abort", transaction.abort()).await.unwrap();
        assert_eq!(site.last().subscribe("t", "s").await.take(1).await, ["after it"]);
        assert!(!site.is_writable().await);
    });
}

#[test]
fn acknowledgements_with_more_ranges_than_a_node_takes_get_receipts() {
    script(async || acknowledge_many_ranges(Kind::Standalone).await);
}

#[test]
#[ignore = "long"]
fn acknowledgements_with_more_ranges_than_a_node_takes_get_receipts_from_read_only_bookies() {
    script(async || acknowledge_many_ranges(Kind::Nodes).await);
}

async fn acknowledge_many_ranges(kind: Kind) {
    const RANGES: usize = 1010;
    let site = Site::start(kind, "").await;
    let (consumer, producer) = (site.first().subscribe("t", "s").await, site.first().producer("t").await);
    let sent = join_all((0..2 * RANGES).map(|_| producer.send(message("m")))).await;
    assert!(sent.iter().all(Result::is_ok));
    let mut ids = Vec::new();
    for _ in 0..RANGES {
        consumer.next_message().await;
        ids.push(consumer.next_message().await.id());
    }
    site.fill("ballast", Restart::None).await;

    let (most, last) = ids.split_at(RANGES - 5);
    most.iter().for_each(|id| consumer.acknowledge(*id).unwrap());
    for id in last {
        timeout(5 * SECOND, consumer.acknowledge_confirmed(*id)).await.unwrap().unwrap();
    }
    assert!(!site.is_writable().await);
    site.restart(Restart::PowerLoss).await;
    assert_eq!(site.last().get(&topic("t/stats")).await["subscriptions"]["s"]["msgBacklog"], RANGES);
}

#[test]
fn retained_messages_do_not_use_the_reserve() {
    for kind in [Kind::Standalone, Kind::Nodes] {
        script(async move || {
            let site = Site::start(kind, "").await;
            site.fill("ballast", Restart::None).await;
            let mut device = site.first().mqtt(Login::clean("d")).await;
            // 0x97 is "quota exceeded".
            assert_eq!(device.try_publish(&Message::retained("non-persistent://public/default/n", "x")).await, 0x97);
            device.send(&Message::retained("r", "x")).await;
            wait(MINUTE).await;

            let mut late = site.last().mqtt(Login::clean("late")).await;
            late.subscribe("r").await;
            wait(SECOND).await;
            late.expect_nothing().await;
        });
    }
}

#[test]
#[ignore = "long"]
fn a_group_can_commit_for_as_long_as_the_disks_are_full() {
    for kind in [Kind::Standalone, Kind::Nodes] {
        script(async move || {
            let site = Site::start(kind, "").await;
            let mut client = site.kafka_topic("", ["a".to_owned()]).await;
            site.fill("ballast", Restart::None).await;
            // Each commit takes a block, so these are several times the room.
            for _ in 0..5000 {
                let began = Instant::now();
                client.commit(1).await;
                assert!(began.elapsed() < 10 * SECOND, "{:?}", began.elapsed());
                wait(SECOND / 2).await;
            }
        });
    }
}

/// The [`history`] has the other combinations.
fn on_both_sites(steps: impl AsyncFn(&Site, Restart) + Copy + Send + 'static) {
    for (kind, restart) in [(Kind::Standalone, Restart::None), (Kind::Nodes, Restart::PowerLoss)] {
        script(async move || {
            eprintln!("{kind:?}, restart: {restart:?}");
            steps(&Site::start(kind, "").await, restart).await;
        });
    }
}

impl Site {
    async fn start(kind: Kind, settings: &str) -> Site {
        // The embedded metadata store needs 8 MB for itself.
        let reserve_bytes = if kind == Kind::Standalone { 20 * MB } else { 4 * MB };
        Site::start_with_reserve(kind, settings, reserve_bytes).await
    }

    async fn start_with_reserve(kind: Kind, settings: &str, reserve_bytes: u64) -> Site {
        announce_fault(warnings::FULL_DISKS);
        announce_fault(warnings::ABSENT_NODE);
        runtime::simulation::speed_up_network();
        let settings = format!("{SETTINGS} {settings}");
        shrink_logs(4 * MB, reserve_bytes);
        let kept_bytes = reserve_bytes.max(reserve_bytes / 2 + 4 * MB);
        match kind {
            Kind::Standalone => Site { servers: vec![standalone(&settings).await], kept_bytes },
            Kind::Nodes => Site { servers: nodes::<3>(&settings).await.into(), kept_bytes },
        }
    }

    fn first(&self) -> &Server {
        &self.servers[0]
    }

    fn last(&self) -> &Server {
        &self.servers[self.servers.len() - 1]
    }

    async fn owner_of(&self, name: &str) -> &Server {
        let found = self.first().get(&format!("/lookup/v2/topic/{}", topic(name))).await["brokerUrl"].to_string();
        // A standalone names itself by the loopback address.
        self.servers.iter().find(|server| found.contains(&format!("/{}:", server.host()))).unwrap_or(self.first())
    }

    /// Limits the disks, and publishes to a topic with the subscription `s` until they are full.
    async fn fill(&self, name: &str, restart: Restart) {
        for name in [name, "probe"] {
            self.first().subscribe(name, "s").await.close().await;
        }
        let producer = self.first().producer(name).await;
        for disk in self.servers.iter().map(Server::disk) {
            // A log notices the new size after an eighth of its reserve.
            disk.set_capacity_bytes(Some(disk.used_bytes() + self.kept_bytes / 8 * 9));
        }
        while let Ok(Ok(_)) = timeout(3 * SECOND, producer.send(message(&text(0)))).await {}
        drop(producer);
        self.restart(restart).await;
        // A log that has started again takes what still fits.
        while self.is_writable().await {}
    }

    async fn restart(&self, restart: Restart) {
        match restart {
            Restart::None => return,
            Restart::Clean => _ = join_all(self.servers.iter().map(Server::stop)).await,
            Restart::PowerLoss => self.servers.iter().for_each(Server::cut_power),
        }
        join_all(self.servers.iter().map(Server::start)).await;
        if self.servers.len() > 1 {
            // The sessions of the earlier processes end.
            wait(10 * SECOND).await;
        }
    }

    async fn is_writable(&self) -> bool {
        let client = self.last().pulsar();
        let probe = message(&text(0));
        let publish = async { client.producer("probe", Default::default()).await.ok()?.send(probe).await.ok() };
        let is_confirmed = matches!(timeout(2 * SECOND, publish).await, Ok(Some(_)));
        client.close().await;
        is_confirmed
    }

    async fn until_writable(&self) {
        let began = Instant::now();
        while !self.is_writable().await {
            assert!(began.elapsed() < MINUTE, "writes have not resumed");
            wait(SECOND).await;
        }
    }

    async fn leave_mqtt_session(&self, id: &str, filter: &str) {
        let mut device = self.first().mqtt(Login::lasting(id)).await;
        device.subscribe(filter).await;
        device.disconnect().await;
    }

    /// Leaves the session `absent` with the [`backlog`].
    async fn leave_mqtt_backlog(&self) {
        self.leave_mqtt_session("absent", "t").await;
        let mut publisher = self.first().mqtt(Login::clean("publisher")).await;
        publisher.publish_all(backlog().map(|text| Message::new("t", &text))).await;
        publisher.disconnect().await;
    }

    /// Creates the topic `t` with these records, and returns a client of it.
    async fn kafka_topic(&self, configs: &str, values: impl IntoIterator<Item = String>) -> Routed {
        self.first().kafka().await.create("t", configs).await;
        let mut client = Routed::new(self.first().host(), "t", "g");
        for value in values {
            client.produce("", &value).await;
        }
        client
    }

    /// Commits an offset of queue 0 with whichever server takes it.
    async fn commit_for_rocketmq(&self, name: &str, offset: u64) {
        let commit = async || {
            for server in &self.servers {
                let fields = of_queue(name, json!({"commitOffset": offset}));
                if server.rocketmq().await.ask(UPDATE_OFFSET, fields, b"").await.code == 0 {
                    return true;
                }
            }
            false
        };
        until(commit).await;
    }
}

async fn last_stable_offset(kafka: &mut kafka::Connection) -> i64 {
    let partitions = vec![ListOffsetsPartition::default().with_timestamp(-1)];
    let topics = vec![ListOffsetsTopic::default().with_name(TopicName("t".into())).with_partitions(partitions)];
    let request = ListOffsetsRequest::default().with_replica_id((-1).into()).with_isolation_level(1);
    kafka.call(2, request.with_topics(topics)).await.topics[0].partitions[0].offset
}

/// Resumes the session `absent`, with a will for the name `status`.
fn absent_with_will(payload: &str) -> Login {
    Login { will: Some(Message::new("status", payload)), receive_maximum: Some(1), ..Login::lasting("absent") }
}

fn backlog() -> impl Iterator<Item = String> {
    (0..BACKLOG).map(text)
}

/// Returns 64 KB that begin with the number.
fn text(number: usize) -> String {
    format!("{number:8}").repeat(8 << 10)
}
