//! The entries that a topic has stored in the last hour.

use broker::BrokerConfig;
use broker::api::{NewProducer, Publish, TopicName, shared_producer};
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use serde_json::{Value, json};

use super::fixture::{Fixture, with_fixture};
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
            times: None,
            deliver_at_ms: 0,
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
