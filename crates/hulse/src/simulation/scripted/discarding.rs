//! Nothing is discarded by a policy that has been lifted, or by a clock that is wrong.

use client::{ConsumerOptions, OutgoingMessage, SubscriptionType};
use runtime::simulation::Process;

use crate::simulation::protocols::kafka::Routed;
use crate::simulation::protocols::mqtt::{Login, Message};
use crate::simulation::script::*;

const OFTEN: &str = "transactionCoordinatorEnabled=false messageExpiryCheckIntervalInMinutes=1";
const NAMESPACE: &str = "namespaces/public/default";
const YEAR: Duration = Duration::from_secs(365 * 86_400);
const WEEK_SECONDS: u32 = 7 * 86_400;

fn retention(minutes: i64) -> Value {
    json!({"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1})
}

async fn owner_and_other<'a>(all: &'a [Server], name: &str) -> (&'a Server, &'a Server) {
    let owner = all[0].get(&topic(&format!("{name}/stats"))).await["ownerBroker"].take();
    let at = all.iter().position(|node| owner == format!("{}:8080", node.host())).unwrap();
    (&all[at], &all[(at + 1) % all.len()])
}

async fn backlog(server: &Server, name: &str) -> Value {
    server.get(&topic(&format!("{name}/stats"))).await["subscriptions"]["s"]["msgBacklog"].take()
}

/// Takes the store from the owner of a topic for 25 s. `lift` runs on another node at the beginning of that time.
async fn lift_during_outage(all: &[Server], name: &str, lift: impl AsyncFnOnce(&Server)) {
    [warnings::STORE_OUTAGE, warnings::TAKEOVER, warnings::ABSENT_NODE].into_iter().for_each(announce_fault);
    announce("cannot read changed policies");
    let (owner, other) = owner_and_other(all, name).await;
    owner.cut_from_store();
    tokio::join!(lift(other), wait(25 * SECOND));
    owner.resume();
    wait(20 * SECOND).await;
}

#[test]
fn a_retention_that_is_lifted_while_the_owner_has_no_store_deletes_nothing() {
    script(async || {
        let all: [Server; 3] = nodes(OFTEN).await;
        let path = format!("{NAMESPACE}/retention");
        all[0].post(&path, retention(1)).await;
        all[0].publish("t", numbers(0..100)).await;
        all[0].put(&topic("t/unload"), ()).await;
        let _keeps_it_open = all[0].producer("t").await;
        wait(45 * SECOND).await;
        lift_during_outage(&all, "t", async |other| other.post(&path, retention(-1)).await).await;
        assert_eq!(all[0].read("t").await, numbers(0..100));

        all[0].post(&path, retention(1)).await;
        until_equal(async || all[0].read("t").await.len(), 0).await;
    });
}

#[test]
fn a_ttl_that_is_lifted_while_the_owner_has_no_store_skips_nothing() {
    script(async || {
        let all: [Server; 3] = nodes(OFTEN).await;
        let path = format!("{NAMESPACE}/messageTTL");
        all[0].post(&path, 50).await;
        all[0].subscribe("t", "s").await.close().await;
        all[0].publish("t", numbers(0..1)).await;
        wait(45 * SECOND).await;
        lift_during_outage(&all, "t", async |other| other.post(&path, WEEK_SECONDS).await).await;
        assert_eq!(backlog(&all[0], "t").await, 1);
    });
}

#[test]
fn an_amqp_policy_that_is_lifted_while_the_owner_has_no_store_deletes_no_queue() {
    script(async || {
        let all: [Server; 3] = nodes(&format!("{OFTEN} --amqp")).await;
        let (path, policy) = ("/api/policies/%2F/p", json!({"pattern": "", "definition": {"expires": 15_000}}));
        assert_eq!(all[0].call("PUT", path, policy).await.0, 201);
        let mut channel = all[0].amqp().await;
        channel.declare("q", Value::Null).await;
        channel.publish("q", ["m"]).await;
        channel.close().await;
        lift_during_outage(&all, "q", async |other| other.delete(path).await).await;
        assert_eq!(all[0].amqp().await.get("q").await.unwrap().content.body, "m");
    });
}

#[test]
fn a_node_with_a_wrong_clock_goes_by_the_time_of_the_others() {
    for set_clock in [Process::set_clock_ahead, Process::set_clock_behind] {
        script(async move || {
            let [first, _second, wrong] = nodes(OFTEN).await;
            announce("HulseClockContradicted");
            announce_fault(warnings::ABSENT_NODE);
            first.post(&format!("{NAMESPACE}/messageTTL"), WEEK_SECONDS).await;
            first.post(&format!("{NAMESPACE}/retention"), retention(7 * 24 * 60)).await;
            first.subscribe("t", "s").await.close().await;
            first.publish("t", ["before"]).await;
            wrong.stop().await;
            wrong.start_with(|process| set_clock(process, YEAR)).await;
            until(async || {
                first.put(&format!("{NAMESPACE}/unload"), ()).await;
                let lookup = "/lookup/v2/topic/persistent/public/default/t?authoritative=true";
                wrong.call("GET", lookup, ()).await.1.contains(&wrong.host().to_string())
            })
            .await;
            first.publish("t", ["meanwhile"]).await;
            wait(70 * SECOND).await;
            assert_eq!(backlog(&first, "t").await, 2);
            wrong.cures(&[list::CLOCK_CONTRADICTED], async { set_clock(wrong.node().process(), Duration::ZERO) }).await;

            // Its stamps are neither a year old nor a year ahead.
            first.put(&topic("t/unload"), ()).await;
            assert_eq!(first.read("t").await, ["before", "meanwhile"]);
            assert_eq!(backlog(&first, "t").await, 2);
            leap(8 * DAY).await;
            until_equal(async || backlog(&first, "t").await, 0).await;
        });
    }
}

#[test]
fn a_lone_server_whose_clock_has_jumped_expires_nothing_until_that_is_confirmed() {
    for restarts in [false, true] {
        script(async move || {
            announce("HulseClockContradicted");
            let server = standalone(&format!("{OFTEN} --kafka --mqtt --amqp")).await;
            server.subscribe("t", "s").await.close().await;
            server.post(&topic("t/messageTTL?messageTTL=604800"), ()).await;
            server.publish("t", ["m"]).await;
            server.subscribe("later", "s").await.close().await;
            let later = OutgoingMessage { deliver_at_ms: Some(unix_ms() + 86_400_000), ..message("m") };
            server.producer("later").await.send(later).await.unwrap();
            server.kafka().await.create("k", "retention.ms=604800000").await;
            let mut kafka = Routed::new(server.host(), "k", "g");
            kafka.produce("key", "m").await;
            kafka.commit(1).await;
            // Only the records of a closed ledger expire.
            server.put(&topic("k-partition-0/unload"), ()).await;
            let away = || Login { expiry_s: 86_400, ..Login::lasting("away") };
            let mut device = server.mqtt(away()).await;
            device.subscribe("news").await;
            device.disconnect().await;
            let news = Message { expiry_s: Some(86_400), ..Message::new("news", "m") };
            assert_eq!(server.mqtt(Login::clean("")).await.try_publish(&news).await, 0);
            let mut channel = server.amqp().await;
            channel.declare("q", json!({"x-message-ttl": 86_400_000, "x-expires": 86_400_000})).await;
            channel.publish("q", ["m"]).await;
            channel.close().await;

            if restarts {
                server.stop().await;
                server.start_with(|process| process.set_clock_ahead(YEAR)).await;
            } else {
                server.node().process().set_clock_ahead(YEAR);
            }
            let shared = ConsumerOptions { subscription_type: SubscriptionType::Shared, ..Default::default() };
            let waiting = server.subscribe_with("later", "s", shared).await;
            wait(11 * MINUTE).await;
            assert!(tokio::time::timeout(SECOND, waiting.take(1)).await.is_err());
            let mut kafka = Routed::new(server.host(), "k", "g");
            assert_eq!(backlog(&server, "t").await, 1);
            assert_eq!((kafka.leader().await.log_start("k").await, kafka.committed().await), (0, Some(1)));
            assert_eq!(server.mqtt(away()).await.receive().await, "m");
            assert_eq!(server.amqp().await.get("q").await.unwrap().content.body, "m");

            let confirmation = format!("brokers/configuration/confirmedUnixTime/{}", unix_ms() / 1000 + YEAR.as_secs());
            server.cures(&[list::CLOCK_CONTRADICTED], server.call("POST", &confirmation, ())).await;
            assert_eq!(waiting.take(1).await, ["m"]);
            until_equal(async || backlog(&server, "t").await, 0).await;
            until_equal(async || kafka.leader().await.log_start("k").await, 1).await;
        });
    }
}
