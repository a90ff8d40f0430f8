//! A running broker: what its doors may ask, and how it answers.
//!
//! Lives here: [`Broker`], which knows who owns a topic and passes requests on, partitioned topics, lists of topics, schemas at
//! work. Must never know: command frames, HTTP, how a bookie stores, files.
//! Read first: [`door`] (what may be asked), then `serving`.
//! Tests: `tests/end_to_end/` through the door.

pub mod door;

mod admin;
mod backlog_quotas;
mod changing_settings;
mod compaction;
mod moves;
mod namespace_deletion;
mod neighbours;
mod partitioned;
mod placement;
mod registration;
mod rights;
mod schema_checks;
mod serving;
mod splitting;
mod stored_message;
mod subscriptions;
mod surveys;
mod topic_list;
mod topic_policies;
mod transactions;

pub use self::changing_settings::{Changes, ChangingSettings};
pub use self::serving::Broker;
pub use broker_types::{
    BrokerConfig, BrokerError, BrokerErrorKind, DeduplicationConfig, DelayLimits, InactiveMode, InactiveTopics,
    Listener, RatesConfig, TopicCompaction, TopicType, TransactionsConfig,
};
pub use tenancy::{NewCluster, clusters_in, found_cluster};
pub use topics::stats;
