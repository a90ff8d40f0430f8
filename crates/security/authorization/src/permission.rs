//! The permissions, named as in Pulsar.

use std::fmt;

/// The permission that a request or command requires, declared next to its definition. The names, and which roles have
/// each permission, follow Pulsar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// No authentication is required.
    Public,
    /// Every authenticated caller has this permission.
    Open,
    SuperUser,
    /// Reading the state of the whole cluster, without messages and secrets. Pulsar requires a superuser for it.
    Monitor,
    Broker(BrokerOperation),
    /// Any other operation that requires an admin of the tenant.
    TenantAdmin,
    Tenant(TenantOperation),
    Namespace(NamespaceOperation),
    NamespacePolicy(PolicyName, Access),
    Topic(TopicOperation),
    TopicPolicy(PolicyName, Access),
}

/// The kind of access to a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// Defines an enum of operations with the names that appear in messages and in the table of permissions.
macro_rules! named {
    ($(#[$doc:meta])* $kind:ident { $($variant:ident $name:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $kind { $($variant,)* }

        impl $kind {
            #[cfg(test)]
            pub(crate) const ALL: &[$kind] = &[$($kind::$variant,)*];

            /// Returns Pulsar's name of the variant.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $($kind::$variant => $name,)* }
            }
        }
    };
}

named! {
    /// An operation on a broker or its cluster.
    BrokerOperation {
        ListBrokers "LIST_BROKERS",
        GetLeaderBroker "GET_LEADER_BROKER",
        ListOwnedNamespaces "LIST_OWNED_NAMESPACES",
        UpdateDynamicConfiguration "UPDATE_DYNAMIC_CONFIGURATION",
        DeleteDynamicConfiguration "DELETE_DYNAMIC_CONFIGURATION",
        ListDynamicConfigurations "LIST_DYNAMIC_CONFIGURATIONS",
        ListRuntimeConfigurations "LIST_RUNTIME_CONFIGURATIONS",
        GetInternalConfigurationData "GET_INTERNAL_CONFIGURATION_DATA",
        CheckBacklogQuota "CHECK_BACKLOG_QUOTA",
        HealthCheck "HEALTH_CHECK",
    }
}

named! {
    TenantOperation {
        CreateTenant "CREATE_TENANT",
        DeleteTenant "DELETE_TENANT",
        UpdateTenant "UPDATE_TENANT",
        ListTenants "LIST_TENANTS",
        GetTenant "GET_TENANT",
        CreateNamespace "CREATE_NAMESPACE",
        DeleteNamespace "DELETE_NAMESPACE",
        ListNamespaces "LIST_NAMESPACES",
    }
}

named! {
    NamespaceOperation {
        GetTopics "GET_TOPICS",
        GetBundle "GET_BUNDLE",
        Unsubscribe "UNSUBSCRIBE",
        ClearBacklog "CLEAR_BACKLOG",
        Packages "PACKAGES",
        Functions "FUNCTIONS",
        Sources "SOURCES",
        Sinks "SINKS",
        CreateTopic "CREATE_TOPIC",
        DeleteTopic "DELETE_TOPIC",
        DeleteBundle "DELETE_BUNDLE",
        GrantPermission "GRANT_PERMISSION",
        GetPermission "GET_PERMISSION",
        RevokePermission "REVOKE_PERMISSION",
    }
}

named! {
    TopicOperation {
        Lookup "LOOKUP",
        Produce "PRODUCE",
        Consume "CONSUME",
        Subscribe "SUBSCRIBE",
        Unsubscribe "UNSUBSCRIBE",
        GetSubscriptions "GET_SUBSCRIPTIONS",
        Skip "SKIP",
        ExpireMessages "EXPIRE_MESSAGES",
        PeekMessages "PEEK_MESSAGES",
        ResetCursor "RESET_CURSOR",
        GetBacklogSize "GET_BACKLOG_SIZE",
        GetStats "GET_STATS",
        GetMetadata "GET_METADATA",
        UpdateMetadata "UPDATE_METADATA",
        DeleteMetadata "DELETE_METADATA",
        Terminate "TERMINATE",
        Compact "COMPACT",
        Offload "OFFLOAD",
        Unload "UNLOAD",
        TrimTopic "TRIM_TOPIC",
    }
}

named! {
    /// A namespace or topic policy. Some names cover several policies.
    PolicyName {
        All "ALL",
        AllowClusters "ALLOW_CLUSTERS",
        AntiAffinity "ANTI_AFFINITY",
        AutoSubscriptionCreation "AUTO_SUBSCRIPTION_CREATION",
        AutoTopicCreation "AUTO_TOPIC_CREATION",
        Backlog "BACKLOG",
        Compaction "COMPACTION",
        Deduplication "DEDUPLICATION",
        DeduplicationSnapshot "DEDUPLICATION_SNAPSHOT",
        DelayedDelivery "DELAYED_DELIVERY",
        DispatcherPause "DISPATCHER_PAUSE_ON_ACK_STATE_PERSISTENT",
        Encryption "ENCRYPTION",
        EntryFilters "ENTRY_FILTERS",
        InactiveTopic "INACTIVE_TOPIC",
        MaxConsumers "MAX_CONSUMERS",
        MaxProducers "MAX_PRODUCERS",
        MaxSubscriptions "MAX_SUBSCRIPTIONS",
        MaxTopics "MAX_TOPICS",
        MaxUnacked "MAX_UNACKED",
        Offload "OFFLOAD",
        Partition "PARTITION",
        Persistence "PERSISTENCE",
        Rate "RATE",
        Replication "REPLICATION",
        ReplicationRate "REPLICATION_RATE",
        ResourceGroup "RESOURCEGROUP",
        Retention "RETENTION",
        SchemaCompatibilityStrategy "SCHEMA_COMPATIBILITY_STRATEGY",
        ShadowTopic "SHADOW_TOPIC",
        SubscriptionAuthMode "SUBSCRIPTION_AUTH_MODE",
        SubscriptionExpirationTime "SUBSCRIPTION_EXPIRATION_TIME",
        Ttl "TTL",
    }
}

impl Permission {
    /// Whether it changes nothing, and shows neither messages nor secrets. A lookup may create a topic.
    pub(crate) fn is_read_only(self) -> bool {
        use BrokerOperation::{GetLeaderBroker, HealthCheck, ListBrokers, ListOwnedNamespaces};
        use NamespaceOperation::{GetBundle, GetPermission, GetTopics};
        use TenantOperation::{GetTenant, ListNamespaces, ListTenants};
        use TopicOperation::{GetBacklogSize, GetMetadata, GetStats, GetSubscriptions};
        matches!(
            self,
            Permission::Monitor
                | Permission::Broker(GetLeaderBroker | HealthCheck | ListBrokers | ListOwnedNamespaces)
                | Permission::Tenant(GetTenant | ListNamespaces | ListTenants)
                | Permission::Namespace(GetBundle | GetPermission | GetTopics)
                | Permission::Topic(GetBacklogSize | GetMetadata | GetStats | GetSubscriptions)
                | Permission::NamespacePolicy(_, Access::Read)
                | Permission::TopicPolicy(_, Access::Read)
        )
    }
}

impl Access {
    /// Returns Pulsar's name of the access: `READ` or `WRITE`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Access::Read => "READ",
            Access::Write => "WRITE",
        }
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Permission::Public => f.write_str("public"),
            Permission::Open => f.write_str("open"),
            Permission::SuperUser => f.write_str("super-user"),
            Permission::Monitor => f.write_str("monitor"),
            Permission::Broker(operation) => write!(f, "broker: {}", operation.name()),
            Permission::TenantAdmin => f.write_str("tenant admin"),
            Permission::Tenant(operation) => write!(f, "tenant: {}", operation.name()),
            Permission::Namespace(operation) => write!(f, "namespace: {}", operation.name()),
            Permission::NamespacePolicy(policy, access) => {
                write!(f, "namespace policy: {} {}", policy.name(), access.name())
            }
            Permission::Topic(operation) => write!(f, "topic: {}", operation.name()),
            Permission::TopicPolicy(policy, access) => write!(f, "topic policy: {} {}", policy.name(), access.name()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique() {
        fn check<T: Copy>(all: &[T], name: fn(T) -> &'static str) {
            assert_eq!(all.iter().map(|one| name(*one)).collect::<BTreeSet<_>>().len(), all.len());
        }
        check(BrokerOperation::ALL, BrokerOperation::name);
        check(TenantOperation::ALL, TenantOperation::name);
        check(NamespaceOperation::ALL, NamespaceOperation::name);
        check(TopicOperation::ALL, TopicOperation::name);
        check(PolicyName::ALL, PolicyName::name);
    }
}
