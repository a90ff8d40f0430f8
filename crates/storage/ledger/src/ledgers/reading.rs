//! Reading entries from whichever replica has them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bookkeeper_proto::{BookieError, BookieId, EntryError, EntryId, EntryView, LedgerId, Segment};
use bytes::Bytes;

use super::replicas::Replicas;
use super::{Layout, Ledgers, Verify};
use crate::LedgerError;
use crate::requests::Requests;

/// So many entries of a striped ledger are asked for at once, wave after wave: the first entry may be far smaller than the others.
const STRIPED_WAVES: [usize; 3] = [4, 16, 32];

impl Ledgers {
    /// Reads entries `first..=last`, in order and without gaps, as many as fit into `max_bytes` but at least one. Payloads are
    /// slices of what the bookie read. The caller keeps `last` at or below LAC.
    pub async fn read(
        &self,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<EntryView>, LedgerError> {
        assert!(EntryId(0) <= first && first <= last, "read of entries {first}..={last} of ledger {ledger}");
        let mut layout = self.layout_of(ledger).await?;
        loop {
            match self.read_replicas(ledger, &layout, (first, last), max_bytes).await {
                Ok(mut entries) => {
                    if layout.is_striped() && first < last {
                        self.read_stripes(ledger, &layout, &mut entries, last, max_bytes).await;
                    }
                    return Ok(entries);
                }
                // Others may hold the entry by now: bookies that are lost are replaced.
                Err(error) => layout = self.newer_layout(ledger, &layout).await.ok_or(error)?,
            }
        }
    }

    /// Adds what follows `entries`, where each has to be asked for by itself: as many as would fit if they were like the largest so far, up
    /// to the first that cannot be read.
    async fn read_stripes(
        &self,
        ledger: LedgerId,
        layout: &Layout,
        entries: &mut Vec<EntryView>,
        last: EntryId,
        max_bytes: usize,
    ) {
        for wave in STRIPED_WAVES {
            let sizes = || entries.iter().map(|entry| entry.bytes().len());
            let mut room = max_bytes.saturating_sub(sizes().sum());
            let largest = sizes().max().unwrap_or(1);
            let count = wave.min(room / largest);
            let first = entries[0].header.entry.0 + entries.len() as i64;
            let wanted = (first..=last.0).take(count).map(EntryId);
            let mut requests = Requests::new();
            for entry in wanted.clone() {
                requests
                    .push(async move { (entry, self.read_replicas(ledger, layout, (entry, entry), largest).await) });
            }
            let mut arrived = BTreeMap::new();
            for entry in wanted {
                while !arrived.contains_key(&entry) {
                    arrived.extend([requests.next().await]);
                }
                // Whoever goes on from there hears of the error.
                let found = arrived.remove(&entry).and_then(Result::ok).and_then(|mut one| one.pop());
                let Some(found) = found.filter(|found| found.bytes().len() <= room) else { return };
                room -= found.bytes().len();
                entries.push(found);
            }
        }
    }

    /// The first good answer of those that hold entry `first`.
    async fn read_replicas(
        &self,
        ledger: LedgerId,
        layout: &Layout,
        (first, last): (EntryId, EntryId),
        max_bytes: usize,
    ) -> Result<Vec<EntryView>, LedgerError> {
        let (segment, last) = layout.run_from(first, last);
        let mut replicas = Replicas::new(self.order(layout, segment, first), self.config.speculation);
        let mut requests = Requests::new();
        let mut failed: Option<LedgerError> = None;
        loop {
            if let Some(position) = replicas.ask_next() {
                let bookie = &segment.bookies[position];
                requests.push(async move {
                    (position, self.read_from(ledger, bookie, layout, (first, last), max_bytes).await)
                });
            }
            if requests.is_empty() {
                return Err(failed.expect("a write set has at least one bookie"));
            }
            match within(replicas.patience(), requests.next()).await {
                None => {}
                Some((position, Ok(entries))) => {
                    replicas.slower_than(position).for_each(|slow| self.bookies.note_slow(&segment.bookies[slow]));
                    layout.reads_begin_at.store(position as i64, Ordering::Relaxed);
                    return Ok(entries);
                }
                Some((position, Err(error))) => {
                    replicas.failed(position);
                    failed = Some(more_telling(failed, error));
                }
            }
        }
    }

    /// Who is asked first, and who then.
    fn order(&self, layout: &Layout, segment: &Segment, first: EntryId) -> Vec<usize> {
        let is_sticky = self.config.sticky_reads && !layout.is_striped();
        let begin = if is_sticky { layout.reads_begin_at.load(Ordering::Relaxed) } else { first.0 };
        let mut order: Vec<usize> = layout.quorums.write_set(EntryId(begin)).collect();
        order.sort_by_key(|position| !self.bookies.is_sound(&segment.bookies[*position]));
        order
    }

    /// Where the entries lie by now, if that is not where they lay.
    async fn newer_layout(&self, ledger: LedgerId, old: &Layout) -> Option<Arc<Layout>> {
        let found = self.metadata_of(ledger).await.ok()?;
        let newer = self.remember(ledger, &found.metadata).ok()?;
        (newer.segments != old.segments).then_some(newer)
    }

    async fn read_from(
        &self,
        ledger: LedgerId,
        id: &BookieId,
        layout: &Layout,
        (first, last): (EntryId, EntryId),
        max_bytes: usize,
    ) -> Result<Vec<EntryView>, LedgerError> {
        let bookie = self.reach(ledger, id).await?;
        let failed = |source| {
            if matches!(source, BookieError::Gone { .. }) {
                self.bookies.note_failure(id);
            }
            LedgerError::Bookie { doing: "read", ledger, bookie: id.clone(), source }
        };
        let entries = bookie.read(ledger, first, last, max_bytes).await.map_err(failed)?;

        let wanted = (last.0 - first.0) as u64 + 1;
        if entries.is_empty() || entries.len() as u64 > wanted {
            return Err(LedgerError::WrongCount { ledger, bookie: id.clone(), got: entries.len(), wanted });
        }
        let mut views = Vec::with_capacity(entries.len());
        for (bytes, entry) in entries.into_iter().zip(first.0..) {
            match layout.view(ledger, EntryId(entry), bytes, self.config.verify) {
                Ok(view) => views.push(view),
                // What came before it is good.
                Err(_) if !views.is_empty() => break,
                Err(source) => return Err(LedgerError::BadEntry { ledger, bookie: id.clone(), source }),
            }
        }
        Ok(views)
    }
}

impl Layout {
    /// The segment of `first`, and how far towards `last` one bookie of it holds every entry.
    fn run_from(&self, first: EntryId, last: EntryId) -> (&Segment, EntryId) {
        let (segment, next) = self.segment_of(first);
        let end = if self.is_striped() { first } else { next.map_or(last, |next| next.first_entry.previous()) };
        (segment, last.min(end))
    }

    /// No bookie holds all entries.
    fn is_striped(&self) -> bool {
        self.quorums.ensemble() > self.quorums.write()
    }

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

/// `None`: it took longer than that. Only with a limit is a tokio runtime needed.
async fn within<T>(limit: Option<Duration>, answer: impl Future<Output = T>) -> Option<T> {
    match limit {
        Some(limit) => tokio::time::timeout(limit, answer).await.ok(),
        None => Some(answer.await),
    }
}

/// Of the errors of several replicas, the first that says most: who could not be asked may have the entry, whatever the others say, and who
/// lost it had it.
fn more_telling(before: Option<LedgerError>, error: LedgerError) -> LedgerError {
    match before {
        Some(before) if weight(&before) >= weight(&error) => before,
        _ => error,
    }
}

fn weight(error: &LedgerError) -> u8 {
    match error {
        error if error.proves_absence() => 0,
        error if error.is_loss() => 1,
        _ => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `.`: the bookie has no such entry; `x`: it is rotten; `?`: nobody knows what becomes of the ledger there; `-`: the bookie cannot be
    /// reached.
    #[test]
    fn an_entry_is_lost_only_when_every_replica_says_so() {
        let (ledger, entry) = (LedgerId(1), EntryId(0));
        let error = |answer| {
            let source = match answer {
                '.' => BookieError::NoEntry { ledger, entry },
                'x' => BookieError::Damaged { ledger, entry, file: "a".into(), offset: 0, detail: "rotten".into() },
                '?' => BookieError::UnknownLedgerState { ledger, detail: "its folder is lost".into() },
                '-' => BookieError::Gone { ledger },
                other => panic!("no such answer: {other}"),
            };
            LedgerError::Bookie { doing: "read", ledger, bookie: BookieId::from("b"), source }
        };
        for (answers, most) in
            [("x-", '-'), ("-x", '-'), ("?-", '-'), (".-", '-'), (".x", 'x'), ("x.", 'x'), ("..", '.'), ("?.-x", '-')]
        {
            let told = answers.chars().map(error).fold(None, |before, error| Some(more_telling(before, error)));
            assert_eq!(format!("{:?}", told.unwrap()), format!("{:?}", error(most)), "{answers}");
        }
    }
}
