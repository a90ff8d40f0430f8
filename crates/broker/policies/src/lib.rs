//! What operators have decided about tenants, namespaces and topics, and what follows from it.
//!
//! Lives here: the objects below `/admin` in their stored shape ([`stored`]), the policies of single topics with the events
//! that carry them ([`TopicPolicies`], [`events`]), and what is in force for a topic ([`Effective`]). Must never know: who
//! stores them, who acts on them, HTTP.

pub mod avro;
pub mod effective;
pub mod events;
mod grants;
mod placement;
pub mod rates;
mod resource_group;
mod resource_quota;
pub mod stored;
pub mod topic;
mod unknown;

pub use effective::{Defaults, Effective};
pub use grants::{AUTH_POLICIES, ByRole, Grants};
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
pub use unknown::Unknown;
