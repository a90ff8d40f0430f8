//! Policies of tenants, namespaces and topics, and the effective values that result from them. No I/O.
//!
//! This crate contains the objects below `/admin` in their stored form ([`stored`]), topic-level policies and the
//! events that carry them ([`TopicPolicies`], [`events`]), and the policies in effect for a topic ([`Effective`]). It
//! must not depend on where policies are stored, on the code that enforces them, or on HTTP. The `broker` crate follows
//! the policy topics and pushes changes to the shards; a topic only reads its [`Effective`] policies.
//!
//! Read [`Policies`], [`TopicPolicies`] and [`Effective`] first. Unit tests are next to the code, and
//! `tests/hostile.rs` covers malformed input.
//!
//! - To change the fields of a namespace policy, start in [`stored`].
//! - To change topic-level policies or their events, start in [`topic`] and [`events`].
//! - To change which value takes effect, start in [`effective`].
//! - To change retention and compaction by Kafka's rules, start in `log`; for Kafka's ACLs, in `acls`.

pub mod acls;
pub mod effective;
pub mod events;
#[doc(hidden)]
pub mod fuzz;
mod grants;
pub mod log;
mod migration;
pub mod offload;
mod placement;
pub mod rates;
mod resource_group;
mod resource_quota;
pub mod stored;
pub mod topic;
mod unknown;
pub mod write_cache;

pub use avro;
pub use effective::{CARRY_REMAINDERS, Defaults, Effective};
pub use grants::{AUTH_POLICIES, ByRole, Grants};
pub use migration::{ClusterPolicies, ClusterUrl};
pub use offload::Offload;
pub use placement::{BookieAffinity, FailureDomain, IsolationPolicies, IsolationPolicy, LocalPolicies, UnloadScope};
pub use rates::{DispatchRate, PublishRate, SubscribeRate};
pub use resource_group::ResourceGroup;
pub use resource_quota::ResourceQuota;
pub use stored::{
    AutoSubscriptionCreationOverride, AutoTopicCreationOverride, BacklogPolicy, BacklogQuota, BacklogQuotas,
    BundlesData, ClusterData, InactiveTopicDeleteMode, InactiveTopicPolicies, LeaderBroker, PartitionedTopicMetadata,
    PersistencePolicies, Policies, RetentionPolicies, TenantInfo,
};
pub use topic::{EntryFilters, Scope, SubscriptionPolicies, TopicPolicies};
pub use unknown::{Unknown, with_unknown_members};
