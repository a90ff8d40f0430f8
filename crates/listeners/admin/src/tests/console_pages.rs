//! The endpoints behind the console's alerts, owners and charts of the last hour.

use broker::BrokerConfig;
use broker::api::{NewProducer, Publish, TopicName, shared_producer};
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use serde_json::{Value, json};

use super::fixture::{Fixture, with_fixture, with_two_brokers};
use crate::Settings;
use crate::producing::now_ms;

const TOPICS: &str = "/admin/v2/persistent/public/default";

async fn get(fixture: &Fixture, path: &str) -> Value {
    let (status, body) = fixture.request(&format!("GET {path}")).await;
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

/// Stores one entry for each age.
async fn publish(fixture: &Fixture, topic: &str, ages_minutes: &[u64]) {
    let (broker, mut receipts) = (&fixture.admin.broker, Vec::new());
    let outbox = broker.new_outbox();
    let request: NewProducer = shared_producer(TopicName::parse(topic).unwrap(), outbox.clone());
    let (producer, _) = broker.internal_session().create_producer(request).await.unwrap();
    for (sequence_id, age) in (0..).zip(ages_minutes) {
        let metadata = MessageMetadata { publish_time: now_ms() - age * 60_000, ..Default::default() };
        let block = PayloadBlock::build(&metadata, b"m");
        producer.send(Publish {
            sequence_id,
            highest_sequence_id: None,
            messages: 1,
            payload: block.bytes().clone(),
            payload_crc: block.verify().unwrap(),
            is_chunk: false,
            sequencing: Default::default(),
            transaction: None,
        });
        outbox.ready().await;
        outbox.take(&mut receipts);
        receipts.clear();
    }
    producer.close().await;
}

fn entries(hour: &Value) -> Vec<u64> {
    hour["intervals"].as_array().unwrap().iter().map(|one| one["entries"].as_u64().unwrap()).collect()
}

#[test]
fn the_last_hour_is_counted_from_the_stored_log() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = "
            PUT {t}/p/partitions 2 => 204
            PUT {t}/p/subscription/s => 204
            GET {t}/none/lastHour => 404
            GET /admin/v2/non-persistent/public/default/x/lastHour => 405
        ";
        fixture.check(&table.replace("{t}", TOPICS)).await;
        assert_eq!(entries(&get(&fixture, &format!("{TOPICS}/p/lastHour")).await), [0; 12]);
        publish(&fixture, "p-partition-0", &[90, 57, 56, 31]).await;
        // The rest is in another ledger.
        fixture.check(&format!("PUT {TOPICS}/p-partition-0/unload => 204")).await;
        publish(&fixture, "p-partition-0", &[31, 0]).await;
        publish(&fixture, "p-partition-1", &[6, 0]).await;

        let first = get(&fixture, &format!("{TOPICS}/p-partition-0/lastHour")).await;
        assert_eq!(entries(&first), [2, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 1]);
        assert_eq!(first["complete"], true);
        let size = |index: usize| first["intervals"][index]["bytes"].as_u64().unwrap();
        assert!(size(0) > size(11) && size(11) > 0 && size(1) == 0, "{first}");
        let whole = get(&fixture, &format!("{TOPICS}/p/lastHour")).await;
        assert_eq!(entries(&whole), [2, 0, 0, 0, 0, 2, 0, 0, 0, 0, 1, 2]);
        assert_eq!((&whole["complete"], &whole["covered"]), (&json!(false), &json!(2)));
    });
}

#[test]
fn a_near_quota_is_an_alert_and_callers_share_the_report() {
    let settings = Settings { bookies: vec!["bookie:3181".to_owned()], ..Settings::default() };
    with_fixture(BrokerConfig::default(), settings, async |fixture| {
        let table = r#"
            POST /admin/v2/namespaces/public/default/backlogQuota {"limitSize":10,"policy":"producer_exception"} => 204
            PUT {t}/full => 204
            PUT {t}/full/subscription/s => 204
        "#;
        fixture.check(&table.replace("{t}", TOPICS)).await;
        publish(&fixture, "full", &[0]).await;
        let report = get(&fixture, "/admin/v2/alerts").await;
        assert_eq!(report["alerts"].as_object().unwrap().len(), 1, "{report}");
        let case = &report["alerts"]["HulseBacklogNearSizeQuota"]["worst"][0];
        assert_eq!(
            (&case["topic"], &case["severity"]),
            (&json!("persistent://public/default/full"), &json!("critical"))
        );
        assert_eq!(report["brokers"], json!({ &fixture.admin.broker.config().broker_id: null }));
        assert_eq!((&report["bookies"], &report["unanswered"]), (&json!({ "bookie:3181": "running" }), &json!({})));

        fixture.check(&format!("POST {TOPICS}/full/subscription/s/skip_all => 204")).await;
        tokio::time::pause();
        assert_eq!(get(&fixture, "/admin/v2/alerts").await, report);
        tokio::time::advance(std::time::Duration::from_secs(5)).await;
        tokio::time::resume();
        assert_eq!(get(&fixture, "/admin/v2/alerts").await["alerts"], json!({}));
    });
}

#[test]
fn any_broker_names_the_owners_without_assigning_a_bundle() {
    with_two_brokers(async |one, other| {
        let table = r#"
            PUT /admin/v2/namespaces/public/owned {"bundles":{"numBundles":1}} => 204
            PUT /admin/v2/persistent/public/owned/p/partitions 2 => 204
            PUT /admin/v2/namespaces/public/owned/unload => 204
        "#;
        one.check(table).await;
        let list = "/admin/v2/topic-list/public/owned";
        assert_eq!(get(one, list).await["topics"][0].get("owners"), None);
        for _ in 0..2 {
            assert_eq!(get(one, &format!("{list}?owners=true")).await["topics"][0]["owners"], json!([]));
        }
        let found = get(one, "/lookup/v2/topic/persistent/public/owned/p-partition-0").await;
        let owner = found["httpUrl"].as_str().unwrap().trim_start_matches("http://");
        for fixture in [one, other] {
            let row = &get(fixture, &format!("{list}?owners=true")).await["topics"][0];
            assert_eq!((&row["owners"], &row["loaded"]), (&json!([owner]), &json!(0)));
            let hour = get(fixture, "/admin/v2/persistent/public/owned/p/lastHour").await;
            assert_eq!(hour["covered"], if fixture.admin.broker.config().broker_id == owner { 2 } else { 0 });
            fixture.check("PUT /admin/v2/persistent/public/owned/p/unload => 204").await;
        }
    });
}
