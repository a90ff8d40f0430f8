//! The eviction decisions, without sockets, clocks or locks.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use crate::{Full, Limits};

/// The connections that hold a permit. `C` is the handle with which a connection is closed.
///
/// Invariant: a busy connection is never evicted.
#[derive(Debug)]
pub(crate) struct Table<C> {
    limits: Limits,
    /// The counter that numbers both connections and the moments at which they become idle.
    next: u64,
    seated: HashMap<u64, Seated<C>>,
    /// The ids of the idle connections, ordered by when they became idle, oldest first.
    waiting: BTreeMap<u64, u64>,
    /// The number of connections per address. Untrusted clients choose these keys, so the map needs a hasher that
    /// resists hash flooding.
    by_address: HashMap<IpAddr, usize>,
}

#[derive(Debug)]
struct Seated<C> {
    address: IpAddr,
    connection: C,
    /// The connection's key in the idle queue. `None` means that it is busy.
    waits_since: Option<u64>,
}

impl<C> Table<C> {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, next: 0, seated: HashMap::new(), waiting: BTreeMap::new(), by_address: HashMap::new() }
    }

    /// Admits a connection, which starts out idle. Returns its id and the connection that it evicted, if any, which the
    /// caller must close.
    pub(crate) fn take(&mut self, address: IpAddr, connection: C) -> Result<(u64, Option<C>), Full> {
        // An IPv4 address and its IPv4-mapped IPv6 form are the same host.
        let address = address.to_canonical();
        let is_reached = |limit: Option<usize>, count: usize| limit.is_some_and(|limit| count >= limit);
        let from_here = self.by_address.get(&address).copied().unwrap_or(0);
        // An address that has reached its own limit can only evict its own connections.
        let leaves = if is_reached(self.limits.by_address, from_here) {
            let mut waiting = self.waiting.values();
            let own = waiting.find(|id| self.seated.get(id).is_some_and(|seated| seated.address == address));
            Some(*own.ok_or(Full::ByAddress(address))?)
        } else if is_reached(self.limits.in_all, self.seated.len()) {
            Some(*self.waiting.values().next().ok_or(Full::InAll)?)
        } else if is_reached(self.limits.waiting, self.waiting.len()) {
            self.waiting.values().next().copied()
        } else {
            None
        };
        let replaced = leaves.and_then(|id| self.leave(id));
        let id = self.number();
        self.seated.insert(id, Seated { address, connection, waits_since: Some(id) });
        self.waiting.insert(id, id);
        *self.by_address.entry(address).or_default() += 1;
        Ok((id, replaced))
    }

    /// Marks a connection as busy. Returns `false` if it has been evicted, in which case it must not start any work.
    pub(crate) fn begin(&mut self, id: u64) -> bool {
        let Some(seated) = self.seated.get_mut(&id) else { return false };
        if let Some(since) = seated.waits_since.take() {
            self.waiting.remove(&since);
        }
        true
    }

    /// Marks a connection as idle again.
    pub(crate) fn rest(&mut self, id: u64) {
        let since = self.number();
        if let Some(seated) = self.seated.get_mut(&id)
            && seated.waits_since.is_none()
        {
            seated.waits_since = Some(since);
            self.waiting.insert(since, id);
        }
    }

    /// Removes a connection that has closed or is being evicted, and returns its handle.
    pub(crate) fn leave(&mut self, id: u64) -> Option<C> {
        let seated = self.seated.remove(&id)?;
        if let Some(since) = seated.waits_since {
            self.waiting.remove(&since);
        }
        if let Some(count) = self.by_address.get_mut(&seated.address) {
            *count -= 1;
            if *count == 0 {
                self.by_address.remove(&seated.address);
            }
        }
        Some(seated.connection)
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Connections are named by letters in the order of their arrival. Events: `a1`: `a` connects from address 1; `a!`:
    /// it becomes busy; `a.`: it becomes idle; `a-`: it closes. Results: `-a`: `a` was evicted; `x`, `X`: a connection
    /// was rejected by the per-address or the total limit.
    fn check(limits: Limits, events: &str, expected: &str) {
        let mut table = Table::new(limits);
        let mut ids = HashMap::new();
        let mut seen = Vec::new();
        for event in events.split_whitespace() {
            let (name, what) = event.split_at(1);
            match what {
                "!" => assert!(table.begin(ids[name]), "{event}"),
                "." => table.rest(ids[name]),
                "-" => assert_eq!(table.leave(ids[name]), Some(name), "{event}"),
                address => match table.take(IpAddr::from([10, 0, 0, address.parse().unwrap()]), name) {
                    Ok((id, replaced)) => {
                        ids.insert(name, id);
                        seen.extend(replaced.map(|name| format!("-{name}")));
                    }
                    Err(Full::ByAddress(_)) => seen.push("x".to_owned()),
                    Err(Full::InAll) => seen.push("X".to_owned()),
                },
            }
        }
        assert_eq!(seen.join(" "), expected, "{events}");
    }

    #[test]
    fn who_has_to_go() {
        let limits = |in_all, by_address, waiting| Limits { in_all, by_address, waiting };
        let (none, two_in_all) = (Limits::default(), limits(Some(2), None, None));
        check(none, "a1 b1 c1 d1", "");
        // The connection that has been idle longest is evicted.
        check(two_in_all, "a1 b2 c3 d3", "-a -b");
        check(two_in_all, "a1 b2 a! a. c3", "-b");
        // A busy connection is never evicted.
        check(two_in_all, "a1 a! b2 c3", "-b");
        check(two_in_all, "a1 a! b2 b! c3", "X");
        check(two_in_all, "a1 a! b2 b! c3 a- d3", "X");
        // An address at its limit evicts only its own connections.
        let one_by_address = limits(Some(2), Some(1), None);
        check(one_by_address, "a1 b2 c2", "-b");
        check(one_by_address, "a1 b2 b! c2", "x");
        check(one_by_address, "a1 b2 b- c2", "");
        // Busy connections do not count towards the idle limit.
        check(limits(None, None, Some(2)), "a1 a! b1 c1 d1", "-b");
    }

    #[test]
    fn a_host_is_the_same_on_both_kinds_of_sockets() {
        let mut table = Table::new(Limits { by_address: Some(1), ..Limits::default() });
        let (id, _) = table.take("10.0.0.1".parse().unwrap(), ()).unwrap();
        assert!(table.begin(id));
        let same = table.take("::ffff:10.0.0.1".parse().unwrap(), ());
        assert_eq!(same.unwrap_err(), Full::ByAddress("10.0.0.1".parse().unwrap()));
    }

    #[test]
    fn who_had_to_go_does_not_begin() {
        let mut table = Table::new(Limits { in_all: Some(1), ..Limits::default() });
        let address = IpAddr::from([10, 0, 0, 1]);
        let (first, _) = table.take(address, 'a').unwrap();
        let (second, replaced) = table.take(address, 'b').unwrap();
        assert_eq!((replaced, table.begin(first), table.begin(second)), (Some('a'), false, true));
        table.rest(first);
        assert_eq!(
            table.take(address, 'c').unwrap_err(),
            Full::InAll,
            "an evicted connection does not become idle again"
        );
    }

    proptest! {
        /// For any sequence of events, no limit is exceeded, no busy connection is evicted, and the counts match the
        /// table.
        #[test]
        fn limits_hold(events in prop::collection::vec((0..5_u8, 0..4_u8, any::<prop::sample::Index>()), 0..200)) {
            let limits = Limits { in_all: Some(6), by_address: Some(3), waiting: Some(4) };
            let mut table = Table::new(limits);
            let mut ids: Vec<u64> = Vec::new();
            let mut at_work = std::collections::HashSet::new();
            for (what, address, whom) in events {
                let id = (!ids.is_empty()).then(|| *whom.get(&ids));
                match (what, id) {
                    (0, Some(id)) if table.begin(id) => { at_work.insert(id); }
                    (1, Some(id)) => { table.rest(id); at_work.remove(&id); }
                    (2, Some(id)) => { table.leave(id); at_work.remove(&id); }
                    _ => if let Ok((id, _)) = table.take(IpAddr::from([10, 0, 0, address]), ()) { ids.push(id) },
                }
                prop_assert!(at_work.iter().all(|id| table.seated.contains_key(id)));
                prop_assert_eq!(table.seated.len(), at_work.len() + table.waiting.len());
                prop_assert_eq!(table.by_address.values().sum::<usize>(), table.seated.len());
                prop_assert!(table.seated.len() <= 6 && table.by_address.values().all(|count| *count <= 3));
            }
        }
    }
}
