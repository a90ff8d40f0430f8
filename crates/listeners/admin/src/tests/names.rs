//! Names in paths, the topics that hold the brokers' state, and subscriptions that only some partitions have.

use broker::BrokerConfig;
use broker::api::TopicName;
use serde_json::Value;

use super::fixture::{Fixture, with_fixture, with_two_brokers};
use crate::Settings;
use crate::producing::now_ms;

const TOPICS: &str = "/admin/v2/persistent/public/default";

async fn check(fixture: &Fixture, table: &str) {
    fixture.check(&table.replace("{t}", TOPICS).replace("{n}", "/admin/v2/namespaces")).await;
}

/// Returns the backlog of the subscription on a topic below `/admin/v2/persistent`.
async fn backlog(fixture: &Fixture, topic: &str, subscription: &str) -> Option<u64> {
    let (_, stats) = fixture.request(&format!("GET /admin/v2/persistent/{topic}/stats")).await;
    serde_json::from_str::<Value>(&stats).unwrap()["subscriptions"][subscription]["msgBacklog"].as_u64()
}

async fn publish(fixture: &Fixture, topic: &str) {
    fixture.check(&format!(r#"POST /topics/persistent/{topic} {{"messages":[{{"payload":"m"}}]}} => 200"#)).await;
}

#[test]
fn a_plus_in_a_topic_is_a_space() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {t}/t%2Bx => 204
            PUT {t}/t+x => 204
            PUT {t}/t%20x => 409
            GET {t} => 200 ["persistent://public/default/t x","persistent://public/default/t+x"]
            POST /admin/v2/schemas/public/default/t+x/schema {"type":"STRING","schema":"","properties":{}} => 200
            GET /admin/v2/schemas/public/default/t%20x/schema => 200
            GET /admin/v2/schemas/public/default/t%2Bx/schema => 404
            DELETE {t}/t+x => 204
            GET {t} => 200 ["persistent://public/default/t+x"]
            PUT {t}/%RETRY%g+%252B => 204
            GET {t} => 200 ["persistent://public/default/%RETRY%g %2B","persistent://public/default/t+x"]
        "#;
        check(&fixture, table).await;
    });
}

#[test]
fn each_route_decodes_a_subscription_as_pulsar_does() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {t}/t => 204
            PUT {t}/t/subscription/a%2Bb => 204
            PUT {t}/t/subscription/a%252Bb => 204
            PUT {t}/t/subscription/100% => 204
            GET {t}/t/subscriptions => 200 ["100%","a b","a+b"]
            POST {t}/t/a%2Bb/dispatchRate {"dispatchThrottlingRateInMsg":7} => 204
            POST {t}/t/a+b/dispatchRate {"dispatchThrottlingRateInMsg":8} => 204
            GET {t}/t/a%2Bb/dispatchRate => 200 {"dispatchThrottlingRateInByte":0,"dispatchThrottlingRateInMsg":7,*
            POST {n}/public/default/unsubscribe/a+b => 204
            GET {t}/t/subscriptions => 200 ["100%","a b"]
        "#;
        check(&fixture, table).await;
    });
}

#[test]
fn a_request_about_a_namespace_keeps_the_state_of_the_brokers() {
    let config =
        BrokerConfig { force_delete_namespace_allowed: true, force_delete_tenant_allowed: true, ..Default::default() };
    with_fixture(config, Settings::default(), async |fixture| {
        let broker = &fixture.admin.broker;
        let cluster = &broker.config().cluster;
        for log in ["shop/__kafka/__consumer_offsets", "iot/__mqtt/__system_log_sessions"] {
            let log = TopicName::parse(log).unwrap();
            let tenant =
                format!(r#"PUT /admin/v2/tenants/{} {{"allowedClusters":["{cluster}"]}} => 204"#, log.tenant());
            fixture.check(&tenant).await;
            broker.create_system_log(&log, 2).await.unwrap();
        }
        let table = r#"
            GET /admin/v2/persistent/shop/__kafka/partitioned => 200 []
            DELETE {n}/shop/__kafka => 409 reason: Cannot delete non empty namespace: persistent://shop/__kafka/__consumer_offsets holds*
            DELETE {n}/shop/__kafka?force=true => 409
            DELETE {n}/iot/__mqtt => 409
            DELETE {n}/iot/__mqtt?force=true => 409
            DELETE /admin/v2/persistent/shop/__kafka/__consumer_offsets/partitions => 412
            # A tenant's offsets go with it, but only when nothing else is left.
            PUT {n}/shop/orders => 204
            DELETE /admin/v2/tenants/shop => 409
            GET /admin/v2/persistent/shop/__kafka/partitioned?includeSystemTopic=true => 200 ["persistent://shop/__kafka/__consumer_offsets"]
            DELETE {n}/shop/orders => 204
            DELETE /admin/v2/tenants/shop => 204
            # The sessions are those of all tenants.
            DELETE /admin/v2/tenants/iot => 409
            DELETE /admin/v2/tenants/iot?force=true => 204

            PUT {n}/public/__rocketmq => 204
            PUT /admin/v2/persistent/public/__rocketmq/SCHEDULE_1_shop_TOPIC/subscription/release => 204
            PUT /admin/v2/persistent/public/__rocketmq/mine/subscription/release => 204
        "#;
        check(&fixture, table).await;
        let (schedule, mine) = ("public/__rocketmq/SCHEDULE_1_shop_TOPIC", "public/__rocketmq/mine");
        publish(&fixture, schedule).await;
        publish(&fixture, mine).await;
        let table = r#"
            POST {n}/public/__rocketmq/clearBacklog => 204
            POST {n}/public/__rocketmq/unsubscribe/release => 204
            DELETE {n}/public/__rocketmq?force=true => 409
            DELETE /admin/v2/persistent/{schedule} => 412
            DELETE /admin/v2/persistent/{schedule}/truncate => 405
        "#;
        check(&fixture, &table.replace("{schedule}", schedule)).await;
        assert_eq!(backlog(&fixture, schedule, "release").await, Some(1));
        assert_eq!(backlog(&fixture, mine, "release").await, None);
        let table = r#"
            DELETE /admin/v2/persistent/{schedule}?force=true => 204
            DELETE {n}/public/__rocketmq?force=true => 204
        "#;
        check(&fixture, &table.replace("{schedule}", schedule)).await;
    });
}

#[test]
fn the_state_of_the_brokers_is_kept_under_its_configured_names() {
    let config = BrokerConfig {
        force_delete_namespace_allowed: true,
        force_delete_tenant_allowed: true,
        function_metadata_topic: "persistent://public/jobs/all".to_owned(),
        kafka_metadata_tenant: "kafka".to_owned(),
        ..Default::default()
    };
    with_fixture(config, Settings::default(), async |fixture| {
        let broker = &fixture.admin.broker;
        let cluster = &broker.config().cluster;
        fixture.check(&format!(r#"PUT /admin/v2/tenants/kafka {{"allowedClusters":["{cluster}"]}} => 204"#)).await;
        broker.create_system_log(&TopicName::parse("kafka/__kafka/__consumer_offsets").unwrap(), 2).await.unwrap();
        let table = r#"
            DELETE /admin/v2/tenants/kafka => 409
            GET /admin/v2/persistent/kafka/__kafka/partitioned?includeSystemTopic=true => 200 ["persistent://kafka/__kafka/__consumer_offsets"]
            DELETE /admin/v2/tenants/kafka?force=true => 204

            PUT {n}/public/jobs => 204
            PUT /admin/v2/persistent/public/jobs/all => 204
            DELETE {n}/public/jobs?force=true => 409
            DELETE /admin/v2/persistent/public/jobs/all/truncate => 405
            DELETE /admin/v2/persistent/public/jobs/all => 412
            DELETE /admin/v2/persistent/public/jobs/all?force=true => 204
        "#;
        check(&fixture, table).await;
    });
}

#[test]
fn a_partition_without_the_subscription_does_not_keep_a_request_from_the_next() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {t}/t/partitions 3 => 204
            PUT {t}/t-partition-0/subscription/s => 204
            PUT {t}/t-partition-2/subscription/s => 204
        "#;
        check(&fixture, table).await;
        let partitions = ["public/default/t-partition-0", "public/default/t-partition-2"];
        for partition in partitions {
            publish(&fixture, partition).await;
        }
        // Ages are counted in whole milliseconds.
        let published_ms = now_ms();
        while now_ms() < published_ms + 2 {
            tokio::task::yield_now().await;
        }
        for (request, left) in [("skip_all", 0), ("resetcursor/0", 1), ("expireMessages/0", 0)] {
            check(&fixture, &format!("POST {{t}}/t/subscription/s/{request} => 404")).await;
            for partition in partitions {
                assert_eq!(backlog(&fixture, partition, "s").await, Some(left), "{request} on {partition}");
            }
        }
        let table = r#"
            PUT {t}/t/subscription/s/properties {"a":"b"} => 404
            GET {t}/t-partition-2/subscription/s/properties => 200 {"a":"b"}
            DELETE {t}/t/subscription/s => 204
            GET {t}/t/subscriptions => 200 []
        "#;
        check(&fixture, table).await;
    });
}

#[test]
fn a_forwarded_request_names_the_same_topic_and_subscription() {
    with_two_brokers(async |first, second| {
        check(first, "PUT {t}/a+%2B%25/partitions 8 => 204").await;
        for fixture in [first, second] {
            let table = r#"
                PUT {t}/a+%2B%25/subscription/s%2B%252B%2525 => 204
                GET {t}/a%20%2B%25/subscriptions => 200 ["s +%"]
                DELETE {t}/a+%2B%25/subscription/s%2B%252B%2525 => 204
            "#;
            check(fixture, table).await;
        }
    });
}
