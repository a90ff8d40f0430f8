//! MQTT 3.1, 3.1.1 and 5 on the broker's topics.
//!
//! An MQTT name is a Pulsar topic, or a key in the topic of a mapping rule. A session with a few topics of its own has
//! a subscription on each. Any other is *routed*: the broker's `router` reads the topics once for all of them. All
//! other state is in a partitioned system log: filters, positions, wills, unfinished QoS 2 exchanges and retained
//! messages. The owner of a session's partition runs the session, or lends it to the broker that its client has
//! connected to. The mapping rules are one node in the metadata store, with a copy in the log for restores.
//!
//! Read first: `flights` (the guarantees of QoS 1 and 2, without I/O), `session` (the task of one client id) and
//! `connection`. `flights/tests.rs` plays seeded histories with crashes, and `tests/e2e/protocols/test_mqtt*.py` run
//! real clients. `crates/hulse/src/simulation/mqtt_moves.rs` moves sessions between brokers, and `cargo xtask
//! differential mosquitto` compares the behaviour.
//!
//! # Invariants
//!
//! - A packet that promises something leaves only when that is durable: the message in its topic, and the change of a
//!   persistent session in the log.
//! - A client id of one role has one task that can store records, because the partition's log has one writer.
//! - Everything that is read or written for a client, also in its absence, is checked against its role.
//!
//! | To change | start in |
//! |---|---|
//! | how names map to topics | `names`, `rules` |
//! | rights by topic filter | `acl`, `session::acl_changes` |
//! | how properties map to those of a message | `mapping` |
//! | CONNECT, authentication, relaying | `handshake` |
//! | takeover, expiry | `session` |
//! | wills | `session::wills` |
//! | what a session takes from its tenant | `session::share` |
//! | PUBLISH from a client | `connection::publishing`, and `appending` for QoS 2 |
//! | SUBSCRIBE, and PUBLISH to a client | `connection::subscribing`, `connection::feeds`, `connection::delivering` |
//! | what becomes of entries that wait for a Receive Maximum | `connection::spilling` |
//! | the names of the subscriptions of sessions and groups | `subscription_names` |
//! | when a shared subscription ends | `groups` |
//! | how a session comes to its client's broker | `session::lending` |
//! | how connections outlast a move of their partition | `partition::hosting`, `partition::remote_sessions` |
//! | how wildcards find new topics | `topic_index` |
//! | how sessions share the reading of a topic | `router`, `connection::routed` |
//! | what is kept for a routed session | `router::keeper`, `router::waiting`, `session::dormancy` |
//! | when and how a session becomes routed | `session::rerouting`, `connection::rerouting` |
//! | how the rules change | `rule_changes` |
//! | how the topics of idle names go away | `idle_names` |
//! | what goes with a deleted topic or namespace | `partition::deleting` |
//! | what operators see and end | `inspection`, `session::view` |
//! | the stored format | `records` |
//! | what brokers ask each other | `calls` |

#![cfg_attr(test, allow(clippy::disallowed_types))]

mod acl;
mod appending;
mod calls;
mod connection;
mod flights;
#[doc(hidden)]
pub mod fuzz;
mod groups;
mod handshake;
mod idle_names;
mod inspection;
mod listener;
mod mapping;
mod names;
mod partition;
mod pump;
mod records;
mod refusal;
mod retained;
mod retaining;
mod router;
mod routing;
mod rule_changes;
mod rules;
mod session;
mod subscription_names;
mod topic_index;
mod websocket;

pub use acl::{Acl, InvalidAcl};
pub use listener::{Endpoints, MqttListener, Settings};
pub use mapping::Mapping;
pub use names::Scope;
pub use rule_changes::delete_nodes;
pub use rules::{InvalidRule, Rules};
