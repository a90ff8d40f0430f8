//! AMQP 0.9.1 on Pulsar topics, as RabbitMQ speaks it.
//!
//! A virtual host is a namespace, and a queue is a topic with one Shared subscription. Exchanges and bindings are
//! records in the metadata store, and delayed exchanges keep their messages in one topic for each virtual host. A
//! publish is routed here, and appended to each queue that it reaches, unless an exchange delays it. Topics are reached
//! only through [`gateway::Links`], so this crate never knows which broker owns one.
//!
//! Read first: [`AmqpListener`], then `connection`. Unit tests are beside the code, and
//! `tests/e2e/protocols/test_amqp*.py` runs real clients.
//!
//! # Invariants
//!
//! - A publish is confirmed only when it is durable in every queue that it was routed to, and in the order of the
//!   channel's publishes.
//! - A message leaves its queue only because a client has settled it or a limit of the queue says so, and only after
//!   its dead letter is durable.
//! - Every queue is written and read with the permissions of a client. Only the topic of `delaying` is the broker's.
//!
//! | To change | start in |
//! |---|---|
//! | frames, and the checks on their bytes | `codec`, `properties` |
//! | how other protocols see a message, and the reverse | `content` |
//! | which queues a message reaches | `routing`, `hashing` |
//! | when a delayed exchange routes a message | `delaying` |
//! | where the consumer of a stream starts, and what a stream keeps | `streams` |
//! | who may declare, bind and delete; rights on exchanges | `declarer`; `exchange_rights` |
//! | the arguments of queues and exchanges, and their stored form | `records` |
//! | which arguments without an effect are stored, and which are refused | `unparsed` |
//! | policies, and the default queue type | `policies`, `patterns`, `vhost::settings` |
//! | which TTL a message has | `ttl_history` |
//! | how declarations are stored and reach other brokers | `vhost` |
//! | when a publish is confirmed | `confirms`, `connection::publishing` |
//! | when a message is acknowledged or delivered again | `feed`, `connection::delivering` |
//! | which returns are failures; delayed retries | `retries` |
//! | what a connection does when memory is short | `connection::memory`, `connection::pacing` |
//! | TTL and length limits; `x-death` | `sweeping`; `dead_letters` |
//! | which queues the keys of a dead letter may name | `steering` |
//! | the names of virtual hosts | `admission` |
//! | RabbitMQ's management API; its definitions file | `management`; `definitions` |
//! | what `hulse check-source` learns about such a file | `compatibility` |

mod admission;
mod codec;
pub mod compatibility;
mod confirms;
mod connection;
mod content;
mod dead_letters;
mod declarer;
mod definitions;
mod delaying;
mod exception;
mod exchange_rights;
mod feed;
mod forwarding;
#[doc(hidden)]
pub mod fuzz;
mod hashing;
mod inspection;
mod listener;
mod management;
mod patterns;
mod permissions;
mod policies;
mod properties;
mod queue;
mod records;
mod retries;
mod routing;
mod steering;
mod streams;
mod sweeping;
mod ttl_history;
mod unparsed;
mod vhost;

pub use self::listener::{AmqpListener, Settings, peak_publish_bytes};
pub use self::vhost::delete_nodes;
