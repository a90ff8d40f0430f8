//! Pure functions that decide whether a topic's backlog exceeds its quota and what to do about it.
//!
//! The backlog is everything after the mark-delete position of the slowest durable subscription. Readers and system
//! cursors do not count, except replicators under a quota that blocks producers.

use std::time::Duration;

use broker_types::BrokerErrorKind;
use managed_ledger::{LedgerStats, Position};
use policies::{BacklogPolicy, BacklogQuota};

/// Eviction reduces the backlog to this fraction of the limit, so that it is not needed again immediately.
const TARGET: f64 = 0.9;

/// The two quotas of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Quotas {
    /// The size quota; only its byte limit applies.
    pub size: BacklogQuota,
    /// The age quota; only its time limit applies.
    pub age: BacklogQuota,
}

/// The two kinds of quota. The order is also the index into the eviction counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaType {
    Size,
    Age,
}

/// The facts about a topic's backlog that quota decisions need.
pub(super) struct Backlog<'a> {
    /// The topic's ledgers, in order.
    pub ledgers: &'a [LedgerStats],
    /// The mark-delete position after which the backlog begins; `None` if there is no durable subscription.
    pub mark_delete: Option<Position>,
    /// The reference time for the age of the first message; `None` if there is no backlog or its age is unknown.
    pub since: Option<AgeReference>,
}

/// The time from which the age of a backlog's first message is measured, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AgeReference {
    /// The broker's timestamp of the message.
    Stored(u64),
    /// The message has not been read, or has no timestamp. Its ledger was closed at this time, so the message is at least that old.
    LedgerClosed(u64),
}

/// The action that a topic takes when its backlog exceeds a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaAction {
    DisconnectProducers,
    /// Acknowledge everything up to and including this position.
    EvictThrough(Position),
    /// Acknowledge everything that was stored longer ago than this.
    EvictOlderThan(Duration),
}

impl AgeReference {
    pub(super) fn unix_ms(self) -> u64 {
        match self {
            AgeReference::Stored(since_ms) | AgeReference::LedgerClosed(since_ms) => since_ms,
        }
    }
}

impl Quotas {
    /// Whether an age limit is set.
    pub(super) fn has_age_limit(&self) -> bool {
        self.age.limit_seconds > 0
    }

    /// Whether an age limit is set that blocks producers.
    pub(super) fn blocks_by_age(&self) -> bool {
        self.has_age_limit() && self.age.policy != BacklogPolicy::ConsumerBacklogEviction
    }

    /// Whether a size limit or an age limit is set.
    pub(super) fn has_any_limit(&self) -> bool {
        self.size.limit_bytes >= 0 || self.has_age_limit()
    }

    /// Whether a limit is set, and none leads to eviction.
    pub(super) fn only_block_producers(&self) -> bool {
        let evicts = |quota: BacklogQuota| quota.policy == BacklogPolicy::ConsumerBacklogEviction;
        let limited = [(self.size.limit_bytes >= 0).then_some(self.size), self.has_age_limit().then_some(self.age)];
        self.has_any_limit() && !limited.into_iter().flatten().any(evicts)
    }

    fn is_exceeded(&self, quota: QuotaType, backlog: &Backlog<'_>, unix_ms: u64) -> bool {
        match quota {
            // As in Pulsar, a limit of 0 bytes is exceeded even without a backlog.
            QuotaType::Size => u64::try_from(self.size.limit_bytes).is_ok_and(|limit| backlog.bytes() >= limit),
            QuotaType::Age => match (u64::try_from(self.age.limit_seconds), backlog.since) {
                (Err(_) | Ok(0), _) | (_, None) => false,
                (Ok(limit), Some(since)) => unix_ms.saturating_sub(since.unix_ms()) > limit.saturating_mul(1000),
            },
        }
    }

    /// The error with which a new producer is rejected, if any.
    pub(super) fn refusal(&self, backlog: &Backlog<'_>, unix_ms: u64) -> Option<BrokerErrorKind> {
        let both = [(QuotaType::Size, self.size.policy), (QuotaType::Age, self.age.policy)];
        both.into_iter().find_map(|(quota, policy)| {
            let refusal = match policy {
                BacklogPolicy::ProducerRequestHold => BrokerErrorKind::ProducerBlockedQuotaExceeded,
                BacklogPolicy::ProducerException => BrokerErrorKind::ProducerFailedQuotaExceeded,
                BacklogPolicy::ConsumerBacklogEviction => return None,
            };
            self.is_exceeded(quota, backlog, unix_ms).then_some(refusal)
        })
    }

    /// The action to take now, and the quota that requires it. As in Pulsar, the age is not checked while the size
    /// quota is exceeded.
    pub(super) fn action(&self, backlog: &Backlog<'_>, unix_ms: u64) -> Option<(QuotaType, QuotaAction)> {
        let exceeded = |quota: &QuotaType| self.is_exceeded(*quota, backlog, unix_ms);
        let quota = [QuotaType::Size, QuotaType::Age].into_iter().find(exceeded)?;
        let policy = match quota {
            QuotaType::Size => self.size.policy,
            QuotaType::Age => self.age.policy,
        };
        let remedy = match (policy, quota, backlog.since) {
            (BacklogPolicy::ProducerRequestHold | BacklogPolicy::ProducerException, _, _) => {
                QuotaAction::DisconnectProducers
            }
            (BacklogPolicy::ConsumerBacklogEviction, QuotaType::Size, _) => {
                QuotaAction::EvictThrough(backlog.end_of_surplus((self.size.limit_bytes as f64 * TARGET) as u64)?)
            }
            (BacklogPolicy::ConsumerBacklogEviction, QuotaType::Age, Some(AgeReference::Stored(_))) => {
                QuotaAction::EvictOlderThan(Duration::from_secs(self.age.limit_seconds.unsigned_abs()).mul_f64(TARGET))
            }
            (BacklogPolicy::ConsumerBacklogEviction, QuotaType::Age, Some(AgeReference::LedgerClosed(_)) | None) => {
                let limit_ms = self.age.limit_seconds.unsigned_abs().saturating_mul(1000);
                QuotaAction::EvictThrough(backlog.end_of_ledgers_closed_before(unix_ms.saturating_sub(limit_ms))?)
            }
        };
        Some((quota, remedy))
    }
}

impl Backlog<'_> {
    fn bytes(&self) -> u64 {
        self.mark_delete.map_or(0, |position| bytes_after(self.ledgers, position))
    }

    /// The last entry to evict so that at least `target` bytes remain.
    fn end_of_surplus(&self, target: u64) -> Option<Position> {
        let mark_delete = self.mark_delete?;
        let mut surplus = self.bytes().saturating_sub(target);
        let mut end = None;
        for ledger in self.ledgers {
            let passed = entries_passed(ledger, mark_delete);
            let left = ledger.entries - passed;
            let fitting = u128::from(surplus) * u128::from(ledger.entries) / u128::from(ledger.bytes.max(1));
            let evicted = left.min(u64::try_from(fitting).unwrap_or(u64::MAX));
            if evicted > 0 {
                end = Some(Position::new(ledger.ledger.0, (passed + evicted) as i64 - 1));
            }
            if evicted < left {
                break;
            }
            surplus = surplus.saturating_sub(bytes_left(ledger, mark_delete));
        }
        end
    }

    /// The last entry of the ledgers that were closed before that time.
    fn end_of_ledgers_closed_before(&self, unix_ms: u64) -> Option<Position> {
        let is_old = |ledger: &&LedgerStats| ledger.closed_ms.is_some_and(|closed_ms| closed_ms < unix_ms);
        let last = self.ledgers.iter().take_while(is_old).filter(|part| part.entries > 0).last()?;
        Some(Position::new(last.ledger.0, last.entries as i64 - 1))
    }
}

/// Estimates the bytes after a position. As in Pulsar, all entries of a ledger are assumed to have the same size.
pub(crate) fn bytes_after(ledgers: &[LedgerStats], position: Position) -> u64 {
    ledgers.iter().map(|part| bytes_left(part, position)).sum()
}

/// When the ledger of the first entry after `position` was closed; `None` if it is open or there is no such entry.
pub(super) fn closed_ms_after(ledgers: &[LedgerStats], position: Position) -> Option<u64> {
    ledgers.iter().find(|part| entries_passed(part, position) < part.entries)?.closed_ms
}

/// The number of the ledger's entries at or before `position`.
fn entries_passed(ledger: &LedgerStats, position: Position) -> u64 {
    match ledger.ledger.cmp(&position.ledger) {
        std::cmp::Ordering::Less => ledger.entries,
        std::cmp::Ordering::Equal => u64::try_from(position.entry.0.saturating_add(1)).unwrap_or(0).min(ledger.entries),
        std::cmp::Ordering::Greater => 0,
    }
}

fn bytes_left(ledger: &LedgerStats, position: Position) -> u64 {
    match entries_passed(ledger, position) {
        passed if passed == ledger.entries => 0,
        passed => ledger.bytes - ledger.bytes / ledger.entries * passed,
    }
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::LedgerId;
    use policies::BacklogPolicy::{ConsumerBacklogEviction, ProducerException, ProducerRequestHold};

    use super::*;

    const NOW_MS: u64 = 1_000_000;

    const UNLIMITED: BacklogQuota = BacklogQuota { limit_bytes: -1, limit_seconds: -1, policy: ProducerRequestHold };

    fn size(limit_bytes: i64, policy: BacklogPolicy) -> Quotas {
        Quotas { size: BacklogQuota { limit_bytes, policy, ..UNLIMITED }, age: UNLIMITED }
    }

    fn age(limit_seconds: i64, policy: BacklogPolicy) -> Quotas {
        Quotas { size: UNLIMITED, age: BacklogQuota { limit_seconds, policy, ..UNLIMITED } }
    }

    /// A ledger whose entries have 100 bytes each.
    #[derive(Clone, Copy)]
    enum Ledger {
        Open { entries: u64 },
        Closed { entries: u64, seconds_ago: u64 },
    }

    use Ledger::{Closed, Open};

    /// The ledgers of a topic, numbered from 1, and its slowest subscription.
    #[derive(Clone, Copy)]
    struct Stored<'a> {
        ledgers: &'a [Ledger],
        mark_delete: Option<Position>,
        /// The age of the first message of the backlog, if it has been read.
        stored_seconds_ago: Option<u64>,
    }

    fn unread(ledgers: &[Ledger]) -> Stored<'_> {
        Stored { ledgers, mark_delete: Some(Position::new(1, -1)), stored_seconds_ago: None }
    }

    impl Stored<'_> {
        fn acked_through(self, ledger: i64, entry: i64) -> Self {
            Self { mark_delete: Some(Position::new(ledger, entry)), ..self }
        }

        /// Describes what the `quotas` do to the backlog and to new producers.
        fn under(self, quotas: Quotas) -> String {
            let stats = |(id, ledger): (i64, &Ledger)| {
                let (entries, closed_ms) = match *ledger {
                    Open { entries } => (entries, None),
                    Closed { entries, seconds_ago } => (entries, Some(NOW_MS - seconds_ago * 1000)),
                };
                LedgerStats { ledger: LedgerId(id), entries, bytes: entries * 100, closed_ms }
            };
            let ledgers: Vec<LedgerStats> = (1..).zip(self.ledgers).map(stats).collect();
            let since = match self.stored_seconds_ago {
                Some(seconds) => Some(AgeReference::Stored(NOW_MS - seconds * 1000)),
                None => self.mark_delete.and_then(|at| closed_ms_after(&ledgers, at)).map(AgeReference::LedgerClosed),
            };
            let backlog = Backlog { ledgers: &ledgers, mark_delete: self.mark_delete, since };
            let action = match quotas.action(&backlog, NOW_MS) {
                None => "nothing".to_owned(),
                Some((quota, QuotaAction::DisconnectProducers)) => format!("{quota:?}: disconnect"),
                Some((quota, QuotaAction::EvictThrough(position))) => format!("{quota:?}: evict through {position}"),
                Some((quota, QuotaAction::EvictOlderThan(age))) => format!("{quota:?}: evict older than {age:?}"),
            };
            match quotas.refusal(&backlog, NOW_MS) {
                None => action,
                Some(BrokerErrorKind::ProducerBlockedQuotaExceeded) => format!("{action}, producers wait"),
                Some(BrokerErrorKind::ProducerFailedQuotaExceeded) => format!("{action}, producers fail"),
                Some(other) => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn a_backlog_that_reaches_its_size_stops_producers() {
        let ten = unread(&[Open { entries: 10 }]);
        assert_eq!(ten.under(size(-1, ProducerRequestHold)), "nothing");
        assert_eq!(ten.under(size(1001, ProducerRequestHold)), "nothing");
        assert_eq!(ten.under(size(1000, ProducerRequestHold)), "Size: disconnect, producers wait");
        assert_eq!(ten.under(size(1000, ProducerException)), "Size: disconnect, producers fail");
        assert_eq!(ten.acked_through(1, 0).under(size(1000, ProducerException)), "nothing");
    }

    #[test]
    fn without_a_durable_subscription_only_a_size_of_zero_is_exceeded() {
        let unsubscribed = Stored { mark_delete: None, ..unread(&[Open { entries: 10 }]) };
        assert_eq!(unsubscribed.under(size(1, ProducerException)), "nothing");
        assert_eq!(unsubscribed.under(size(0, ProducerException)), "Size: disconnect, producers fail");
    }

    #[test]
    fn eviction_goes_down_to_nine_tenths_of_the_size() {
        let evict_at = |bytes| size(bytes, ConsumerBacklogEviction);
        assert_eq!(unread(&[Open { entries: 10 }]).under(evict_at(1000)), "Size: evict through 1:0");
        let twenty = unread(&[Open { entries: 20 }]);
        assert_eq!(twenty.acked_through(1, 4).under(evict_at(1000)), "Size: evict through 1:10");

        // Consumed ledgers do not count, and closed ledgers are evicted before the open one.
        let first = Closed { entries: 5, seconds_ago: 9 };
        let ledgers = [first, Closed { entries: 5, seconds_ago: 8 }, Open { entries: 10 }];
        assert_eq!(unread(&ledgers).under(evict_at(1000)), "Size: evict through 3:0");
        assert_eq!(unread(&ledgers).acked_through(1, 4).under(evict_at(1200)), "Size: evict through 2:3");
        assert_eq!(unread(&ledgers).acked_through(1, 1).under(evict_at(1500)), "Size: evict through 2:0");
        let then_empty = [first, Closed { entries: 0, seconds_ago: 8 }, Open { entries: 0 }];
        assert_eq!(unread(&then_empty).under(evict_at(0)), "Size: evict through 1:4");

        // As in Pulsar, a single message larger than the quota is not evicted.
        assert_eq!(unread(&[Open { entries: 1 }]).under(evict_at(50)), "nothing");
    }

    const TEN_SECONDS_APART: [Ledger; 4] = [
        Closed { entries: 5, seconds_ago: 30 },
        Closed { entries: 5, seconds_ago: 20 },
        Closed { entries: 5, seconds_ago: 10 },
        Open { entries: 5 },
    ];

    #[test]
    fn an_estimated_age_is_the_time_since_the_ledger_was_closed() {
        let topic = unread(&TEN_SECONDS_APART);
        assert_eq!(topic.under(age(30, ProducerRequestHold)), "nothing");
        assert_eq!(topic.under(age(29, ProducerRequestHold)), "Age: disconnect, producers wait");
        assert_eq!(topic.acked_through(1, 4).under(age(20, ProducerException)), "nothing");
        assert_eq!(topic.acked_through(1, 4).under(age(19, ProducerException)), "Age: disconnect, producers fail");
        // Messages in the open ledger have no age.
        assert_eq!(topic.acked_through(3, 4).under(age(1, ProducerException)), "nothing");
        assert_eq!(topic.acked_through(4, 4).under(age(1, ProducerException)), "nothing");
    }

    #[test]
    fn an_estimated_age_evicts_only_whole_ledgers() {
        let evict_after = |ledgers: &[Ledger], seconds| {
            unread(ledgers).acked_through(1, 2).under(age(seconds, ConsumerBacklogEviction))
        };
        assert_eq!(evict_after(&TEN_SECONDS_APART, 19), "Age: evict through 2:4");
        assert_eq!(evict_after(&TEN_SECONDS_APART, 1), "Age: evict through 3:4");
        let mut second_is_empty = TEN_SECONDS_APART;
        second_is_empty[1] = Closed { entries: 0, seconds_ago: 20 };
        assert_eq!(evict_after(&second_is_empty, 15), "Age: evict through 1:4");
    }

    #[test]
    fn a_precise_age_is_the_time_since_the_message_was_published() {
        let topic = unread(&[Open { entries: 5 }]).acked_through(1, 2);
        let seconds_old = |seconds| Stored { stored_seconds_ago: Some(seconds), ..topic };
        assert_eq!(seconds_old(10).under(age(10, ProducerException)), "nothing");
        assert_eq!(seconds_old(11).under(age(10, ProducerException)), "Age: disconnect, producers fail");
        assert_eq!(seconds_old(11).under(age(10, ConsumerBacklogEviction)), "Age: evict older than 9s");
        assert_eq!(seconds_old(11).under(age(0, ProducerException)), "nothing");
    }

    #[test]
    fn size_comes_first_but_each_quota_can_refuse() {
        let topic = unread(&[Closed { entries: 10, seconds_ago: 9 }, Open { entries: 1 }]);
        let under_both = |by_size: Quotas, by_age: Quotas| topic.under(Quotas { age: by_age.age, ..by_size });
        let (fail, evict) = (age(5, ProducerException), age(5, ConsumerBacklogEviction));
        assert_eq!(under_both(size(1000, ConsumerBacklogEviction), fail), "Size: evict through 1:1, producers fail");
        assert_eq!(under_both(size(1000, ProducerRequestHold), fail), "Size: disconnect, producers wait");
        assert_eq!(under_both(size(2000, ProducerRequestHold), evict), "Age: evict through 1:9");
    }

    #[test]
    fn a_consumed_ledger_counts_zero_bytes() {
        // 10 bytes do not divide into 3 entries.
        let parts = [LedgerStats { ledger: LedgerId(1), entries: 3, bytes: 10, closed_ms: None }];
        let left = [-1, 0, 1, 2, 9].map(|entry| bytes_after(&parts, Position::new(1, entry)));
        assert_eq!(left, [10, 7, 4, 0, 0]);
    }

    #[test]
    fn stored_json_matches_pulsar() {
        let stored = r#"{"limit":10240,"limitSize":10240,"limitTime":-1,"policy":"producer_exception"}"#;
        let quota = BacklogQuota { limit_bytes: 10240, limit_seconds: -1, policy: ProducerException };
        assert_eq!(serde_json::to_string(&quota).unwrap(), stored);
        assert_eq!(serde_json::from_str::<BacklogQuota>(stored).unwrap(), quota);
        // Before Pulsar 2.9 there was only one limit.
        let old = r#"{"limit":10240,"policy":"producer_exception"}"#;
        let quota = BacklogQuota { limit_seconds: 0, ..quota };
        assert_eq!(serde_json::from_str::<BacklogQuota>(old).unwrap(), quota);
    }
}
