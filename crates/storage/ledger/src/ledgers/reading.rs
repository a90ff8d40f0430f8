//! Reading entries from whichever replica has them.
//!
//! A *segment* is a range of a ledger's entries that share one ensemble. A ledger is *striped* if its ensemble is
//! larger than its write quorum, so that consecutive entries are on different sets of bookies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bookkeeper_proto::wire::{ReadAccount, ReadPurpose};
use bookkeeper_proto::{BookieError, BookieId, EntryError, EntryId, EntryView, LedgerId, LedgerMetadata, Segment};
use bytes::Bytes;

use super::replicas::Replicas;
use super::{Layout, Ledgers, Verify};
use crate::LedgerError;
use crate::requests::Requests;

/// Number of concurrent reads in each successive round on a striped ledger. The rounds start small because the first
/// entry may be far smaller than the others.
const STRIPED_READ_ROUNDS: [usize; 3] = [4, 16, 32];

/// Returns a hash of the tenant that owns the ledger, or 0 if its metadata names none.
pub(super) fn tenant_of(metadata: &LedgerMetadata) -> u8 {
    let tenant = metadata.custom_text("pulsar/managed-ledger").and_then(|name| name.split('/').next());
    crc32c::crc32c(tenant.unwrap_or_default().as_bytes()) as u8 % ReadAccount::TENANTS
}

impl Ledgers {
    /// Reads entries `first..=last`, in order and without gaps, as many as fit into `max_bytes` but at least one. Payloads are
    /// slices of what the bookie read. The caller keeps `last` at or below LAC.
    pub fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> impl Future<Output = Result<Vec<EntryView>, LedgerError>> {
        self.read_for(ReadPurpose::Serving, ledger, first, last, max_bytes)
    }

    /// Like [`Self::read`]. The purpose decides which share of the bookies' disks the read gets.
    pub async fn read_for(
        &self,
        purpose: ReadPurpose,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<EntryView>, LedgerError> {
        assert!(EntryId(0) <= first && first <= last, "read of entries {first}..={last} of ledger {ledger}");
        let mut layout = self.layout_of(ledger).await?;
        loop {
            if layout.is_given_up(first) {
                return Err(LedgerError::GivenUp { ledger, entry: first });
            }
            match self.read_replicas(ledger, &layout, (first, last), max_bytes, purpose).await {
                Ok(mut entries) => {
                    if layout.is_striped() && first < last {
                        self.read_stripes(ledger, &layout, &mut entries, last, max_bytes, purpose).await;
                    }
                    return Ok(entries);
                }
                // Other bookies may hold the entry by now, because replicas are repaired and moved.
                Err(error) => match self.newer_layout(ledger, &layout).await {
                    Ok(Some(newer)) => layout = newer,
                    // The bookies of a layout that may be outdated prove nothing.
                    Err(unread @ LedgerError::Metadata { .. }) if error.proves_absence() => return Err(unread),
                    Ok(None) | Err(_) => return Err(error),
                },
            }
        }
    }

    /// Appends the entries that follow `entries` in a striped ledger, where each entry needs its own request. Reads as
    /// many as would fit if all were as large as the largest so far, and stops at the first that cannot be read.
    async fn read_stripes(
        &self,
        ledger: LedgerId,
        layout: &Layout,
        entries: &mut Vec<EntryView>,
        last: EntryId,
        max_bytes: usize,
        purpose: ReadPurpose,
    ) {
        for round_size in STRIPED_READ_ROUNDS {
            let sizes = || entries.iter().map(|entry| entry.bytes().len());
            let mut bytes_left = max_bytes.saturating_sub(sizes().sum());
            let largest = sizes().max().unwrap_or(1);
            let count = round_size.min(bytes_left / largest);
            let first = entries[0].header.entry.0 + entries.len() as i64;
            let wanted = (first..=last.0).take(count).map(EntryId);
            let mut requests = Requests::new();
            for entry in wanted.clone() {
                requests.push(async move {
                    (entry, self.read_replicas(ledger, layout, (entry, entry), largest, purpose).await)
                });
            }
            let mut arrived = BTreeMap::new();
            for entry in wanted {
                while !arrived.contains_key(&entry) {
                    arrived.extend([requests.next().await]);
                }
                // The error is dropped here; the caller gets it when its next read starts at this entry.
                let found = arrived.remove(&entry).and_then(Result::ok).and_then(|mut one| one.pop());
                let Some(found) = found.filter(|found| found.bytes().len() <= bytes_left) else { return };
                bytes_left -= found.bytes().len();
                entries.push(found);
            }
        }
    }

    /// Returns the first successful response from the bookies that hold entry `first`.
    async fn read_replicas(
        &self,
        ledger: LedgerId,
        layout: &Layout,
        (first, last): (EntryId, EntryId),
        max_bytes: usize,
        purpose: ReadPurpose,
    ) -> Result<Vec<EntryView>, LedgerError> {
        let (segment, last) = layout.run_from(first, last);
        let mut replicas = Replicas::new(self.order(layout, segment, first), self.config.speculation);
        let mut requests = Requests::new();
        let mut failed: Option<LedgerError> = None;
        loop {
            if let Some(position) = replicas.ask_next() {
                let bookie = &segment.bookies[position];
                requests.push(async move {
                    (position, self.read_from(ledger, bookie, layout, (first, last), max_bytes, purpose).await)
                });
            }
            if requests.is_empty() {
                return Err(failed.expect("a write set has at least one bookie"));
            }
            match within(replicas.timeout(), requests.next()).await {
                None => {}
                Some((position, Ok(entries))) => {
                    replicas.slower_than(position).for_each(|slow| self.bookies.note_slow(&segment.bookies[slow]));
                    layout.sticky_read_position.store(position as i64, Ordering::Relaxed);
                    return Ok(entries);
                }
                Some((position, Err(error))) => {
                    replicas.failed(position);
                    failed = Some(more_significant(failed, error));
                }
            }
        }
    }

    /// Returns the ensemble positions in the order in which to read from them, healthy bookies first, and among
    /// them the local one.
    fn order(&self, layout: &Layout, segment: &Segment, first: EntryId) -> Vec<usize> {
        let is_sticky = self.config.sticky_reads && !layout.is_striped();
        let begin = if is_sticky { layout.sticky_read_position.load(Ordering::Relaxed) } else { first.0 };
        let mut order: Vec<usize> = layout.quorums.write_set(EntryId(begin)).collect();
        let rank = |bookie: &BookieId| (!self.bookies.is_healthy(bookie), self.bookies.local() != Some(bookie));
        order.sort_by_key(|position| rank(&segment.bookies[*position]));
        order
    }

    /// Reloads the ledger's metadata and returns the new layout if its segments differ from `old`.
    async fn newer_layout(&self, ledger: LedgerId, old: &Layout) -> Result<Option<Arc<Layout>>, LedgerError> {
        let found = self.metadata_of(ledger).await?;
        let newer = self.cache_layout(ledger, &found.metadata)?;
        Ok((newer.segments != old.segments || newer.given_up != old.given_up).then_some(newer))
    }

    pub(super) async fn read_from(
        &self,
        ledger: LedgerId,
        id: &BookieId,
        layout: &Layout,
        (first, last): (EntryId, EntryId),
        max_bytes: usize,
        purpose: ReadPurpose,
    ) -> Result<Vec<EntryView>, LedgerError> {
        let bookie = self.access_to(ledger, id).await?;
        let failed = |source| {
            if matches!(source, BookieError::Gone { .. }) {
                self.bookies.note_failure(id);
            }
            LedgerError::Bookie { doing: "read", ledger, bookie: id.clone(), source }
        };
        let account = ReadAccount { purpose, tenant: layout.tenant };
        let read = || bookie.read_for(account, ledger, first, last, max_bytes);
        let entries = match read().await {
            Err(error) if layout.has_write_cache && (error.proves_absence() || is_unknown(&error)) => {
                Box::pin(read_after_commit(read)).await
            }
            result => result,
        };
        let entries = entries.map_err(failed)?;

        let wanted = (last.0 - first.0) as u64 + 1;
        if entries.is_empty() || entries.len() as u64 > wanted {
            return Err(LedgerError::WrongCount { ledger, bookie: id.clone(), got: entries.len(), wanted });
        }
        // A bookie verifies what it reads, but not what it receives. These entries have crossed no network either way.
        let has_stayed_local = layout.is_own.load(Ordering::Relaxed) && self.bookies.local() == Some(id);
        let verify = if has_stayed_local { Verify::Identity } else { self.config.verify };
        let mut views = Vec::with_capacity(entries.len());
        for (bytes, entry) in entries.into_iter().zip(first.0..) {
            match layout.view(ledger, EntryId(entry), bytes, verify) {
                Ok(view) => views.push(view),
                // The entries before the bad one are valid.
                Err(_) if !views.is_empty() => break,
                Err(source) => return Err(LedgerError::BadEntry { ledger, bookie: id.clone(), source }),
            }
        }
        Ok(views)
    }
}

impl Layout {
    pub(super) fn is_given_up(&self, entry: EntryId) -> bool {
        self.given_up.as_ref().is_some_and(|entries| entries.contains(entry))
    }

    /// Returns the segment of `first`, and the last entry up to `last` that a single bookie of it can return without
    /// gaps.
    pub(super) fn run_from(&self, first: EntryId, last: EntryId) -> (&Segment, EntryId) {
        let (segment, next) = self.segment_of(first);
        let end = if self.is_striped() { first } else { next.map_or(last, |next| next.first_entry.previous()) };
        (segment, last.min(end))
    }

    /// Whether the ensemble is larger than the write quorum, so that no bookie holds all entries.
    pub(crate) fn is_striped(&self) -> bool {
        self.quorums.ensemble() > self.quorums.write()
    }

    /// Parses an entry and verifies it as `verify` requires.
    fn view(&self, ledger: LedgerId, entry: EntryId, bytes: Bytes, verify: Verify) -> Result<EntryView, EntryError> {
        let view = EntryView::parse(bytes, self.digester.digest_type())?;
        view.check_identity(ledger, entry)?;
        match verify {
            Verify::Digest => view.check_digest(&self.digester)?,
            Verify::Identity => {}
        }
        Ok(view)
    }
}

/// Repeats the read of an entry that a bookie may hold in memory. It answers "unknown" until the entry is on its disk.
async fn read_after_commit<F: Future<Output = Result<Vec<Bytes>, BookieError>>>(
    read: impl Fn() -> F,
) -> Result<Vec<Bytes>, BookieError> {
    const PAUSE: Duration = Duration::from_millis(4);
    for _ in 0..50 {
        match read().await {
            Err(error) if is_unknown(&error) => tokio::time::sleep(PAUSE).await,
            result => return result,
        }
    }
    read().await
}

fn is_unknown(error: &BookieError) -> bool {
    matches!(error, BookieError::UnknownLedgerState { .. })
}

/// Awaits `answer`, or returns `None` after `limit`. A tokio runtime is needed only if there is a limit.
pub(super) async fn within<T>(limit: Option<Duration>, answer: impl Future<Output = T>) -> Option<T> {
    match limit {
        Some(limit) => tokio::time::timeout(limit, answer).await.ok(),
        None => Some(answer.await),
    }
}

/// Picks the more significant of two replicas' errors, or the earlier one on a tie. An unreachable bookie ranks highest
/// because it may still have the entry. A loss ranks above an absence because it shows that the entry existed.
fn more_significant(before: Option<LedgerError>, error: LedgerError) -> LedgerError {
    match before {
        Some(before) if significance(&before) >= significance(&error) => before,
        _ => error,
    }
}

fn significance(error: &LedgerError) -> u8 {
    match error {
        error if error.proves_absence() => 0,
        error if error.is_loss() => 1,
        _ => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `.`: the bookie has no such entry; `x`: the entry is corrupt; `?`: the ledger's state on the bookie is unknown;
    /// `-`: the bookie is unreachable.
    #[test]
    fn an_entry_is_lost_only_when_every_replica_reports_it_missing() {
        let (ledger, entry) = (LedgerId(1), EntryId(0));
        let error = |answer| {
            let source = match answer {
                '.' => BookieError::NoEntry { ledger, entry },
                'x' => BookieError::Corrupt { ledger, entry, file: "a".into(), offset: 0, detail: "rotten".into() },
                '?' => BookieError::UnknownLedgerState { ledger, detail: "its folder is lost".into() },
                '-' => BookieError::Gone { ledger },
                other => panic!("no such answer: {other}"),
            };
            LedgerError::Bookie { doing: "read", ledger, bookie: BookieId::from("b"), source }
        };
        for (answers, most) in
            [("x-", '-'), ("-x", '-'), ("?-", '-'), (".-", '-'), (".x", 'x'), ("x.", 'x'), ("..", '.'), ("?.-x", '-')]
        {
            let reported = answers.chars().map(error).fold(None, |before, error| Some(more_significant(before, error)));
            assert_eq!(format!("{:?}", reported.unwrap()), format!("{:?}", error(most)), "{answers}");
        }
    }
}
