//! A running broker: the API that listeners call, and its implementation.
//!
//! This crate contains [`Broker`], which finds or becomes the owner of a topic and routes requests to the topic's shard
//! (the thread that serves it). It must not depend on command frames, HTTP, a bookie's storage or files.
//!
//! The broker is assembled from parts that own their state. A part uses only parts of earlier rows, or earlier ones of
//! its own row, and never the broker:
//!
//! | Subject | Parts |
//! |---|---|
//! | shared resources | `Settings`, `Shards`, `PeerClient`, `Registration` |
//! | what exists, and under which policies | `Catalog`, `FollowedNamespaces`, `Placement`, `StatsCollector` |
//! | which broker serves a bundle | `LoadManager`, `Owners`, `BundleMoves`, `Rebalancer` |
//! | reaching a topic | `TopicRouter`, `TopicSchemas`, `TopicClients`, `EventPublisher` |
//! | features | `TopicPolicyStore`, `Transactions`, `Replication`, `Migration`, `TieredStorage`, `BacklogQuotaChecker`, `BookieCluster`, `UsageSharing` |
//! | scalable topics, which administer their segments through the `SegmentHost` trait | `ScalableTopics`, `Streams` |
//!
//! Read [`api`] (everything that listeners may call) first, then `serving` and `parts`. The tests in `tests/end_to_end/`
//! go through that API.
//!
//! **Invariant:** listeners produce and consume only through a [`api::Session`], call [`Broker::authorize`] before they
//! pass any other request on, and refuse a request that cannot be decided.
//!
//! | To change | start in |
//! |---|---|
//! | which topics exist or may be created | `catalog` |
//! | what a shard is given to open a topic | `routing` |
//! | which broker takes a bundle | `placement`, `load_manager::choosing`, `owners::assigning` |
//! | how a bundle is split | `moves::splitting` |
//! | load reports, the leader's moves and splits | `load_manager`; the decisions are in the `load-balancer` crate |
//! | how the owner of a bundle is found, and when a lookup waits | `owners`, `probing` |
//! | how a bundle goes to another broker, also when this one stops | `moves::handover` |
//! | failover from a broker that is frozen, or has no bookies | `liveness`; `moves::evacuation` |
//! | where producers and consumers are sent when their topic moves | `moves` |
//! | when a final answer may be given without the metadata store | `proof` |
//! | what happens when a permission is revoked | `session` |
//! | the home namespaces of roles | `roles` |
//! | the checks on every published message | `publishing` |
//! | requests to other brokers | `peer_brokers`, `peer_client` |
//! | the limits of tenants, and the rates of resource groups across the cluster | `usage` |
//! | settings that change at run time | `dynamic_settings` |
//! | migration to another cluster | `migration` |
//! | connections to other clusters | `replication` |
//! | decommissioning a bookie | `decommissions`; the decisions are in the `auto-recovery` crate |
//! | what is deleted with a topic, a namespace or a tenant | `deletion`, `namespace_deletion` |
//! | how a name becomes the thing that a deletion takes | `finding` |
//! | offloading on request, and the checks of `hulse verify` | `tiered_storage` |
//! | which ledgers and objects count as orphans | `orphans` |
//! | reading by offset | `fetching` |
//! | partitioned topics | `partitioned` |
//! | how the segments of scalable topics split, merge and are removed | `scalable`; the decisions are in the crate of that name |
//! | the watches and consumer groups of the V5 client | `streams` |
//! | topic lists, patterns and watchers | `topic_list` |
//! | statistics of all open topics | `stats_collection` |
//! | the offsets and backlogs of closed topics; their retention and TTL | `closed_topics`; `upkeep` |
//! | admin operations on subscriptions and single messages | `subscriptions` |
//! | state that one broker keeps in a compacted topic | `system_log` |
//! | how the state machine of a system log is started, driven and restarted | `coordinator` |
//! | how topic-level policies are read and written | `topic_policies` |
//! | where the configs of Kafka's topics are stored | `log_rules` |
//! | how transaction coordinators are found and started, and reach topics | `transactions` |
//!
//! | Subject | Further tests |
//! |---|---|
//! | ownership, handover and failover | `crates/testing/sim/tests/brokers.rs`, `tests/e2e/clusters/test_failover.py` |
//! | frozen brokers | `crates/hulse/src/simulation/suspicion.rs`, `tests/e2e/clusters/test_silent_brokers.py` |
//! | permissions and homes | `tests/e2e/test_authorization.py`, `tests/e2e/protocols/test_homes_and_rights.py` |
//! | deletion; orphans | `tests/e2e/storage/test_deletion.py`; `tests/e2e/clusters/test_repairs.py` |
//! | closed topics | `closed_topics.rs` and `reclaiming.rs` in `crates/hulse/src/simulation/scripted` |

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod api;
pub mod coordinator;
pub mod log_rules;
pub mod scalable;

mod admin;
mod attaching;
mod backlog_quotas;
mod bookie_cluster;
mod catalog;
mod closed_topics;
mod compaction;
mod copies;
mod decommissions;
mod delayed_messages;
mod deletion;
mod dynamic_settings;
mod fetching;
mod finding;
mod input_limits;
mod lifecycle;
mod liveness;
mod load_manager;
mod migration;
mod moves;
mod namespace_deletion;
mod orphans;
mod own_outbox;
mod owners;
mod partitioned;
mod parts;
mod peer_brokers;
mod peer_client;
mod permission_checks;
mod placement;
mod probing;
mod proof;
mod publishing;
pub mod readable;
mod registration;
mod replication;
mod roles;
mod routing;
mod schema_checks;
mod serving;
mod session;
mod shards;
pub mod skipping;
mod stats_collection;
mod stored_message;
pub mod streams;
mod subscriptions;
mod system_events;
mod system_log;
mod tiered_storage;
mod topic_counts;
mod topic_list;
mod topic_policies;
mod transactions;
mod upgrades;
mod upkeep;
mod usage;

pub use self::dynamic_settings::{DynamicSettings, InvalidSetting, SettingOverrides};
pub use self::lifecycle::{Lifecycle, Stage, StopCheck};
pub use self::liveness::PeerLiveness;
pub use self::load_manager::locality::NODE_BROKERS;
pub use self::proof::{Proof, Prover, Question};
pub use self::serving::Broker;
pub use broker_types::{
    BrokerConfig, BrokerError, BrokerErrorKind, DeduplicationConfig, DelayLimits, InactiveMode, InactiveTopics,
    Listener, RatesConfig, ReplicationConfig, TopicCompaction, TopicType, TransactionsConfig,
};
pub use tenancy::{ACL_PAGES, HOMES, NewCluster, ROSTER, clusters_in, initialize_cluster, is_initialized};
pub use topics::{stats, symptoms};

/// The settings of the load manager.
pub mod balancing {
    pub use broker_types::{
        BundlePlacement, BundleSplitting, LoadBalancing, LoadReporting, LoadShedding, PlacementStrategy,
        ResourceWeights, SheddingStrategy, SplitAlgorithm, UsageGap,
    };
}
