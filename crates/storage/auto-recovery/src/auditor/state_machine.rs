//! The auditor's state machine: decides when bookies count as lost and when each check runs.
//!
//! The auditor is the elected daemon that finds under-replicated ledgers. It *marks* them with an under-replication
//! marker in the metadata store, which asks the replication workers to repair them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bookkeeper_proto::BookieId;

#[cfg(test)]
mod tests;

/// Monotonic time since an arbitrary origin.
pub type Now = Duration;

/// Delay before a failed job is retried.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// How long a node that is restarting may be away, unless somebody has set the recovery delay.
const RESTART_DELAY: Duration = Duration::from_secs(300);

/// The intervals of the auditor's periodic checks.
#[derive(Clone, Debug)]
pub struct AuditorConfig {
    /// `auditorPeriodicBookieCheckInterval`: the interval between scans of which bookies the ledgers use. With `None`,
    /// a scan runs only when the auditor starts and when a bookie disappears.
    pub bookie_check_interval: Option<Duration>,
    /// The interval of each check of all ledgers. A check that is not listed never runs.
    pub check_intervals: BTreeMap<Check, Duration>,
}

/// A periodic check of all ledgers, which runs whether or not bookies are lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Check {
    /// Checks that the first and last entry of each fragment are on their bookie (`auditorPeriodicCheckInterval`).
    Fragments,
    /// Checks that ledgers adhere to the placement policy (`auditorPeriodicPlacementPolicyCheckInterval`).
    Placement,
    /// Checks that every entry has all its replicas (`auditorReplicasCheckInterval`).
    Replicas,
}

impl Check {
    /// All kinds of checks.
    pub const ALL: [Check; 3] = [Check::Fragments, Check::Placement, Check::Replicas];
}

/// Decides what the auditor of a cluster does next.
///
/// A bookie is lost once it has been registered neither as writable nor as read-only for the whole
/// `lostBookieRecoveryDelay`. The delay is skipped if more than one bookie is missing or an operator requests an audit.
/// The ledgers of a lost bookie are marked only from a complete index of all ledger metadata; after any failure the
/// auditor retries later.
///
/// Invariant: the ledgers of a registered bookie are never marked because of it. While no bookie is registered at all,
/// nothing is marked, because the auditor's view is then more likely to be wrong than all bookies lost.
pub struct Auditor {
    config: AuditorConfig,
    /// The recovery delay, `lostBookieRecoveryDelay`.
    delay: Duration,
    /// The bookies that have stopped cleanly, and get [`RESTART_DELAY`] instead.
    restarting: BTreeSet<BookieId>,
    is_enabled: bool,
    /// The registered bookies, both writable and read-only.
    available: BTreeSet<BookieId>,
    absent: BTreeMap<BookieId, Absence>,
    job: Job,
    /// An audit was requested, so the recovery delay does not apply.
    is_urgent: bool,
    next_bookie_check: Option<Now>,
    next_checks: BTreeMap<Check, Now>,
    /// No job starts before this time, which is set after a failure.
    not_before: Now,
}

/// The state of a bookie that is not registered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Absence {
    /// The bookie has been missing since this time, and its ledgers are not marked yet.
    Since(Now),
    /// The bookie's ledgers have been marked as under-replicated.
    Marked,
}

/// The job that the driver is running.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Job {
    None,
    Indexing,
    /// Marking the ledgers of the `lost` bookies. `urgent` means that the audit was requested explicitly.
    Marking {
        lost: BTreeSet<BookieId>,
        urgent: bool,
    },
    Checking(Check),
}

/// An input of [`Auditor::on_event`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuditorEvent {
    /// The complete set of registered bookies, both writable and read-only.
    Bookies(BTreeSet<BookieId>),
    /// `lostBookieRecoveryDelay` was written, with the same value or another one.
    Delay(Duration),
    /// Auto-recovery was enabled or disabled for the cluster.
    Enabled(bool),
    /// The result of [`AuditorEffect::Index`]: the bookies that any ledger's metadata names, and those registered after
    /// the scan.
    Indexed { named: BTreeSet<BookieId>, available: BTreeSet<BookieId> },
    /// [`AuditorEffect::Mark`] succeeded.
    Marked,
    /// [`AuditorEffect::Check`] succeeded.
    Checked,
    /// The running job failed. Its partial work is not undone.
    Failed,
    /// Time has passed.
    Tick,
}

/// An action that the auditor's driver must perform. At most one job runs at a time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuditorEffect {
    /// Scan the metadata of all ledgers to find out which bookies they use.
    Index,
    /// Mark every ledger in the latest index that uses one of these bookies.
    Mark(BTreeSet<BookieId>),
    /// Run this check on all ledgers.
    Check(Check),
    /// Send [`AuditorEvent::Tick`] at this time. Replaces any earlier request.
    WakeAt(Now),
}

impl Auditor {
    /// Creates the state of a newly elected auditor. `checked_ago` is the time since each check last ran in this
    /// cluster; a check that is not listed has never run.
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
            restarting: BTreeSet::new(),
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

    /// Names the bookies that are expected back after a clean stop. It takes effect with the next event.
    pub fn expect_back(&mut self, restarting: BTreeSet<BookieId>) {
        self.restarting = restarting;
    }

    /// Number of missing bookies whose recovery delay is still running.
    pub fn delayed(&self) -> usize {
        self.absent
            .iter()
            .filter(|(bookie, absence)| **absence != Absence::Marked && !self.delay_of(bookie).is_zero())
            .count()
    }

    /// Applies an event and appends the resulting effects to `out`, starting the next job if one is due.
    pub fn on_event(&mut self, now: Now, event: AuditorEvent, out: &mut Vec<AuditorEffect>) {
        match (&self.job, event) {
            (_, AuditorEvent::Bookies(available)) => self.update_available(now, available),
            (_, AuditorEvent::Delay(delay)) => {
                // BookKeeper's tools request an audit by writing the same value again.
                self.is_urgent |= delay == self.delay;
                self.delay = delay;
            }
            (_, AuditorEvent::Enabled(enabled)) => self.is_enabled = enabled,
            (Job::Indexing, AuditorEvent::Indexed { named, available }) => {
                self.update_available(now, available);
                for bookie in named.iter().filter(|bookie| !self.available.contains(*bookie)) {
                    self.absent.entry(bookie.clone()).or_insert(Absence::Since(now));
                }
                // Forget missing bookies that no ledger uses.
                self.absent.retain(|bookie, _| named.contains(bookie));
                self.next_bookie_check = self.config.bookie_check_interval.map(|interval| now + interval);
                let lost = self.lost(now);
                self.job = Job::None;
                if lost.is_empty() {
                    self.is_urgent = false;
                } else if self.is_enabled && !self.available.is_empty() {
                    // A request that arrives from now on starts another audit.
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
            // Ignore the result of a job that is not running.
            (_, AuditorEvent::Indexed { .. } | AuditorEvent::Marked | AuditorEvent::Checked | AuditorEvent::Failed) => {
            }
        }
        self.schedule(now, out);
    }

    /// Updates the sets of registered and missing bookies.
    fn update_available(&mut self, now: Now, available: BTreeSet<BookieId>) {
        for bookie in self.available.difference(&available) {
            self.absent.entry(bookie.clone()).or_insert(Absence::Since(now));
        }
        self.absent.retain(|bookie, _| !available.contains(bookie));
        self.available = available;
    }

    /// Starts the next job if one is due and none is running, or else requests a wake-up for when one will be due.
    fn schedule(&mut self, now: Now, out: &mut Vec<AuditorEffect>) {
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

    /// The time of the next scan of the ledger metadata.
    fn audit_at(&self, now: Now) -> Option<Now> {
        if self.is_urgent {
            return Some(now);
        }
        let pending = self.absent.iter().filter_map(|(bookie, absence)| match absence {
            Absence::Since(since) => Some(self.lost_at(bookie, *since)),
            Absence::Marked => None,
        });
        pending.chain(self.next_bookie_check).min()
    }

    /// Returns the bookies whose ledgers must be marked now. Bookies that were marked before are included, because a
    /// client that did not know of the loss may have written a new ledger since.
    fn lost(&self, now: Now) -> BTreeSet<BookieId> {
        let is_lost = |bookie: &BookieId, absence: &Absence| match absence {
            Absence::Since(since) => self.is_urgent || self.lost_at(bookie, *since) <= now,
            Absence::Marked => true,
        };
        self.absent
            .iter()
            .filter(|(bookie, absence)| is_lost(bookie, absence))
            .map(|(bookie, _)| bookie.clone())
            .collect()
    }

    /// Bookies that are missing and whose ledgers are not marked.
    fn pending(&self) -> usize {
        self.absent.values().filter(|absence| matches!(absence, Absence::Since(_))).count()
    }

    /// As in BookKeeper, the delay applies only if a single bookie is missing. With several missing, data is at risk.
    fn lost_at(&self, bookie: &BookieId, since: Now) -> Now {
        if self.pending() > 1 { since } else { since + self.delay_of(bookie) }
    }

    fn delay_of(&self, bookie: &BookieId) -> Duration {
        if self.restarting.contains(bookie) { RESTART_DELAY } else { self.delay }
    }
}
