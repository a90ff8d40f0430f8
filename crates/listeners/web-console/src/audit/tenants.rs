//! Decides which tenants an audit record concerns: that of its object, and that of the user who has acted.

use std::collections::BTreeSet;

use authorization::Caller;
use broker::api::Feature;
use pulsar_proto::topic_name::decode_form;
use serde_json::Value;
use telemetry::AuditReport;

use crate::Console;

/// A client chooses the names in a refused request. These two limits keep its record small.
const MAX_NAME_BYTES: usize = 256;
const MAX_TENANTS: usize = 32;

/// The parts of the REST API in whose paths a tenant follows.
const KINDS_OF_TENANTS: [&str; 15] = [
    "functions",
    "namespaces",
    "non-persistent",
    "persistent",
    "properties",
    "resource-quotas",
    "rights",
    "scalable",
    "schemas",
    "segments",
    "sink",
    "sinks",
    "source",
    "sources",
    "tenants",
];

/// What the path of a record names.
#[derive(Debug, PartialEq)]
enum Object {
    Tenant(String),
    Role(String),
    VirtualHost(String),
}

pub(crate) fn of_report(console: &Console, report: &AuditReport<'_>) -> BTreeSet<String> {
    let broker = console.network.broker();
    if !broker.is_authorization_enabled() || !broker.cluster_version().allows(Feature::TenantAudit) {
        return BTreeSet::new();
    }
    let field = |wanted: &str| report.fields.iter().find(|(name, _)| *name == wanted).and_then(|(_, value)| *value);
    let tenant_of_user = |name: &str| console.settings.users.as_ref()?.known(name)?.tenant.clone();
    let client = report.original.or(report.role);
    let of_path = field("path").and_then(object_of).and_then(|object| match object {
        Object::Tenant(tenant) => Some(tenant),
        Object::Role(name) => tenant_of_user(&name).or_else(|| {
            // The record of a user's deletion names the tenant that it had.
            let change: Value = serde_json::from_str(field("change")?).ok()?;
            change["tenant"].as_str().map(str::to_owned)
        }),
        Object::VirtualHost(name) => {
            let home = || broker.roles().home_of(&Caller::new(client.map(Into::into), None, None));
            let named = if name == "/" { home().map(|home| home.tenant().to_owned()) } else { tenant_in(&name) };
            named.or_else(|| Some(console.settings.amqp_tenant.clone()))
        }
    });
    // A statement can read several topics.
    let of_topics = field("topic").into_iter().flat_map(|names| names.split(", ")).filter_map(tenant_in);
    // Without `persistent://`, a name of MQTT is no full name.
    let is_full =
        |name: &&str| name.contains("://") || field("right").is_none_or(|right| !right.ends_with("mqttAclFile"));
    let of_refusal = field("object").filter(is_full).and_then(tenant_in);
    let all = [client.and_then(tenant_of_user), of_path, of_refusal].into_iter().flatten().chain(of_topics);
    all.filter(|tenant| (1..=MAX_NAME_BYTES).contains(&tenant.len())).take(MAX_TENANTS).collect()
}

/// Reads the path of a REST request, or the one that another protocol gives its object.
fn object_of(path: &str) -> Option<Object> {
    if path.split('/').next().is_some_and(|first| first.ends_with(':')) {
        return tenant_in(path).map(Object::Tenant);
    }
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let decoded = |part: &str| url_encoding::decode_path(part).map(String::from);
    let parts = Vec::from_iter(path.split('/'));
    let rest = match parts[..] {
        ["users", ..] => return Some(Object::Role(path.strip_prefix("users/")?.to_owned())),
        ["groups" | "queues" | "exchanges" | "topics", tenant, ..] => return Some(Object::Tenant(tenant.to_owned())),
        ["", "api", "users" | "user-limits", name, ..] => return decoded(name).map(Object::Role),
        ["", "api", "connections", ..] => return None,
        ["", "api", _, vhost, ..] => {
            return decoded(if vhost.is_empty() { "/" } else { vhost }).map(Object::VirtualHost);
        }
        ["", "schema-registry", tenant, ..] | ["", "ws", "v2", _, _, tenant, ..] => {
            return decoded(tenant).map(Object::Tenant);
        }
        ["", "admin", "v2" | "v3", ..] => &parts[3..],
        ["", "admin", ..] => &parts[2..],
        _ => return None,
    };
    let tenant = match *rest {
        ["users" | "roles" | "revocations" | "tokens", name, ..] => return decoded(name).map(Object::Role),
        ["packages", _, tenant, ..] | ["mqtt", "retained", tenant, ..] => decoded(tenant)?,
        ["kafka", ..] => query.split('&').find_map(|parameter| match parameter.split_once('=')? {
            ("tenant", name) => decode_form(name).map(String::from),
            ("namespace" | "topic", name) => tenant_in(&decode_form(name)?),
            _ => None,
        })?,
        [kind, tenant, ..] if KINDS_OF_TENANTS.contains(&kind) => decoded(tenant)?,
        _ => return None,
    };
    // Brokers read what follows an escaped slash as a cluster.
    tenant.split('/').next().map(|tenant| Object::Tenant(tenant.to_owned()))
}

/// Returns the tenant in the name of a topic or a namespace.
fn tenant_in(name: &str) -> Option<String> {
    let (tenant, _) = name.split_once("://").map_or(name, |(_, rest)| rest).trim_start_matches('/').split_once('/')?;
    Some(tenant.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_its_object() {
        for path in [
            "/admin/v2/tenants/red?force=true",
            "/admin/v2/persistent/%72ed/n/t/partitions",
            "/admin/namespaces/red/cluster/n",
            "/admin/v2/namespaces/red%2Fcluster/n",
            "/admin/v3/sinks/red/n/s",
            "/admin/v3/packages/sink/red/n/s/1",
            "/admin/v2/kafka/acls?role=a&namespace=red%2Fn",
            "/admin/v2/rights/red/n?role=a&topic=persistent://blue/n/t",
            "/schema-registry/red/n/subjects/s",
            "/ws/v2/reader/persistent/red/n/t",
            "persistent://red/n/t",
            "groups/red/g",
            "queues/red/n/q?source=x",
            "queues/red/n/persistent://blue/n/t",
        ] {
            assert_eq!(object_of(path), Some(Object::Tenant("red".to_owned())), "{path}");
        }
        for path in
            ["/admin/v2/users/a%2Fb+/passwords", "/admin/v2/roles/a%2Fb+/home", "/api/users/a%2Fb+", "users/a/b+"]
        {
            assert_eq!(object_of(path), Some(Object::Role("a/b+".to_owned())), "{path}");
        }
        assert_eq!(object_of("/api/queues//q"), Some(Object::VirtualHost("/".to_owned())));
        for path in
            ["/admin/v2/clusters/red", "/admin/v2/brokers/configuration/red/1", "/api/connections/red", "quotas/red"]
        {
            assert_eq!(object_of(path), None, "{path}");
        }
    }
}
