//! Incidents that no condition describes. Their symptoms must name the subject within a minute, and end with the cure.

use bookkeeper_proto::{LedgerId, LedgersRoot};
use conditions::Case;
use metadata::Expected;

use super::*;
use crate::simulation::cluster::NAMESPACE;

const NAME: &str = "persistent://public/default/t";

/// A client gives an attempt up after this time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Requires that only `condition` is open within a minute, with a case for each of the `subjects`. Returns those cases.
async fn named<const COUNT: usize>(server: &Server, condition: &Condition, subjects: [&str; COUNT]) -> [Case; COUNT] {
    let began = Instant::now();
    loop {
        let found = server.findings().await;
        assert!(began.elapsed() <= MINUTE, "{subjects:?} are not named: {found:#?}");
        let cases = found.cases();
        assert!(cases.iter().all(|(name, _)| *name == condition.name), "{found:#?}");
        let about = subjects.map(|subject| cases.iter().find(|(_, case)| case.cause.contains(subject)));
        if about.iter().all(Option::is_some) {
            return about.map(|found| found.unwrap().1.clone());
        }
    }
}

/// Requires that no condition is open within this time.
async fn well_within(server: &Server, time: Duration) {
    let began = Instant::now();
    until_equal(async || open(server).await, NONE).await;
    assert!(began.elapsed() <= time, "{:?}", began.elapsed());
}

/// One attempt of a client that connects for each message, and its pause.
async fn try_to_publish(client: &client::Client, name: &str) {
    let attempt = async {
        let producer = client.producer(name, ProducerOptions::default()).await.ok()?;
        producer.send(message("x")).await.ok()?;
        producer.close().await;
        Some(())
    };
    let _ = timeout(ATTEMPT_TIMEOUT, attempt).await;
    wait(2 * SECOND).await;
}

/// Leaves a message of the subscription `s` in a closed ledger, and returns that ledger.
async fn close_ledger_with(server: &Server, name: &str, text: &str) -> LedgerId {
    server.subscribe(name, "s").await.close().await;
    server.publish(name, [text]).await;
    let stats = server.get(&topic(&format!("{name}/internalStats"))).await;
    server.put(&topic(&format!("{name}/unload")), ()).await;
    LedgerId(stats["ledgers"].as_array().unwrap().last().unwrap()["ledgerId"].as_i64().unwrap())
}

#[test]
fn a_missing_ledger_stops_a_subscription_until_its_entry_is_skipped() {
    script(async || {
        let [node] = nodes(QUIET).await;
        announce("an entry cannot be read");
        announce_fault(warnings::ABSENT_NODE);
        let ledger = close_ledger_with(&node, "t", "lost").await;
        node.publish("t", ["kept"]).await;
        node.store().delete(&LedgersRoot::default().ledger(ledger), Expected::Any).await.unwrap();
        // The node still has the ledger in memory.
        node.crash().await;
        let consumer = node.subscribe("t", "s").await;
        let [case] = named(&node, &list::DELIVERY_STALLED, [&format!("nothing to s on {NAME} for ")]).await;
        assert!(case.cause.contains(&format!("cannot read ledger {ledger}")), "{case:?}");
        assert!(
            case.cure.contains(&format!("`hulse admin topics skip --count 1 --subscription s {NAME}`")),
            "{case:?}"
        );
        let own = node.get("alerts/public").await;
        assert_eq!(own["alerts"]["HulseDeliveryStalled"]["worst"][0]["subscription"], "s");
        node.cures(&[list::DELIVERY_STALLED], node.post(&topic("t/subscription/s/skip/1"), ())).await;
        assert_eq!(consumer.take(1).await, ["kept"]);
    });
}

#[test]
fn the_transaction_of_a_dead_client_stops_consumers_until_it_is_aborted() {
    script(async || {
        let server = standalone("--kafka transactionCoordinatorEnabled=true").await;
        server.kafka().await.create("t", "").await;
        let consumer = server.subscribe("t", "s").await;
        let client = server.pulsar();
        let producer = client.producer("t", ProducerOptions::default()).await.unwrap();
        let mut transaction = client.transaction(HOUR).await.unwrap();
        transaction.queue(&producer, message("never committed")).await.unwrap();
        for _ in 0..10 {
            assert_eq!(open(&server).await, NONE, "its client is alive");
            transaction.queue(&producer, message("never committed")).await.unwrap();
        }
        wait(SECOND).await;
        client.close().await;
        server.publish("t", ["later"]).await;
        let mut kafka = server.kafka().await;
        let fetch = async || kafka.fetch_committed("t", 0).await;
        let steps = async {
            let subjects = ["nothing to s on", "nothing to the readers at offset 0 of"];
            let id = transaction.id();
            for case in named(&server, &list::DELIVERY_STALLED, subjects).await {
                assert!(case.cause.ends_with(&format!("the transaction {id} is open")), "{case:?}");
                assert!(case.cure.contains(&format!("-m {} -l {}`", id.coordinator, id.sequence)), "{case:?}");
            }
            let abort = format!("/admin/v3/transactions/abortTransaction/{}/{}", id.coordinator, id.sequence);
            assert!(server.call("POST", &abort, ()).await.0 < 300);
            well_within(&server, 15 * SECOND).await;
        };
        repeating(fetch, steps).await;
        assert_eq!(consumer.take(1).await, ["later"]);
    });
}

#[test]
fn a_damaged_node_keeps_a_topic_closed_until_it_is_restored() {
    script(async || {
        let server = standalone("").await;
        announce("cannot open topic");
        close_ledger_with(&server, "t", "kept").await;
        let flip = async || {
            let invert = |node: &mut [u8]| node.iter_mut().for_each(|byte| *byte = !*byte);
            server.damage_metadata("/managed-ledgers/public/default/persistent/t", invert).await;
        };
        flip().await;
        let client = server.pulsar();
        let topics = ["t".to_owned()];
        let subscribe = async || {
            if let Ok(Ok(consumer)) = timeout(ATTEMPT_TIMEOUT, client.subscribe(&topics, "s", shared())).await {
                consumer.close().await;
            }
            wait(2 * SECOND).await;
        };
        let steps = async {
            let [case] = named(&server, &list::OPENINGS_FAILING, [&format!("open consumers of {NAME} for ")]).await;
            assert!(case.cause.contains("cannot open topic") && case.cure.contains("backup"), "{case:?}");
            server.cures(&[list::OPENINGS_FAILING], flip()).await;
        };
        repeating(subscribe, steps).await;
    });
}

#[test]
fn tiered_storage_that_hangs_stops_subscriptions_and_readers_by_offset() {
    script(async || {
        let tiered = "managedLedgerOffloadDriver=S3 managedLedgerOffloadBucket=b
            managedLedgerOffloadServiceEndpoint=http://never-dialled.invalid";
        let server = standalone(&format!("--kafka {tiered}")).await;
        announce("cannot read entries for the subscription");
        announce("tiered storage is unusable");
        server.put("namespaces/public/default/offloadDeletionLagMs", 0).await;
        server.kafka().await.create("t", "").await;
        let path = topic("t-partition-0/offload");
        close_ledger_with(&server, "t-partition-0", "old").await;
        server.publish("t", ["new"]).await;
        server.put(&path, json!({"ledgerId": i64::MAX, "entryId": 0})).await;
        until_equal(async || server.get(&path).await["status"].clone(), "SUCCESS").await;
        server.trim("t-partition-0").await;
        wait(SECOND).await;
        server.crash().await;
        server.set_object_store_hanging(true);
        let consumer = server.subscribe("t", "s").await;
        let mut kafka = server.kafka().await;
        let steps = async {
            named(&server, &list::DELIVERY_STALLED, ["nothing to s on", "nothing to the readers at offset 0 of"]).await;
            server.set_object_store_hanging(false);
            assert_eq!(consumer.take(2).await, ["old", "new"]);
            well_within(&server, MINUTE).await;
        };
        repeating(async || kafka.fetch_committed("t", 0).await, steps).await;
    });
}

#[test]
fn an_isolation_policy_without_a_broker_fails_lookups_until_it_is_deleted() {
    script(async || {
        let [node] = nodes(QUIET).await;
        announce_the_final_stop();
        node.put("namespaces/public/apart", ()).await;
        let path = "clusters/hulse/namespaceIsolationPolicies/apart";
        let failover =
            json!({"policy_type": "min_available", "parameters": {"min_limit": "1", "usage_threshold": "100"}});
        let policy = json!({"namespaces": ["public/apart"], "primary": ["gone"], "auto_failover_policy": failover});
        node.post(path, policy).await;
        let client = node.pulsar();
        let steps = async {
            named(&node, &list::OPENINGS_FAILING, ["look up persistent://public/apart/t for "]).await;
            node.delete(path).await;
            well_within(&node, 20 * SECOND).await;
        };
        repeating(async || try_to_publish(&client, "public/apart/t").await, steps).await;
    });
}

#[test]
fn writes_that_the_store_does_not_answer_fail_each_new_topic_of_a_namespace() {
    script(async || {
        let [node] = nodes(QUIET).await;
        announce_the_final_stop();
        node.publish("t", ["first"]).await;
        node.node().machine().store.stall_writes(&["/managed-ledgers/public/default/persistent/new"]);
        let mut names = (0..).map(|number| format!("new-{number}"));
        let publish = async || {
            // The broker stops waiting when the connection closes.
            try_to_publish(&node.pulsar(), &names.next().unwrap()).await;
            Server::close_pulsar_clients().await;
        };
        let steps = async {
            named(&node, &list::PUBLISHES_FAILING, ["open producers of the topics in public/default for "]).await;
            node.node().machine().store.stall_writes(&[]);
            well_within(&node, 20 * SECOND).await;
        };
        repeating(publish, steps).await;
    });
}

#[test]
fn publishes_wait_while_the_store_does_not_record_the_first_ledger() {
    script(async || {
        let [node] = nodes(QUIET).await;
        announce_the_final_stop();
        let consumer = node.subscribe("t", "s").await;
        node.node().machine().store.stall_writes(&["/ledgers/0", "/managed-ledgers/public/default/persistent/t"]);
        let producer = node.producer("t").await;
        let steps = async {
            named(&node, &list::PUBLISHES_FAILING, [&format!("confirmed no publish to {NAME} for ")]).await;
            node.cures(&[list::PUBLISHES_FAILING], async { node.node().machine().store.stall_writes(&[]) }).await;
        };
        let publish = async || _ = tokio::join!(producer.send(message("x")), wait(SECOND));
        repeating(publish, steps).await;
        assert_eq!(consumer.take(1).await, ["x"]);
    });
}

#[test]
fn producers_that_a_quota_refuses_appear_under_it() {
    script(async || {
        let server = standalone("").await;
        server.subscribe("t", "s").await.close().await;
        server.publish("t", ["x".repeat(6000)]).await;
        let path = "namespaces/public/default/backlogQuota";
        let quota = |bytes: u64| json!({"limitSize": bytes, "limitTime": -1, "policy": "producer_exception"});
        server.post(path, quota(5000)).await;
        let client = server.pulsar();
        let steps = async {
            wait(45 * SECOND).await;
            assert_eq!(open(&server).await, ["BacklogNearSizeQuota"]);
            let found = server.findings().await;
            let [symptom] = found.symptoms_of(list::SIZE_QUOTA.name) else { panic!("{found:#?}") };
            assert!(symptom.cause.contains(NAME) && symptom.cause.ends_with("backlog quota exceeded"), "{symptom:?}");
            assert_eq!(critical_conditions(&server).await, 1.0);
            server.post(path, quota(1 << 20)).await;
            well_within(&server, 20 * SECOND).await;
        };
        repeating(async || try_to_publish(&client, "t").await, steps).await;
    });
}

#[test]
fn the_mistakes_and_the_choices_of_clients_are_no_symptoms() {
    script(async || {
        let server = standalone("").await;
        server.put("namespaces/public/secret", ()).await;
        server.post("namespaces/public/secret/encryptionRequired", true).await;
        let slow = ConsumerOptions { receiver_queue: 1, ..ConsumerOptions::default() };
        let _takes_nothing = server.subscribe_with("t", "full", slow).await;
        let _gets_nothing_due = server.subscribe_with("later", "s", shared()).await;
        let deliver_at_ms = Some(unix_ms() + DAY.as_millis() as u64);
        server.producer("later").await.send(client::OutgoingMessage { deliver_at_ms, ..message("x") }).await.unwrap();
        let client = server.pulsar();
        let mistakes = async || {
            // The last one keeps its topic active.
            for name in ["public/secret/t", "no/such/namespace", "t"] {
                try_to_publish(&client, name).await;
            }
            let second = client.subscribe(&["t".to_owned()], "full", ConsumerOptions::default()).await;
            assert!(second.is_err());
        };
        let steps = async {
            for _ in 0..25 {
                assert_eq!(open(&server).await, NONE);
            }
        };
        repeating(mistakes, steps).await;
    });
}

#[test]
#[ignore = "long"]
fn without_a_fault_no_client_of_any_protocol_has_a_symptom() {
    script(async || {
        let reference = reference("").await;
        let node = &reference.nodes[0];
        let moves = async {
            for _ in 0..6 {
                node.put(&format!("namespaces/{NAMESPACE}/unload"), ()).await;
                for _ in 0..3 {
                    assert_eq!(symptoms(&node.findings().await), NONE);
                }
            }
        };
        reference.under_load(moves).await;
        announce_the_final_stop();
    });
}
