//! What the parts of a broker are made from, and the parts that listeners may call.
//!
//! **Invariant:** no part holds the [`Broker`]. It keeps its state private, and takes only the resources and the other
//! parts that it uses. Scalable topics also need some admin operations, which `scalable::SegmentHost` lists.

use std::sync::Arc;

use broker_types::{BrokerConfig, TenantLimiters};
use copy_status::CopyStatus;
use managed_ledger::Context;
use tenancy::{OwnershipDriver, Tenancy};
use tenant_budget::TenantBudget;
use topics::symptoms::Symptoms;

use crate::backlog_quotas::BacklogQuotaChecker;
use crate::bookie_cluster::BookieCluster;
use crate::closed_topics::ClosedTopics;
use crate::dynamic_settings::Settings;
use crate::finding::Finder;
use crate::lifecycle::Lifecycle;
use crate::load_manager::{LoadManager, Rebalancer};
use crate::log_rules::LogRulesStore;
use crate::migration::Migration;
use crate::moves::BundleMoves;
use crate::owners::Owners;
use crate::peer_client::PeerClient;
use crate::placement::Placement;
use crate::proof::Proof;
use crate::registration::Registration;
use crate::replication::Replication;
use crate::roles::Roles;
use crate::scalable::ScalableTopics;
use crate::schema_checks::TopicSchemas;
use crate::serving::Broker;
use crate::shards::Shards;
use crate::stats_collection::StatsCollector;
use crate::streams::Streams;
use crate::tiered_storage::TieredStorage;
use crate::topic_policies::TopicPolicyStore;
use crate::transactions::Transactions;
use crate::usage::UsageSharing;

/// The resources that the parts of a broker share. Each constructor clones those that it needs.
pub(crate) struct Resources {
    /// The configuration at startup. Values that may have changed since are in `settings`.
    pub(crate) config: Arc<BrokerConfig>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) storage: Context,
    pub(crate) copy_status: CopyStatus,
    pub(crate) tenancy: Arc<Tenancy>,
    pub(crate) ownership: Arc<OwnershipDriver>,
    pub(crate) registration: Arc<Registration>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) peers: Arc<PeerClient>,
    pub(crate) memory: TenantBudget,
    pub(crate) tenant_limiters: Arc<TenantLimiters>,
    pub(crate) symptoms: Arc<Symptoms>,
}

impl Broker {
    /// Returns the load manager.
    pub fn load_manager(&self) -> &LoadManager {
        &self.inner().load_manager
    }

    /// Returns the part that moves bundles as the leader.
    pub fn rebalancer(&self) -> &Rebalancer {
        &self.inner().rebalancer
    }

    /// Returns the policies that restrict where bundles are placed.
    pub fn placement(&self) -> &Placement {
        &self.inner().placement
    }

    /// Returns the part that finds the owners of bundles.
    pub fn owners(&self) -> &Owners {
        &self.inner().owners
    }

    /// Returns the part that knows whether this broker is starting, serving or leaving.
    pub fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.inner().registration.lifecycle
    }

    /// Returns what a final answer needs: the proof that this broker has missed no change.
    pub fn proof(&self) -> &Proof {
        &self.lifecycle().proof
    }

    /// Returns the part that unloads, moves and splits bundles.
    pub fn bundle_moves(&self) -> &Arc<BundleMoves> {
        &self.inner().bundle_moves
    }

    /// Returns the store of topic-level policies.
    pub fn topic_policy_store(&self) -> &TopicPolicyStore {
        &self.inner().topic_policy_store
    }

    /// Returns the store of Kafka's rules for retention and compaction.
    pub fn log_rules(&self) -> &LogRulesStore {
        &self.inner().log_rules
    }

    /// Returns the homes and the rights of roles.
    pub fn roles(&self) -> &Roles {
        &self.inner().roles
    }

    /// Returns the schema registry.
    pub fn topic_schemas(&self) -> &TopicSchemas {
        &self.inner().topic_schemas
    }

    /// Returns the transaction coordinators and their participants.
    pub fn transactions(&self) -> &Arc<Transactions> {
        &self.inner().transactions
    }

    /// Returns whether this cluster is a copy of another one.
    pub fn copy_status(&self) -> &CopyStatus {
        &self.inner().copy_status
    }

    /// Returns the connections to other clusters.
    pub fn replication(&self) -> &Arc<Replication> {
        &self.inner().replication
    }

    /// Returns the part that migrates topics to another cluster.
    pub fn migration(&self) -> &Migration {
        &self.inner().migration
    }

    /// Returns the layouts, controllers and segments of scalable topics.
    pub fn scalable(&self) -> &Arc<ScalableTopics> {
        &self.inner().scalable
    }

    /// Returns the watches and consumer groups of V5 clients.
    pub fn streams(&self) -> &Arc<Streams> {
        &self.inner().streams
    }

    /// Returns the operations on tiered storage.
    pub fn tiered_storage(&self) -> &TieredStorage {
        &self.inner().tiered_storage
    }

    /// Returns the operations on bookies.
    pub fn bookie_cluster(&self) -> &BookieCluster {
        &self.inner().bookie_cluster
    }

    /// Returns the checker of backlog quotas.
    pub fn backlog_quotas(&self) -> &BacklogQuotaChecker {
        &self.inner().backlog_quotas
    }

    /// Returns the limits of tenants and their usage.
    pub fn usage_sharing(&self) -> &Arc<UsageSharing> {
        &self.inner().usage_sharing
    }

    /// Returns the part that answers questions about closed topics.
    pub fn closed_topics(&self) -> &ClosedTopics {
        &self.inner().closed_topics
    }

    /// Returns what turns a name into the thing that a deletion takes.
    pub fn find(&self) -> Finder {
        Finder::new(&self.inner().storage.metadata, &self.inner().catalog)
    }

    /// Returns what keeps failing or waiting for clients.
    pub fn symptoms(&self) -> &Arc<Symptoms> {
        &self.inner().symptoms
    }

    /// Returns the collector of topic statistics.
    pub fn stats_collector(&self) -> &StatsCollector {
        &self.inner().stats_collector
    }
}
