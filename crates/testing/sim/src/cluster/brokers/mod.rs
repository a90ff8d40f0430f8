//! Brokers on such a cluster, and those who publish to their topics and consume from them.
//!
//! A seed draws a [`Plan`]; [`play`] plays it. The brokers are the product's: its shards ([`topics::run_shard`]) on a clock of the
//! history's, and its [`tenancy::OwnershipShell`]. Only the doors are played: connections, and the few lines between a lookup and a
//! shard.
//! Read first: [`Plan`], `promises.rs` (what has to hold), `history.rs` (the order of things).

mod draw;
mod explore;
mod history;
mod links;
mod plan;
mod planted;
mod process;
mod promises;
mod traffic;

pub use explore::explore;
pub use history::play;
pub use plan::{Acks, Plan, Step, SubscriptionPlan, TopicPlan, Work};
pub use planted::Planted;

pub(super) use traffic::Traffic;
