//! The decision itself, without sockets, clocks or locks.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use crate::{Full, Limits};

/// Who sits where. `C`: the handle by which a connection is ended.
///
/// Invariant: a connection that is at work is never sent away for another.
#[derive(Debug)]
pub(crate) struct Table<C> {
    limits: Limits,
    /// Numbers connections, and the moments at which they began to wait.
    next: u64,
    seated: HashMap<u64, Seated<C>>,
    /// Those that are not at work, the one that has waited longest first.
    waiting: BTreeMap<u64, u64>,
    /// Strangers choose these keys: the map must be one that they cannot make slow.
    by_address: HashMap<IpAddr, usize>,
}

#[derive(Debug)]
struct Seated<C> {
    address: IpAddr,
    connection: C,
    /// Its place among those that wait. `None`: it is at work.
    waits_since: Option<u64>,
}

impl<C> Table<C> {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, next: 0, seated: HashMap::new(), waiting: BTreeMap::new(), by_address: HashMap::new() }
    }

    /// Seats a connection, which waits at first. Answers its number, and whom it has replaced: that one has to be ended.
    pub(crate) fn take(&mut self, address: IpAddr, connection: C) -> Result<(u64, Option<C>), Full> {
        // The same host, whichever kind of socket it came to.
        let address = address.to_canonical();
        let is_reached = |limit: Option<usize>, count: usize| limit.is_some_and(|limit| count >= limit);
        let from_here = self.by_address.get(&address).copied().unwrap_or(0);
        // Whoever has used up the share of his address makes room among his own.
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

    /// The connection is at work from now on. `false`: its seat has gone to another, and it must not begin.
    pub(crate) fn begin(&mut self, id: u64) -> bool {
        let Some(seated) = self.seated.get_mut(&id) else { return false };
        if let Some(since) = seated.waits_since.take() {
            self.waiting.remove(&since);
        }
        true
    }

    /// It waits again.
    pub(crate) fn rest(&mut self, id: u64) {
        let since = self.number();
        if let Some(seated) = self.seated.get_mut(&id)
            && seated.waits_since.is_none()
        {
            seated.waits_since = Some(since);
            self.waiting.insert(since, id);
        }
    }

    /// It has ended, or has to.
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

    /// Connections are called by letters, in the order in which they come. `a1`: one comes from address 1; `a!`: it begins to work;
    /// `a.`: it waits again; `a-`: it ends. `-a`: it had to go; `x`, `X`: somebody was refused, because of the address or of all.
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
        // Whoever waits longest.
        check(two_in_all, "a1 b2 c3 d3", "-a -b");
        check(two_in_all, "a1 b2 a! a. c3", "-b");
        // Never one that is at work.
        check(two_in_all, "a1 a! b2 c3", "-b");
        check(two_in_all, "a1 a! b2 b! c3", "X");
        check(two_in_all, "a1 a! b2 b! c3 a- d3", "X");
        // An address makes room among its own, and takes nobody else's.
        let one_by_address = limits(Some(2), Some(1), None);
        check(one_by_address, "a1 b2 c2", "-b");
        check(one_by_address, "a1 b2 b! c2", "x");
        check(one_by_address, "a1 b2 b- c2", "");
        // Those who are at work do not count among those who wait.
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
        assert_eq!(table.take(address, 'c').unwrap_err(), Full::InAll, "a seat that is gone waits for nothing");
    }

    proptest! {
        /// Whatever happens: no limit is passed, nobody at work is sent away, and what is counted is there.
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
