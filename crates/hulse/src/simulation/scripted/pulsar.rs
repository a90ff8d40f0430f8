//! Timers and crashes as Pulsar's clients see them.

use client::{Client, ClientOptions, ConsumerOptions, OutgoingMessage, ProducerOptions, SeekTarget, SubscriptionType};

use crate::simulation::script::*;

const SMALL_LEDGERS: &str = "managedLedgerMaxEntriesPerLedger=5 managedLedgerMinLedgerRolloverTimeMinutes=0";

async fn backlog(server: &Server, name: &str, subscription: &str) -> u64 {
    server.get(&topic(&format!("{name}/stats"))).await["subscriptions"][subscription]["msgBacklog"].as_u64().unwrap()
}

fn shared() -> ConsumerOptions {
    ConsumerOptions { subscription_type: SubscriptionType::Shared, ..ConsumerOptions::default() }
}

#[test]
fn the_policies_of_a_topic_survive_a_crash() {
    script(async || {
        let server = standalone("").await;
        server.put(&topic("t"), ()).await;
        server.post(&topic("t/maxProducers"), 2).await;
        server.crash().await;
        let _producers = [server.producer("t").await, server.producer("t").await];
        let options = ClientOptions { operation_timeout: SECOND, ..ClientOptions::default() };
        let impatient = Client::new(format!("pulsar://{}:6650", server.host()).parse().unwrap(), options);
        let refusal = impatient.producer("t", ProducerOptions::default()).await.err().unwrap();
        assert_eq!(format!("{:?}", refusal.code()), "Some(ProducerBusy)");
        assert_eq!(server.get(&topic("t/maxProducers")).await, 2);
    });
}

#[test]
fn topics_that_nobody_uses_are_deleted() {
    script(async || {
        let server = standalone("").await;
        let has = async |name| server.get("persistent/public/default").await.to_string().contains(name);
        server.subscribe("kept", "s").await.close().await;
        let producer = server.producer("unused").await;
        producer.publish(["x"]).await;
        wait(3 * MINUTE).await;
        assert!(has("/kept").await && has("/unused").await);
        producer.close().await;
        until_equal(
            async || server.get("persistent/public/default").await,
            json!(["persistent://public/default/kept"]),
        )
        .await;
    });
}

#[test]
fn a_seek_that_was_answered_survives_a_crash() {
    script(async || {
        let server =
            standalone("managedLedgerMaxEntriesPerLedger=50 managedLedgerMinLedgerRolloverTimeMinutes=0").await;
        for name in ["first", "second", "third"] {
            let (consumer, mut ids) = (server.subscribe_with(name, "s", shared()).await, Vec::new());
            // Without it, the first ledger may be trimmed between the acknowledgements and the seek.
            server.subscribe(name, "hold").await.close().await;
            server.publish(name, numbers(0..100)).await;
            for _ in 0..100 {
                ids.push(consumer.next_message().await.id());
            }
            ids.iter().for_each(|id| consumer.acknowledge(*id).unwrap());
            until_equal(async || backlog(&server, name, "s").await, 0).await;
            consumer.seek(SeekTarget::Message(ids[30].id())).await.unwrap();
            server.crash().await;
            assert_eq!(backlog(&server, name, "s").await, 70);
        }
    });
}

#[test]
fn delayed_messages_are_listed_and_a_cancelled_one_never_comes() {
    script(async || {
        let (server, path, later_ms) =
            (standalone("").await, topic("t/subscription/s/delayedMessages"), unix_ms() + 3_600_000);
        let (consumer, other) = (server.subscribe_with("t", "s", shared()).await, server.subscribe("t", "other").await);
        let producer = server.producer("t").await;
        let send = async |text, deliver_at_ms| {
            let id = producer.send(OutgoingMessage { deliver_at_ms, ..message(text) }).await.unwrap();
            format!("{}:{}", id.ledger_id, id.entry_id)
        };
        let (plain, due) = (send("plain", None).await, send("due", Some(1000)).await);
        let ids =
            [send("0", Some(later_ms)).await, send("1", Some(later_ms + 1)).await, send("2", Some(later_ms + 2)).await];
        let rows = [0, 1, 2].map(|index| json!({"messageId": ids[index], "deliverAtTime": later_ms + index as u64}));
        assert_eq!(server.get(&format!("{path}?limit=2")).await, json!({"messages": rows[..2], "next": ids[2]}));
        assert_eq!(server.get(&format!("{path}?from={}", ids[2])).await, json!({"messages": rows[2..], "next": null}));

        server.delete(&format!("{path}/{}", ids[1])).await;
        for (id, reason) in [
            (&*plain, "no delivery time"),
            (&*due, "is due"),
            (&*ids[1], "not in the backlog"),
            ("x", "not a message id"),
        ] {
            let (status, text) = server.call("DELETE", &format!("{path}/{id}"), ()).await;
            assert!(status == 412 && text.contains(reason), "{status} {text}");
        }
        assert_eq!(other.take(5).await, ["plain", "due", "0", "1", "2"]);
        consumer.close().await;
        server.crash().await;
        assert_eq!(server.get(&path).await["messages"], json!([rows[0], rows[2]]));
        // An exclusive consumer gets delayed messages at once.
        assert_eq!(server.subscribe("t", "s").await.take(4).await, ["plain", "due", "0", "2"]);
    });
}

#[test]
fn a_quota_by_age_evicts_what_is_too_old_and_nothing_younger() {
    // Without the precise check, the messages of a closed ledger are as old as it is.
    for settings in ["preciseTimeBasedBacklogQuotaCheck=true", SMALL_LEDGERS] {
        script(async move || {
            let (server, path) =
                (standalone(settings).await, "namespaces/public/default/backlogQuota?backlogQuotaType=message_age");
            server.post(path, json!({"limitSize": -1, "limitTime": 20, "policy": "consumer_backlog_eviction"})).await;
            server.subscribe("t", "slow").await.close().await;
            let (producer, mut sent_at) = (server.producer("t").await, Vec::new());
            while backlog(&server, "t", "slow").await as usize >= sent_at.len() / 2 {
                assert!(sent_at.len() < 200, "half of the messages are never evicted");
                wait(SECOND).await;
                sent_at.push(Instant::now());
                producer.publish([(sent_at.len() - 1).to_string()]).await;
            }
            // Nothing is evicted while they are read.
            server.delete(path).await;
            until(async || server.get(&topic("t/stats")).await["backlogQuotaLimitTime"] == -1).await;
            let slow = server.subscribe("t", "slow").await;
            let first: usize = slow.take(1).await[0].parse().unwrap();
            // Eviction goes down to nine tenths of the limit.
            assert!(first > 0 && sent_at[first - 1].elapsed() > 18 * SECOND, "{first}");
            assert_eq!(slow.take(sent_at.len() - first - 1).await, numbers(first + 1..sent_at.len()));
        });
    }
}
