//! Shares limits between tenants. This crate knows no protocol.
//!
//! A [`Pool`] shares what is held only for a while, and lets its users wait: the memory of messages on their way, or the
//! permits of jobs. Its rules are at the top of `pool.rs`.
//!
//! A [`TenantBudget`] shares what clients make a broker keep, or a count such as that of MQTT's sessions, and refuses
//! what does not fit. In both, a tenant may take nine tenths of what the other tenants leave. Within its share of a
//! budget, each [`Purpose`] may take three quarters of what the others leave, so that a tenant whose stored state is at
//! its limit can still connect and delete some of it. Read [`Account`] and [`Charge`] next. The tests are in `tests.rs`
//! and `pool/tests.rs`, and `tests/e2e/operations/test_client_memory.py` tests the binary.
//!
//! # Invariants of a budget
//!
//! - The amount in use is the sum of the charges that exist.
//! - Only a forced charge exceeds a share. Nothing is ever taken back: an account over its share just cannot grow.
//! - Other accounts lose no more room to a forced charge than a regular one could have taken from them, except in a count.

mod coarse;
mod pool;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use parking_lot::Mutex;
use runtime::HashMap;
use tokio::sync::Notify;

pub use self::coarse::CoarseCharge;
pub use self::pool::{Grant, Pool, PoolUsage, Request, Share, Wait};

/// The tenant of everything that belongs to none. It all has one share, because a share for each role or address would
/// let a few of them lock out every tenant.
pub const NO_TENANT: &str = "";

/// A limit that tenants share. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TenantBudget(Arc<Budget>);

/// What a tenant is charged for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// State that outlives connections, such as sessions and retained messages.
    Stored,
    /// Groups, transactions and locks, which abandoned sessions must not crowd out.
    Coordination,
    /// What connections hold for their clients, such as buffers and requests that wait.
    Connections,
    /// Messages that cannot be published yet, because they are incomplete or their transaction is open.
    Publishes,
    /// Parsed requests that are being served.
    Requests,
    /// The patterns and topic names of topic list watchers.
    Watchers,
    /// Messages on their way to consumers. They fill whatever room they get, and then wait.
    Deliveries,
    /// The only purpose of a budget that counts things. It may take the whole share of its tenant.
    Count,
}

/// The access of one tenant to a budget, for one purpose. Accounts with the same tenant and purpose are equivalent.
#[derive(Clone, Debug)]
pub struct Account(Arc<AccountKey>);

/// An amount that is in use until this value is dropped. Each change takes a lock that all tenants share.
#[derive(Debug)]
#[must_use]
pub struct Charge {
    account: Account,
    amount: usize,
}

/// A charge was refused. It may succeed when this tenant or another one has released something.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("tenant `{tenant}` has used up its share of {limit_name}")]
pub struct ShareExceeded {
    pub tenant: Arc<str>,
    pub limit_name: &'static str,
}

#[derive(Debug)]
struct Budget {
    name: &'static str,
    limit: usize,
    usage: Mutex<Usage>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    /// The part of `total` that counts against other accounts; see [`Budget::counted`].
    counted: usize,
    /// The amounts of each tenant that has any, indexed by [`Purpose`].
    tenants: HashMap<Arc<str>, [usize; PURPOSES]>,
}

const PURPOSES: usize = Purpose::Count as usize + 1;

#[derive(Debug)]
struct AccountKey {
    budget: Arc<Budget>,
    tenant: Arc<str>,
    purpose: Purpose,
}

impl TenantBudget {
    /// Creates a budget. `name` is the option or key that sets `limit`, for the text of refusals.
    pub fn new(name: &'static str, limit: usize) -> Self {
        Self(Arc::new(Budget { name, limit, usage: Mutex::default(), released: Notify::new() }))
    }

    pub fn account(&self, tenant: &str, purpose: Purpose) -> Account {
        Account(Arc::new(AccountKey { budget: self.0.clone(), tenant: tenant.into(), purpose }))
    }

    pub fn limit(&self) -> usize {
        self.0.limit
    }

    pub fn used(&self) -> usize {
        self.0.usage.lock().total
    }

    /// Returns the amount of each tenant that uses any, ordered by name.
    pub fn used_by_tenant(&self) -> Vec<(Arc<str>, usize)> {
        let usage = self.0.usage.lock();
        let mut tenants: Vec<_> = usage.tenants.iter().map(|(name, used)| (name.clone(), used.iter().sum())).collect();
        tenants.sort_unstable();
        tenants
    }
}

impl Account {
    /// Returns by how much the charges of this tenant and purpose may still grow.
    pub fn room(&self) -> usize {
        self.room_in(&self.0.budget.usage.lock())
    }

    /// Returns the sum of the charges of this tenant and purpose.
    pub fn used(&self) -> usize {
        let AccountKey { budget, tenant, purpose } = &*self.0;
        budget.usage.lock().tenants.get(tenant).map_or(0, |amounts| amounts[*purpose as usize])
    }

    /// Returns when [`Self::room`] is at least `amount`, which may be never. It charges nothing and is cancel-safe.
    ///
    /// Holders that wait for each other never continue, so the caller must be able to release what it holds meanwhile.
    pub async fn wait_for_room(&self, amount: usize) {
        self.wait_until(|| self.room() >= amount).await;
    }

    /// Like [`Self::wait_for_room`], for any condition that a release in the budget makes true.
    pub async fn wait_until(&self, is_met: impl Fn() -> bool) {
        loop {
            // It is created before the check, so that it sees every release after the check.
            let released = self.0.budget.released.notified();
            if is_met() {
                return;
            }
            released.await;
        }
    }

    pub fn empty_charge(&self) -> Charge {
        Charge { account: self.clone(), amount: 0 }
    }

    pub fn try_charge(&self, amount: usize) -> Result<Charge, ShareExceeded> {
        let mut charge = self.empty_charge();
        charge.try_resize(amount).map(|()| charge)
    }

    /// Charges what cannot be refused, such as durable state that is being replayed.
    pub fn force_charge(&self, amount: usize) -> Charge {
        let mut charge = self.empty_charge();
        charge.force_resize(amount);
        charge
    }

    fn room_in(&self, usage: &Usage) -> usize {
        let AccountKey { budget, tenant, purpose } = &*self.0;
        let amounts = usage.tenants.get(tenant).map_or([0; PURPOSES], |amounts| budget.counted(amounts));
        let (of_tenant, of_purpose) = (amounts.iter().sum::<usize>(), amounts[*purpose as usize]);
        let left_by_tenants = budget.limit.saturating_sub(usage.counted - of_tenant);
        let left_by_purposes = share_of_tenant(left_by_tenants).saturating_sub(of_tenant - of_purpose);
        let share = if *purpose == Purpose::Count { left_by_purposes } else { share_of_purpose(left_by_purposes) };
        share.saturating_sub(of_purpose)
    }

    fn replace(&self, usage: &mut Usage, old: usize, new: usize) {
        let AccountKey { budget, tenant, purpose } = &*self.0;
        let (amounts, at) = (usage.tenants.entry(tenant.clone()).or_default(), *purpose as usize);
        usage.counted -= budget.counted(amounts)[at];
        amounts[at] = amounts[at] - old + new;
        usage.counted += budget.counted(amounts)[at];
        if *amounts == [0; PURPOSES] {
            usage.tenants.remove(tenant);
        }
        usage.total = usage.total - old + new;
    }
}

impl Budget {
    /// Cuts a tenant's amounts to the largest share, so that replaying more than that locks nobody else out.
    fn counted(&self, amounts: &[usize; PURPOSES]) -> [usize; PURPOSES] {
        let largest = share_of_purpose(share_of_tenant(self.limit));
        std::array::from_fn(|at| if at == Purpose::Count as usize { amounts[at] } else { amounts[at].min(largest) })
    }
}

#[inline]
fn share_of_tenant(left: usize) -> usize {
    left - left / 10
}

#[inline]
fn share_of_purpose(left: usize) -> usize {
    left - left / 4
}

impl Charge {
    #[inline]
    pub fn amount(&self) -> usize {
        self.amount
    }

    #[inline]
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Sets the amount. A decrease always succeeds, and a refused increase changes nothing.
    pub fn try_resize(&mut self, amount: usize) -> Result<(), ShareExceeded> {
        if amount <= self.amount {
            self.force_resize(amount);
            return Ok(());
        }
        let AccountKey { budget, tenant, .. } = &*self.account.0;
        let usage = &mut *budget.usage.lock();
        if amount - self.amount > self.account.room_in(usage) {
            return Err(ShareExceeded { tenant: tenant.clone(), limit_name: budget.name });
        }
        self.account.replace(usage, std::mem::replace(&mut self.amount, amount), amount);
        Ok(())
    }

    pub fn try_grow(&mut self, more: usize) -> Result<(), ShareExceeded> {
        self.try_resize(self.amount.saturating_add(more))
    }

    /// Sets the amount, also beyond the tenant's share.
    pub fn force_resize(&mut self, amount: usize) {
        let (budget, old) = (&self.account.0.budget, std::mem::replace(&mut self.amount, amount));
        if amount != old {
            self.account.replace(&mut budget.usage.lock(), old, amount);
        }
        if amount < old {
            budget.released.notify_waiters();
        }
    }

    pub fn force_grow(&mut self, more: usize) {
        self.force_resize(self.amount + more);
    }

    /// Releases `less`, or everything if the charge is smaller.
    pub fn shrink(&mut self, less: usize) {
        self.force_resize(self.amount.saturating_sub(less));
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.force_resize(0);
    }
}
