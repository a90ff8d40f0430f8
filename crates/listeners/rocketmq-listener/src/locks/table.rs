//! Decides who holds the lock of a queue. No I/O.
//!
//! Invariant: a lock passes to another holder only if it was given back, or if it has not been renewed for the lock
//! time. That holds across coordinators, provided that a grant is reported only when all changes so far are durable.

use std::time::Duration;

use broker::api::{Account, Charge, NO_TENANT, Purpose, TenantBudget};
use runtime::HashMap;

/// The estimated memory of a lock besides its key and its holder.
const LOCK_BYTES: usize = 192;

/// A change that must be stored. `None` frees the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) key: String,
    pub(super) holder: Option<String>,
}

/// The locks, by group and partition.
pub(super) struct LockTable {
    lock_time: Duration,
    locks: HashMap<String, Lock>,
    memory: TenantBudget,
}

struct Lock {
    holder: String,
    expires: Duration,
    /// Charged to the tenant of the queue.
    _memory: Charge,
}

impl LockTable {
    pub(super) fn new(lock_time: Duration, memory: TenantBudget) -> LockTable {
        LockTable { lock_time, locks: HashMap::default(), memory }
    }

    /// Applies a stored change. The previous coordinator may have renewed the lock a moment ago.
    pub(super) fn restore(&mut self, now: Duration, Change { key, holder }: Change) {
        match holder {
            Some(holder) => {
                let _memory = self.account(&key).force_charge(bytes_of(&key, &holder));
                self.locks.insert(key, Lock { holder, expires: now + self.lock_time, _memory })
            }
            None => self.locks.remove(&key),
        };
    }

    /// Grants or renews a lock, and returns whether `holder` has it. A free queue is locked only if its tenant has room.
    pub(super) fn lock(&mut self, now: Duration, key: String, holder: &str, out: &mut Vec<Change>) -> bool {
        let is_full = !self.locks.contains_key(&key) && self.account(&key).room() < bytes_of(&key, holder);
        match self.locks.get_mut(&key) {
            Some(lock) if lock.holder == holder => lock.expires = now + self.lock_time,
            Some(lock) if now < lock.expires => return false,
            None if is_full => return false,
            Some(_) | None => {
                let change = Change { key, holder: Some(holder.to_owned()) };
                self.restore(now, change.clone());
                out.push(change);
            }
        }
        true
    }

    pub(super) fn unlock(&mut self, key: String, holder: &str, out: &mut Vec<Change>) {
        if self.locks.get(&key).is_some_and(|lock| lock.holder == holder) {
            self.locks.remove(&key);
            out.push(Change { key, holder: None });
        }
    }

    /// Frees the locks that have expired.
    pub(super) fn expire(&mut self, now: Duration) -> Vec<Change> {
        self.locks.extract_if(|_, lock| lock.expires <= now).map(|(key, _)| Change { key, holder: None }).collect()
    }

    /// The name of a group has no colon, so the first `://` is that of the partition.
    fn account(&self, key: &str) -> Account {
        let tenant = key.split_once("://").and_then(|(_, name)| name.split('/').next());
        self.memory.account(tenant.unwrap_or(NO_TENANT), Purpose::Coordination)
    }
}

fn bytes_of(key: &str, holder: &str) -> usize {
    LOCK_BYTES + key.len() + holder.len()
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const LOCK_TIME: Duration = Duration::from_secs(60);

    fn table_with(bytes: usize) -> LockTable {
        LockTable::new(LOCK_TIME, TenantBudget::new("test", bytes))
    }

    #[test]
    fn a_tenant_that_is_full_keeps_its_locks_and_leaves_room_for_others() {
        let (mut table, mut log, now) = (table_with(10_000), Vec::new(), Duration::ZERO);
        let key = |tenant: &str, queue: usize| format!("G persistent://{tenant}/n/T-partition-{queue}");
        let granted = (0..100).filter(|queue| table.lock(now, key("a", *queue), "c", &mut log)).count();
        assert!((20..40).contains(&granted), "{granted}");
        assert!(table.lock(now, key("a", 0), "c", &mut log) && table.lock(now, key("b", 0), "c", &mut log));

        let mut smaller = table_with(1000);
        log.into_iter().for_each(|change| smaller.restore(now, change));
        assert_eq!((smaller.locks.len(), smaller.memory.used()), (granted + 1, table.memory.used()));
        smaller.expire(LOCK_TIME);
        assert_eq!(smaller.memory.used(), 0);
    }

    /// Three clients compete for one queue. A client relies on a grant for the lock time from its request on, until it
    /// unlocks. The coordinator crashes, and loses the changes and replies that are not durable.
    #[test]
    fn two_clients_never_rely_on_the_same_lock() {
        for seed in 0..100 {
            let mut random = StdRng::seed_from_u64(seed);
            let (mut table, mut now, mut handovers) = (table_with(1 << 20), Duration::ZERO, 0);
            let (mut log, mut durable) = (Vec::new(), 0);
            let (mut replies, mut relies_until, mut last) = (VecDeque::new(), [Duration::ZERO; 3], 0);
            for _ in 0..1000 {
                now += Duration::from_secs(random.random_range(0..10));
                let client = random.random_range(0..3usize);
                match random.random_range(0..20) {
                    0..=7 if table.lock(now, "q".into(), &client.to_string(), &mut log) => {
                        replies.push_back((log.len(), client, now + LOCK_TIME));
                    }
                    8 => {
                        relies_until[client] = Duration::ZERO;
                        replies.retain(|(_, other, _)| *other != client);
                        table.unlock("q".into(), &client.to_string(), &mut log);
                    }
                    9 => log.extend(table.expire(now)),
                    10 => {
                        durable = random.random_range(durable..=log.len());
                        log.truncate(durable);
                        (table, replies) = (table_with(1 << 20), VecDeque::new());
                        log.iter().for_each(|change| table.restore(now, change.clone()));
                    }
                    11.. => durable = random.random_range(durable..=log.len()),
                    _ => {}
                }
                while let Some((_, client, until)) = replies.pop_front_if(|(needs, ..)| *needs <= durable) {
                    (relies_until[client], handovers, last) = (until, handovers + u32::from(client != last), client);
                }
                assert!(relies_until.iter().filter(|until| now < **until).count() <= 1, "seed {seed}");
            }
            assert!(handovers > 3, "seed {seed} proves nothing");
        }
    }
}
