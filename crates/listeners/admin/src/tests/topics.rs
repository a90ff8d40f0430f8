//! The topic endpoints. The expected responses are those of Pulsar 4.0.1.

use broker::BrokerConfig;
use metadata::{Expected, MetadataStore};

use super::fixture::with_fixture;
use crate::Settings;

const TOPICS: &str = "/admin/v2/persistent/public/default";

#[test]
fn topics_are_listed_by_bundle() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {t}/t => 204
            PUT {t}/tt => 204
            GET {t}/t/partitions => 200 {"partitions":0,"deleted":false}
            GET /lookup/v2/topic/persistent/public/default/t/bundle => 200 0x80000000_0xc0000000
            GET {t}?bundle=0x80000000_0xc0000000 => 200 ["persistent://public/default/t"]
            GET {t}?bundle=0x80000000_0xd0000000 => 200 []
            GET {t}?bundle= => 200 ["persistent://public/default/t","persistent://public/default/tt"]
            GET /admin/v2/persistent/public/none/partitioned => 404 reason: Namespace does not exist
            PUT /admin/v2/non-persistent/public/default/tt => 204
            GET /admin/v2/non-persistent/public/default/0x80000000_0xc0000000 => 200 ["non-persistent://public/default/tt"]
            GET /admin/v2/non-persistent/public/default/0x00000000_0x40000000 => 200 []
            GET {t}/0x80000000_0xc0000000 => 405
        "#;
        fixture.check(&table.replace("{t}", TOPICS)).await;
    });
}

#[test]
fn names_that_are_also_paths() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {t}/partitioned => 204
            GET {t}/partitioned => 200 []
            GET {t} => 200 ["persistent://public/default/partitioned"]
            DELETE {t}/partitioned => 204
            POST {n}/permissions/subscription ["produce"] => 204
            GET {n}/permissions => 200 {"subscription":["produce"]}
            DELETE {n}/permissions/subscription => 204
            GET {n}/permissions => 200 {}
            POST {n}/permissions/subscription/subscription ["user"] => 204
            GET {n}/permissions/subscription => 200 {"subscription":["user"]}
            DELETE {n}/permissions/subscription/user => 204
            GET {n}/permissions/subscription => 200 {}
        "#;
        let table = table.replace("{n}", "/admin/v2/namespaces/public/default");
        fixture.check(&table.replace("{t}", TOPICS)).await;
    });
}

#[test]
fn partitioned_and_non_partitioned_topics_are_distinguished() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {t}/t => 204
            PUT {t}/p/partitions 2 => 204
            GET {t}/t/partitioned-stats => 404 reason: Partitioned Topic persistent://public/default/t not found
            GET {t}/t/partitioned-internalStats => 404 reason: Partitioned Topic persistent://public/default/t not found
            POST {t}/t/trim => 200
            POST {t}/p/trim => 200
            POST {t}/none/trim => 404
            DELETE {t}/t/truncate => 204
            DELETE {t}/p/truncate => 204
            DELETE {t}/none/truncate => 404
            POST {passing}/t/trim => 405 reason: Trim on a non-persistent topic is not allowed
            DELETE {passing}/t/truncate => 412 reason: unsupport truncate
            POST {t}/t/terminate/partitions => 405 reason: Termination of a non-partitioned topic is not allowed using partitioned-terminate, please use terminate commands
            POST {t}/p/terminate/partitions => 200 {"0":{"batchIndex":-1,"batchSize":0,"entryId":-1,"ledgerId":*
            GET {t}/p/ledger/1/entry/1 => 405 reason: GetMessageById is not allowed on partitioned-topic
            PUT {t}/p/backlogSize {"ledgerId":-1,"entryId":-1} => 405 reason: calculate backlog size is not allowed for partitioned-topic
            PUT {t}/t/backlogSize {"ledgerId":-1,"entryId":-1} => 200 0
            DELETE {t}/p => 409 reason: persistent://public/default/p is a partitioned topic, instead of calling delete topic, please call delete-partitioned-topic.
            DELETE {t}/t/partitions => 409 reason: persistent://public/default/t is a non-partitioned topic. Instead of calling delete-partitioned-topic please call delete.
            DELETE {t}/none/partitions => 404
            PUT {t}/none/unload => 404 reason: Topic persistent://public/default/none not found
            PUT {t}/p/unload => 204
            PUT {t}/p-partition-1/unload => 204
            DELETE {t}/t/properties => 204
            DELETE {t}/p/partitions => 204
            DELETE {t}/t => 204
        "#;
        let non_persistent = "/admin/v2/non-persistent/public/default";
        fixture.check(&table.replace("{t}", TOPICS).replace("{passing}", non_persistent)).await;
    });
}

#[test]
fn properties_of_subscriptions_are_replaced() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {t}/t => 204
            PUT {t}/t/subscription/s => 204
            PUT {t}/t/subscription/s/properties {"a":"b"} => 204
            GET {t}/t/subscription/s/properties => 200 {"a":"b"}
            PUT {t}/t/subscription/s/properties {"c":"d"} => 204
            PUT {t}/t/unload => 204
            GET {t}/t/subscription/s/properties => 200 {"c":"d"}
            PUT {t}/t/subscription/s/properties => 204
            GET {t}/t/subscription/s/properties => 200 {}
            PUT {t}/t/subscription/none/properties {"a":"b"} => 404 reason: Subscription none not found for topic persistent://public/default/t
            PUT {t}/p/partitions 2 => 204
            PUT {t}/p/subscription/s => 204
            PUT {t}/p/subscription/s/properties {"a":"b"} => 204
            GET {t}/p/subscription/s/properties => 200 {"a":"b"}
        "#;
        fixture.check(&table.replace("{t}", TOPICS)).await;
    });
}

#[test]
fn requests_for_a_topic_of_another_broker_are_redirected() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let owner = r#"{"nativeUrl":"pulsar://other:6650","httpUrl":"http://other:8080","disabled":false}"#;
        for bundle in ["public/default/0x80000000_0xc0000000", "public/standalone/n/0x00000000_0x40000000"] {
            let path = format!("/namespace/{bundle}");
            fixture.store.put(&path, owner.into(), Expected::Absent).await.unwrap();
        }
        fixture.check("PUT /admin/namespaces/public/standalone/n => 204").await;
        let asked = [
            "GET retention",
            "POST maxConsumers",
            "DELETE s/dispatchRate",
            "GET compaction",
            "PUT compaction",
            "GET offload",
            "PUT offload",
            "PUT ",
            "DELETE ",
            "GET stats",
            "GET internalStats",
            "GET properties",
            "PUT properties",
            "DELETE properties?key=a",
            "GET subscriptions",
            "PUT subscription/s",
            "DELETE subscription/s?force=true",
            "GET subscription/s/properties",
            "PUT subscription/s/properties {\"a\":\"b\"}",
            "POST subscription/s/skip/1",
            "POST subscription/s/skip_all",
            "POST subscription/s/resetcursor/0",
            "POST subscription/s/expireMessages/5",
            "GET subscription/s/position/1",
            "POST subscription/s/analyzeBacklog",
            "GET ledger/1/entry/1",
            "GET messageid/5",
            "GET examinemessage",
            "GET lastMessageId",
            "PUT backlogSize {\"ledgerId\":1,\"entryId\":1}",
            "POST terminate",
            "POST trim",
            "DELETE truncate",
            "PUT unload",
        ];
        for topic in [format!("{TOPICS}/t"), "/admin/persistent/public/standalone/n/t".to_owned()] {
            for line in asked {
                let (method, rest) = line.split_once(' ').unwrap();
                let path = format!("{topic}/{}", rest.split(' ').next().unwrap());
                let path = path.trim_end_matches('/');
                let request = line.replacen(rest.split(' ').next().unwrap(), "", 1);
                let body = request.trim_start_matches(method).trim();
                let (status, there) = fixture.request_location(&format!("{method} {path} {body}")).await;
                assert_eq!((status, there.as_deref()), (307, Some(&*format!("http://other:8080{path}"))), "{line}");
            }
        }
    });
}
