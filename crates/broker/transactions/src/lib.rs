//! Transactions: messages and acknowledgements on many topics that all count, or none of them.
//!
//! Lives here: the three who take part, each a core that performs nothing, and the bytes that the original keeps about them.
//! - [`Coordinator`] decides how a transaction ends, and tells everybody who has something of it.
//! - [`Buffer`] of a topic: which messages may be read, and which never.
//! - [`PendingAcks`] of a subscription: what is acknowledged as soon as a transaction is committed.
//!
//! Must never know: topics, connections, clocks, where its records are stored. What must be durable before it is told is said by
//! each type's table of transitions.
//! Tests: beside the cores; all of them together, with crashes and lost commands, in `sim`.

pub mod buffer;
pub mod coordinator;
pub mod formats;
mod id_set;
pub mod pending_acks;
mod position;

pub use self::buffer::Buffer;
pub use self::coordinator::Coordinator;
pub use self::id_set::IdSet;
pub use self::pending_acks::PendingAcks;
pub use self::position::Position;
pub use pulsar_proto::transaction::{Outcome, TxnId};
