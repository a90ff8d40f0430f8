//! Brokers, lookup, metrics and unsupported services. The expected responses are those of Pulsar 4.0.1.

use std::time::Duration;

use broker::{BrokerConfig, DynamicSettings, Listener, SettingOverrides};
use ledger::placement::{RACKS_PATH, RackMap};
use metadata::{Expected, MetadataStore};

use super::fixture::with_fixture;
use crate::Settings;
use crate::metrics::MAX_SCRAPED_TOPICS;

#[test]
fn brokers_and_lookup() {
    let settings = Settings {
        metadata_url: "embedded:///data/metadata".to_owned(),
        configuration_url: "embedded:///data/metadata".to_owned(),
        bookies: vec!["127.0.0.1:3181".to_owned()],
        runtime: vec![("maxTenants", "0".to_owned()), ("clusterName", "standalone".to_owned())],
        ..Settings::default()
    };
    let outside = Listener { broker_service_url: Some("pulsar://outside:1".to_owned()), ..Listener::default() };
    let config = BrokerConfig { listeners: [("outside".to_owned(), outside)].into(), ..BrokerConfig::default() };
    with_fixture(config, settings, async |fixture| {
        let table = r#"
            GET /admin/v2/brokers => 200 ["localhost:8080"]
            GET /admin/v2/brokers/standalone => 200 ["localhost:8080"]
            GET /admin/v2/brokers/none => 200 ["localhost:8080"]
            PUT /admin/v2/clusters/far {"serviceUrl":"http://far:8080"} => 200
            GET /admin/v2/brokers/far => 307
            GET /admin/v2/brokers/leaderBroker => 200 {"brokerId":"localhost:8080","serviceUrl":"http://localhost:8080"}
            GET /admin/v2/brokers/ready => 200 ok
            GET /admin/v2/brokers/health => 200 ok
            GET /admin/v2/brokers/health?topicVersion=V1 => 200 ok
            GET /admin/v2/brokers/health?topicVersion=V9 => 404
            GET /admin/v2/brokers/health?brokerId=localhost:8080 => 200 ok
            GET /admin/v2/brokers/health?brokerId=none:1 => 404 reason: Broker id 'none:1' not found in available brokers.
            GET /admin/v2/brokers/version => 200 4.0.1
            GET /admin/v2/brokers/internal-configuration => 200 {"configurationMetadataStoreUrl":"embedded:///data/metadata","configurationStoreServers":"embedded:///data/metadata","ledgersRootPath":"/ledgers","metadataStoreUrl":"embedded:///data/metadata","zookeeperServers":"embedded:///data/metadata"}
            GET /admin/v2/brokers/configuration => 200 []
            GET /admin/v2/brokers/configuration/values => 200 {}
            GET /admin/v2/brokers/configuration/runtime => 200 {"clusterName":"standalone","maxTenants":"0"}
            POST /admin/v2/brokers/configuration/maxTenants/5 => 412 reason: Can't update non-dynamic configuration
            DELETE /admin/v2/brokers/configuration/maxTenants => 412 reason: Can't delete non-dynamic configuration

            GET /lookup/v2/topic/persistent/public/default/tt => 200 {"brokerUrl":"pulsar://localhost:6650","brokerUrlSsl":"","httpUrl":"http://localhost:8080","nativeUrl":"pulsar://localhost:6650"}
            GET /lookup/v2/topic/persistent/public/default/tt/bundle => 200 0xc0000000_0xffffffff
            GET /lookup/v2/topic/non-persistent/public/default/tt/bundle => 200 0x80000000_0xc0000000
            GET /lookup/v2/topic/persistent/public/none/tt => 404 reason: Namespace not found
            GET /lookup/v2/topic/persistent/public/default/tt?listenerName= => 200 {"brokerUrl":"pulsar://localhost:6650","brokerUrlSsl":"","httpUrl":"http://localhost:8080","nativeUrl":"pulsar://localhost:6650"}
            GET /lookup/v2/topic/persistent/public/default/tt?listenerName=outside => 200 {"brokerUrl":"pulsar://outside:1","brokerUrlSsl":"","httpUrl":"http://localhost:8080","nativeUrl":"pulsar://outside:1"}
            GET /lookup/v2/topic/persistent/public/default/tt?listenerName=zz => 412 reason: the broker do not have zz listener
            GET /lookup/v2/destination/persistent/p/global/n/tt => 404 reason: Namespace not found
            GET /admin/v2/brokers/standalone/localhost:8080/ownedNamespaces => 200 {"public/default/0xc0000000_0xffffffff":{"broker_assignment":"shared","is_active":true,"is_controlled":false},"pulsar/localhost:8080/0x00000000_0xffffffff":{"broker_assignment":"shared","is_active":true,"is_controlled":false}}
            GET /admin/v2/brokers/standalone/none:1/ownedNamespaces => 404 reason: Broker id 'none:1' not found in available brokers.
            GET /admin/v2/bookies/all => 200 {"bookies":[{"bookieId":"127.0.0.1:3181"}]}
            GET /admin/v2/bookies/racks-info => 200 {}
            GET /admin/v2/bookies/racks-info/b:1 => 404 reason: Bookie rack placement configuration not found: b:1
            GET /status.html => 200 OK
        "#;
        fixture.check(table).await;
    });
}

#[test]
fn settings_change_while_brokers_run() {
    let settings = Settings { runtime: vec![("maxTenants", "0".to_owned())], ..Settings::default() };
    with_fixture(BrokerConfig::default(), settings, async |fixture| {
        let configure = |changes: &SettingOverrides| {
            let number = |text: &String| text.parse().map_err(|_| format!("`{text}` is not a number"));
            let max_tenants = changes.get("maxTenants").map(number).transpose()?;
            Ok(BrokerConfig { max_tenants, ..BrokerConfig::default() })
        };
        // A Pulsar broker has stored values earlier. It also accepts values that no broker can apply.
        let before = r#"{"maxTenants":"many","loadBalancerSheddingEnabled":"false"}"#;
        fixture.store.put("/admin/configuration", before.into(), Expected::Any).await.unwrap();
        let changing = DynamicSettings { keys: &["maxTenants"], configure: Box::new(configure) };
        fixture.admin.broker.follow_settings(changing).await.unwrap();
        let tenant = r#"{"allowedClusters":["standalone"]}"#;
        let table = r#"
            GET {c} => 200 ["maxTenants"]
            GET {c}/values => 200 {"loadBalancerSheddingEnabled":"false","maxTenants":"many"}
            GET {c}/runtime => 200 {"maxTenants":"0"}
            PUT /admin/v2/tenants/a {tenant} => 204
            POST {c}/maxTenants/x => 412 reason: `x` is not a number
            POST {c}/maxTenants/3 => 200
            GET {c}/runtime => 200 {"maxTenants":"3"}
            GET {c}/values => 200 {"loadBalancerSheddingEnabled":"false","maxTenants":"3"}
            PUT /admin/v2/tenants/b {tenant} => 412 reason: Exceed the maximum number of tenants
            POST {c}/clusterName/x => 412 reason: Can't update non-dynamic configuration
            DELETE {c}/clusterName => 412 reason: Can't delete non-dynamic configuration
            DELETE {c}/maxTenants => 200
            PUT /admin/v2/tenants/b {tenant} => 204
        "#;
        let table = table.replace("{c}", "/admin/v2/brokers/configuration");
        fixture.check(&table.replace("{tenant}", tenant)).await;
        // Another broker changes the setting.
        fixture.store.put("/admin/configuration", r#"{"maxTenants":"4"}"#.into(), Expected::Any).await.unwrap();
        while fixture.admin.broker.settings().max_tenants != Some(4) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        fixture.check(&format!("PUT /admin/v2/tenants/c {tenant} => 412")).await;
    });
}

#[test]
fn racks_of_bookies() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            GET {r} => 200 {}
            POST {r}/b:1 {"rack":"/r1","hostname":"h"} => 412 reason: Bookie 'group' parameters is missing
            POST {r}/b:1?group=default => 400
            POST {r}/b:1?group=default {"rack":"/r1","hostname":"h"} => 204
            POST {r}/b:2?group=default {"rack":"/r2","more":1} => 204
            POST {r}/b:3?group=default {} => 204
            GET {r} => 200 {"default":{"b:1":{"rack":"/r1","hostname":"h"},"b:2":{"rack":"/r2"},"b:3":{}}}
            GET {r}/b:2 => 200 {"rack":"/r2"}
            POST {r}/b:2?group=other {"rack":"/r3"} => 204
            GET {r} => 200 {"default":{"b:1":{"rack":"/r1","hostname":"h"},"b:3":{}},"other":{"b:2":{"rack":"/r3"}}}
            DELETE {r}/b:2 => 204
            DELETE {r}/b:2 => 404 reason: Bookie rack placement configuration not found: b:2
            GET {r} => 200 {"default":{"b:1":{"rack":"/r1","hostname":"h"},"b:3":{}}}
        "#;
        fixture.check(&table.replace("{r}", "/admin/v2/bookies/racks-info")).await;
        // The placement policy reads the same node.
        let node = fixture.store.get(RACKS_PATH).await.unwrap().unwrap().value;
        let racks = RackMap::parse(&node).unwrap();
        assert_eq!(racks.of(&"b:1".into()).map(|at| at.rack()), Some("/r1"));
    });
}

#[test]
fn a_broker_without_metadata_is_not_healthy() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let health = "GET /admin/v2/brokers/health";
        fixture.check(&format!("{health} => 200 ok")).await;
        fixture.store.lose_session();
        fixture.check(&format!("{health} => 500 reason: the metadata session is lost")).await;
        fixture.store.regain_session();
        // The broker's topics are still being closed.
        while fixture.request(health).await != (200, "ok".to_owned()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn unknown_paths_and_unsupported_services() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            GET / => 404
            GET /version => 404
            GET /admin/v2/nonsense => 404
            POST /admin/v2/brokers => 405
            PUT /admin/v2/brokers/version => 405
            HEAD /admin/v2/tenants/public => 200
            GET /metrics => 302
            GET /admin/v2/worker/cluster => 409 reason: Pulsar Function Worker is not enabled, probably functionsWorkerEnabled is set to false
            GET /admin/v3/functions/public/default => 409
            PUT /admin/v3/sinks/public/default/s => 409
            GET /admin/v3/packages/function/public/default => 503 reason: Package Management Service is not enabled in the broker.
            GET /admin/v3/transactions/coordinators => 503 reason: This Broker is not configured with transactionCoordinatorEnabled=true.
            GET /admin/v2/brokers/backlog-quota-check => 204
            GET /admin/v2/broker-stats/load-report => 204
            GET /admin/v2/broker-stats/load-balancer => 412 reason: a standalone server is a single broker*
            GET /admin/v2/persistent/public/none => 404 reason: Namespace does not exist
            PUT /admin/v2/persistent/public/none/t => 404 reason: Namespace not found
            GET /admin/v2/persistent/public/default/t/stats => 404 reason: Topic persistent://public/default/t not found
            GET /admin/v2/persistent/public/default/t/compaction => 404 reason: Topic persistent://public/default/t not found
            PUT /admin/v2/persistent/public/default/t => 204
            GET /admin/v2/persistent/public/default/t/compaction => 200 {"lastError":"","status":"NOT_RUN"}
            GET /admin/v2/non-persistent/public/default/t/compaction => 405
            GET /admin/v2/persistent/public/default/t/offload => 200
            GET /admin/v2/resourcegroups => 200 []
            GET /admin/v2/resourcegroups/g => 404 reason: ResourceGroup does not exist
            DELETE /admin/v2/resourcegroups/g => 404 reason: ResourceGroup does not exist
            PUT /admin/v2/resourcegroups/g => 400
            PUT /admin/v2/resourcegroups/g {"publishRateInMsgs":100} => 204
            GET /admin/v2/resourcegroups/g => 200 {"publishRateInMsgs":100,"publishRateInBytes":-1,"dispatchRateInMsgs":-1,"dispatchRateInBytes":-1}
            PUT /admin/v2/resourcegroups/g {"publishRateInMsgs":-1,"dispatchRateInBytes":5000} => 204
            GET /admin/v2/resourcegroups/g => 200 {"publishRateInMsgs":100,"publishRateInBytes":-1,"dispatchRateInMsgs":-1,"dispatchRateInBytes":5000}
            GET /admin/v2/resourcegroups => 200 ["g"]
            GET /admin/v2/namespaces/public/default/resourcegroup => 200
            POST /admin/v2/namespaces/public/default/resourcegroup/none => 412 reason: ResourceGroup does not exist
            POST /admin/v2/namespaces/public/none/resourcegroup/g => 404 reason: Namespace does not exist
            POST /admin/v2/namespaces/public/default/resourcegroup/g => 204
            GET /admin/v2/namespaces/public/default/resourcegroup => 200 "g"
            DELETE /admin/v2/resourcegroups/g => 412 reason: ResourceGroup is in use
            DELETE /admin/v2/namespaces/public/default/resourcegroup => 204
            DELETE /admin/v2/resourcegroups/g => 204
            GET /admin/v2/resourcegroups => 200 []
        "#;
        fixture.check(table).await;
    });
}

/// Creates a topic with a subscription and returns the metrics page.
async fn metrics(fixture: &super::fixture::Fixture) -> String {
    let table = r#"
        PUT /admin/v2/persistent/public/default/m => 204
        PUT /admin/v2/persistent/public/default/m/subscription/s => 204
    "#;
    fixture.check(table).await;
    let (status, page) = fixture.request("GET /metrics/").await;
    assert_eq!(status, 200);
    page
}

#[test]
fn metrics_of_topics() {
    let settings = Settings { topic_metrics: true, ..Settings::default() };
    with_fixture(BrokerConfig::default(), settings, async |fixture| {
        let page = metrics(&fixture).await;
        let topic = r#"cluster="standalone",namespace="public/default",topic="persistent://public/default/m""#;
        for line in [
            "pulsar_broker_topics_count{cluster=\"standalone\"} 1".to_owned(),
            "pulsar_topics_count{cluster=\"standalone\",namespace=\"public/default\"} 1".to_owned(),
            "pulsar_version_info{cluster=\"standalone\",version=\"4.0.1\",commit=\"\"} 1".to_owned(),
            format!("pulsar_rate_in{{{topic}}} 0"),
            format!("pulsar_subscriptions_count{{{topic}}} 1"),
            format!("pulsar_subscription_back_log{{{topic},subscription=\"s\"}} 0"),
            format!("pulsar_out_bytes_total{{{topic},subscription=\"s\"}} 0"),
        ] {
            assert!(page.lines().any(|present| present == line), "{line} is missing in\n{page}");
        }
    });
}

#[test]
fn metrics_of_namespaces() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let page = metrics(&fixture).await;
        let line = "pulsar_subscriptions_count{cluster=\"standalone\",namespace=\"public/default\"} 1";
        assert!(page.lines().any(|present| present == line), "{line} is missing in\n{page}");
        assert!(!page.contains("topic=\"") && !page.contains("pulsar_subscription_back_log{"));
    });
}

#[test]
fn statistics_of_all_topics_at_once() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        assert_eq!(fixture.request("GET /admin/v2/broker-stats/topics").await, (200, "{}".to_owned()));
        let table = r#"
            PUT /admin/v2/namespaces/public/more => 204
            PUT /admin/v2/persistent/public/default/a => 204
            PUT /admin/v2/persistent/public/default/b => 204
            PUT /admin/v2/persistent/public/default/c => 204
            PUT /admin/v2/persistent/public/more/d => 204
            PUT /admin/v2/persistent/public/more/d/subscription/s => 204
        "#;
        fixture.check(table).await;
        let (_, body) = fixture.request("GET /admin/v2/broker-stats/topics").await;
        let all: serde_json::Value = serde_json::from_str(&body).unwrap();
        let mut found = Vec::new();
        for (namespace, bundles) in all.as_object().unwrap() {
            for (bundle, domains) in bundles.as_object().unwrap() {
                assert!(bundle.starts_with("0x"), "{bundle}");
                for (topic, stats) in domains["persistent"].as_object().unwrap() {
                    assert!(topic.starts_with(&format!("persistent://{namespace}/")), "{topic}");
                    assert_eq!(stats["producerCount"], 0);
                    found.push(topic.clone());
                }
            }
        }
        found.sort_unstable();
        let expected =
            ["default/a", "default/b", "default/c", "more/d"].map(|name| format!("persistent://public/{name}"));
        assert_eq!(found, expected);
        assert!(body.contains(r#""s":{"consumers":[],"#));
    });
}

#[test]
fn many_topics_are_collected_in_batches_and_each_once() {
    let config = BrokerConfig { shards: Some(2), inactive_topics: None, ..BrokerConfig::default() };
    with_fixture(config, Settings { topic_metrics: true, ..Settings::default() }, async |fixture| {
        let broker = &fixture.admin.broker;
        fixture.check(r#"PUT /admin/v2/namespaces/public/n {"bundles":{"numBundles":1}} => 204"#).await;
        for index in 0..300 {
            broker.create_topic(&format!("public/n/t{index}").parse().unwrap()).await.unwrap();
        }
        fixture.check("PUT /admin/v2/non-persistent/public/n/passing => 204").await;
        assert!(broker.stats_collector().open_topics().await.len() > 2);
        let text = async |answer: axum::response::Response| {
            String::from_utf8(axum::body::to_bytes(answer.into_body(), 16 << 20).await.unwrap().into()).unwrap()
        };

        let held = || MAX_SCRAPED_TOPICS - fixture.admin.inner.scrape_permits.available_permits();
        let scrape = fixture.response("GET /metrics/").await;
        assert_eq!(held(), 301);
        let page = text(scrape).await;
        assert_eq!((held(), page.matches("\npulsar_rate_in{").count()), (0, 301));
        assert!(page.contains("pulsar_broker_topics_count{cluster=\"standalone\"} 301\n"));

        let answer = fixture.response("GET /admin/v2/broker-stats/topics").await;
        // A topic that is closed before its batch is collected is not reopened.
        fixture.check("PUT /admin/v2/persistent/public/n/t7/unload => 204").await;
        let page = text(answer).await;
        let all: serde_json::Value = serde_json::from_str(&page).unwrap();
        let count = |domain: &str| all["public/n"]["0x00000000_0xffffffff"][domain].as_object().unwrap().len();
        assert_eq!(
            [count("persistent"), count("non-persistent"), page.matches("producerCount").count()],
            [299, 1, 300]
        );
    });
}

#[test]
fn backlogs_are_cleared_and_subscriptions_deleted_bundle_by_bundle() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        // The topic is in the last of four bundles.
        let table = r#"
            PUT {t} => 204
            PUT {t}/subscription/s => 204
            GET /lookup/v2/topic/persistent/public/default/tt/bundle => 200 0xc0000000_0xffffffff
            POST {n}/0x00000000_0x50000000/clearBacklog => 412 reason: Cannot find bundle in the bundles list
            POST {n}/0x00000000_0x40000000/clearBacklog => 204
            POST {n}/0xc0000000_0xffffffff/clearBacklog/s => 204
            POST {n}/0x00000000_0x40000000/unsubscribe/s => 204
            GET {t}/subscriptions => 200 ["s"]
            POST {n}/0xc0000000_0xffffffff/unsubscribe/s => 204
            GET {t}/subscriptions => 200 []
            POST /admin/v2/namespaces/public/none/0xc0000000_0xffffffff/unsubscribe/s => 404 reason: Namespace does not exist
        "#;
        let table = table.replace("{n}", "/admin/v2/namespaces/public/default");
        fixture.check(&table.replace("{t}", "/admin/v2/persistent/public/default/tt")).await;
    });
}
