//! Deletion of a namespace through another broker. The expected responses are those of Pulsar 4.0.1.

use broker::BrokerConfig;
use metadata::{Expected, MetadataStore};

use super::fixture::{with_fixture, with_two_brokers};
use crate::Settings;

const NAMESPACE: &str = "/admin/v2/namespaces/public/n";

#[test]
fn a_bundle_is_given_up_for_a_broker_that_deletes_the_namespace() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {n} {"bundles":{"numBundles":2}} => 204
            DELETE {n}/0x00000000_0x80000000 => 412 reason: Failed to find ownership for ServiceUnit:public/n/0x00000000_0x80000000
            PUT /admin/v2/persistent/public/n/t => 204
            GET /lookup/v2/topic/persistent/public/n/t/bundle => 200 0x80000000_0xffffffff
            DELETE {n}/0x80000000_0xffffffff => 409 reason: Cannot delete non empty bundle
            DELETE {n}/nonsense => 412 reason: Invalid bundle range: nonsense
            DELETE /admin/v2/namespaces/public/none/0x80000000_0xffffffff => 404 reason: Namespace does not exist
        "#;
        fixture.check(&table.replace("{n}", NAMESPACE)).await;

        // Pulsar starts a deletion by marking the namespace as deleted.
        let path = "/admin/policies/public/n";
        let policies = fixture.store.get(path).await.unwrap().unwrap().value;
        let mut policies: serde_json::Value = serde_json::from_slice(&policies).unwrap();
        policies["deleted"] = true.into();
        fixture.store.put(path, policies.to_string().into(), Expected::Any).await.unwrap();
        while !fixture.request(&format!("GET {NAMESPACE}")).await.1.contains("\"deleted\":true") {
            tokio::task::yield_now().await;
        }
        let table = r#"
            PUT /admin/v2/persistent/public/n/new => 404 reason: Namespace not found
            GET /lookup/v2/topic/persistent/public/n/t => 404 reason: Namespace not found
            PUT {n} => 409 reason: Namespace already exists
            DELETE /admin/v2/persistent/public/n/t?force=true => 204
            DELETE {n}/0x80000000_0xffffffff => 204
        "#;
        fixture.check(&table.replace("{n}", NAMESPACE)).await;
        assert_eq!(fixture.store.get("/namespace/public/n/0x80000000_0xffffffff").await.unwrap(), None);

        // The deletion may stop at this point. The next broker that is asked to delete the namespace resumes it.
        let table = r#"
            DELETE {n} => 204
            GET {n} => 404 reason: Namespace does not exist
            PUT {n} => 204
            PUT /admin/v2/persistent/public/n/t => 204
            GET /admin/v2/persistent/public/n => 200 ["persistent://public/n/t"]
        "#;
        fixture.check(&table.replace("{n}", NAMESPACE)).await;
    });
}

#[test]
fn system_topics_are_deleted_with_their_namespace() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {n} => 204
            PUT /admin/v2/persistent/public/n/__change_events => 204
            PUT /admin/v2/persistent/public/n/t => 204
            DELETE {n} => 409 reason: Cannot delete non empty namespace
            PUT /admin/v2/persistent/public/n/u => 204
            DELETE /admin/v2/persistent/public/n/t => 204
            DELETE /admin/v2/persistent/public/n/u => 204
            DELETE {n} => 204
            PUT {n} => 204
            GET /admin/v2/persistent/public/n?includeSystemTopic=true => 200 []
        "#;
        fixture.check(&table.replace("{n}", NAMESPACE)).await;
    });
}

#[test]
fn a_namespace_is_gone_on_both_brokers_and_can_be_created_again() {
    with_two_brokers(async |one, two| {
        let begin = r#"
            PUT {n} {"bundles":{"numBundles":1}} => 204
            PUT /admin/v2/persistent/public/n/t => 204
            DELETE /admin/v2/persistent/public/n/t => 204
        "#;
        one.check(&begin.replace("{n}", NAMESPACE)).await;
        let owner = "/namespace/public/n/0x00000000_0xffffffff";
        assert!(one.store.get(owner).await.unwrap().is_some_and(|node| node.stat.mine));
        let bundle = format!("{NAMESPACE}/0x00000000_0xffffffff");
        let (status, there) = two.request_location(&format!("DELETE {bundle}")).await;
        let url = &one.admin.broker.config().web_service_url;
        assert_eq!((status, there), (307, Some(format!("{url}{bundle}"))));

        two.check(&format!("DELETE {NAMESPACE} => 204")).await;
        assert_eq!(one.store.get(owner).await.unwrap(), None);
        while one.request(&format!("GET {NAMESPACE}")).await.0 != 404 {
            tokio::task::yield_now().await;
        }
        one.check(&format!("PUT {NAMESPACE} => 204")).await;
        two.check("PUT /admin/v2/persistent/public/n/t => 204").await;
    });
}
