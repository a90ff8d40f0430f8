//! The state machine that decides whether a view may answer.
//!
//! A *renewal* syncs the watches. The view then has every change that was made before the renewal began, and holds a lease
//! for [`LEASE`] from that moment. So a writer that cannot announce a change to this process need only wait for that long.

use std::time::Duration;

use super::Trust;

/// This is shorter than the silence after which a broker is taken for dead.
pub const LEASE: Duration = Duration::from_secs(2);

/// The times are those of [`session_time`](runtime::clock::session_time). A machine that was paused together with its clock wakes
/// with a lease, so no final answer rests on one.
#[derive(Default)]
pub(super) struct Lease {
    /// When the last renewal began that has succeeded.
    pub(super) renewed_at: Option<Duration>,
    /// When the last sync began that has succeeded, but has given no lease.
    pub(super) synced_at: Option<Duration>,
    /// When the other writers were last asked and had no store either.
    pub(super) vouched_at: Option<Duration>,
    pub(super) do_all_announce: bool,
}

/// What memory answers in place of silent servers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StandIn {
    Nothing,
    /// Only what has no sign of a change. A renewal may have brought the news that events were missed.
    Settled,
    LastKnown,
}

impl Lease {
    /// Whether memory answers instead of the servers.
    pub(super) fn is_current(&self, trust: Trust, now: Duration) -> bool {
        match trust {
            Trust::Never => false,
            Trust::Watched => holds(self.renewed_at, now),
            Trust::Announced => self.do_all_announce && holds(self.renewed_at, now),
        }
    }

    /// Says what memory answers if the servers do not. Beside writers that announce nothing, there is no promise to keep.
    pub(super) fn stand_in(&self, trust: Trust, now: Duration) -> StandIn {
        if trust != Trust::Announced || !self.do_all_announce || holds(self.vouched_at, now) {
            StandIn::LastKnown
        } else if holds(self.renewed_at, now) {
            StandIn::Settled
        } else {
            StandIn::Nothing
        }
    }
}

fn holds(since: Option<Duration>, now: Duration) -> bool {
    since.is_some_and(|since| now < since + LEASE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lease was renewed at second 0. The result has a letter each for `Never`, `Watched` and `Announced`: memory is
    /// `c`urrent, `s`tands in, or is not used (`-`).
    fn check(now: u64, vouched_at: Option<u64>, do_all_announce: bool, expected: &str) {
        let at = Duration::from_secs;
        let lease = Lease { renewed_at: Some(at(0)), synced_at: None, vouched_at: vouched_at.map(at), do_all_announce };
        let now = at(now);
        let letter = |trust| match (lease.is_current(trust, now), lease.stand_in(trust, now) != StandIn::Nothing) {
            (true, _) => 'c',
            (false, true) => 's',
            (false, false) => '-',
        };
        assert_eq!(String::from_iter([Trust::Never, Trust::Watched, Trust::Announced].map(letter)), expected);
    }

    #[test]
    fn announced_nodes_need_a_lease_or_the_word_of_the_others() {
        check(1, None, true, "scc");
        check(2, None, true, "ss-");
        check(9, Some(8), true, "sss");
        check(10, Some(8), true, "ss-");
    }

    #[test]
    fn beside_other_writers_announced_nodes_are_read_from_the_servers() {
        check(1, None, false, "scs");
        check(9, None, false, "sss");
    }
}
