//! The stored forms of retention and compaction: properties of the managed ledger and of the compaction cursor.

use bookkeeper_proto::LedgerId;
use managed_ledger::{HAS_LOG_CONFIGS, ManagedLedger, Position, RELEASED_BEFORE};
use policies::Effective;

use crate::background_tasks::compacted::CompactedLedger;
use crate::cleaning::{Head, LogFact, OldestEntry, Tombstones};
use crate::mailbox::PropertyChanges;

/// The managed ledger property with the offset before which messages are deleted. This is a Hulse extension.
pub(crate) const LOG_START: &str = "hulse.log-start";

/// The cursor property that holds the compacted ledger's id, as in Pulsar.
const LEDGER: &str = broker_types::COMPACTED_LEDGER;

/// The prefix of the cursor properties that list ledgers to delete. This is a Hulse extension.
const OBSOLETE: &str = managed_ledger::OBSOLETE_LEDGER;

/// The cursor property that stands in for [`LEDGER`] after a truncation: the compacted topic is empty up to the cursor,
/// although the log may still have entries there. This is a Hulse extension.
const TRUNCATED: &str = "hulse.truncated";

/// The prefix of the cursor property for [`CompactionRecord::log_start`]. The value is the format version. This is a Hulse
/// extension.
const COMPACTED_FROM: &str = "hulse.compacted-from.";

/// The prefix of the compaction cursor's property for [`Head`]. The numbers follow in the name, and the value is the
/// format version.
const CLEANED: &str = "hulse.cleaned:";

/// The version of all these forms.
const VERSION: i64 = 1;

/// What the compaction cursor stores.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CompactionRecord {
    /// The compacted ledger, which is [`CompactedLedger::NOT_STORED`] after a truncation.
    pub ledger: Option<LedgerId>,
    /// The log start of a Kafka topic when Pulsar's rules began to compact it.
    pub log_start: Option<u64>,
    pub head: Option<Head>,
    /// The ledgers to delete.
    pub obsolete: Vec<LedgerId>,
}

impl CompactionRecord {
    pub(crate) fn to_properties(&self) -> Vec<(String, i64)> {
        let reference = self.ledger.map(|ledger| match ledger {
            CompactedLedger::NOT_STORED => (TRUNCATED.to_owned(), 1),
            ledger => (LEDGER.to_owned(), ledger.0),
        });
        let start = self.log_start.map(|start| (format!("{COMPACTED_FROM}{start}"), VERSION));
        let obsolete = self.obsolete.iter().map(|ledger| (format!("{OBSOLETE}{ledger}"), ledger.0));
        reference.into_iter().chain(start).chain(self.head.map(Head::to_property)).chain(obsolete).collect()
    }

    pub(crate) fn from_properties(properties: &[(String, i64)]) -> Self {
        let mut record = Self { head: properties.iter().find_map(Head::from_property), ..Self::default() };
        for (name, value) in properties {
            if name == LEDGER {
                record.ledger = Some(LedgerId(*value));
            } else if name == TRUNCATED {
                record.ledger.get_or_insert(CompactedLedger::NOT_STORED);
            } else if let Some(start) = name.strip_prefix(COMPACTED_FROM) {
                record.log_start = start.parse().ok().filter(|_| *value == VERSION);
            } else if name.starts_with(OBSOLETE) {
                record.obsolete.push(LedgerId(*value));
            }
        }
        record
    }
}

impl Head {
    pub(crate) fn to_property(self) -> (String, i64) {
        let oldest = self.oldest.map(|one| format!("{},{},{}", one.position, one.stored_ms, one.bytes));
        let tombstones = self.tombstones.map(|all| format!("{},{},{}", all.first, all.through, all.since_ms));
        let [oldest, tombstones] = [oldest, tombstones].map(Option::unwrap_or_default);
        (format!("{CLEANED}{},{};{oldest};{tombstones}", self.start, self.cleaned_ms), VERSION)
    }

    pub(crate) fn from_property((name, version): &(String, i64)) -> Option<Head> {
        let mut parts = name.strip_prefix(CLEANED).filter(|_| *version == VERSION)?.split(';');
        let mut numbers = || -> Option<Vec<i64>> {
            parts.next()?.split_terminator([',', ':']).map(|number| number.parse().ok()).collect()
        };
        let [start, cleaned_ms] = numbers()?[..] else { return None };
        let oldest = numbers()?.first_chunk().map(|&[ledger, entry, stored_ms, bytes]| OldestEntry {
            position: Position::new(ledger, entry),
            stored_ms: stored_ms as u64,
            bytes: bytes as u64,
        });
        let tombstones = numbers()?.first_chunk().map(|&[ledger, entry, last_ledger, last, since_ms]| Tombstones {
            first: Position::new(ledger, entry),
            through: Position::new(last_ledger, last),
            since_ms: since_ms as u64,
        });
        Some(Head { start: start as u64, cleaned_ms: cleaned_ms as u64, oldest, tombstones })
    }
}

impl LogFact {
    pub(crate) fn to_changes(self) -> PropertyChanges {
        let released = |ledger: LedgerId| (RELEASED_BEFORE.to_owned(), Some(ledger.0.to_string()));
        match self {
            LogFact::HasRules(has) => vec![(HAS_LOG_CONFIGS.to_owned(), has.then(|| VERSION.to_string()))],
            LogFact::Expired(expired) => vec![expired.to_property()],
            LogFact::DeletedBefore(offset, ledger) => {
                vec![(LOG_START.to_owned(), Some(offset.to_string())), released(ledger)]
            }
            LogFact::ReleasedBefore(ledger) => vec![released(ledger)],
        }
    }
}

/// Returns the properties of a new managed ledger, which save a write of its node.
pub(crate) fn initial_properties(policies: &Effective) -> Vec<(String, String)> {
    policies.log.iter().map(|_| (HAS_LOG_CONFIGS.to_owned(), VERSION.to_string())).collect()
}

/// Reads [`LogFact::HasRules`].
pub(crate) fn has_rules(log: &ManagedLedger) -> bool {
    log.property(HAS_LOG_CONFIGS).is_some()
}

/// Reads the offset of [`LogFact::DeletedBefore`].
pub(crate) fn deleted_before(log: &ManagedLedger) -> Option<u64> {
    log.property(LOG_START)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_compaction_record() {
        for (reference, ledger) in
            [(("CompactedTopicLedger", 7), LedgerId(7)), (("hulse.truncated", 1), CompactedLedger::NOT_STORED)]
        {
            let golden =
                [reference, ("hulse.compacted-from.4", 1), ("hulse.cleaned:0,0;;", 1), ("hulse.obsoleteLedger.5", 5)];
            let golden = golden.map(|(name, value)| (name.to_owned(), value));
            let record = CompactionRecord {
                ledger: Some(ledger),
                log_start: Some(4),
                head: Some(Head::default()),
                obsolete: vec![LedgerId(5)],
            };
            assert_eq!(record.to_properties(), golden);
            assert_eq!(CompactionRecord::from_properties(&golden), record);
        }
    }
}
