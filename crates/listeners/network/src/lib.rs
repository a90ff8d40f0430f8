//! The network layer under every binary protocol of the broker: accepting, TLS, connection limits, the event loop,
//! buffers, slow readers, shard affinity, and one memory budget for all listeners.
//!
//! It knows no protocol, only how long a frame is ([`Framing`]). Read first: [`Protocol`] and [`Handler`] (what a
//! listener implements), [`Transport`] (one connection) and [`Network`] (what all listeners share). Unit tests are next
//! to the code, and the listeners' tests drive this crate through real sockets, above all
//! `crates/listeners/pulsar-listener/src/tests/flow.rs`.
//!
//! # Invariants
//!
//! - The memory for a frame follows the bytes that the peer has sent, not the size that it has announced.
//! - Every byte of the publish buffer is charged to a tenant, because it is taken only through a [`PublishAccount`].
//! - Only a connection that has not completed its handshake is evicted to make space for a new one.
//! - No request that waits stops the ticks, the deadlines or the output of its connection.
//! - A function that every message passes through is generic or `#[inline]`.
//!
//! | To change | start in |
//! |---|---|
//! | the event loop, its ticks and its deadlines | `driver`, `transport::timer` |
//! | connection limits | `admission` |
//! | who may manage a user | `users` |
//! | what the console can ask of a listener | `inspection` |
//! | how established connections are protected from connection storms | `accept_throttle` |
//! | how other brokers are recognized and served | `brokers` |
//! | which thread serves a connection | `shard_affinity` |
//! | when a connection stops reading for lack of memory | `budget`, `transport::reading`, `transport::frame_checks` |
//! | when it stops reading because too many publishes are unanswered | `publish_throttle` |
//! | what operators see of the waits for memory | `buffer_waits` |
//! | what becomes of the output of a slow reader | `slow_reader`, `spill`, `transport::writing` |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod accept_throttle;
mod admission;
mod audit;
mod brokers;
mod budget;
mod buffer_waits;
mod conversions;
mod counters;
mod driver;
mod frame_progress;
mod framing;
mod input;
mod inspection;
mod listener;
mod output;
mod publish_throttle;
mod shard_affinity;
mod shared;
mod slow_reader;
mod spill;
mod stream;
mod transport;
mod users;

pub use self::admission::{ConnectionLimitExceeded, ConnectionLimits};
pub use self::audit::{AuditLog, AuditedChange, AuditedError};
pub use self::brokers::Opening;
pub use self::budget::{Lease, PublishAccount};
pub use self::buffer_waits::BufferWaits;
pub use self::conversions::{allow_conversions, in_background};
pub use self::counters::ListenerStats;
pub use self::driver::{Handler, Io, drain, drive, drive_in_place, run, wait};
pub use self::framing::{FrameTooLarge, Framing, SizePrefixed};
pub use self::input::SMALL_FRAME;
pub use self::inspection::{Answers, Inspector, Question, decode_answer, json_answer};
pub use self::listener::{Listener, LocalPort, Port, Protocol};
pub use self::publish_throttle::PublishThrottle;
pub use self::shared::{Network, max_forwarded_bytes};
pub use self::spill::Spilled;
pub use self::transport::{Closed, Intake, LONG_MESSAGE, OUTPUT_HIGH_WATERMARK, QueuedItems, TenantSlot, Transport};
pub use self::users::{
    DeletedUsers, UserAdmin, Users, follow_deleted_tenants, is_named_after, keep_password_uses, shows_owner,
};
