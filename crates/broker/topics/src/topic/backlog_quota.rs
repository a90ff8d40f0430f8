//! When the backlog of a topic is over its quota, and what is done about it: pure decisions.
//!
//! A backlog is what lies behind the mark-delete position of the slowest durable subscription. Readers and the cursors of the
//! system hold nobody up.

use std::time::Duration;

use broker_types::BrokerErrorKind;
use managed_ledger::{LedgerStats, Position};
use policies::{BacklogPolicy, BacklogQuota};

/// Eviction goes down to this part of a limit, so that it is not needed again at once.
const TARGET: f64 = 0.9;

/// The two quotas of a topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Quotas {
    /// Its limit in bytes counts.
    pub size: BacklogQuota,
    /// Its limit in seconds counts.
    pub age: BacklogQuota,
}

/// In the order in which evictions are counted, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaType {
    Size,
    Age,
}

pub(super) struct Backlog<'a> {
    /// Of the topic, in order.
    pub ledgers: &'a [LedgerStats],
    /// The mark-delete position it begins behind; `None`: there is no durable subscription.
    pub behind: Option<Position>,
    pub since: Option<Since>,
}

/// How long the first message of a backlog has been there, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Since {
    Published(u64),
    /// It has not been looked at: its ledger was closed then, so it is at least as old.
    LedgerClosed(u64),
}

/// What a topic does about a backlog that is over its quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    SendProducersAway,
    /// Everything up to there counts as acknowledged.
    EvictThrough(Position),
    /// Everything that was published so long ago does.
    EvictOlderThan(Duration),
}

impl Since {
    pub(super) fn unix_ms(self) -> u64 {
        match self {
            Since::Published(since_ms) | Since::LedgerClosed(since_ms) => since_ms,
        }
    }
}

impl Quotas {
    /// Whether it matters how old a backlog is.
    pub(super) fn limit_age(&self) -> bool {
        self.age.limit_seconds > 0
    }

    /// Whether any backlog can exceed them.
    pub(super) fn limit_anything(&self) -> bool {
        self.size.limit_bytes >= 0 || self.limit_age()
    }

    fn is_exceeded(&self, quota: QuotaType, backlog: &Backlog<'_>, unix_ms: u64) -> bool {
        match quota {
            // A limit of 0 bytes is exceeded without a backlog, too, as in the original.
            QuotaType::Size => u64::try_from(self.size.limit_bytes).is_ok_and(|limit| backlog.bytes() >= limit),
            QuotaType::Age => match (u64::try_from(self.age.limit_seconds), backlog.since) {
                (Err(_) | Ok(0), _) | (_, None) => false,
                (Ok(limit), Some(since)) => unix_ms.saturating_sub(since.unix_ms()) > limit.saturating_mul(1000),
            },
        }
    }

    /// Why a new producer is refused, if it is.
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

    /// What is to be done now, and because of which quota. Age is not looked at while the size is too large, as in the original.
    pub(super) fn remedy(&self, backlog: &Backlog<'_>, unix_ms: u64) -> Option<(QuotaType, Remedy)> {
        let exceeded = |quota: &QuotaType| self.is_exceeded(*quota, backlog, unix_ms);
        let quota = [QuotaType::Size, QuotaType::Age].into_iter().find(exceeded)?;
        let policy = match quota {
            QuotaType::Size => self.size.policy,
            QuotaType::Age => self.age.policy,
        };
        let remedy = match (policy, quota, backlog.since) {
            (BacklogPolicy::ProducerRequestHold | BacklogPolicy::ProducerException, _, _) => Remedy::SendProducersAway,
            (BacklogPolicy::ConsumerBacklogEviction, QuotaType::Size, _) => {
                Remedy::EvictThrough(backlog.end_of_surplus((self.size.limit_bytes as f64 * TARGET) as u64)?)
            }
            (BacklogPolicy::ConsumerBacklogEviction, QuotaType::Age, Some(Since::Published(_))) => {
                Remedy::EvictOlderThan(Duration::from_secs(self.age.limit_seconds.unsigned_abs()).mul_f64(TARGET))
            }
            (BacklogPolicy::ConsumerBacklogEviction, QuotaType::Age, Some(Since::LedgerClosed(_)) | None) => {
                let limit_ms = self.age.limit_seconds.unsigned_abs().saturating_mul(1000);
                Remedy::EvictThrough(backlog.end_of_ledgers_closed_before(unix_ms.saturating_sub(limit_ms))?)
            }
        };
        Some((quota, remedy))
    }
}

impl Backlog<'_> {
    fn bytes(&self) -> u64 {
        self.behind.map_or(0, |position| bytes_behind(self.ledgers, position))
    }

    /// The last entry that goes so that `target` bytes are left. An entry that is needed to have so many stays.
    fn end_of_surplus(&self, target: u64) -> Option<Position> {
        let behind = self.behind?;
        let mut surplus = self.bytes().saturating_sub(target);
        let mut end = None;
        for part in self.ledgers {
            let passed = entries_passed(part, behind);
            let left = part.entries - passed;
            let fitting = u128::from(surplus) * u128::from(part.entries) / u128::from(part.bytes.max(1));
            let evicted = left.min(u64::try_from(fitting).unwrap_or(u64::MAX));
            if evicted > 0 {
                end = Some(Position::new(part.ledger.0, (passed + evicted) as i64 - 1));
            }
            if evicted < left {
                break;
            }
            surplus = surplus.saturating_sub(bytes_left(part, behind));
        }
        end
    }

    /// The last entry of the ledgers that were closed before that time.
    fn end_of_ledgers_closed_before(&self, unix_ms: u64) -> Option<Position> {
        let is_old = |part: &&LedgerStats| part.closed_ms.is_some_and(|closed_ms| closed_ms < unix_ms);
        let last = self.ledgers.iter().take_while(is_old).filter(|part| part.entries > 0).last()?;
        Some(Position::new(last.ledger.0, last.entries as i64 - 1))
    }
}

/// Bytes behind a position: the entries of a ledger are taken to be of one size, as in the original.
pub(super) fn bytes_behind(ledgers: &[LedgerStats], position: Position) -> u64 {
    ledgers.iter().map(|part| bytes_left(part, position)).sum()
}

/// When the ledger of the first entry behind a position was closed; `None` while it is open, or if there is no such entry.
pub(super) fn closed_ms_behind(ledgers: &[LedgerStats], position: Position) -> Option<u64> {
    ledgers.iter().find(|part| entries_passed(part, position) < part.entries)?.closed_ms
}

/// How many entries of the ledger are not behind the position.
fn entries_passed(part: &LedgerStats, position: Position) -> u64 {
    match part.ledger.cmp(&position.ledger) {
        std::cmp::Ordering::Less => part.entries,
        std::cmp::Ordering::Equal => u64::try_from(position.entry.0.saturating_add(1)).unwrap_or(0).min(part.entries),
        std::cmp::Ordering::Greater => 0,
    }
}

fn bytes_left(part: &LedgerStats, position: Position) -> u64 {
    match entries_passed(part, position) {
        passed if passed == part.entries => 0,
        passed => part.bytes - part.bytes / part.entries * passed,
    }
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::LedgerId;

    use super::*;

    const NOW_MS: u64 = 1_000_000;

    /// Ledgers 1, 2, … with `entries` of 100 bytes each, closed so many seconds ago; `-`: open.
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

    /// `behind`: the slowest mark-delete position. `quotas`: bytes, then seconds, each with `h`old, e`x`ception or `e`viction.
    /// `published`: seconds ago, if it was looked up.
    fn check(parts: &str, behind: &str, published: Option<u64>, quotas: &str, remedy: &str, refusal: &str) {
        let parts = ledgers(parts);
        let (size, age) = quotas.split_once(' ').unwrap();
        let limits = Quotas { size: quota(size), age: quota(age) };
        let behind = at(behind);
        let since = match published {
            Some(seconds) => Some(Since::Published(NOW_MS - seconds * 1000)),
            None => behind.and_then(|behind| closed_ms_behind(&parts, behind)).map(Since::LedgerClosed),
        };
        let backlog = Backlog { ledgers: &parts, behind, since };
        let found = match limits.remedy(&backlog, NOW_MS) {
            None => "nothing".to_owned(),
            Some((quota, Remedy::SendProducersAway)) => format!("{quota:?}: producers go"),
            Some((quota, Remedy::EvictThrough(position))) => format!("{quota:?}: through {position}"),
            Some((quota, Remedy::EvictOlderThan(age))) => format!("{quota:?}: older than {age:?}"),
        };
        let refused = match limits.refusal(&backlog, NOW_MS) {
            None => "",
            Some(BrokerErrorKind::ProducerBlockedQuotaExceeded) => "wait",
            Some(BrokerErrorKind::ProducerFailedQuotaExceeded) => "fail",
            Some(other) => panic!("{other:?}"),
        };
        assert_eq!((found.as_str(), refused), (remedy, refusal), "{quotas} {behind:?}");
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
        // Down to 900, to the entry.
        check("10@-", "1:-1", None, "1000e -1h", "Size: through 1:0", "");
        check("20@-", "1:4", None, "1000e -1h", "Size: through 1:10", "");
        // Ledgers that are passed count for nothing; those before the open one go first.
        check("5@9 5@8 10@-", "1:-1", None, "1000e -1h", "Size: through 3:0", "");
        check("5@9 5@8 10@-", "1:4", None, "1200e -1h", "Size: through 2:3", "");
        check("5@9 5@8 10@-", "1:1", None, "1500e -1h", "Size: through 2:0", "");
        check("5@9 0@8 0@-", "1:-1", None, "0e -1h", "Size: through 1:4", "");
        // A single message that is larger than the quota stays, as in the original.
        check("1@-", "1:-1", None, "50e -1h", "nothing", "");
    }

    #[test]
    fn ages() {
        // Estimated: messages are as old as their ledger is closed, and those of the open one have no age.
        check("5@30 5@20 5@10 5@-", "1:-1", None, "-1h 30h", "nothing", "");
        check("5@30 5@20 5@10 5@-", "1:-1", None, "-1h 29h", "Age: producers go", "wait");
        check("5@30 5@20 5@10 5@-", "1:4", None, "-1h 20x", "nothing", "");
        check("5@30 5@20 5@10 5@-", "1:4", None, "-1h 19x", "Age: producers go", "fail");
        check("5@30 5@20 5@10 5@-", "3:4", None, "-1h 1x", "nothing", "");
        check("5@30 5@20 5@10 5@-", "4:4", None, "-1h 1x", "nothing", "");
        // Only whole ledgers that are too old go.
        check("5@30 5@20 5@10 5@-", "1:2", None, "-1h 19e", "Age: through 2:4", "");
        check("5@30 0@20 5@10 5@-", "1:2", None, "-1h 15e", "Age: through 1:4", "");
        check("5@30 5@20 5@10 5@-", "1:2", None, "-1h 1e", "Age: through 3:4", "");
        // By the message itself.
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
    fn a_ledger_that_is_passed_leaves_nothing_behind() {
        // 10 bytes do not divide into 3 entries.
        let parts = [LedgerStats { ledger: LedgerId(1), entries: 3, bytes: 10, closed_ms: None }];
        let left = [-1, 0, 1, 2, 9].map(|entry| bytes_behind(&parts, Position::new(1, entry)));
        assert_eq!(left, [10, 7, 4, 0, 0]);
    }

    #[test]
    fn stored_as_by_the_original() {
        let stored = r#"{"limit":10240,"limitSize":10240,"limitTime":-1,"policy":"producer_exception"}"#;
        let quota = BacklogQuota { limit_bytes: 10240, limit_seconds: -1, policy: BacklogPolicy::ProducerException };
        assert_eq!(serde_json::to_string(&quota).unwrap(), stored);
        assert_eq!(serde_json::from_str::<BacklogQuota>(stored).unwrap(), quota);
        // Before version 2.9 there was but one limit.
        let old = r#"{"limit":10240,"policy":"producer_exception"}"#;
        let quota = BacklogQuota { limit_seconds: 0, ..quota };
        assert_eq!(serde_json::from_str::<BacklogQuota>(old).unwrap(), quota);
    }
}
