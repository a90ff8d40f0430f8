//! Decides when bookies count as lost, and when what is looked at.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bookkeeper_proto::BookieId;

#[cfg(test)]
mod tests;

/// Time since some fixed moment.
pub type Now = Duration;

/// The pause after a job that failed.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// How often what is looked at.
#[derive(Clone, Debug)]
pub struct AuditorConfig {
    /// `auditorPeriodicBookieCheckInterval`: between looks at which bookies the ledgers' metadata name; `None`: only when the
    /// auditor starts and when a bookie goes.
    pub bookie_check_interval: Option<Duration>,
    /// Between checks of all ledgers; one that is not here is never made.
    pub check_intervals: BTreeMap<Check, Duration>,
}

/// What is checked of all ledgers from time to time, whether bookies are lost or not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Check {
    /// That the first and the last entry of each fragment are where they should be: `auditorPeriodicCheckInterval`.
    Fragments,
    /// That replicas are as far apart as the placement policy asks for: `auditorPeriodicPlacementPolicyCheckInterval`.
    Placement,
    /// That no entry lacks a replica: `auditorReplicasCheckInterval`.
    Replicas,
}

impl Check {
    pub const ALL: [Check; 3] = [Check::Fragments, Check::Placement, Check::Replicas];
}

/// What the one auditor of a cluster does next.
///
/// A bookie is lost when it is neither among the writable nor among the read-only ones, for the whole
/// `lostBookieRecoveryDelay`, unless more than one is missing, or somebody asks for an audit. Only then are its ledgers marked,
/// and only by an index over the metadata of all ledgers that is complete; any doubt ends in "later".
///
/// Invariant: a bookie that is there is never marked; while no bookie is there at all, nobody is marked, because that says more
/// about our view than about the bookies.
pub struct Auditor {
    config: AuditorConfig,
    delay: Duration,
    is_enabled: bool,
    available: BTreeSet<BookieId>,
    absent: BTreeMap<BookieId, Absence>,
    job: Job,
    /// Somebody asked for an audit: no delay counts.
    is_urgent: bool,
    next_bookie_check: Option<Now>,
    next_checks: BTreeMap<Check, Now>,
    not_before: Now,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Absence {
    /// Its ledgers are not marked yet.
    Since(Now),
    Marked,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Job {
    None,
    Indexing,
    /// `urgent`: somebody had asked for it.
    Marking {
        lost: BTreeSet<BookieId>,
        urgent: bool,
    },
    Checking(Check),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuditorEvent {
    /// The bookies that are registered now, writable or read-only: both lists, complete.
    Bookies(BTreeSet<BookieId>),
    /// `lostBookieRecoveryDelay` was written, with the same value or another one.
    Delay(Duration),
    /// The switch of the cluster.
    Enabled(bool),
    /// The end of [`AuditorEffect::Index`]: the bookies that any ledger's metadata names, and those registered afterwards.
    Indexed { named: BTreeSet<BookieId>, available: BTreeSet<BookieId> },
    /// The end of [`AuditorEffect::Mark`].
    Marked,
    /// The end of [`AuditorEffect::Check`].
    Checked,
    /// The job that was asked for did not end well; what it did stays.
    Failed,
    /// Time has passed.
    Tick,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuditorEffect {
    /// Find out which bookies the metadata of all ledgers name.
    Index,
    /// Mark every ledger of the last index that names one of these.
    Mark(BTreeSet<BookieId>),
    /// Look at all ledgers.
    Check(Check),
    /// Send [`AuditorEvent::Tick`] then; it replaces an earlier wish.
    WakeAt(Now),
}

impl Auditor {
    /// An auditor that has just been elected. `checked_ago`: since the last checks in this cluster; one that is not there was never
    /// made.
    pub fn new(
        now: Now,
        config: AuditorConfig,
        delay: Duration,
        is_enabled: bool,
        checked_ago: &BTreeMap<Check, Duration>,
    ) -> Auditor {
        let first = |(check, interval): (&Check, &Duration)| {
            let waited = checked_ago.get(check).unwrap_or(interval);
            (*check, now + interval.saturating_sub(*waited))
        };
        let next_checks = config.check_intervals.iter().map(first).collect();
        Auditor {
            config,
            delay,
            is_enabled,
            available: BTreeSet::new(),
            absent: BTreeMap::new(),
            job: Job::None,
            is_urgent: false,
            // Bookies may have gone while there was no auditor.
            next_bookie_check: Some(now),
            next_checks,
            not_before: now,
        }
    }

    /// Bookies whose absence is waited out at the moment.
    pub fn delayed(&self) -> usize {
        if self.delay.is_zero() { 0 } else { self.pending() }
    }

    pub fn on_event(&mut self, now: Now, event: AuditorEvent, out: &mut Vec<AuditorEffect>) {
        match (&self.job, event) {
            (_, AuditorEvent::Bookies(available)) => self.see(now, available),
            (_, AuditorEvent::Delay(delay)) => {
                // The same value again is how the original's tools ask for an audit.
                self.is_urgent |= delay == self.delay;
                self.delay = delay;
            }
            (_, AuditorEvent::Enabled(enabled)) => self.is_enabled = enabled,
            (Job::Indexing, AuditorEvent::Indexed { named, available }) => {
                self.see(now, available);
                for bookie in named.iter().filter(|bookie| !self.available.contains(*bookie)) {
                    self.absent.entry(bookie.clone()).or_insert(Absence::Since(now));
                }
                // No ledger needs these.
                self.absent.retain(|bookie, _| named.contains(bookie));
                self.next_bookie_check = self.config.bookie_check_interval.map(|interval| now + interval);
                let lost = self.lost(now);
                self.job = Job::None;
                if lost.is_empty() {
                    self.is_urgent = false;
                } else if self.is_enabled && !self.available.is_empty() {
                    // From here on a wish is one for another audit.
                    let urgent = std::mem::take(&mut self.is_urgent);
                    self.job = Job::Marking { lost: lost.clone(), urgent };
                    out.push(AuditorEffect::Mark(lost));
                }
            }
            (Job::Marking { lost, .. }, AuditorEvent::Marked) => {
                for (bookie, absence) in &mut self.absent {
                    if lost.contains(bookie) {
                        *absence = Absence::Marked;
                    }
                }
                self.job = Job::None;
            }
            (Job::Checking(check), AuditorEvent::Checked) => {
                self.next_checks.insert(*check, now + self.config.check_intervals[check]);
                self.job = Job::None;
            }
            (Job::Marking { urgent, .. }, AuditorEvent::Failed) => {
                self.is_urgent |= urgent;
                self.not_before = now + RETRY_AFTER;
                self.job = Job::None;
            }
            (Job::Indexing | Job::Checking(_), AuditorEvent::Failed) => {
                self.not_before = now + RETRY_AFTER;
                self.job = Job::None;
            }
            (_, AuditorEvent::Tick) => {}
            // The end of a job that nobody waits for.
            (_, AuditorEvent::Indexed { .. } | AuditorEvent::Marked | AuditorEvent::Checked | AuditorEvent::Failed) => {
            }
        }
        self.go_on(now, out);
    }

    /// Takes note of who is there.
    fn see(&mut self, now: Now, available: BTreeSet<BookieId>) {
        for bookie in self.available.difference(&available) {
            self.absent.entry(bookie.clone()).or_insert(Absence::Since(now));
        }
        self.absent.retain(|bookie, _| !available.contains(bookie));
        self.available = available;
    }

    /// Starts the next job, if one is due and none runs, or says when one will be.
    fn go_on(&mut self, now: Now, out: &mut Vec<AuditorEffect>) {
        if self.job != Job::None || !self.is_enabled || self.available.is_empty() {
            return;
        }
        let audit_at = self.audit_at(now);
        let next_check = self.next_checks.iter().map(|(check, at)| (*at, *check)).min();
        let is_due = |at: Now| at.max(self.not_before) <= now;
        if audit_at.is_some_and(is_due) {
            self.job = Job::Indexing;
            out.push(AuditorEffect::Index);
        } else if let Some((_, check)) = next_check.filter(|(at, _)| is_due(*at)) {
            self.job = Job::Checking(check);
            out.push(AuditorEffect::Check(check));
        } else if let Some(at) = audit_at.into_iter().chain(next_check.map(|(at, _)| at)).min() {
            out.push(AuditorEffect::WakeAt(at.max(self.not_before)));
        }
    }

    /// When the metadata are to be looked at next.
    fn audit_at(&self, now: Now) -> Option<Now> {
        if self.is_urgent {
            return Some(now);
        }
        let pending = self.absent.values().filter_map(|absence| match absence {
            Absence::Since(since) => Some(self.lost_at(*since)),
            Absence::Marked => None,
        });
        pending.chain(self.next_bookie_check).min()
    }

    /// The bookies whose ledgers are to be marked now. Those marked before are among them: a ledger may have been written since
    /// by somebody who did not know.
    fn lost(&self, now: Now) -> BTreeSet<BookieId> {
        let is_lost = |absence: &Absence| match absence {
            Absence::Since(since) => self.is_urgent || self.lost_at(*since) <= now,
            Absence::Marked => true,
        };
        self.absent.iter().filter(|(_, absence)| is_lost(absence)).map(|(bookie, _)| bookie.clone()).collect()
    }

    /// Bookies that are missing and whose ledgers are not marked.
    fn pending(&self) -> usize {
        self.absent.values().filter(|absence| matches!(absence, Absence::Since(_))).count()
    }

    /// As in the original, the delay counts for a single bookie only: where several are missing, data are at risk.
    fn lost_at(&self, since: Now) -> Now {
        if self.pending() > 1 { since } else { since + self.delay }
    }
}
