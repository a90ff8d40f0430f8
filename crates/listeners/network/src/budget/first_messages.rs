//! Limits what a tenant takes through many connections that each send one large message.
//!
//! A large message of an account that holds nothing is a *first message*. The account cannot know whether its topic is
//! held, and a message that has been read cannot be given back. So a first message counts with its whole size from
//! before it is read until it is answered, and begins only if one of these is true:
//!
//! - The tenant then has at most a third of what the other tenants leave. That leaves room for the largest huge frame.
//! - The tenant's first messages have less than 4 MiB. So they do not starve beside its busy connections.
//! - It takes the place of one that was answered within a second, or is one more. So a tenant whose messages are stored
//!   still gets its whole share, which it needs if they arrive slowly.
//!
//! The limit protects other tenants at the cost of the tenant's own connections. So it applies only once a second tenant
//! has opened an account.
//!
//! Huge frames are counted apart, so that one of them does not keep all other first messages of its tenant waiting.
//!
//! **Invariant:** a refused message holds nothing, and waits only for the earlier first messages of its own tenant.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use runtime::clock::since_start;
use rustc_hash::FxHashMap;
use tenant_budget::{Level, NO_TENANT};

use super::{ANSWER_PERIOD, Account, PublishAccount, PublishBudget};

/// A first message, which counts for its tenant until this value is dropped. Dropping it wakes the tenant's waiters, so
/// that must not happen in an attempt that runs under their lock.
pub(crate) struct FirstMessage {
    account: PublishAccount,
    bytes: usize,
    /// The time from which the whole message has been in memory.
    read_at: Option<Duration>,
    /// What has been answered to its connection since then.
    answered_bytes: usize,
}

/// The counts of the tenants that have first messages.
#[derive(Default)]
pub(super) struct FirstMessages {
    counts: Mutex<FxHashMap<Key, Count>>,
    earliest_tenant: OnceLock<String>,
    has_several_tenants: AtomicBool,
}

#[derive(PartialEq, Eq, Hash)]
struct Key {
    /// The address of the tenant's share, which each of its first messages keeps alive.
    share: usize,
    is_huge: bool,
}

#[derive(Default)]
struct Count {
    bytes: usize,
    /// What `bytes` may reach because the last one that has ended was answered promptly. Otherwise it is 0.
    earned_bytes: usize,
}

impl FirstMessages {
    /// Records that a tenant has opened an account.
    pub(super) fn note_tenant(&self, tenant: &str) {
        if tenant != NO_TENANT && self.earliest_tenant.get_or_init(|| tenant.to_owned()) != tenant {
            self.has_several_tenants.store(true, Relaxed);
        }
    }

    pub(super) fn are_limited(&self) -> bool {
        self.has_several_tenants.load(Relaxed)
    }
}

impl FirstMessage {
    /// Returns `None` if the message must wait for a release of its tenant.
    pub(super) fn try_begin(account: &PublishAccount, bytes: usize) -> Option<Box<FirstMessage>> {
        let Account { budget, share, .. } = &*account.0;
        let mut counts = budget.first_messages.counts.lock();
        // An empty count admits every message, so none is left behind.
        let count = counts.entry(Key::of(account, bytes)).or_default();
        if !count.admits(bytes, share.level(), budget) {
            return None;
        }
        count.bytes += bytes;
        drop(counts);
        Some(Box::new(FirstMessage { account: account.clone(), bytes, read_at: None, answered_bytes: 0 }))
    }

    /// Whether [`Self::try_begin`] would succeed.
    pub(super) fn would_begin(account: &PublishAccount, bytes: usize) -> bool {
        let Account { budget, share, .. } = &*account.0;
        let counts = budget.first_messages.counts.lock();
        counts.get(&Key::of(account, bytes)).is_none_or(|count| count.admits(bytes, share.level(), budget))
    }

    pub(super) fn note_read(&mut self) {
        self.read_at = Some(since_start());
    }

    /// Records that the message is charged to this account from now on, if that is one of the same tenant.
    pub(crate) fn follow(&mut self, account: &PublishAccount) {
        if Arc::ptr_eq(&self.account.0.share, &account.0.share) {
            self.account = account.clone();
        }
    }

    /// Records answers to the message's connection, and returns whether the message has left. Answers do not name their
    /// message, and its charge differs a little from the size of its frame.
    #[cold]
    pub(crate) fn note_answered(&mut self, bytes: usize) -> bool {
        self.answered_bytes += bytes;
        self.answered_bytes >= self.bytes || self.account.held_bytes() < self.bytes / 2
    }
}

impl Drop for FirstMessage {
    fn drop(&mut self) {
        let Account { budget, share, .. } = &*self.account.0;
        // The refusal of a held message is an answer too, but a late one.
        let is_prompt = self.read_at.is_some_and(|at| since_start().saturating_sub(at) < ANSWER_PERIOD);
        let (key, mut counts) = (Key::of(&self.account, self.bytes), budget.first_messages.counts.lock());
        if let Some(count) = counts.get_mut(&key) {
            count.earned_bytes = if is_prompt { count.bytes + self.bytes } else { 0 };
            count.bytes -= self.bytes;
            if count.bytes == 0 {
                counts.remove(&key);
            }
        }
        drop(counts);
        share.release(0);
    }
}

impl Key {
    fn of(account: &PublishAccount, bytes: usize) -> Key {
        let Account { budget, share, .. } = &*account.0;
        Key { share: Arc::as_ptr(share).addr(), is_huge: bytes > budget.largest_frame() }
    }
}

impl Count {
    fn admits(&self, bytes: usize, level: Level, budget: &PublishBudget) -> bool {
        // The tenant is not charged yet for what is still in the sockets.
        level.own.max(self.bytes) + bytes <= budget.soft_limit.saturating_sub(level.others) / 3
            || self.bytes < budget.min_first_share
            || self.bytes + bytes <= self.earned_bytes
    }
}
