//! What the listeners for MQTT, AMQP and RocketMQ share: the view of a topic as plain messages.
//!
//! `relay` uses the same links to serve a scalable topic to Pulsar's classic clients. `releasing` moves the delayed
//! messages of a listener to their topics when they are due.
//!
//! The crate knows Pulsar's entries and the broker's API, and none of the three protocols.
//!
//! Read first: [`Message`], [`unpack`], [`Links`] and [`authenticate`]. The tests are beside the code, and those of
//! `relay` are `tests/e2e/clusters/test_scalable_classic.py` and `cargo xtask differential pulsar`.
//!
//! Invariants:
//!
//! - The payload of a stored message is its plain body, so every protocol can read what another has written.
//! - Every stored entry unpacks to something that a consumer can pass. What cannot be decoded is delivered as it is,
//!   with a property that says so, and is never dropped.
//! - While authentication is enabled, there is no anonymous principal.

mod chunks;
#[doc(hidden)]
pub mod fuzz;
mod links;
mod login;
mod message;
mod properties;
pub mod reclaiming;
mod relay;
mod releasing;
mod unpacking;

pub use broker::api::new_consumer;
pub use chunks::{Chunk, Reassembly};
pub use links::{Bounds, ConsumerId, Gateway, LinkEvent, Links, Naming, ProducerId, ProducerOptions};
pub use login::{Credentials, Principal, Refused, authenticate};
pub use message::{Message, Native, Protocol, now_ms};
pub use properties::{Property, names};
pub use relay::segment_spelling;
pub use releasing::{Due, DueOf, Releaser, Schedule, Settlement};
pub use unpacking::copying::MessageCopy;
pub use unpacking::{Messages, Unpacked, join_chunks, unpack, without_unpacking};

/// The subscription that is an AMQP queue. It has the name that AMQP-on-Pulsar gives it.
pub const QUEUE_SUBSCRIPTION: &str = "defaultSubscription";

/// The subscription with which the console replays the dead letters of a topic that has no other for them.
pub const REPLAY_SUBSCRIPTION: &str = "hulse.replay";
