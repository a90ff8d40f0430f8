//! Where the message index continues after a ledger that another owner wrote, or whose write failed.
//!
//! Readers use the index as an offset, so no value may be given out twice. If the last value cannot be read, the index
//! continues at an upper bound of it and leaves a gap. A loss of which there is no sign is left to [`crate::leader_epoch`].

use std::ops::Range;

use bookkeeper_proto::{EntryId, LedgerId};
use ledger::LedgerError;

use crate::config::ManagedLedgerConfig;
use crate::effect;
use crate::formats::{KeyValue, ManagedLedgerInfo};
use crate::ledger_list::LedgerList;
use crate::task::{self, Context};

/// Hulse's property that marks a log whose indexes readers may have stored as their offsets.
pub const READ_BY_OFFSET: &str = "hulse.read-by-offset";

/// Hulse's property that marks a log with Kafka's topic configs.
pub const HAS_LOG_CONFIGS: &str = "hulse.has-log-configs";

/// Hulse's property with the latest ranges of indexes that were skipped after a possible loss.
pub(crate) const SKIPPED: &str = "hulse.skipped-1";
const MAX_SKIPPED_RANGES: usize = 16;

/// More messages than one ledger ever holds: ten million a second for a whole day.
pub const MAX_MESSAGES_PER_LEDGER: u64 = 1 << 40;

/// How many ledgers without an index are passed in the search for the last one that has it.
const MAX_SEARCHED_LEDGERS: usize = 16;

/// What the end of a closed ledger says about the index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LedgerTail {
    /// The index that follows the last readable entry. `None` if no entry is readable or it carries no index.
    pub next_index: Option<u64>,
    /// The number of entries after that one, which are lost or corrupt.
    pub lost_entries: u64,
    /// When a broker stored the last readable entry, in Unix milliseconds. It is 0 if the entry does not tell.
    pub stored_ms: u64,
}

impl LedgerTail {
    /// Reads the end of a closed ledger. Lost entries do not make this fail, so that the topic stays available.
    pub(crate) async fn read(context: &Context, ledger: LedgerId, last: EntryId) -> Result<LedgerTail, LedgerError> {
        match tail_at(context, ledger, last).await {
            Err(error) if effect::lost(&error).is_some() => {
                tracing::warn!(%ledger, entry = %last, %error, "the last entry cannot be read; the topic stays available");
            }
            result => return result,
        }
        let (mut first, mut lost, mut tail) = (0, last.0, LedgerTail::default());
        while first < lost {
            let middle = first + (lost - first) / 2;
            match tail_at(context, ledger, EntryId(middle)).await {
                Ok(found) => (first, tail) = (middle + 1, found),
                Err(error) if effect::lost(&error).is_some() => lost = middle,
                Err(error) => return Err(error),
            }
        }
        Ok(LedgerTail { lost_entries: (last.0 + 1 - lost) as u64, ..tail })
    }

    /// Returns the tail of a log that has lost nothing, and whose last entry is not read.
    pub(crate) fn before(next_index: Option<u64>) -> LedgerTail {
        LedgerTail { next_index, ..LedgerTail::default() }
    }

    /// Returns the index of the next message. `known` is a value that the index had in this ledger or after it.
    pub(crate) fn continue_from(self, known: u64, config: &ManagedLedgerConfig) -> u64 {
        let per_entry = config.max_messages_per_entry.map(u64::from);
        match self.next_index {
            Some(next) => known.max(next.saturating_add(self.lost_entries * per_entry.unwrap_or(1))),
            None => known + self.lost_entries * per_entry.unwrap_or(0),
        }
    }
}

/// Returns whether clients may know the indexes of a log as offsets.
#[must_use]
pub fn has_offsets(info: &ManagedLedgerInfo) -> bool {
    info.properties.iter().any(|property| [READ_BY_OFFSET, HAS_LOG_CONFIGS].contains(&&*property.key))
}

/// Records that the index skips `range`. A log that begins after it counts as beginning with it, because a reader in it
/// would otherwise be out of range, and by default skip to the end.
pub fn record_skipped(info: &mut ManagedLedgerInfo, range: Range<u64>) {
    let old = info.properties.extract_if(.., |property| property.key == SKIPPED).last().unwrap_or_default().value;
    let new = format!("{}..{}", before_skipped(&parse_skipped(&old), range.start), range.end);
    let all = Vec::from_iter([&*new].into_iter().chain(old.split_terminator(',')).take(MAX_SKIPPED_RANGES));
    info.properties.push(KeyValue { key: SKIPPED.to_owned(), value: all.join(",") });
}

/// Returns the start of the range in `skipped` that ends at `index`, or else `index`.
pub(crate) fn before_skipped(skipped: &[Range<u64>], index: u64) -> u64 {
    skipped.iter().find(|range| range.end == index).map_or(index, |range| range.start)
}

/// Parses the value of [`SKIPPED`].
pub(crate) fn parse_skipped(text: &str) -> Vec<Range<u64>> {
    let ranges = text.split(',').filter_map(|range| range.split_once(".."));
    ranges.filter_map(|(start, end)| Some(start.parse().ok()?..end.parse().ok()?)).collect()
}

/// Returns the index that follows entries without one, which a Pulsar broker added after Hulse had stored `stored`.
///
/// The last ledger that Hulse wrote may go beyond `stored`. If it is not found although the Pulsar broker was the
/// previous owner (`is_taken_over`), the index skips as many values as that ledger can have used.
pub(crate) async fn after_unindexed(
    context: &Context,
    ledgers: &LedgerList,
    config: &ManagedLedgerConfig,
    stored: u64,
    is_taken_over: bool,
) -> Result<u64, LedgerError> {
    let earlier = ledgers.iter().rev().skip(1).take(MAX_SEARCHED_LEDGERS);
    let earlier: Vec<(LedgerId, u64)> =
        earlier.filter(|(_, part)| part.offloaded().is_none()).map(|(ledger, part)| (ledger, part.entries)).collect();
    for (ledger, entries) in earlier {
        let tail = LedgerTail::read(context, ledger, EntryId(entries as i64 - 1)).await?;
        if tail.next_index.is_some() {
            // One unused value stands for the entries without an index, so that no reader passes them unawares.
            return Ok(stored.max(tail.continue_from(0, config) + 1));
        }
    }
    Ok(if is_taken_over { stored + MAX_MESSAGES_PER_LEDGER } else { stored })
}

/// Returns whether one of the previous owner's open ledgers is older than the ledger id in the node at `path`, and had its
/// entries confirmed by one bookie alone. If that bookie has lost some, nothing shows how many values they had used.
///
/// That also holds if the ledger is closed by now. Its metadata do not say whether its writer closed it, or a recovery
/// that saw only the older copy.
pub(crate) async fn had_single_copy_before(
    context: &Context,
    path: String,
    open: [Option<LedgerId>; 2],
) -> Result<bool, LedgerError> {
    let before = stored_id(context, path).await?;
    for ledger in open {
        if let Some(ledger) = ledger
            && Some(ledger) < before
            && context.ledgers.metadata(ledger).await?.is_none_or(|one| one.ack_quorum <= 1)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Works like [`had_single_copy_before`] for a [settled](crate::is_settled) log whose highest ledger id is `last`. If its
/// node is an older copy too, the log may have had later ledgers.
pub(crate) async fn was_settled_before(
    context: &Context,
    path: String,
    last: LedgerId,
    config: &ManagedLedgerConfig,
) -> Result<bool, LedgerError> {
    let has_single_copies = config.quorums.map_or(context.ledgers.has_single_copies(), |quorums| quorums.ack() <= 1);
    Ok(has_single_copies && Some(last) < stored_id(context, path).await?)
}

/// Reads a node that holds a ledger id.
async fn stored_id(context: &Context, path: String) -> Result<Option<LedgerId>, LedgerError> {
    let node = context.ledgers.store().get(&path).await;
    let node = node.map_err(|source| LedgerError::Metadata { doing: "read", path, source })?;
    Ok(node.and_then(|node| str::from_utf8(&node.value).ok()?.parse().ok()).map(LedgerId))
}

async fn tail_at(context: &Context, ledger: LedgerId, entry: EntryId) -> Result<LedgerTail, LedgerError> {
    let entries = task::read(context, ledger, entry, entry, 0).await?;
    let next_index = entries.first().and_then(|entry| entry.indexes()).map(|indexes| indexes.end);
    let stored_ms = entries.first().and_then(|entry| entry.broker_metadata()?.broker_timestamp).unwrap_or(0);
    Ok(LedgerTail { next_index, lost_entries: 0, stored_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_ranges_are_stored_and_joined() {
        let (mut info, golden) = (ManagedLedgerInfo::default(), "25..30,5..20,5..10");
        [5..10, 10..20, 25..30].into_iter().for_each(|range| record_skipped(&mut info, range));
        assert_eq!(info.properties, [KeyValue { key: "hulse.skipped-1".into(), value: golden.into() }]);
        assert_eq!([0, 20, 21, 30].map(|index| before_skipped(&parse_skipped(golden), index)), [0, 5, 21, 25]);
    }
}
