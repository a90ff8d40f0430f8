//! Managed ledgers: an unbounded log built from BookKeeper ledgers, and the cursors on it. This is what a topic and its
//! subscriptions store.
//!
//! This crate contains [`ManagedLedger`], a state machine without I/O (adds, rollover, recovery, trimming, cursors),
//! the entry cache, and Pulsar's storage formats ([`formats`]). Slow work is returned as data too: the driver runs each
//! [`Task`] with a [`Context`] and feeds its [`TaskResult`] back.
//!
//! The crate must not depend on producers, consumers, protocol commands, sockets, threads or clocks. It takes the time
//! as [`Now`] and returns [`Effect`]s. It does not use tokio, so that a simulator can poll everything.
//!
//! Read [`ManagedLedger`], [`Effect`] and [`Ack`] first. The head of `managed_ledger.rs` lists the parts of the state
//! machine.
//!
//! Unit tests are beside the code. `tests/model.rs` checks random histories with crashes against a simple model,
//! `tests/scenarios.rs` tests individual scenarios, and `tests/fixture` has the bookie, metadata store and driver that
//! they run with.
//!
//! # Invariants
//!
//! - Adds are confirmed in order, each only when it is durable, and none after fencing. The only exception is
//!   [`ManagedLedgerConfig::write_cache_ms`]; see `managed_ledger::writer::write_cache`.
//! - An acknowledgement whose [`Effect::AckDone`] reported `Ok` is durable.
//! - A ledger is listed in `ManagedLedgerInfo` before an add to it is confirmed, and is removed from there before it is
//!   deleted.
//! - Only adding needs a bookie that accepts entries. The first add creates a ledger, and a cursor that cannot have one
//!   is stored in its node. So opening, reading, acknowledging, trimming and deleting work while all disks are full.
//! - Every owner writes the node when it opens. A former owner's open ledger is fenced by then, and a ledger that it
//!   creates later cannot be listed.
//! - The last listed ledger is on bookies unless the log is terminated, because Pulsar drops it from the list otherwise.
//! - The message index never decreases. With [`ManagedLedgerConfig::max_messages_per_entry`], no value is given out
//!   twice, even after entries were lost; see `next_index`.
//! - An object in tiered storage is named in `ManagedLedgerInfo` before it exists, and a ledger leaves its bookies only
//!   after its object was read back and compared. A ledger that has an object is never reported as lost.
//! - A ledger is thinned only when a closed [`remainder`] has every entry of it that any cursor has not acknowledged.
//!
//! # Where to start
//!
//! - To change rollover or trimming, start in `limits`; for when a log has an open ledger, in
//!   `managed_ledger::writer::switching`, which `tests/first_ledger.rs` tests.
//! - To add a reason for discarding anything, start in [`discarding`].
//! - To change how the list of ledgers is stored, start in [`stored_list`]; `tests/long_lists.rs` tests it.
//! - To change what a cursor stores, start in `acks`, `cursor_ledger` and `ack_groups`.
//! - To change the formats shared with Java brokers, start in [`formats`] and [`unknown`]; `tests/handover.rs` tests
//!   them.
//! - To change what a full disk does to a topic, start in `managed_ledger::writer::recovery`, and at `Next::InNode` in
//!   `cursor`.
//! - To change how lost entries are handled, start at `replay` in `managed_ledger::opening` for cursors, and at
//!   [`ManagedLedger::skip_lost`] for readers.
//! - To change when ledgers move to tiered storage, start in `managed_ledger::offloading`; `tests/offloading.rs` crashes
//!   it at every step. To change which copy of a ledger is read, start in `source`.
//! - To change which ledgers are trimmed in the middle of a log or thinned, start in `managed_ledger::gaps` and
//!   `managed_ledger::carrying`; `tests/carrying.rs` crashes the latter at every step.
//! - To change what `hulse verify` checks, start in [`audit`]; for what it attaches again, in [`detached`].
//! - To change the search by publish time, start in `find`; by index, in `snapshot`.
//! - To change what is cached with an entry, start in `cache`.
//! - To change how many bookies new ledgers use, start at [`ManagedLedgerConfig::quorums`].

pub mod audit;
pub mod detached;
pub mod discarding;
pub mod formats;
#[doc(hidden)]
pub mod fuzz;
pub mod leader_epoch;
pub mod remainder;
pub mod stored_list;
pub mod unknown;
pub mod unloaded;

mod ack_groups;
mod acks;
mod appender;
mod cache;
mod config;
mod cursor;
mod cursor_ledger;
mod effect;
mod entry;
mod entry_set;
mod expired;
mod find;
mod ledger_list;
mod limits;
mod log_throttle;
mod managed_ledger;
mod next_index;
mod offload;
mod position;
mod snapshot;
mod source;
mod task;

pub use cache::CacheBudget;
pub use config::{
    Carrying, EarlyRollover, ListConfig, ManagedLedgerConfig, Retention, RetentionSize, RetentionTime,
    quorums_of_policy,
};
pub use cursor::{Ack, CursorCounts, CursorStats, InitialPosition, NewCursor, OBSOLETE_LEDGER};
pub use effect::{
    AddError, CloseError, CursorError, CursorId, Effect, Effects, Event, Lost, NewEntry, Now, ReadError, WriteFailure,
};
pub use entry::Entry;
pub use expired::Expired;
pub use find::Scanned;
pub use ledger_list::LedgerIter;
pub use limits::trimmable_count;
pub use managed_ledger::creation::{CREATED_MS, node_property};
pub use managed_ledger::info::{LAST_LEDGER, NEXT_INDEX, is_settled, last_ledger};
pub use managed_ledger::shadow::{SHADOW_SOURCE, new_node, new_shadow_node, stored_shadow_source};
pub use managed_ledger::upkeep::after;
pub use managed_ledger::{
    FirstLedger, LedgerStats, ManagedLedger, OpenError, OpenOptions, OwnershipCheck, RELEASED_BEFORE, Read, ReadCounts,
    ReadLimit, Stats, StoredCursor, StoredManagedLedger, TrimKeeps, WriteState, node_created_ms,
};
pub use managed_ledger::{LostTails, WriteCacheStats};
pub use managed_ledger::{OffloadProgress, OffloadRefusal, OffloadStats, OffloadStatus};
pub use metadata::{Guard, Incarnation, Revision};
pub use next_index::{HAS_LOG_CONFIGS, MAX_MESSAGES_PER_LEDGER, READ_BY_OFFSET, has_offsets, record_skipped};
pub use offload::deletions::{UnfinishedDeletions, finish_deletions, has_deletions};
pub use offload::{
    CopySummary, OffloadConfig, OffloadedLedger, StorageError, StorageErrorKind, StoreSettings, StoredObject,
    TieredStorage, Transfer, Verification, known_stores,
};
pub use position::Position;
pub use snapshot::{FirstIndex, LogSnapshot};
pub use source::{LedgerLocations, LedgerSource};
pub use task::{Context, Task, TaskResult};
