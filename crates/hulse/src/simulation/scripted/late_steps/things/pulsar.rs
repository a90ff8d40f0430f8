//! The things of Pulsar's protocol and admin API.

use async_trait::async_trait;

use super::{Thing, column, messages, show};
use crate::simulation::script::*;

pub(crate) const SUBSCRIPTION: &str = "s";

const PARTITIONS: usize = 2;

/// The namespace of the scalable topics. It has one bundle, so that one node owns all segments.
const SCALABLE: &str = "public/scalable";

pub(crate) struct Topic;
/// It has no subscription, because the store refuses to delete a record that has children.
pub(crate) struct UnreadTopic;
pub(crate) struct PartitionedTopic;
pub(crate) struct ScalableTopic;
/// The topic has the name, and outlasts its [`SUBSCRIPTION`].
pub(crate) struct Subscription;
pub(crate) struct PartitionedSubscription;
pub(crate) struct Schema;
/// It is in the tenant `public`, and has the topic `t`.
pub(crate) struct Namespace;
/// It has the namespace `n` with the topic `t`.
pub(crate) struct Tenant;
/// It has a grant and a reserved subscription in `public/default`, and administers that tenant.
pub(crate) struct User;

#[async_trait(?Send)]
impl Thing for Topic {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        create_topic(node, &in_default(name), content).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        describe_topic(node, &in_default(name)).await
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("/managed-ledgers/public/default/persistent/{name}"))
    }
}

#[async_trait(?Send)]
impl Thing for UnreadTopic {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        node.put(&topic(name), ()).await;
        node.publish(name, messages(content)).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        json!({"log": describe_log(node, &in_default(name)).await})
    }

    fn record(&self, name: &str) -> Option<String> {
        Topic.record(name)
    }
}

#[async_trait(?Send)]
impl Thing for PartitionedTopic {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        node.put(&topic(&format!("{name}/partitions")), PARTITIONS).await;
        node.put(&subscription_of(name), ()).await;
        configure(node, &in_default(name), content).await;
        for partition in partitions_of(name) {
            node.publish(&partition, messages(content)).await;
        }
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let mut found = describe_settings(node, &in_default(name)).await;
        found["partitions"] = show(node, &topic(&format!("{name}/partitions"))).await;
        for (number, partition) in partitions_of(name).enumerate() {
            found[format!("partition {number}")] = describe_log(node, &in_default(&partition)).await;
        }
        found
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("/admin/partitioned-topics/public/default/persistent/{name}"))
    }

    fn path(&self, name: &str) -> String {
        format!("/admin/v2/{}/partitions?force=true", topic(name))
    }

    fn home(&self, name: &str) -> String {
        topic(&format!("{name}-partition-0"))
    }
}

#[async_trait(?Send)]
impl Thing for ScalableTopic {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        let (status, text) =
            node.call("PUT", &format!("namespaces/{SCALABLE}"), json!({"bundles": {"numBundles": 1}})).await;
        assert!(matches!(status, 204 | 409), "{status} {text}");
        let path = format!("scalable/{SCALABLE}/{name}");
        node.put(&format!("{path}?numInitialSegments=1"), json!({"of": content})).await;
        node.put(&format!("{path}/subscriptions/{SUBSCRIPTION}?type=QUEUE"), ()).await;
        node.post(&format!("{path}/permissions/{content}"), ["produce"]).await;
        node.publish(&format!("{SCALABLE}/{name}"), messages(content)).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let path = format!("scalable/{SCALABLE}/{name}");
        let layout = show(node, &path).await;
        let stats = show(node, &format!("{path}/stats")).await;
        // A scalable topic has no readers, so only the backlog shows its messages.
        json!({
            "properties": layout["properties"],
            "backlog": stats["subscriptions"][SUBSCRIPTION]["msgBacklog"],
            "grants": show(node, &format!("{path}/permissions")).await,
        })
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("/topics/{SCALABLE}/{name}"))
    }

    fn path(&self, name: &str) -> String {
        format!("/admin/v2/scalable/{SCALABLE}/{name}?force=true")
    }

    fn home(&self, _: &str) -> String {
        format!("persistent/{SCALABLE}/any")
    }
}

#[async_trait(?Send)]
impl Thing for Subscription {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        node.put(&subscription_of(name), ()).await;
        fill_subscription(node, name, content).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        describe_subscription(node, name).await
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("{}/{SUBSCRIPTION}", Topic.record(name)?))
    }

    fn path(&self, name: &str) -> String {
        format!("/admin/v2/{}?force=true", subscription_of(name))
    }

    async fn discard(&self, node: &Server, name: &str) {
        Topic.remove(node, name).await;
    }
}

#[async_trait(?Send)]
impl Thing for PartitionedSubscription {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        let (status, text) = node.call("PUT", &topic(&format!("{name}/partitions")), PARTITIONS).await;
        assert!(matches!(status, 204 | 409), "{status} {text}");
        node.put(&subscription_of(name), ()).await;
        for partition in partitions_of(name) {
            fill_subscription(node, &partition, content).await;
        }
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let mut found = json!({});
        for (number, partition) in partitions_of(name).enumerate() {
            found[format!("partition {number}")] = describe_subscription(node, &partition).await;
        }
        found
    }

    fn record(&self, _: &str) -> Option<String> {
        None
    }

    fn records(&self, name: &str) -> Vec<String> {
        partitions_of(name).filter_map(|partition| Subscription.record(&partition)).collect()
    }

    fn path(&self, name: &str) -> String {
        Subscription.path(name)
    }

    fn home(&self, name: &str) -> String {
        PartitionedTopic.home(name)
    }

    async fn discard(&self, node: &Server, name: &str) {
        PartitionedTopic.remove(node, name).await;
    }
}

#[async_trait(?Send)]
impl Thing for Schema {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        add_schema(node, &in_default(name), content).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        json!({"schemas": describe_schemas(node, &in_default(name)).await})
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("/schemas/public/default/{name}"))
    }

    fn path(&self, name: &str) -> String {
        format!("/admin/v2/schemas/public/default/{name}/schema?force=true")
    }
}

#[async_trait(?Send)]
impl Thing for Namespace {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        create_namespace(node, &format!("public/{name}"), content).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        describe_namespace(node, &format!("public/{name}")).await
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("/admin/policies/public/{name}"))
    }

    fn path(&self, name: &str) -> String {
        format!("/admin/v2/namespaces/public/{name}?force=true")
    }

    fn home(&self, name: &str) -> String {
        format!("persistent/public/{name}/t")
    }
}

#[async_trait(?Send)]
impl Thing for Tenant {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        let clusters = node.get("clusters").await;
        node.put(&format!("tenants/{name}"), json!({"adminRoles": [content], "allowedClusters": clusters})).await;
        create_namespace(node, &format!("{name}/n"), content).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let mut found = describe_namespace(node, &format!("{name}/n")).await;
        found["tenant"] = show(node, &format!("tenants/{name}")).await;
        found
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("/admin/policies/{name}"))
    }

    fn path(&self, name: &str) -> String {
        format!("/admin/v2/tenants/{name}?force=true")
    }

    fn home(&self, name: &str) -> String {
        format!("persistent/{name}/n/t")
    }
}

#[async_trait(?Send)]
impl Thing for User {
    async fn create(&self, node: &Server, name: &str, content: &str) {
        node.put(&format!("users/{name}"), json!({"password": "open sesame"})).await;
        node.post(&format!("namespaces/public/default/permissions/{name}"), ["consume"]).await;
        node.post(&format!("namespaces/public/default/permissions/subscription/{content}"), [name]).await;
        let clusters = node.get("clusters").await;
        node.post("tenants/public", json!({"adminRoles": [name], "allowedClusters": clusters})).await;
    }

    async fn describe(&self, node: &Server, name: &str) -> Value {
        let policies = show(node, "namespaces/public/default").await;
        let grants = &policies["auth_policies"];
        let subscriptions = grants["subscription_auth_roles"].as_object().into_iter().flatten();
        let reserved = Vec::from_iter(subscriptions.filter(|(_, roles)| roles[0] == name).map(|(one, _)| one));
        json!({
            "user": show(node, &format!("users/{name}")).await,
            "actions": grants["namespace_auth"][name],
            "subscriptions": reserved,
            "admins": show(node, "tenants/public").await["adminRoles"],
        })
    }

    fn record(&self, name: &str) -> Option<String> {
        Some(format!("/kafka/scram/user-{name}"))
    }

    fn path(&self, name: &str) -> String {
        format!("/admin/v2/users/{name}")
    }
}

/// Returns the form `TENANT/NAMESPACE/TOPIC`, which the parameters named `full_name` have.
pub(super) fn in_default(name: &str) -> String {
    format!("public/default/{name}")
}

fn partitions_of(name: &str) -> impl Iterator<Item = String> {
    (0..PARTITIONS).map(move |number| format!("{name}-partition-{number}"))
}

fn subscription_of(name: &str) -> String {
    topic(&format!("{name}/subscription/{SUBSCRIPTION}"))
}

async fn create_namespace(node: &Server, namespace: &str, content: &str) {
    node.put(&format!("namespaces/{namespace}"), json!({"bundles": {"numBundles": 1}})).await;
    node.post(&format!("namespaces/{namespace}/permissions/{content}"), ["consume"]).await;
    node.post(&format!("namespaces/{namespace}/maxConsumersPerTopic"), 7).await;
    create_topic(node, &format!("{namespace}/t"), content).await;
}

async fn describe_namespace(node: &Server, namespace: &str) -> Value {
    let policies = show(node, &format!("namespaces/{namespace}")).await;
    let mut found = describe_topic(node, &format!("{namespace}/t")).await;
    found["namespace"] =
        json!([policies["auth_policies"]["namespace_auth"], policies["max_consumers_per_topic"], policies["deleted"]]);
    found
}

async fn create_topic(node: &Server, full_name: &str, content: &str) {
    node.put(&format!("persistent/{full_name}"), ()).await;
    node.put(&format!("persistent/{full_name}/subscription/{SUBSCRIPTION}"), ()).await;
    configure(node, full_name, content).await;
    node.publish(full_name, messages(content)).await;
}

pub(super) async fn describe_topic(node: &Server, full_name: &str) -> Value {
    let mut found = describe_settings(node, full_name).await;
    found["log"] = describe_log(node, full_name).await;
    found
}

/// Gives a topic a schema, a policy and a grant.
pub(super) async fn configure(node: &Server, full_name: &str, content: &str) {
    add_schema(node, full_name, content).await;
    node.post(&format!("persistent/{full_name}/maxProducers"), 9).await;
    node.post(&format!("persistent/{full_name}/permissions/{content}"), ["produce"]).await;
}

pub(super) async fn describe_settings(node: &Server, full_name: &str) -> Value {
    json!({
        "schemas": describe_schemas(node, full_name).await,
        "policy": show(node, &format!("persistent/{full_name}/maxProducers")).await,
        "grants": show(node, &format!("persistent/{full_name}/permissions")).await,
    })
}

/// Returns the messages of a topic, and the backlog of each durable subscription.
pub(super) async fn describe_log(node: &Server, full_name: &str) -> Value {
    let stats = show(node, &format!("persistent/{full_name}/stats")).await;
    // A reader would create the topic.
    let Some(subscriptions) = stats["subscriptions"].as_object() else { return stats };
    let durable = subscriptions.iter().filter(|(_, subscription)| subscription["durable"] == true);
    let backlogs = Value::from_iter(durable.map(|(name, it)| (name.clone(), it["msgBacklog"].clone())));
    json!({"backlogs": backlogs, "messages": node.read(full_name).await})
}

async fn add_schema(node: &Server, full_name: &str, content: &str) {
    let schema = json!({"type": "STRING", "schema": "", "properties": {"of": content}});
    let (status, text) = node.call("POST", &format!("schemas/{full_name}/schema"), schema).await;
    assert_eq!(status, 200, "{text}");
}

async fn describe_schemas(node: &Server, full_name: &str) -> Value {
    column(&show(node, &format!("schemas/{full_name}/schemas")).await["getSchemaResponses"], "properties")
}

/// Gives the subscription a property, a backlog and an acknowledgement.
async fn fill_subscription(node: &Server, name: &str, content: &str) {
    node.put(&format!("{}/properties", subscription_of(name)), json!({"of": content})).await;
    node.publish(name, messages(content)).await;
    node.post(&format!("{}/skip/1", subscription_of(name)), ()).await;
}

async fn describe_subscription(node: &Server, name: &str) -> Value {
    let stats = show(node, &topic(&format!("{name}/stats"))).await;
    let subscription = &stats["subscriptions"][SUBSCRIPTION];
    json!({"backlog": subscription["msgBacklog"], "properties": subscription["subscriptionProperties"]})
}
