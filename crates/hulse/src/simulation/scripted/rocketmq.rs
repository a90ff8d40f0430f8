//! RocketMQ's offsets, locks, and delayed and transactional messages through crashes and refusals.

use client::{ProducerAccessMode, ProducerOptions};

use crate::simulation::protocols::rocketmq::*;
use crate::simulation::script::*;

const NONE: Value = Value::Null;
const ILLEGAL: u16 = 13;
const NO_PERMISSION: u16 = 16;
const SEND_BACK: u16 = 36;

/// The topics that hold half messages, and the messages that have been given up.
const HALF: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
const UNDELIVERABLE: &str = "pulsar/__rocketmq/UNDELIVERABLE";

const NEVER_CHECKED: &str = "--rocketmq transactionTimeOut=3600000";

fn path(name: &str) -> String {
    format!("persistent/rocketmq/default/{name}")
}

async fn held(server: &Server, topic: &str) -> u64 {
    let stats = server.get(&format!("persistent/pulsar/__rocketmq/{topic}/stats")).await;
    stats["subscriptions"]["release"]["msgBacklog"].as_u64().unwrap()
}

#[test]
fn offsets_are_subscriptions_and_survive_a_crash() {
    script(async || {
        let server = standalone("--rocketmq").await;
        let mut client = server.rocketmq().await;
        for _ in 0..3 {
            client.send_batch("T", &["x"; 5]).await;
        }
        // The first pull of a group creates its subscription, and later ones carry its offset.
        assert_eq!(client.committed("T").await, None);
        client.join("reader@1", "T").await;
        assert!(client.receive("T", 5, 10).await.iter().map(|message| message.offset).eq(5..15));
        let subscription = &server.get(&path("T-partition-0/stats")).await["subscriptions"]["g"];
        assert_eq!(subscription["msgBacklog"], 2);
        assert_eq!(subscription["consumers"][0]["consumerName"], "reader@1");
        client.pull_and_commit("T", 15, 12).await;
        assert_eq!(client.committed("T").await, Some(10));
        let mut other = server.rocketmq().await;
        for (own, of_other) in [(12, 13), (15, 7), (0, 11), (10, 8)] {
            client.commit("T", own).await;
            assert_eq!(client.committed("T").await, Some(own));
            other.commit("T", of_other).await;
            assert_eq!(client.committed("T").await, Some(of_other));
        }
        assert_eq!(client.ask(UPDATE_OFFSET, of_queue("T", json!({"commitOffset": 16})), b"").await.code, 1);

        server.crash().await;
        let (mut leaving, mut client) = (server.rocketmq().await, server.rocketmq().await);
        assert_eq!(leaving.committed("T").await, Some(8));
        leaving.tell(UPDATE_OFFSET, of_queue("T", json!({"commitOffset": 15}))).await;
        drop(leaving);
        until_equal(async || client.committed("T").await, Some(15)).await;
        server.post(&path("T-partition-0/subscription/g/resetcursor/0"), ()).await;
        assert_eq!(client.committed("T").await, Some(0));
    });
}

#[test]
fn a_commit_that_repeats_the_offset_of_a_pull_is_durable_when_answered() {
    for is_other_connection in [false, true] {
        script(async move || {
            let server = standalone("--rocketmq").await;
            let (mut client, mut other) = (server.rocketmq().await, server.rocketmq().await);
            for _ in 0..3 {
                client.send("T", "x", NONE).await;
            }
            assert_eq!(client.committed("T").await, None);
            assert_eq!(client.receive("T", 0, 3).await.len(), 3);
            // Cursors are written at most once a second, so the second of these stays in memory.
            client.pull_and_commit("T", 3, 1).await;
            client.pull_and_commit("T", 3, 2).await;
            let committer = if is_other_connection { &mut other } else { &mut client };
            committer.commit("T", 2).await;
            server.crash().await;
            assert_eq!(server.rocketmq().await.committed("T").await, Some(2));
        });
    }
}

#[test]
fn members_hear_of_each_other() {
    script(async || {
        let server = standalone("--rocketmq").await;
        let (mut one, mut two) = (server.rocketmq().await, server.rocketmq().await);
        one.must(ROUTE, json!({"topic": "T"}), b"").await;
        one.join("one", "T").await;
        let mut next_members = async || {
            assert_eq!(one.next_pushed(MEMBERS_CHANGED).await.fields, json!({"consumerGroup": "g"}));
            one.members().await
        };
        assert_eq!(next_members().await, json!(["one"]));
        two.join("two", "T").await;
        assert_eq!(next_members().await, json!(["one", "two"]));
        two.must(UNREGISTER, json!({"clientID": "two", "consumerGroup": "g"}), b"").await;
        assert_eq!(next_members().await, json!(["one"]));
        two.join("two", "T").await;
        assert_eq!(next_members().await, json!(["one", "two"]));
        drop(two);
        assert_eq!(next_members().await, json!(["one"]));
    });
}

#[test]
fn locks_outlive_a_crash_and_end_after_a_minute() {
    script(async || {
        let server = standalone("--rocketmq").await;
        let mut client = server.rocketmq().await;
        client.must(ROUTE, json!({"topic": "T"}), b"").await;
        assert_eq!(client.lock("one", "T", &[0, 1, 9]).await, [0, 1]);
        assert_eq!(client.lock("two", "T", &[1, 2]).await, [2]);
        client.unlock("two", "T", &[0]).await;
        client.unlock("one", "T", &[1]).await;
        server.crash().await;
        let mut client = server.rocketmq().await;
        assert_eq!(client.lock("three", "T", &[0, 1, 2, 3]).await, [1, 3]);
        assert_eq!(client.lock("one", "T", &[0, 1, 2, 3]).await, [0]);
        wait(MINUTE + SECOND).await;
        assert_eq!(client.lock("four", "T", &[0, 1, 2, 3]).await, [0, 1, 2, 3]);
    });
}

#[test]
fn half_messages_survive_a_crash_and_are_decided_once() {
    script(async || {
        let server = standalone(NEVER_CHECKED).await;
        let mut client = server.rocketmq().await;
        let [first, second, third] = [
            client.prepare("T", "first").await,
            client.prepare("T", "second").await,
            client.prepare("T", "third").await,
        ];
        server.crash().await;
        let mut client = server.rocketmq().await;
        for (transaction, outcome) in [(first, ROLLBACK), (first, COMMIT), (third, COMMIT), (third, COMMIT)] {
            client.end("p", transaction, outcome).await;
        }
        client.end("another", second, COMMIT).await;
        until_equal(async || held(&server, HALF).await, 1).await;
        assert_eq!(client.bodies("T", 0, 1).await, ["third"]);
        wait(5 * SECOND).await;
        assert_eq!((client.end_of("T").await, server.metric("rop_undecided_transactions", &[]).await), (1, 1.0));
    });
}

#[test]
fn delayed_messages_survive_a_crash_and_are_released_when_they_are_due() {
    script(async || {
        let server = standalone("--rocketmq").await;
        let (mut client, now_ms) = (server.rocketmq().await, unix_ms());
        let due_ms = |body: &str| now_ms + if body == "0" { 30_000 } else { 20_000 };
        for body in numbers(0..20) {
            client.send("T", &body, json!({"DELAY": 0, "TIMER_DELIVER_MS": due_ms(&body)})).await;
        }
        server.crash().await;
        let mut client = server.rocketmq().await;
        let released = client.receive("T", 0, 20).await;
        assert_eq!(Vec::from_iter(released.iter().map(Message::text)), [numbers(1..20), numbers(0..1)].concat());
        assert!(released.iter().all(|message| message.stored_ms >= due_ms(&message.text())));
        assert!(released[0].properties.is_empty());
        until_equal(async || held(&server, COMMON_SCHEDULE).await, 0).await;
        assert_eq!(client.end_of("T").await, 20);
    });
}

#[test]
fn the_count_and_the_delay_of_a_retry_survive_moves_restarts_and_crashes() {
    script(async || {
        let server = standalone("--rocketmq").await;
        let mut client = server.rocketmq().await;
        client.send("T", "job", NONE).await;
        let send_back = |failed: &Message| json!({"group": "g", "offset": failed.physical_offset, "originTopic": "T", "delayLevel": 0, "maxReconsumeTimes": 3});
        let mut failed = client.receive("T", 0, 1).await.remove(0);
        for (retries, (event, delay_ms)) in (1..).zip([("move", 10_000), ("restart", 30_000), ("crash", 60_000)]) {
            let due_ms = unix_ms() + delay_ms;
            client.must(SEND_BACK, send_back(&failed), b"").await;
            wait(5 * SECOND).await;
            match event {
                "move" => {
                    server.put("namespaces/rocketmq/default/unload", ()).await;
                    server.put("namespaces/pulsar/__rocketmq/unload", ()).await;
                }
                "restart" => {
                    server.stop().await;
                    server.start().await;
                }
                _ => server.crash().await,
            }
            client = server.rocketmq().await;
            failed = client.receive("%RETRY%g", u64::from(retries) - 1, 1).await.remove(0);
            assert_eq!((&*failed.text(), failed.reconsume_times), ("job", retries), "{event}");
            assert!((due_ms..due_ms + 2000).contains(&failed.stored_ms), "{event}: {failed:?} was due at {due_ms}");
        }
        client.must(SEND_BACK, send_back(&failed), b"").await;
        assert_eq!((client.bodies("%DLQ%g", 0, 1).await, client.end_of("%RETRY%g").await), (vec!["job".to_owned()], 3));
    });
}

#[test]
fn a_copied_count_or_expiry_costs_a_message_neither_its_delivery_nor_its_retries() {
    script(async || {
        let server = standalone("--rocketmq").await;
        let mut client = server.rocketmq().await;
        client.send("T", "first", NONE).await;
        let mut copy = message("copy");
        copy.properties = vec![("RECONSUME_TIME".into(), "17".into()), ("expires-at".into(), unix_ms().to_string())];
        server.producer("rocketmq/default/T-partition-0").await.send(copy).await.unwrap();
        let failed = client.receive("T", 1, 1).await.remove(0);
        assert_eq!((&*failed.text(), failed.reconsume_times), ("copy", 0));
        let send_back = json!({"group": "g", "offset": failed.physical_offset, "originTopic": "T", "delayLevel": 0});
        client.must(SEND_BACK, send_back, b"").await;
        assert_eq!(client.receive("%RETRY%g", 0, 1).await[0].reconsume_times, 1);
    });
}

#[test]
fn any_producer_of_the_group_is_asked_until_the_broker_gives_up() {
    script(async || {
        announce("no producer has decided a transactional message");
        let server = standalone("--rocketmq transactionCheckMax=3").await;
        let (mut sender, mut other) = (server.rocketmq().await, server.rocketmq().await);
        sender.join_producers().await;
        other.join_producers().await;
        let transaction = sender.prepare("T", "undecided").await;
        drop(sender);
        for number in numbers(1..4) {
            let check = other.next_pushed(CHECK_TRANSACTION).await;
            let [half] = &check.messages()[..] else { panic!("{check:?}") };
            assert_eq!((check.number("commitLogOffset"), &*half.text()), (transaction, "undecided"));
            assert_eq!(half.properties["TRANSACTION_CHECK_TIMES"], number);
        }
        until_equal(async || held(&server, HALF).await, 0).await;
        assert_eq!((other.end_of("T").await, other.take_pushed().len()), (0, 0));
        assert_eq!(held(&server, "UNDELIVERABLE").await, 1);
        assert_eq!(server.subscribe(UNDELIVERABLE, "release").await.take(1).await, ["undecided"]);
    });
}

#[test]
fn a_delayed_message_waits_for_a_topic_that_refuses_it() {
    script(async || {
        announce("cannot release a delayed or committed message");
        let (server, large) = (standalone("--rocketmq").await, "y".repeat(1000));
        let mut client = server.rocketmq().await;
        client.send("T", "immediate", NONE).await;
        server.post(&path("T/maxMessageSize"), 500).await;
        until_equal(async || client.try_send("T", 0, &large, NONE).await, ILLEGAL).await;
        let end = client.end_of("T").await;
        client.send("T", &large, json!({"DELAY": 1})).await;
        until(async || is_logged("cannot release")).await;
        server.delete(&path("T/maxMessageSize")).await;
        assert_eq!(client.bodies("T", end, 1).await, [large]);
    });
}

#[test]
fn a_send_that_would_be_held_is_refused_by_a_terminated_topic() {
    script(async || {
        let server = standalone(NEVER_CHECKED).await;
        let mut client = server.rocketmq().await;
        client.send("T", "plain", NONE).await;
        client.send("T", "delayed", json!({"DELAY": 18})).await;
        assert_eq!(server.call("POST", &path("T-partition-0/terminate"), ()).await.0, 200);
        assert_eq!(client.try_send("T", 0, "plain", NONE).await, NO_PERMISSION);
        for sender in [&mut client, &mut server.rocketmq().await] {
            for properties in [json!({"DELAY": 1}), json!({"TRAN_MSG": "true", "PGROUP": "p"})] {
                assert_eq!(sender.try_send("T", 0, "x", properties).await, NO_PERMISSION);
            }
        }
        assert_eq!(client.try_send("T", 1, "to another queue", json!({"DELAY": 18})).await, 0);
        assert_eq!(held(&server, COMMON_SCHEDULE).await, 2);
    });
}

#[test]
fn no_refusal_of_its_topic_loses_a_held_message() {
    script(async || {
        announce("cannot release a delayed or committed message");
        let server = standalone(NEVER_CHECKED).await;
        let (mut client, mut transactions) = (server.rocketmq().await, Vec::new());
        for topic in ["terminated", "deleted", "fenced", "full"] {
            transactions.push(client.prepare(topic, topic).await);
        }
        assert_eq!(server.call("POST", &path("terminated-partition-0/terminate"), ()).await.0, 200);
        server.delete(&path("deleted/partitions?force=true")).await;
        client.commit("full", 0).await;
        client.send("full", &"x".repeat(1000), NONE).await;
        let quota = json!({"limitSize": 100, "limitTime": -1, "policy": "producer_exception"});
        server.post(&path("full/backlogQuota"), quota).await;
        until(async || client.try_send("full", 0, "x", NONE).await != 0).await;
        let end = client.end_of("full").await;
        let fencing = ProducerOptions { access_mode: ProducerAccessMode::ExclusiveWithFencing, ..Default::default() };
        let exclusive = server.pulsar().producer("rocketmq/default/fenced-partition-0", fencing).await.unwrap();
        for transaction in transactions {
            client.end("p", transaction, COMMIT).await;
        }

        until_equal(async || server.call("GET", &format!("persistent/{UNDELIVERABLE}/stats"), ()).await.0, 200).await;
        let (operator, mut kept) = (server.subscribe(UNDELIVERABLE, "release").await, json!({}));
        for message in [operator.next_message().await, operator.next_message().await] {
            let (_, held) = message.properties.iter().find(|(name, _)| name == "__rocketmq_held").unwrap();
            kept[str::from_utf8(&message.payload).unwrap()] = held.parse::<Value>().unwrap()["partition"].take();
        }
        let partition = |topic| format!("persistent://rocketmq/default/{topic}-partition-0");
        assert_eq!(kept, json!({"terminated": partition("terminated"), "deleted": partition("deleted")}));
        exclusive.close().await;
        let refusal = client.try_send("full", 0, "x", NONE).await;
        assert!(refusal != 0 && client.try_send("full", 0, "x", json!({"DELAY": 1})).await == refusal);
        server.delete(&path("full/backlogQuota")).await;
        assert_eq!(client.bodies("fenced", 0, 1).await, ["fenced"]);
        assert_eq!(client.bodies("full", end, 1).await, ["full"]);
    });
}

#[test]
fn a_name_server_can_send_its_consumers_to_another_node_and_replaces_that_when_it_hangs() {
    script(async || {
        // A node hangs, and at the end the nodes stop one after the other.
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::TAKEOVER);
        let nodes: [Server; 3] = nodes("rocketmqListeners=rocketmq://HOST:9876 rocketmqRouteToNextBroker=true").await;
        let mut name_server = nodes[0].rocketmq().await;
        let mut routed = async || {
            let route = name_server.ask(ROUTE, json!({"topic": "T"}), b"").await;
            let brokers = (route.code == 0).then(|| route.json("brokerDatas"))?;
            let is_at = |at: usize, node: &Server| brokers[at]["brokerAddrs"]["0"] == format!("{}:9876", node.host());
            nodes.iter().position(|node| is_at(0, node) && is_at(1, &nodes[0]))
        };
        until(async || routed().await > Some(0)).await;
        let (first, began) = (routed().await.unwrap(), Instant::now());
        nodes[first].freeze();
        until_equal(&mut routed, Some(3 - first)).await;
        assert!(began.elapsed() < 15 * SECOND, "{:?}", began.elapsed());
        nodes[first].kill();
    });
}
