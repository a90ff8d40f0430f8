//! Placement policies, bundle splitting, packages and resource quotas. `tests/e2e/test_placement.py` tests that brokers
//! and bookies follow the placement policies.

use std::time::Duration;

use broker::BrokerConfig;
use broker::api::{BrokerErrorKind, PackageName};
use metadata::{Expected, MetadataStore};

use super::fixture::{with_fixture, with_two_brokers};
use crate::Settings;

const NAMESPACE: &str = "/admin/v2/namespaces/public/n";

#[test]
fn policies_domains_and_groups_are_checked_and_kept() {
    let table = r#"
        PUT {c} {} => 200
        POST {c}/failureDomains/d {"brokers":["a:1","b:1"]} => 204
        POST {c}/failureDomains/e {"brokers":["b:1"]} => 409 reason: [b:1] already exists in d
        POST {c}/failureDomains/d {"brokers":["a:1"]} => 204
        POST {c}/failureDomains/d => 400
        POST {c}/failureDomains/d%2Fe {} => 412
        GET {c}/failureDomains => 200 {"d":{"brokers":["a:1"]}}
        DELETE {c}/failureDomains/d => 200
        DELETE {c}/failureDomains/d => 404
        POST {i}/p {"namespaces":["t/.*"],"primary":["a)|(b"],{f}} => 400 reason: Invalid format of input policy data. policy: p; `a)|(b`*
        POST {i}/p {"namespaces":["t/.*"],"primary":["a"]} => 400
        POST {i}/p {"namespaces":["t/.*"],"primary":["a"],"secondary":null,{f}} => 204
        GET {i}/brokers/a:1 => 200 {"brokerName":"a:1","namespaceRegex":["t/.*"],"policyName":"p","primary":true}
        GET {i}/q => 404
        DELETE {c} => 412 reason: Cluster not empty
        DELETE {i}/p => 204
        GET {i} => 200 {}
        DELETE {c} => 204
        POST {n}/antiAffinity Apart => 404
        PUT {n} => 204
        POST {n}/antiAffinity => 412
        POST {n}/antiAffinity Apart => 204
        POST {n}/persistence/bookieAffinity {"bookkeeperAffinityGroupPrimary":"fast"} => 204
        PUT {n}/0x00000000_0x40000000/split => 204
        GET {n}/antiAffinity => 200 Apart
        GET {n}/persistence/bookieAffinity => 200 {"bookkeeperAffinityGroupPrimary":"fast"}
        GET /admin/v2/namespaces/standalone/antiAffinity/apart?tenant=public => 200 ["public/n"]
        DELETE {n}/antiAffinity => 204
        GET /admin/namespaces/standalone/antiAffinity/apart?property=public => 200 []
    "#;
    let failover = r#""auto_failover_policy":{"policy_type":"min_available","parameters":{"min_limit":"1","usage_threshold":"80"}}"#;
    let table = table.replace("{i}", "{c}/namespaceIsolationPolicies").replace("{c}", "/admin/v2/clusters/c");
    let table = table.replace("{n}", NAMESPACE).replace("{f}", failover);
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| fixture.check(&table).await);
}

#[test]
fn a_bundle_is_split_by_its_owner() {
    with_two_brokers(async |one, two| {
        let named = |table: &str| table.replace("{n}", NAMESPACE);
        let table = r#"
            PUT {n} {"bundles":{"numBundles":1}} => 204
            GET /lookup/v2/topic/persistent/public/n/x => 200
            PUT {n}/LARGEST/split?splitAlgorithmName=topic_count_equally_divide => 204
            PUT {n}/LARGEST/split?splitAlgorithmName=specified_positions_divide [] => 412
            PUT {n}/LARGEST/split?splitAlgorithmName=other => 412
            PUT {n}/HOT/split?splitAlgorithmName=flow_or_qps_equally_divide => 204
        "#;
        one.check(&named(table)).await;
        two.check(&named("PUT {n}/0x00000000_0xffffffff/split => 307")).await;
        let table = r#"
            PUT {n}/0x00000000_0xffffffff/split => 204
            PUT {n}/0x00000000_0xffffffff/split => 412
            PUT {n}/0x00000000_0x7fffffff/split?unload=true&splitAlgorithmName=specified_positions_divide [2,0,1,2,4000000000] => 204
            PUT {n}/0x00000000_0x00000001/split => 204
            GET {n}/bundles => 200 {"boundaries":["0x00000000","0x00000001","0x00000002","0x7fffffff","0xffffffff"],"numBundles":4}
        "#;
        one.check(&named(table)).await;
        assert_eq!(one.admin.broker.owned_bundles(), ["public/n/0x7fffffff_0xffffffff"]);

        // Simulate a split by another broker that the owner learns about late.
        let split =
            r#"{"bundles":{"boundaries":["0x00000000","0x7fffffff","0xa0000000","0xffffffff"],"numBundles":3}}"#;
        two.store.put("/admin/local-policies/public/n", split.into(), Expected::Any).await.unwrap();
        let given_up = async {
            while !one.admin.broker.owned_bundles().is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), given_up).await.unwrap();
    });
}

#[test]
fn packages_stay_until_they_or_their_namespaces_are_deleted() {
    with_fixture(BrokerConfig { packages: true, ..BrokerConfig::default() }, Settings::default(), async |fixture| {
        let all = "/admin/v3/packages/function/public/n";
        let upload = async |name: &str, content: &str| {
            let form = format!("--b\r\nContent-Disposition: form-data; name=file\r\n\r\n{content}\r\n--b--");
            fixture.request(&format!("POST {all}/{name} @multipart/form-data;boundary=b {form}")).await.0
        };
        assert_eq!(upload("f/1", "one").await, 404);
        fixture.check(&format!("PUT {NAMESPACE} => 204")).await;
        for (name, content, status) in
            [("f/1", "one", 204), ("f/1", "two", 409), ("a%20b/1", "", 204), ("f/..", "", 412)]
        {
            assert_eq!(upload(name, content).await, status, "{name}");
        }
        let table = r#"
            GET {p} => 200 ["a b","f"]
            POST {p}/f/2 {} => 400
            GET {p}/f => 200 ["1"]
            PUT {p}/f/1/metadata {"description":"d"} => 204
            GET {p}/f/1/metadata => 200 {"description":"d","createTime":*
            GET {p}/f/1 => 200 one
            GET {p}/a%20b/1 => 200
            DELETE {p}/a%20b/1 => 204
            GET {p} => 200 ["f"]
            GET /admin/v3/packages/other/public/n => 412
            DELETE {n} => 204
            GET {p}/f/1 => 404
        "#;
        fixture.check(&table.replace("{p}", all).replace("{n}", NAMESPACE)).await;
        assert!(fixture.store.children("/ledgers/00/0000").await.unwrap().is_empty());
    });
}

#[test]
fn an_upload_that_races_with_a_namespace_deletion_leaves_nothing() {
    for overtaken in ["by the mark", "before the node", "after the node", "by the last sweep"] {
        with_fixture(
            BrokerConfig { packages: true, ..BrokerConfig::default() },
            Settings::default(),
            async |fixture| {
                fixture.check(&format!("PUT {NAMESPACE} => 204")).await;
                let (broker, namespace) = (&fixture.admin.broker, "public/n".parse().unwrap());
                let name = PackageName { kind: "sink", namespace, name: "s".into(), version: "1".into() };
                if ["before the node", "by the last sweep"].contains(&overtaken) {
                    broker.delete_namespace(&broker.find().namespace(&name.namespace).await.unwrap()).await.unwrap();
                }
                let confirm = async {
                    let marked = r#"{"deleted":true}"#.into();
                    match overtaken {
                        "by the mark" => {
                            _ = fixture.store.put("/admin/policies/public/n", marked, Expected::Any).await.unwrap()
                        }
                        "after the node" => broker
                            .delete_namespace(&broker.find().namespace(&name.namespace).await.unwrap())
                            .await
                            .unwrap(),
                        "by the last sweep" => fixture.store.delete_recursive("/packages").await.unwrap(),
                        _ => {}
                    }
                    broker.check_namespace_not_deleted(&name.namespace).await
                };
                let packages = broker.packages().unwrap();
                let refusal = packages.upload(&name, Default::default(), "x".into(), confirm).await.unwrap_err();
                assert_eq!(
                    [refusal.kind, packages.find(&name).await.unwrap_err().kind],
                    [BrokerErrorKind::NotFound; 2]
                );
                assert!(fixture.store.children("/ledgers/00/0000").await.unwrap().is_empty(), "{overtaken}");
            },
        );
    }
}

#[test]
fn a_bundle_has_its_own_resource_quota_or_the_default() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            GET {q} => 200 {"msgRateIn":40.0,"msgRateOut":120.0,"bandwidthIn":100000.0,"bandwidthOut":300000.0,"memory":80.0,"dynamic":true}
            GET {b} => 404 reason: Namespace does not exist
            PUT {n} => 204
            POST {q} => 400
            POST {q} {"msgRateIn":1,"dynamic":false} => 204
            GET {b} => 200 {"msgRateIn":1.0,"msgRateOut":0.0,"bandwidthIn":0.0,"bandwidthOut":0.0,"memory":0.0,"dynamic":false}
            POST {q}/public/n/0x0_0x1 {} => 412
            POST {b} {"msgRateIn":2} => 204
            GET {b} => 200 {"msgRateIn":2.0,*
            DELETE {b} => 204
            DELETE {b} => 204
            GET {b} => 200 {"msgRateIn":1.0,*
            POST {b} {"msgRateIn":3} => 204
        "#;
        let table = table.replace("{b}", "{q}/public/n/0x00000000_0x40000000").replace("{n}", NAMESPACE);
        fixture.check(&table.replace("{q}", "/admin/v2/resource-quotas")).await;
        // The quota is stored where Pulsar brokers look for it.
        let node = "/loadbalance/resource-quota/public/n/0x00000000_0x40000000";
        assert!(fixture.store.get(node).await.unwrap().is_some());
        fixture.check(&format!("DELETE {NAMESPACE} => 204")).await;
        assert!(fixture.store.get(node).await.unwrap().is_none());
    });
}
