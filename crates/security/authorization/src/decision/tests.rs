//! Table tests of which roles have which permission.

use policies::Policies;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::PolicyName;

/// The tenant `t` with the admin role `admin`, and the grants of its namespace `t/n`.
struct Stored {
    tenant: TenantInfo,
    grants: Grants,
}

impl Stored {
    fn new(prefix: bool) -> Stored {
        let policies: Policies = serde_json::from_value(json!({
            "auth_policies": {
                "namespace_auth": {"producer": ["produce"], "consumer": ["consume"], "team-*": ["produce"], "*-reader": ["consume"]},
                "destination_auth": {
                    "persistent://t/n/one": {"of-one": ["produce", "consume"], "one-*": ["consume"]},
                    "persistent://t/n/one-partition-3": {"of-three": ["produce"]},
                },
                "subscription_auth_roles": {"kept": ["consumer"], "free": []},
            },
            "subscription_auth_mode": if prefix { "Prefix" } else { "None" },
        }))
        .unwrap();
        let tenant = TenantInfo { admin_roles: Some(vec!["admin".to_owned()]), ..TenantInfo::default() };
        Stored { tenant, grants: Grants::of(&policies).unwrap() }
    }
}

fn settings(wildcards: bool) -> Authorization {
    Authorization {
        super_users: BTreeSet::from(["root".to_owned(), "proxy".to_owned()]),
        wildcards,
        ..Authorization::default()
    }
}

fn caller(who: &str) -> Caller {
    let (original, role) = who.split_once("@").map_or((None, who), |(original, proxy)| (Some(original), proxy));
    Caller::new(Some(role.into()), original.map(Into::into), None)
}

fn decide(
    who: &str,
    permission: Permission,
    topic: &str,
    subscription: &str,
    wildcards: bool,
    prefix: bool,
) -> Result<(), Denied> {
    let stored = Stored::new(prefix);
    let topic = TopicName::parse(&format!("t/n/{topic}")).unwrap();
    let facts = ResourceContext {
        tenant: Some(&stored.tenant),
        namespace: Some("t/n"),
        grants: Some(&stored.grants),
        is_system_topic: topic.local_name().starts_with("__"),
        topic: Some(&topic),
        subscription: Some(subscription).filter(|name| !name.is_empty()),
        exchange: None,
    };
    settings(wildcards).decide(&caller(who), permission, facts)
}

/// Checks that, of the six standard roles, exactly those in `yes` have the permission.
fn check(permission: Permission, topic: &str, yes: &str) {
    for who in ["nobody", "producer", "consumer", "of-one", "admin", "root"] {
        let is_allowed = decide(who, permission, topic, "", false, false).is_ok();
        assert_eq!(is_allowed, yes.split(' ').any(|one| one == who), "{who}: {permission} on {topic}");
    }
}

#[test]
fn permissions_follow_grants() {
    use Permission::{Namespace, Tenant, Topic};
    let all_roles = "nobody producer consumer of-one admin root";
    check(Permission::Open, "x", all_roles);
    check(Permission::SuperUser, "x", "root");
    check(Permission::Broker(crate::BrokerOperation::ListBrokers), "x", "root");
    check(Permission::TenantAdmin, "x", "admin root");
    check(Permission::NamespacePolicy(PolicyName::Ttl, crate::Access::Read), "x", "admin root");
    check(Permission::TopicPolicy(PolicyName::Ttl, crate::Access::Read), "one", "admin root");

    for operation in TenantOperation::ALL {
        let only_root = matches!(operation, TenantOperation::ListTenants | TenantOperation::CreateTenant);
        check(Tenant(*operation), "x", if only_root { "root" } else { "admin root" });
    }
    for operation in NamespaceOperation::ALL {
        let yes = match operation.name() {
            "GET_TOPICS" | "GET_BUNDLE" => "producer consumer admin root",
            "UNSUBSCRIBE" | "CLEAR_BACKLOG" => "consumer admin root",
            _ => "admin root",
        };
        check(Namespace(*operation), "x", yes);
    }
    for operation in TopicOperation::ALL {
        let (other, one, system) = match operation.name() {
            "LOOKUP" | "GET_STATS" | "GET_METADATA" => {
                ("producer consumer admin root", "producer consumer of-one admin root", "producer consumer admin root")
            }
            "PRODUCE" => ("producer admin root", "producer of-one admin root", "root"),
            "TERMINATE" | "COMPACT" | "OFFLOAD" | "UNLOAD" | "TRIM_TOPIC" | "DELETE_METADATA" | "UPDATE_METADATA" => {
                ("admin root", "admin root", "admin root")
            }
            _ => ("consumer admin root", "consumer of-one admin root", "admin root"),
        };
        check(Topic(*operation), "other", other);
        check(Topic(*operation), "one", one);
        check(Topic(*operation), "one-partition-3", one);
        check(Topic(*operation), "__change_events", system);
    }
}

#[test]
fn a_partition_has_its_own_grants_and_those_of_its_topic() {
    let produce = Permission::Topic(TopicOperation::Produce);
    for (who, topic, is_allowed) in [
        ("of-three", "one-partition-3", true),
        ("of-three", "one-partition-4", false),
        ("of-three", "one", false),
        ("of-one", "one-partition-4", true),
        ("of-one", "one-partition-x", false),
        ("of-one", "one2", false),
    ] {
        assert_eq!(decide(who, produce, topic, "", false, false).is_ok(), is_allowed, "{who} on {topic}");
    }
}

#[test]
fn wildcards_match_only_when_enabled() {
    for (who, permission, topic, is_allowed) in [
        ("team-a", TopicOperation::Produce, "x", true),
        ("team-", TopicOperation::Produce, "x", true),
        ("team", TopicOperation::Produce, "x", false),
        ("team-a", TopicOperation::Consume, "x", false),
        ("a-reader", TopicOperation::Consume, "x", true),
        ("a-reader-", TopicOperation::Consume, "x", false),
        ("one-a", TopicOperation::Consume, "one-partition-0", true),
        ("one-a", TopicOperation::Consume, "x", false),
    ] {
        let permission = Permission::Topic(permission);
        assert_eq!(
            decide(who, permission, topic, "", true, false).is_ok(),
            is_allowed,
            "{who}: {permission} on {topic}"
        );
        assert!(decide(who, permission, topic, "", false, false).is_err(), "{who}: patterns are off");
    }
}

#[test]
fn subscriptions_can_be_restricted_to_roles() {
    let consume = Permission::Topic(TopicOperation::Consume);
    for (who, subscription, prefix, expected) in [
        ("consumer", "kept", false, "yes"),
        ("of-one", "kept", false, "no"),
        ("admin", "kept", false, "yes"),
        ("of-one", "free", false, "yes"),
        ("of-one", "other", false, "yes"),
        ("of-one", "other", true, "prefix"),
        ("of-one", "of-one-a", true, "yes"),
        ("of-one", "", true, "yes"),
        ("admin", "other", true, "yes"),
        ("nobody", "nobody-a", true, "no"),
    ] {
        let got = match decide(who, consume, "one", subscription, false, prefix) {
            Ok(()) => "yes",
            Err(Denied::Prefix { .. }) => "prefix",
            Err(_) => "no",
        };
        assert_eq!(got, expected, "{who} with `{subscription}`");
    }
}

#[test]
fn behind_a_proxy_both_roles_need_the_permission() {
    let produce = Permission::Topic(TopicOperation::Produce);
    for (who, is_allowed) in [
        ("producer@proxy", true),
        ("nobody@proxy", false),
        ("producer@nobody", false),
        ("root@nobody", false),
        ("admin@producer", true),
    ] {
        assert_eq!(decide(who, produce, "x", "", false, false).is_ok(), is_allowed, "{who}");
    }
    assert!(decide("producer@proxy", Permission::SuperUser, "x", "", false, false).is_err());
}

#[test]
fn what_cannot_be_decided_is_refused() {
    let settings = settings(true);
    let stored = Stored::new(false);
    let topic = TopicName::parse("t/n/x").unwrap();
    let whole = ResourceContext {
        namespace: Some("t/n"),
        tenant: Some(&stored.tenant),
        grants: Some(&stored.grants),
        topic: Some(&topic),
        ..ResourceContext::default()
    };
    let produce = Permission::Topic(TopicOperation::Produce);
    let denied = Err(Denied::NoPermission { role: "producer".to_owned() });
    assert_eq!(settings.decide(&caller("producer"), produce, whole), Ok(()));
    assert_eq!(
        settings.decide(&caller("producer"), produce, ResourceContext { tenant: None, ..whole }),
        Err(Denied::NoTenant)
    );
    assert_eq!(settings.decide(&caller("producer"), produce, ResourceContext { grants: None, ..whole }), denied);
    assert_eq!(settings.decide(&caller("producer"), produce, ResourceContext { topic: None, ..whole }), denied);
    assert_eq!(settings.decide(&Caller::default(), Permission::Open, whole), Err(Denied::NoRole));
}

proptest! {
    /// A role that appears in no grant has no permission, whatever its name.
    #[test]
    fn unknown_roles_have_no_permissions(name in "[^*]{0,12}") {
        let named = ["producer", "consumer", "of-one", "of-three", "admin", "root", "proxy"];
        prop_assume!(!named.contains(&name.as_str()));
        for operation in TopicOperation::ALL {
            prop_assert!(decide(&name.replace('@', ""), Permission::Topic(*operation), "one", "", false, false).is_err());
        }
    }
}
