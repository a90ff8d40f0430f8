//! Each test causes conditions, and then applies the cure of their runbooks. [`history`] draws the faults.

mod balance;
mod history;
mod latency;
mod setup;
mod storage;
mod symptoms;
mod topics;

use client::{ConsumerOptions, ProducerOptions, SubscriptionType};
use conditions::{Condition, Findings};
use tokio::time::timeout;

use crate::simulation::node::shrink_logs;
use crate::simulation::script::*;

const MB: u64 = 1 << 20;
/// Without transactions, an idle node costs less.
const QUIET: &str = "transactionCoordinatorEnabled=false";
const NONE: [&str; 0] = [];

/// Repeats `round` for as long as `steps` take.
async fn repeating<T>(mut round: impl AsyncFnMut(), steps: impl Future<Output = T>) -> T {
    let load = async {
        loop {
            round().await;
        }
    };
    // The last round is dropped half-way.
    runtime::select! {
        result = Box::pin(steps) => result,
        never = load => never,
    }
}

async fn other_than_owner<'a>(servers: &'a [Server], name: &str) -> &'a Server {
    let owner = servers[0].get(&topic(&format!("{name}/stats"))).await["ownerBroker"].to_string();
    servers.iter().find(|server| !owner.contains(&server.host().to_string())).unwrap()
}

async fn restart_with(server: &Server, setting: &str) {
    server.stop().await;
    server.set(setting);
    server.start().await;
}

fn shared() -> ConsumerOptions {
    ConsumerOptions { subscription_type: SubscriptionType::Shared, ..Default::default() }
}

/// Returns the names of the open conditions without `Hulse`, the critical ones first.
async fn open(server: &Server) -> Vec<String> {
    let found = server.findings().await;
    let mut names = Vec::from_iter(found.cases().into_iter().map(|(name, _)| name["Hulse".len()..].to_owned()));
    names.dedup();
    names
}

/// Returns the causes of all symptoms, as if no condition of a single cause existed.
fn symptoms(found: &Findings) -> Vec<String> {
    let cases = found.cases();
    let on_their_own = cases.iter().filter(|(name, _)| list::SYMPTOMS.iter().any(|symptom| symptom.name == *name));
    let explained = list::all().flat_map(|cause| found.symptoms_of(cause.name));
    on_their_own.map(|(_, case)| *case).chain(explained).map(|case| case.cause.clone()).collect()
}

async fn figure(server: &Server, name: &str) -> f64 {
    server.metric("hulse_condition", &[&format!("condition=\"Hulse{name}\"")]).await
}

async fn critical_conditions(server: &Server) -> f64 {
    server.metric("hulse_open_conditions", &["critical"]).await
}

fn is_logged_as(message: &str, name: &str) -> bool {
    is_logged(&format!("message=a condition {message} condition=\"Hulse{name}\""))
}

#[test]
fn an_outage_of_the_metadata_store_is_told_in_every_way() {
    script(async || {
        let all: [Server; 3] = nodes("").await;
        assert_eq!(open(&all[0]).await, NONE);
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::STORE_OUTAGE);
        all.iter().for_each(Server::cut_from_store);
        // Nobody has asked so far.
        wait(80 * SECOND).await;
        assert!(is_logged_as("is open", "MetadataStoreUnreachable"));
        assert_eq!(figure(&all[1], "MetadataStoreUnreachable").await, 1.0);
        assert_eq!(critical_conditions(&all[1]).await, 1.0);
        assert_eq!(open(&all[2]).await, ["MetadataStoreUnreachable", "CheckFailed"]);

        all[2]
            .cures(&[list::STORE_UNREACHABLE, list::CHECK_FAILED], async { all.iter().for_each(Server::resume) })
            .await;
        until_equal(async || open(&all[2]).await, NONE).await;
        assert!(is_logged_as("has closed", "MetadataStoreUnreachable"));
        assert_eq!(critical_conditions(&all[1]).await, 0.0);
    });
}

#[test]
fn writable_bookies_are_lacking_only_when_a_second_node_is_down() {
    script(async || {
        let [first, second, third] = nodes("").await;
        first.publish("t", ["a"]).await;
        announce_fault(warnings::ABSENT_NODE);
        third.kill();
        wait(20 * SECOND).await;
        let found = first.findings().await;
        let critical = Vec::from_iter(found.lines().into_iter().filter(|line| line.contains("critical")));
        assert_eq!(critical, [format!("ServerDown critical {}:3181", third.host())], "{found:?}");
        assert_eq!(found.count(&list::CHECK_FAILED), 0, "{found:?}");
        // The alerts need these on the ordinary port.
        assert_eq!(first.metric("bookie_SERVER_STATUS", &["cluster="]).await, 1.0);
        for name in
            ["auditor_NUM_UNDER_REPLICATED_LEDGERS", "hulse_garbage_stopped", "replication_worker_NUM_BYTES_READ"]
        {
            first.metric(name, &["cluster="]).await;
        }

        second.kill();
        wait(20 * SECOND).await;
        assert_eq!(figure(&first, "TooFewWritableBookies").await, 1.0);
        first.cures(&[list::TOO_FEW_WRITABLE, list::SERVER_DOWN], join_all([second.start(), third.start()])).await;
        until_equal(async || open(&first).await, NONE).await;
    });
}

#[test]
fn a_node_that_is_cut_off_from_the_bookies_says_so() {
    script(async || {
        let [first, second, third] = nodes("").await;
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::PARTITION);
        first.partition(&second);
        first.partition(&third);
        wait(20 * SECOND).await;
        assert_eq!(figure(&first, "BookiesUnreachable").await, 1.0);
        assert_eq!(critical_conditions(&second).await, 0.0);
        first.cures(&[list::BOOKIES_UNREACHABLE], async { heal() }).await;
        until_equal(async || open(&first).await, NONE).await;
    });
}

#[test]
fn a_full_standalone_is_full_and_not_soon_full() {
    script(async || {
        // The embedded metadata store needs 8 MB for itself.
        shrink_logs(4 * MB, 20 * MB);
        let all = [standalone("").await];
        fill(&all, 30 * MB, &[list::DISK_FULL, list::STANDALONE_READ_ONLY]).await;
        all[0].cures(&[list::DISK_FULL, list::STANDALONE_READ_ONLY], all[0].delete(&topic("t?force=true"))).await;
    });
}

#[test]
fn full_nodes_are_not_called_standalone() {
    script(async || {
        shrink_logs(4 * MB, 4 * MB);
        let all = nodes::<3>("").await;
        fill(&all, 16 * MB, &[list::DISK_FULL, list::TOO_FEW_WRITABLE, list::NOT_WRITABLE]).await;
        let path = topic("t?force=true");
        all[0].cures(&[list::DISK_FULL, list::TOO_FEW_WRITABLE, list::NOT_WRITABLE], all[0].delete(&path)).await;
    });
}

/// Fills the disks with the topic `t`. Exactly the `expected` conditions must then be open.
async fn fill(servers: &[Server], free_bytes: u64, expected: &[Condition]) {
    announce_fault(warnings::ABSENT_NODE);
    announce_fault(warnings::FULL_DISKS);
    runtime::simulation::speed_up_network();
    let (server, text) = (&servers[0], "x".repeat(64 << 10));
    server.subscribe("t", "s").await.close().await;
    server.publish("t", vec![&text; 200]).await;
    servers.iter().for_each(|one| one.disk().set_capacity_bytes(Some(one.disk().used_bytes() + free_bytes)));
    let producer = server.producer("t").await;
    while let Ok(Ok(_)) = timeout(20 * SECOND, producer.send(message(&text))).await {}
    drop(producer);
    Server::close_pulsar_clients().await;
    let mut full = 0;
    for one in servers {
        full += u64::from(one.metric("hulse_disk_seconds_until_full", &[]).await == 0.0);
    }
    // Publishing stops when two of three nodes are full, so the third may only be filling.
    let found = server.findings().await;
    assert_eq!(found.count(&list::DISK_FULL), full);
    assert!(found.count(&list::DISK_FILLING) + full <= servers.len() as u64, "{found:?}");
    let names = Vec::from_iter(open(server).await.into_iter().filter(|name| name != "BookieDiskFilling"));
    assert_eq!(names, Vec::from_iter(expected.iter().map(|one| &one.name["Hulse".len()..])));
}

#[test]
fn a_backlog_counts_the_messages_of_batches_and_only_its_tenant_sees_it() {
    script(async || {
        let server = standalone("").await;
        server.put("tenants/other", json!({"allowedClusters": ["standalone"]})).await;
        server.subscribe("t", "s").await.close().await;
        let producer = server.pulsar().producer("t", ProducerOptions::default()).await.unwrap();
        let receipts = join_all(numbers(0..6000).iter().map(|text| producer.send(message(text)))).await;
        assert!(receipts.iter().all(Result::is_ok));
        assert!(server.metric("pulsar_subscription_back_log", &[]).await < 600.0);
        // The topic that is opened again has not seen the batches.
        server.put(&topic("t/unload"), ()).await;
        server.get(&topic("t/stats")).await;
        wait(MINUTE + SECOND).await;
        assert_eq!(figure(&server, "BacklogHigh").await, 6000.0);
        let own = server.get("alerts/public").await;
        let cause = &own["alerts"]["HulseBacklogHigh"]["worst"][0]["cause"];
        assert_eq!(cause, "s on persistent://public/default/t is 6000 messages behind");
        assert_eq!(server.get("alerts/other").await, json!({"alerts": {}}));

        server.cures(&[list::BACKLOG], server.delete(&topic("t/subscription/s"))).await;
        assert_eq!(open(&server).await, NONE);
    });
}

#[test]
fn a_certificate_expires_until_its_file_is_replaced() {
    script(async || {
        let (folder, key) = (tempfile::tempdir().unwrap(), rcgen::KeyPair::generate().unwrap());
        let (certificate, key_file) = (folder.path().join("certificate.pem"), folder.path().join("key.pem"));
        // The comment changes the length of the file, by which it is seen to have changed.
        let issue = |comment: &str| {
            let mut params = rcgen::CertificateParams::default();
            params.not_before = rcgen::date_time_ymd(1970, 1, 1) + runtime::clock::unix();
            params.not_after = params.not_before + 90 * DAY;
            std::fs::write(&certificate, format!("{comment}\n{}", params.self_signed(&key).unwrap().pem())).unwrap();
        };
        issue("first");
        std::fs::write(&key_file, key.serialize_pem()).unwrap();
        let files = format!("tlsCertificateFilePath={} tlsKeyFilePath={}", certificate.display(), key_file.display());
        let server = standalone(&format!("brokerServicePortTls=6651 {files}")).await;
        let expiry = server.metric("hulse_certificate_expiry_timestamp_seconds", &["certificate.pem"]).await;
        assert!((expiry - (runtime::clock::unix() + 90 * DAY).as_secs_f64()).abs() < 60.0, "{expiry}");
        leap(70 * DAY).await;
        assert_eq!(open(&server).await, NONE);
        announce("HulseCertificateExpiring");
        leap(10 * DAY).await;
        assert_eq!(open(&server).await, ["CertificateExpiring"]);
        server.cures(&[list::CERTIFICATE_EXPIRING], async { issue("renewed in time") }).await;
        leap(91 * DAY).await;
        assert_eq!(open(&server).await, ["CertificateExpired"]);
        announce("HulseCertificateExpired");
        wait(2 * MINUTE).await;
        assert!(is_logged("WARN message=a condition is open condition=\"HulseCertificateExpired\""));

        server.cures(&[list::CERTIFICATE_EXPIRED], async { issue("the certificate that is renewed") }).await;
        until_equal(async || open(&server).await, NONE).await;
    });
}

#[test]
fn a_blocked_subscription_goes_on_when_its_consumer_acknowledges() {
    script(async || {
        let server = standalone("maxUnackedMessagesPerSubscription=2").await;
        let consumer = server.subscribe_with("t", "s", shared()).await;
        server.publish("t", numbers(0..10)).await;
        assert_eq!(open(&server).await, ["SubscriptionBlocked"]);
        server.cures(&[list::BLOCKED], consumer.take(10)).await;
        assert_eq!(open(&server).await, NONE);
    });
}

#[test]
fn delayed_messages_that_arrive_without_a_consumer_are_not_due() {
    script(async || {
        let server = standalone("").await;
        let counts = async || {
            let stats = server.get(&topic("t/stats")).await;
            ["msgBacklogNoDelayed", "msgDelayed"].map(|key| stats["subscriptions"]["s"][key].as_u64().unwrap())
        };
        server.subscribe_with("t", "s", shared()).await.close().await;
        let producer = server.producer("t").await;
        let delay = async |count: usize, seconds: u64| {
            for _ in 0..count {
                let deliver_at_ms = Some(unix_ms() + seconds * 1000);
                producer.send(client::OutgoingMessage { deliver_at_ms, ..message("later") }).await.unwrap();
            }
        };
        producer.publish(numbers(0..3)).await;
        delay(50, 3600).await;
        delay(5, 20).await;
        assert_eq!(counts().await, [3, 55]);
        wait(21 * SECOND).await;
        assert_eq!(counts().await, [8, 50]);

        // What a consumer has read is counted once.
        let consumer = server.subscribe_with("t", "s", shared()).await;
        wait(SECOND).await;
        assert_eq!(counts().await, [8, 50]);
        consumer.close().await;
        delay(10, 3600).await;
        assert_eq!(counts().await, [8, 60]);

        // What was skipped hides nothing that is due.
        server.subscribe_with("t", "other", shared()).await.close().await;
        delay(10, 3600).await;
        server.post(&topic("t/subscription/other/skip_all"), ()).await;
        producer.publish(numbers(0..4)).await;
        assert_eq!(server.get(&topic("t/stats")).await["subscriptions"]["other"]["msgBacklogNoDelayed"], 4);
    });
}

#[test]
fn a_third_node_tells_of_a_partition_between_the_other_two() {
    script(async || {
        let [first, second, third] = nodes(QUIET).await;
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::PARTITION);
        first.partition(&second);
        wait(50 * SECOND).await;
        assert_eq!(figure(&first, "PeerUnreachable").await, 1.0);
        third.cures(&[list::PEER_UNREACHABLE], async { heal() }).await;
    });
}

#[test]
fn authentications_fail_until_the_token_is_renewed() {
    script(async || {
        let server = standalone(TOKENS).await;
        let url = format!("http://{}:8080/admin/v2/clusters", server.host());
        let presented = std::cell::RefCell::new(expiring_token("admin", SECOND));
        leap(HOUR).await;
        let ask = async || {
            let token = presented.borrow().clone();
            crate::simulation::cluster::request("GET", url.clone(), &Value::Null, Some(&token)).await.unwrap();
            wait(600 * MILLISECOND).await;
        };
        repeating(ask, server.cures(&[list::AUTHENTICATION], async { presented.replace(token("admin")) })).await;
    });
}
