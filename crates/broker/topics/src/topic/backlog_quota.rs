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
    Published(u64),
    /// The broker's timestamp of the message.
    Stored(u64),
    /// The message has not been read. Its ledger was closed at this time, so the message is at least that old.
    LedgerClosed(u64),
}

/// The action that a topic takes when its backlog exceeds a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaAction {
    DisconnectProducers,
    /// Acknowledge everything up to and including this position.
    EvictThrough(Position),
    /// Acknowledge everything published longer ago than this.
    EvictOlderThan(Duration),
}

impl AgeReference {
    pub(super) fn unix_ms(self) -> u64 {
        match self {
            AgeReference::Published(since_ms)
            | AgeReference::Stored(since_ms)
            | AgeReference::LedgerClosed(since_ms) => since_ms,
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
            (BacklogPolicy::ConsumerBacklogEviction, QuotaType::Age, Some(AgeReference::Published(_))) => {
                QuotaAction::EvictOlderThan(Duration::from_secs(self.age.limit_seconds.unsigned_abs()).mul_f64(TARGET))
            }
            (
                BacklogPolicy::ConsumerBacklogEviction,
                QuotaType::Age,
                Some(AgeReference::Stored(_) | AgeReference::LedgerClosed(_)) | None,
            ) => {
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
pub(super) fn bytes_after(ledgers: &[LedgerStats], position: Position) -> u64 {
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

    use super::*;

    const NOW_MS: u64 = 1_000_000;

    /// Parses ledgers 1, 2, … from `entries@age`: entries of 100 bytes each, closed `age` seconds ago, or open if `age`
    /// is `-`.
    fn ledgers(text: &str) -> Vec<LedgerStats> {
        let part = |(index, part): (usize, &str)| {
            let (entries, age) = part.split_once('@').unwrap();
            let entries: u64 = entries.parse().unwrap();
            let closed_ms = age.parse().ok().map(|seconds: u64| NOW_MS - seconds * 1000);
            LedgerStats { ledger: LedgerId(index as i64 + 1), entries, bytes: entries * 100, closed_ms }
        };
        text.split_whitespace().enumerate().map(part).collect()
    }

    fn at(text: &str) -> Option<Position> {
        let (ledger, entry) = text.split_once(':')?;
        Some(Position::new(ledger.parse().unwrap(), entry.parse().unwrap()))
    }

    fn quota(limit: &str) -> BacklogQuota {
        let (limit, policy) = limit.split_at(limit.len() - 1);
        let policy = match policy {
            "h" => BacklogPolicy::ProducerRequestHold,
            "x" => BacklogPolicy::ProducerException,
            "e" => BacklogPolicy::ConsumerBacklogEviction,
            other => panic!("{other}"),
        };
        let limit = limit.parse().unwrap();
        BacklogQuota { limit_bytes: limit, limit_seconds: limit, policy }
    }

    /// `behind` is the slowest mark-delete position. `quotas` gives bytes, then seconds, each followed by its policy:
    /// `h` (hold), `x` (exception) or `e` (eviction). `published` is the first message's age in seconds, if it was
    /// read.
    fn check(parts: &str, behind: &str, published: Option<u64>, quotas: &str, remedy: &str, refusal: &str) {
        let parts = ledgers(parts);
        let (size, age) = quotas.split_once(' ').unwrap();
        let limits = Quotas { size: quota(size), age: quota(age) };
        let mark_delete = at(behind);
        let since = match published {
            Some(seconds) => Some(AgeReference::Published(NOW_MS - seconds * 1000)),
            None => mark_delete.and_then(|behind| closed_ms_after(&parts, behind)).map(AgeReference::LedgerClosed),
        };
        let backlog = Backlog { ledgers: &parts, mark_delete, since };
        let found = match limits.action(&backlog, NOW_MS) {
            None => "nothing".to_owned(),
            Some((quota, QuotaAction::DisconnectProducers)) => format!("{quota:?}: producers go"),
            Some((quota, QuotaAction::EvictThrough(position))) => format!("{quota:?}: through {position}"),
            Some((quota, QuotaAction::EvictOlderThan(age))) => format!("{quota:?}: older than {age:?}"),
        };
        let refused = match limits.refusal(&backlog, NOW_MS) {
            None => "",
            Some(BrokerErrorKind::ProducerBlockedQuotaExceeded) => "wait",
            Some(BrokerErrorKind::ProducerFailedQuotaExceeded) => "fail",
            Some(other) => panic!("{other:?}"),
        };
        assert_eq!((found.as_str(), refused), (remedy, refusal), "{quotas} {mark_delete:?}");
    }

    #[test]
    fn sizes() {
        check("10@-", "1:-1", None, "-1h -1h", "nothing", "");
        check("10@-", "1:-1", None, "1001h -1h", "nothing", "");
        check("10@-", "1:-1", None, "1000h -1h", "Size: producers go", "wait");
        check("10@-", "1:-1", None, "1000x -1h", "Size: producers go", "fail");
        check("10@-", "1:0", None, "1000x -1h", "nothing", "");
        // Without a durable subscription there is no backlog; a limit of 0 is exceeded all the same.
        check("10@-", "", None, "1x -1h", "nothing", "");
        check("10@-", "", None, "0x -1h", "Size: producers go", "fail");
        // Eviction goes down to 900 bytes, exact to the entry.
        check("10@-", "1:-1", None, "1000e -1h", "Size: through 1:0", "");
        check("20@-", "1:4", None, "1000e -1h", "Size: through 1:10", "");
        // Consumed ledgers do not count, and closed ledgers are evicted before the open one.
        check("5@9 5@8 10@-", "1:-1", None, "1000e -1h", "Size: through 3:0", "");
        check("5@9 5@8 10@-", "1:4", None, "1200e -1h", "Size: through 2:3", "");
        check("5@9 5@8 10@-", "1:1", None, "1500e -1h", "Size: through 2:0", "");
        check("5@9 0@8 0@-", "1:-1", None, "0e -1h", "Size: through 1:4", "");
        // As in Pulsar, a single message larger than the quota is not evicted.
        check("1@-", "1:-1", None, "50e -1h", "nothing", "");
    }

    #[test]
    fn ages() {
        // Estimated ages: a message's age is the time since its ledger was closed; messages in the open ledger have
        // none.
        check("5@30 5@20 5@10 5@-", "1:-1", None, "-1h 30h", "nothing", "");
        check("5@30 5@20 5@10 5@-", "1:-1", None, "-1h 29h", "Age: producers go", "wait");
        check("5@30 5@20 5@10 5@-", "1:4", None, "-1h 20x", "nothing", "");
        check("5@30 5@20 5@10 5@-", "1:4", None, "-1h 19x", "Age: producers go", "fail");
        check("5@30 5@20 5@10 5@-", "3:4", None, "-1h 1x", "nothing", "");
        check("5@30 5@20 5@10 5@-", "4:4", None, "-1h 1x", "nothing", "");
        // Only whole ledgers that are too old are evicted.
        check("5@30 5@20 5@10 5@-", "1:2", None, "-1h 19e", "Age: through 2:4", "");
        check("5@30 0@20 5@10 5@-", "1:2", None, "-1h 15e", "Age: through 1:4", "");
        check("5@30 5@20 5@10 5@-", "1:2", None, "-1h 1e", "Age: through 3:4", "");
        // Precise ages, from the message's publish time.
        check("5@-", "1:2", Some(10), "-1h 10x", "nothing", "");
        check("5@-", "1:2", Some(11), "-1h 10x", "Age: producers go", "fail");
        check("5@-", "1:2", Some(11), "-1h 10e", "Age: older than 9s", "");
        check("5@-", "1:2", Some(11), "-1h 0x", "nothing", "");
    }

    #[test]
    fn size_comes_first_but_each_quota_can_refuse() {
        check("10@9 1@-", "1:-1", None, "1000e 5x", "Size: through 1:1", "fail");
        check("10@9 1@-", "1:-1", None, "1000h 5x", "Size: producers go", "wait");
        check("10@9 1@-", "1:-1", None, "2000h 5e", "Age: through 1:9", "");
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
        let quota = BacklogQuota { limit_bytes: 10240, limit_seconds: -1, policy: BacklogPolicy::ProducerException };
        assert_eq!(serde_json::to_string(&quota).unwrap(), stored);
        assert_eq!(serde_json::from_str::<BacklogQuota>(stored).unwrap(), quota);
        // Before Pulsar 2.9 there was only one limit.
        let old = r#"{"limit":10240,"policy":"producer_exception"}"#;
        let quota = BacklogQuota { limit_seconds: 0, ..quota };
        assert_eq!(serde_json::from_str::<BacklogQuota>(old).unwrap(), quota);
    }
}
