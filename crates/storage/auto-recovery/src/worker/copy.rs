//! Copies the entries of one place to a bookie.

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{
    AddDone, AddOp, AddSink, BookieError, BookieId, EntryBuf, EntryError, EntryId, EntryView, LedgerId, LedgerMetadata,
    MasterKey, Seat,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use ledger::{BookieAccess, Quorums};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::pace::Pace;
use crate::bookies::Bookies;
use crate::catalog::Registered;
use crate::fragments::{Place, Presence, entries_at};
use crate::inspect::{ENTRY_BYTES, Verifier};
use crate::stats::{WorkerStats, count};

/// What one read may bring, in bytes, unless its first entry is larger.
const READ_BYTES: usize = 4 << 20;

/// Entries of a striped ledger that are read at once, each by a request of its own.
const STRIPED_READS: usize = 16;

/// Why entries did not get to where they should.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CopyError {
    #[error("no bookie of entry {entry} is registered but the one that lacks it")]
    NoSource { entry: EntryId },
    #[error("cannot reach bookie {bookie}")]
    Unreachable { bookie: BookieId },
    #[error("cannot read entry {entry} from bookie {bookie}")]
    Read { entry: EntryId, bookie: BookieId, source: BookieError },
    #[error("bookie {bookie} returned a wrong entry instead of entry {entry}")]
    BadEntry { entry: EntryId, bookie: BookieId, source: EntryError },
    #[error("bookie {bookie} does not take entry {entry}")]
    Write { entry: EntryId, bookie: BookieId, source: BookieError },
}

/// What copying takes besides the place and its new bookie.
pub(super) struct Copier<'a> {
    pub(super) bookies: &'a dyn Bookies,
    /// Whom entries may be read from.
    pub(super) sources: &'a Registered,
    pub(super) stats: &'a WorkerStats,
    pub(super) ledger: LedgerId,
    pub(super) metadata: &'a LedgerMetadata,
    pub(super) quorums: Quorums,
    /// Entries that are written at once.
    pub(super) batch: usize,
    /// The moment from which the pace counts.
    pub(super) began: Instant,
}

impl Copier<'_> {
    /// Gives `target` every entry that belongs at the place. On return all of them are durable there.
    ///
    /// Entries go on byte for byte, after their digest was verified, so that all replicas stay equal. Idempotent: what the target
    /// has already it takes again.
    pub(super) async fn copy(&self, place: Place, target: &BookieId, pace: &mut Pace) -> Result<usize, CopyError> {
        let verifier = Verifier::new(self.ledger, self.metadata);
        let unreachable = || CopyError::Unreachable { bookie: target.clone() };
        let access = self.bookies.reach(target).await.ok_or_else(unreachable)?;
        let mut entries = entries_at(self.metadata, place);
        let mut copied = 0;
        let mut views = self.read_next(&verifier, (place, target), &mut entries).await?;
        while !views.is_empty() {
            let bytes = views.iter().map(|view| view.bytes().len() as u64).sum();
            let wait = pace.take(self.began.elapsed(), bytes);
            if wait > Duration::ZERO {
                tokio::time::sleep(wait).await;
            }
            copied += views.len();
            // What comes next is read while this is written. An error of one does not cut the other off.
            let write = self.write(target, &access, views);
            let (written, next) = tokio::join!(write, self.read_next(&verifier, (place, target), &mut entries));
            written?;
            views = next?;
        }
        Ok(copied)
    }

    /// The next entries of the place, as many as are copied at once or one answer brings; none at the end.
    async fn read_next(
        &self,
        verifier: &Verifier,
        at: (Place, &BookieId),
        entries: &mut (impl Iterator<Item = EntryId> + Clone),
    ) -> Result<Vec<EntryView>, CopyError> {
        let Some(first) = entries.clone().next() else { return Ok(Vec::new()) };
        if self.quorums.ensemble() > self.quorums.write() {
            let some: Vec<EntryId> = entries.take(self.batch.min(STRIPED_READS)).collect();
            let read = |entry| self.read(verifier, at, entry, entry);
            let views: Vec<Vec<EntryView>> = stream::iter(some).map(read).buffered(STRIPED_READS).try_collect().await?;
            return Ok(views.into_iter().flatten().collect());
        }
        // Without stripes every bookie holds all entries of its segment, one after the other.
        let last = entries.clone().take(self.batch).last().unwrap_or(first);
        let views = self.read(verifier, at, first, last).await?;
        entries.take(views.len()).for_each(drop);
        Ok(views)
    }

    /// Entries `first..=last` of one segment, as many as one answer brings, from the first replica that has the first one.
    async fn read(
        &self,
        verifier: &Verifier,
        (place, target): (Place, &BookieId),
        first: EntryId,
        last: EntryId,
    ) -> Result<Vec<EntryView>, CopyError> {
        let ensemble = &self.metadata.segments[place.segment].bookies;
        let mut failed = CopyError::NoSource { entry: first };
        let (itself, others): (Vec<&BookieId>, Vec<&BookieId>) =
            self.quorums.write_set(first).map(|position| &ensemble[position]).partition(|bookie| *bookie == target);
        // Last the one that lacks some of them: of those it has, it may be the only holder. One that leaves still helps.
        for bookie in others.into_iter().chain(itself) {
            if self.sources.presence(bookie) == Presence::Gone {
                continue;
            }
            let Some(access) = self.bookies.reach(bookie).await else {
                failed = CopyError::Unreachable { bookie: bookie.clone() };
                continue;
            };
            let max_bytes = if first == last { ENTRY_BYTES } else { READ_BYTES };
            let answer = match access.read(self.ledger, first, last, max_bytes).await {
                Ok(entries) => entries,
                Err(source) => {
                    failed = CopyError::Read { entry: first, bookie: bookie.clone(), source };
                    continue;
                }
            };
            let mut views = Vec::with_capacity(answer.len());
            for (bytes, entry) in answer.into_iter().zip(first.0..=last.0) {
                match verifier.view(EntryId(entry), bytes) {
                    Ok(view) => views.push(view),
                    Err(source) => {
                        failed = CopyError::BadEntry { entry: EntryId(entry), bookie: bookie.clone(), source };
                        // What came before it is good.
                        break;
                    }
                }
            }
            if !views.is_empty() {
                count(&self.stats.entries_read, views.len());
                count(&self.stats.bytes_read, views.iter().map(|view| view.bytes().len()).sum());
                return Ok(views);
            }
        }
        Err(failed)
    }

    async fn write(
        &self,
        target: &BookieId,
        access: &Arc<dyn BookieAccess>,
        views: Vec<EntryView>,
    ) -> Result<(), CopyError> {
        let key = MasterKey::from_password(&self.metadata.password.clone().unwrap_or_default());
        let (sender, mut ends) = mpsc::unbounded_channel();
        let sink: Arc<dyn AddSink> = Arc::new(Ends(sender));
        let (wanted, bytes) = (views.len(), views.iter().map(|view| view.bytes().len()).sum());
        let first = views.first().map_or(EntryId::NONE, |view| view.header.entry);
        for view in views {
            let entry = view.header.entry;
            let bytes = EntryBuf::verbatim(view.bytes().clone()).expect("a parsed entry has a header");
            access
                .add(AddOp { ledger: self.ledger, entry, key, recovery: true, bytes, owner: 0, seat: Seat(0) }, &sink);
        }
        // The bookie may drop its side without a word, but not if it is we who keep the sender alive.
        drop(sink);
        let mut written = 0;
        while let Some(AddDone { entry, result, .. }) = ends.recv().await {
            result.map_err(|source| CopyError::Write { entry, bookie: target.clone(), source })?;
            written += 1;
        }
        if written < wanted {
            let source = BookieError::Gone { ledger: self.ledger };
            return Err(CopyError::Write { entry: first, bookie: target.clone(), source });
        }
        count(&self.stats.entries_written, wanted);
        count(&self.stats.bytes_written, bytes);
        Ok(())
    }
}

/// Brings the ends of adds to the copier.
struct Ends(mpsc::UnboundedSender<AddDone>);

impl AddSink for Ends {
    fn added(&self, done: Vec<AddDone>) {
        for done in done {
            // A copier that has failed does not care any more.
            let _ = self.0.send(done);
        }
    }
}
