//! The listener for RocketMQ's remoting protocol. Each port is both a name server and a broker, on Pulsar topics.
//!
//! This crate is the only part of the broker that knows RocketMQ's requests and codes. Clients see a cluster as one
//! RocketMQ broker: whichever broker they reach passes a request on to the one that owns its topic (`relays`).
//!
//! Read first: [`RocketMqListener`] (start and stop), `connection` (the event loop of one connection) and `client` (the
//! table of requests). Unit tests and seeded histories are next to the code; `tests/e2e/protocols/test_rocketmq*.py`
//! use clients.
//!
//! # Invariants
//!
//! - A send is answered when the message is durable, in its topic or in one of those that hold messages back.
//! - A message that is held back is acknowledged there only when it is durable in the next place.
//! - A lock is granted when it is durable, so it outlives the broker that granted it.
//! - With authentication enabled, every request is checked against the credentials of its connection.
//!
//! | To change | start in |
//! |---|---|
//! | a frame or the encoding of a message | `wire` |
//! | how names map to topics; how topics are created | `names`, `routes`, `admin` |
//! | how a message is stored | `mapping` |
//! | sending, retries and dead letters | `sending` |
//! | pulls and their filters | `pulling`, `reader`, `selector` |
//! | the offsets of groups | `offsets` |
//! | the members of groups; ordered consumption | `groups`; `locks` |
//! | delayed and transactional messages | `held`, `schedule`, `transactions` |
//! | authentication | `login` |
//! | which code a broker error becomes | `refusal` |

mod admin;
mod client;
mod connection;
#[doc(hidden)]
pub mod fuzz;
mod groups;
mod grpc;
mod held;
mod listener;
mod locks;
mod login;
mod mapping;
mod names;
mod offsets;
mod publisher;
mod pulling;
mod reader;
mod refusal;
mod relays;
mod routes;
mod schedule;
mod selector;
mod sending;
mod settings;
mod transactions;
mod wire;

pub use self::listener::{Endpoint, RocketMqListener, StartError};
pub use self::login::{AccessKeys, AccessKeysError};
pub use self::settings::{Settings, TransactionSettings};
