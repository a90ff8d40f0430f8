//! The scheduler of one disk: decides which reads and background writes the disk gets next, and how large they are. It
//! has no I/O and no clock; `scheduler/gate.rs` drives it.
//!
//! A disk serves its queue in order, so a commit waits for all that was submitted before it. Commits therefore never
//! wait here. Everything else is cut into *pieces*, of which only a *window* (`scheduler/window.rs`) is in the disk's
//! queue at a time. Classes share the window by their weights, and the tenants of a class equally.
//!
//! **Invariant:** a request that waits is granted as soon as nothing is in flight, unless a commit has just begun.

mod gate;
mod usage;
mod window;

use std::time::Duration;

use bookkeeper_proto::wire::{ReadAccount, ReadPurpose};
use disk::BLOCK;
use rustc_hash::FxHashMap;

pub(crate) use self::gate::{Gate, ScheduledFile};
pub use self::usage::DiskUsage;
use self::window::Window;

/// Why the disk is used, other than for a commit.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum IoClass {
    /// A client waits for the entries.
    #[default]
    Read,
    /// Replicas are copied to another bookie.
    Recovery,
    /// Data is copied to tiered storage or to a backup.
    Offload,
    /// Dead bytes are reclaimed.
    Compaction,
    Sorting,
    Scrubbing,
}

/// Who is charged for the disk's time.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Account {
    pub class: IoClass,
    /// Any number that tells the tenants apart, or 0 for work that has no known tenant.
    pub tenant: u64,
}

impl From<IoClass> for Account {
    fn from(class: IoClass) -> Account {
        Account { class, tenant: 0 }
    }
}

impl From<ReadAccount> for Account {
    fn from(ReadAccount { purpose, tenant }: ReadAccount) -> Account {
        let class = match purpose {
            ReadPurpose::Serving => IoClass::Read,
            ReadPurpose::Replication => IoClass::Recovery,
            ReadPurpose::Offloading => IoClass::Offload,
        };
        Account { class, tenant: tenant.into() }
    }
}

const CLASSES: usize = IoClass::Scrubbing as usize + 1;
/// The weight of [`IoClass::Read`]. Lighter classes also get smaller pieces, and so delay commits less.
const FULL_WEIGHT: u64 = 8;
/// The weight of compaction on an empty disk and on a full one.
const COMPACTION_WEIGHTS: (u64, u64) = (4, 32);
/// An operation takes a disk about as long as the transfer of this many bytes. It is also the smallest piece.
const OPERATION_BYTES: usize = 32 << 10;
/// The disk counts as idle if it has had no commit for this long.
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// The smallest window of an idle disk, on which only the accounts need to be kept apart. It grows by as much for each
/// [`IDLE_WINDOW_TIME`] that a thread takes to wake up, because a piece keeps its place while its thread waits.
const IDLE_WINDOW_BYTES: usize = 4 << 20;
const IDLE_WINDOW_TIME: Duration = Duration::from_micros(500);
/// An account has an idle disk to itself, without any window, if no other has asked for this long.
const ALONE_AFTER: Duration = Duration::from_secs(1);

/// What happens to a disk.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Requested(IoRequest),
    /// The operation of this grant has ended, with or without an error.
    Done(Grant),
    CommitBegan {
        bytes: usize,
    },
    CommitEnded,
    /// [`Scheduler::deadline`] may have passed.
    Tick,
}

/// The wish to read or write `bytes`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IoRequest {
    /// Identifies the request in its grant.
    pub(crate) ticket: u64,
    pub(crate) account: Account,
    pub(crate) bytes: usize,
}

/// The permission for one operation. The rest of the request must be requested again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    pub(crate) ticket: u64,
    /// All bytes of the request, or a multiple of [`BLOCK`].
    pub(crate) bytes: usize,
    /// When the operation began. Whoever performs it sets this, because waking a thread takes time.
    pub(crate) began: Duration,
    /// When it was granted.
    at: Duration,
    kind: GrantKind,
}

/// What the duration of a granted operation tells about the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum GrantKind {
    /// A small operation beside the window.
    Express,
    /// An operation on an idle disk or beside long commits, whose time tells nothing.
    Unmeasured,
    /// A small operation beside which no piece is in flight.
    Probe,
    /// `is_limited` is whether a larger window would have been used.
    Piece { is_limited: bool },
}

/// Hands out the time of one disk.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    window: Window,
    /// The requests without a grant, oldest first. Each thread has at most one, so they are few.
    waiting: Vec<IoRequest>,
    /// The cost of the pieces that are granted and not done.
    in_flight_bytes: usize,
    /// Whether a small operation is in flight beside the window. Most are served by the page cache, and a series of them
    /// would be slow if each waited for a commit or for the pieces of others.
    has_express: bool,
    is_probing: bool,
    /// When the last commit began, and its length.
    last_commit: Option<(Duration, usize)>,
    /// While a commit is in flight, no piece is granted before this time, so that none gets between its write and its
    /// fsync. A commit that takes longer does not stop the others, and neither does one on a fast disk.
    held_until: Option<Duration>,
    pieces_since_probe: u32,
    /// The account of the last request.
    last_account: Option<Account>,
    /// Until when the disk counts as used by several accounts.
    shared_until: Duration,
    /// How urgent compaction is, from 0 to 1.
    pressure: f64,
    shares: Shares,
}

impl Scheduler {
    pub(crate) fn on_event(&mut self, now: Duration, event: Event, out: &mut Vec<Grant>) {
        match event {
            Event::Requested(IoRequest { ticket, bytes, .. }) if bytes <= OPERATION_BYTES && !self.has_express => {
                self.has_express = true;
                return out.push(Grant { ticket, bytes, began: now, at: now, kind: GrantKind::Express });
            }
            Event::Requested(request) => {
                if self.last_account.replace(request.account).is_some_and(|last| last != request.account) {
                    self.shared_until = now + ALONE_AFTER;
                }
                self.waiting.push(request);
            }
            Event::Done(Grant { kind: GrantKind::Express, .. }) => self.has_express = false,
            Event::Done(Grant { bytes, began, at, kind, .. }) => {
                self.window.on_wake_up(began.saturating_sub(at));
                self.in_flight_bytes -= cost(bytes);
                match kind {
                    GrantKind::Probe => {
                        self.is_probing = false;
                        self.window.on_probe(bytes, now.saturating_sub(at));
                    }
                    GrantKind::Piece { is_limited } => {
                        self.window.on_piece(bytes, now.saturating_sub(began), is_limited)
                    }
                    GrantKind::Express | GrantKind::Unmeasured => {}
                }
            }
            Event::CommitBegan { bytes } => {
                self.last_commit = Some((now, bytes));
                self.held_until = self.window.hold_time().map(|time| now + time);
            }
            Event::CommitEnded => self.held_until = None,
            Event::Tick => {}
        }
        self.held_until.take_if(|until| now >= *until);
        while self.held_until.is_none()
            && !self.is_probing
            && let Some(grant) = self.grant_next(now)
        {
            out.push(grant);
        }
    }

    /// When [`Event::Tick`] may lead to a grant.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.held_until
    }

    /// Sets how urgent compaction is, from 0 to 1.
    pub(crate) fn set_pressure(&mut self, pressure: f64) {
        self.pressure = pressure.clamp(0.0, 1.0);
    }

    /// The bytes that the disk can take in one operation without delaying a commit much.
    pub(crate) fn piece_bytes(&self) -> usize {
        (self.window.bytes() / 2).max(OPERATION_BYTES) / BLOCK * BLOCK
    }

    fn weight(&self, class: IoClass) -> u64 {
        let (empty, full) = COMPACTION_WEIGHTS;
        match class {
            IoClass::Read => FULL_WEIGHT,
            IoClass::Recovery => 6,
            IoClass::Compaction => empty + ((full - empty) as f64 * self.pressure) as u64,
            IoClass::Sorting => 4,
            IoClass::Offload => 2,
            IoClass::Scrubbing => 1,
        }
    }

    /// Grants the request whose turn it is, if the window has room for it.
    fn grant_next(&mut self, now: Duration) -> Option<Grant> {
        let index = self.shares.next(&self.waiting)?;
        let IoRequest { ticket, account, bytes: wanted } = self.waiting[index];
        let (is_drained, has_others) = (self.in_flight_bytes == 0, self.waiting.len() > 1);
        let weight = self.weight(account.class);
        let commit_bytes = self.last_commit.filter(|(at, _)| now < *at + IDLE_AFTER).map(|(_, bytes)| bytes);
        // Long commits that saturate the disk leave a third of it to the others, and take half as long again for that.
        let limit = self.window.bytes().max(commit_bytes.unwrap_or(0) / 2);
        let is_measurable = limit == self.window.bytes();
        let (bytes, kind) = if commit_bytes.is_none() {
            let windows = 1.0 + self.window.wake_up().div_duration_f64(IDLE_WINDOW_TIME);
            let limit = limit.max((windows * IDLE_WINDOW_BYTES as f64) as usize);
            let has_room = is_drained || now >= self.shared_until || self.in_flight_bytes + wanted <= limit;
            has_room.then_some((wanted, GrantKind::Unmeasured))?
        } else if is_measurable && self.pieces_since_probe >= self.window.pieces_per_probe() {
            is_drained.then_some((cut(wanted, OPERATION_BYTES), GrantKind::Probe))?
        } else {
            // With two pieces in flight, the disk has work while the next is submitted.
            let pieces = if is_drained && !has_others || weight > FULL_WEIGHT { 1 } else { 2 };
            let piece = (limit / pieces * weight.min(FULL_WEIGHT) as usize / FULL_WEIGHT as usize).max(OPERATION_BYTES);
            let bytes = cut(wanted, piece);
            let has_room = is_drained || self.in_flight_bytes + cost(bytes).min(piece) <= limit;
            let is_limited = has_others || bytes < wanted;
            has_room.then_some((
                bytes,
                if is_measurable { GrantKind::Piece { is_limited } } else { GrantKind::Unmeasured },
            ))?
        };
        self.is_probing = kind == GrantKind::Probe;
        self.pieces_since_probe = if self.is_probing { 0 } else { self.pieces_since_probe.saturating_add(1) };
        self.in_flight_bytes += cost(bytes);
        self.waiting.remove(index);
        self.shares.charge(account, cost(bytes) as u64, weight);
        Some(Grant { ticket, bytes, began: now, at: now, kind })
    }
}

fn cost(bytes: usize) -> usize {
    bytes.max(OPERATION_BYTES)
}

/// Returns the first of the equal parts of `bytes` that are closest to `piece`.
fn cut(bytes: usize, piece: usize) -> usize {
    let parts = ((bytes + piece / 2) / piece).max(1);
    (bytes / parts).next_multiple_of(BLOCK).min(bytes)
}

/// Start-time fair queuing among the classes, and among the tenants of each. A *tag* is the service received so far. The
/// lowest goes first, and nobody is behind the tag that was served last, so that a pause earns no credit.
#[derive(Debug, Default)]
struct Shares {
    classes: [u64; CLASSES],
    last_class: u64,
    /// The tags that may be above `last_tenants` of their class.
    tenants: FxHashMap<Account, u64>,
    last_tenants: [u64; CLASSES],
}

impl Shares {
    fn tags(&self, account: Account) -> (u64, u64) {
        let class = account.class as usize;
        let tenant = self.tenants.get(&account).copied().unwrap_or(0);
        (self.classes[class].max(self.last_class), tenant.max(self.last_tenants[class]))
    }

    /// Returns the index of the request whose turn it is. Among equal tags, the oldest request goes first.
    fn next(&self, waiting: &[IoRequest]) -> Option<usize> {
        let class = waiting.iter().min_by_key(|request| self.tags(request.account).0)?.account.class;
        let of_class = waiting.iter().enumerate().filter(|(_, request)| request.account.class == class);
        Some(of_class.min_by_key(|(_, request)| self.tags(request.account).1)?.0)
    }

    fn charge(&mut self, account: Account, cost: u64, weight: u64) {
        /// The tags of more tenants than this are forgotten, which gives each at most one early turn.
        const MAX_TENANTS: usize = 1024;
        let (class, tenant) = self.tags(account);
        (self.last_class, self.last_tenants[account.class as usize]) = (class, tenant);
        self.classes[account.class as usize] = class + cost / weight;
        if self.tenants.len() >= MAX_TENANTS {
            self.tenants.clear();
        }
        self.tenants.insert(account, tenant + cost);
    }
}

#[cfg(test)]
mod tests;
