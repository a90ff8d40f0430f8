//! The listener for Kafka's protocol. It serves Kafka clients from Pulsar topics.
//!
//! This crate is the only part of the broker that knows Kafka's requests and error codes. It must not depend on topic
//! internals or ledgers. The APIs are divided into *areas*, each a module with its own state and its own rows in the
//! table of APIs.
//!
//! Read first: [`KafkaListener`] (start and stop), `area` (what a handler looks like) and `connection` (the event loop
//! of one connection). Unit tests are next to the code; `tests/e2e/protocols/test_kafka*.py` use real clients, and
//! `tests/e2e/clusters/test_geo_kafka_groups.py` tests offsets across clusters.
//!
//! # Invariants
//!
//! - The requests of a connection take effect, and are answered, in the order in which they were sent.
//! - With authentication enabled, only ApiVersions and the SASL requests are served before a client has a role.
//! - No length in a request causes an allocation before it has been checked (`decode`, `wire`).
//! - Until a client connects, the listener has no timer, no topic and, on a standalone, no task but the accept loop.
//!
//! | To change | start in |
//! |---|---|
//! | how Kafka's topic names map to Pulsar's | `names` |
//! | topic ids, and the creation and deletion of topics | `catalog` |
//! | what a topic config means | `topic_config` |
//! | the addresses that clients are given | `nodes`, `discovery` |
//! | leader epochs | `epochs` |
//! | transactions | `transactions`; the decisions are in `kafka-transactions` |
//! | authentication | `sasl` |
//! | what an ACL allows | `rights`; how it is stored in `admin::acls` |
//! | client quotas | `quotas` |
//! | how offsets follow a replicated topic | `groups::replication` |
//! | requests of admin clients | `admin` |
//! | what operators see and reset | `inspection`, `groups::views`, `groups::lag` |
//! | the audit records of their changes | `audit` |
//! | consumer groups, their offsets and who may use them | `groups`; the decisions are in `kafka-groups` |
//! | share groups | `share_groups` |
//! | the stored configs of a group | `group_nodes` |
//! | which error code a broker error becomes | `refusal` |
//! | what `hulse check-source` learns about a Kafka cluster | `compatibility` |

mod admin;
mod area;
mod audit;
mod catalog;
pub mod compatibility;
mod connection;
mod context;
mod decode;
mod discovery;
mod epochs;
#[doc(hidden)]
pub mod fuzz;
mod group_nodes;
mod groups;
mod inspection;
mod internal_topics;
mod listener;
mod metrics;
mod names;
mod nodes;
mod quotas;
mod records;
mod refusal;
mod repeated;
mod rights;
mod sasl;
mod settings;
mod share_groups;
mod stored;
mod topic_config;
mod topology;
mod transactions;
mod wire;

use std::sync::Arc;

use broker::api::Broker;
use kafka_protocol::protocol::StrBytes;
use metadata::MetadataStore;

pub use self::catalog::delete_nodes;
pub use self::listener::{Endpoint, KafkaListener};
pub use self::metrics::Sample;
pub use self::sasl::Mechanism;
pub use self::settings::{GroupSettings, RecordSettings, Settings, ShareSettings, TransactionSettings};

pub(crate) use self::area::{Api, Area, Body, Call, FindCoordinator, Reply, api};
pub(crate) use self::catalog::Topic;
pub(crate) use self::connection::ConnectionState;
pub(crate) use self::context::{Client, Cx};
pub(crate) use self::nodes::Node;
pub(crate) use self::refusal::Refusal;
pub(crate) use kafka_protocol::ResponseError as Code;

area::areas! {
    discovery: discovery::Discovery,
    sasl: sasl::Sasl,
    admin: admin::Admin,
    quotas: quotas::Quotas,
    transactions: transactions::Transactions,
    groups: groups::Groups,
    share_groups: share_groups::ShareGroups,
    records: records::Records,
}

/// The state that all connections of all Kafka ports share.
pub(crate) struct Shared {
    pub(crate) broker: Broker,
    pub(crate) network: network::Network,
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) settings: Settings,
    pub(crate) areas: Areas,
    offered: area::Offered,
    catalog: catalog::Catalog,
    nodes: nodes::Nodes,
    leader_epoch: epochs::LeaderEpoch,
    requests: metrics::Requests,
    /// The bytes of unanswered large requests other than Produce, by the tenant of their client's namespace.
    large_requests: broker::api::TenantBudget,
}

/// Converts text to the string type of responses.
pub(crate) fn text(text: impl Into<String>) -> StrBytes {
    StrBytes::from_string(text.into())
}
