//! Writes a compacted ledger by running all compaction passes over the previous compacted ledger and the topic entries
//! after it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bookkeeper_proto::label::{Label, LabelPosition, LedgerKind, insert_label};
use bookkeeper_proto::{DigestType, EntryId, LedgerId};
use bytes::Bytes;
use compaction::{CompactionError, CompactionRules, FirstPass, NextPass, SecondPass, Summary};
use ledger::placement::Groups;
use ledger::{LedgerError, NotOpen, OpenLedger, Quorums, WriteError};
use managed_ledger::{Entry, LedgerLocations, Position, ReadError};
use pulsar_proto::transaction::{Role, role_of};
use pulsar_proto::{MessageId, TopicName};
use transactions::Buffer;

use super::compacted::{self, CompactedError, CompactedLedger};
use super::pool::{Turn, parts_for};
use crate::cleaning::{Head, OldestEntry, Plan, Tombstones};
use crate::topic::{from_txn_position, to_txn_position};

/// Limit on the bytes of one read, and on the bytes written but not yet acknowledged. A single larger entry is always
/// allowed.
pub(super) const IO_WINDOW_BYTES: usize = 1 << 20;

/// The input of one compaction run.
#[derive(Debug)]
pub(crate) struct CompactionJob {
    pub topic: TopicName,
    pub partition: i32,
    /// The already allocated id of the ledger to write.
    pub ledger: LedgerId,
    /// The quorums and the bookie groups of that ledger. `None` uses those of the process.
    pub quorums: Option<Quorums>,
    pub groups: Option<Groups>,
    /// Whether the topic's own ledgers use the disks' reserve.
    pub uses_reserve: bool,
    /// The ledger of the previous compaction, if any.
    pub previous: Option<Arc<CompactedLedger>>,
    /// The topic's entries to compact, one range per ledger. They take the place of those that `previous` has too.
    pub ranges: Vec<EntryRange>,
    /// The entries after `end`. They are read only for the outcomes of transactions.
    pub later_ranges: Vec<EntryRange>,
    pub locations: LedgerLocations,
    /// The position of the last entry to compact.
    pub end: Position,
    /// See [`Label::next_index`].
    pub next_index: u64,
    pub rules: CompactionRules,
    /// Whether lost entries are skipped instead of failing the job.
    pub skips_lost_entries: bool,
    pub cancellation: CancellationToken,
    /// The outcomes of the transactions in `ranges`; `None` until a transactional entry is found.
    pub transactions: Option<Buffer>,
    /// Set if the job is a [cleaning](crate::cleaning).
    pub plan: Option<Plan>,
    /// The offset before which entries are left out. With `None`, a cleaning starts the log at its first entry.
    pub start: Option<u64>,
}

/// What a job has written.
pub(crate) struct CompactionResult {
    pub ledger: CompactedLedger,
    pub removed_messages: u64,
    /// The result of a cleaning, without its times.
    pub head: Option<Head>,
    /// The offset of the first entry that was read, or 0 if it has none.
    pub first_offset: u64,
}

/// An inclusive range of consecutive entries in one ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryRange {
    pub ledger: LedgerId,
    pub first: EntryId,
    pub last: EntryId,
}

/// Tells a compaction job whether to continue. The flag becomes false when its [`CancelOnDrop`] is dropped.
#[derive(Clone, Debug)]
pub(crate) struct CancellationToken(Arc<AtomicBool>);

impl CancellationToken {
    pub(super) fn is_cancelled(&self) -> bool {
        !self.0.load(Ordering::Relaxed)
    }
}

/// Cancels a compaction job when dropped.
#[derive(Debug)]
pub(crate) struct CancelOnDrop(CancellationToken);

impl CancelOnDrop {
    pub(crate) fn new() -> Self {
        Self(CancellationToken(Arc::new(AtomicBool::new(true))))
    }

    pub(crate) fn token(&self) -> CancellationToken {
        self.0.clone()
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.0.store(false, Ordering::Relaxed);
    }
}

/// Why a compaction job failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CompactingError {
    #[error("cannot read the topic")]
    Read(#[source] ReadError),
    #[error("cannot read the previous compacted ledger")]
    Previous(#[source] CompactedError),
    #[error(transparent)]
    Rules(#[from] CompactionError),
    #[error("cannot create a ledger for the compacted topic")]
    Create(#[source] LedgerError),
    #[error("cannot write the compacted topic")]
    Write(#[source] WriteError),
    /// The ledger rejected an entry after an earlier write failed. The [`WriteError`] from closing it has the cause.
    #[error("an earlier entry of the compacted ledger was not written")]
    NotOpen(#[from] NotOpen),
    /// The compaction task did not finish, which indicates a bug.
    #[error("compaction task failed unexpectedly: {0}")]
    Broken(String),
    #[error("a read has hung while another tenant waited for its turn")]
    Hung,
    #[error("the topic was closed")]
    Cancelled,
}

impl CompactionJob {
    /// Writes and closes the new ledger. On error the new ledger is deleted.
    #[expect(clippy::disallowed_methods, reason = "the unfinished ledger is listed only as obsolete")]
    pub(super) async fn run(mut self, turn: &Turn) -> Result<CompactionResult, CompactingError> {
        let ledgers = &*turn.context.ledgers;
        let mut held = turn.memory.acquire(1).await;
        if let Some(plan) = self.plan {
            self.expire(plan, turn).await?;
        }
        let mut first = FirstPass::new(self.rules);
        let (mut first_offset, mut marker) = (None, None);
        let second = 'passes: loop {
            let mut source = InputReader::new(&self, turn);
            while let Some(entries) = source.next().await? {
                first_offset = first_offset.or_else(|| Some(entries.first()?.indexes().map_or(0, |all| all.start)));
                if self.transactions.is_none() && entries.iter().any(|entry| entry.facts.is_transactional) {
                    self.read_transactions(turn).await?;
                    (first, marker) = (FirstPass::new(self.rules), None);
                    continue 'passes;
                }
                for entry in &entries {
                    match first.process(self.id_of(entry.position), &entry.data) {
                        Err(CompactionError::TooManyMessages { .. }) if self.advances_before(entry.position) => {
                            // The next compaction continues here.
                            self.end_before(entry.position);
                            (first, marker) = (FirstPass::new(self.rules), None);
                            continue 'passes;
                        }
                        result => result?,
                    }
                    let parts = parts_for(first.needed_keys(), self.rules.keys_per_pass);
                    if !turn.memory.try_grow(&mut held, parts) {
                        // Two jobs that kept their memory could wait for each other for ever.
                        (first, marker) = (FirstPass::new(self.rules), None);
                        drop((held, entries));
                        held = turn.memory.acquire(parts).await;
                        continue 'passes;
                    }
                    if !entry.facts.is_marker {
                        marker = None;
                    } else if entry.facts.is_transactional && self.plan.is_some() {
                        marker = Some(entry.position);
                    }
                }
            }
            match first.finish()? {
                NextPass::Again(next) => first = next,
                NextPass::Second(second) => break second,
            }
        };
        let created = ledgers.write_with(self.ledger, self.quorums, DigestType::Crc32, self.custom_metadata()).await;
        let mut output = created.map_err(CompactingError::Create)?;
        let copied = self.copy(second, marker, &mut output, turn).await;
        let closed = output.close().await.map_err(CompactingError::Write);
        let result = match (copied, closed) {
            // The error from closing explains why entries were rejected.
            (Err(CompactingError::NotOpen(_)), Err(error)) => Err(error),
            (Err(error), _) | (_, Err(error)) => Err(error),
            (Ok((Summary { removed_messages, .. }, head)), Ok(_)) => {
                let (head, first_offset) = (self.plan.map(|_| head), first_offset.unwrap_or(0));
                let opened = compacted::open(ledgers, self.ledger, self.end).await;
                opened
                    .map(|ledger| CompactionResult { ledger, removed_messages, head, first_offset })
                    .map_err(CompactingError::Previous)
            }
        };
        if result.is_err()
            && let Err(error) = ledgers.delete(self.ledger).await
        {
            // The topic has recorded the ledger's id and deletes it later.
            tracing::debug!(topic = %self.topic, ledger = %self.ledger, %error, "cannot delete the ledger of a failed compaction");
        }
        result
    }

    /// Moves `start` past the entries that retention removes.
    async fn expire(&mut self, plan: Plan, turn: &Turn) -> Result<(), CompactingError> {
        if let Some(through) = plan.expired_through {
            // Only the last of these entries is read, for its offsets.
            self.previous = None;
            self.ranges.retain(|range| range.ledger >= through.ledger);
            self.ranges
                .iter_mut()
                .filter(|range| range.ledger == through.ledger)
                .for_each(|last| last.first = last.last);
        }
        let (mut source, mut start) = (InputReader::new(self, turn), self.start);
        'reading: while let Some(entries) = source.next().await? {
            for entry in &entries {
                let Some(indexes) = entry.indexes() else { continue };
                if entry.position > plan.removed_through {
                    start.get_or_insert(indexes.start);
                    break 'reading;
                }
                start = Some(indexes.end);
            }
        }
        self.start = start;
        Ok(())
    }

    /// Finds the aborted transactions, and shortens the job to end before the first open transaction.
    async fn read_transactions(&mut self, turn: &Turn) -> Result<(), CompactingError> {
        let mut buffer = Buffer::default();
        let ranges = [&self.ranges[..], &self.later_ranges].concat();
        // The previous compacted ledger has only committed messages, so it is skipped.
        let mut source = InputReader { compacted: EntryId(i64::MAX), ranges: &ranges, ..InputReader::new(self, turn) };
        while let Some(entries) = source.next().await? {
            for entry in entries.iter().filter(|entry| entry.facts.is_transactional) {
                if let Some(role) = role_of(&entry.data) {
                    buffer.stored(role, to_txn_position(entry.position));
                }
            }
        }
        if let Some(open) = buffer.first_open().map(from_txn_position).filter(|open| *open <= self.end) {
            self.end_before(open);
        }
        self.transactions = Some(buffer);
        Ok(())
    }

    /// Whether a job that ends before `position` has entries of the log, and covers all that `previous` does.
    fn advances_before(&self, position: Position) -> bool {
        self.ranges.first().is_some_and(|range| Position { ledger: range.ledger, entry: range.first } < position)
            && self.previous.as_ref().is_none_or(|previous| previous.end < position)
    }

    fn end_before(&mut self, position: Position) {
        self.end = Position { entry: position.entry.previous(), ..position };
        self.ranges.retain(|range| Position { ledger: range.ledger, entry: range.first } < position);
        if let Some(range) = self.ranges.last_mut().filter(|range| range.ledger == position.ledger) {
            range.last = self.end.entry;
        }
    }

    /// Writes the entries that stay. `marker` is a transaction marker that no message follows. Without it, the position of
    /// librdkafka's consumers would never reach the end of the log.
    async fn copy(
        &self,
        mut second: SecondPass,
        marker: Option<Position>,
        output: &mut OpenLedger<'_>,
        turn: &Turn,
    ) -> Result<(Summary, Head), CompactingError> {
        let mut source = InputReader::new(self, turn);
        let (mut unconfirmed_bytes, mut oldest) = (0, None);
        let mut copied_bytes = 0;
        let mut label = Some(output.label(self.label()));
        while let Some(entries) = source.next().await? {
            for entry in &entries {
                // The broker entry metadata is kept, because it has the offsets.
                let id = self.id_of(entry.position);
                let as_marker =
                    || (marker == Some(entry.position)).then(|| compaction::entry::encode(&id, &entry.data));
                let Some(kept) = second.process(id, &entry.data)?.or_else(as_marker) else { continue };
                if oldest.is_none() && entry.indexes().is_some() {
                    let (position, bytes) = (entry.position, kept.len() as u64);
                    oldest = entry.stored_ms().map(|stored_ms| OldestEntry { position, stored_ms, bytes });
                }
                unconfirmed_bytes += kept.len();
                copied_bytes += kept.len() as u64;
                if copied_bytes > ledger::reserve::MAX_COPY_BYTES {
                    output.leave_reserve();
                }
                output.add(label.take().map(|label| insert_label(&label, &kept, 0).into()).unwrap_or(kept))?;
                while unconfirmed_bytes > IO_WINDOW_BYTES && output.pending() > 0 {
                    output.progress().await;
                }
                if output.pending() == 0 {
                    unconfirmed_bytes = 0;
                }
            }
        }
        let first = second.first_tombstone().map(|first| Position::new(first.ledger_id, first.entry_id));
        let tombstones = first.map(|first| Tombstones { first, through: self.end, since_ms: 0 });
        Ok((second.finish()?, Head { start: self.start.unwrap_or(0), cleaned_ms: 0, oldest, tombstones }))
    }

    fn id_of(&self, position: Position) -> MessageId {
        MessageId::new(position.ledger.0, position.entry.0, self.partition)
    }

    fn label(&self) -> Label {
        let position = |at: Position| LabelPosition::new(at.ledger, at.entry);
        Label {
            replaces: self
                .previous
                .as_ref()
                .filter(|previous| !previous.last_stored().is_none())
                .map(|previous| previous.ledger.0),
            after: self.previous.as_ref().map(|previous| position(previous.end)),
            compacted_to: Some(position(self.end)),
            next_index: self.next_index,
            ..Label::new(LedgerKind::Compacted, &self.topic.managed_ledger_name())
        }
    }

    fn custom_metadata(&self) -> Vec<(String, Bytes)> {
        let fields = [
            ("application", Bytes::from_static(b"pulsar")),
            ("component", Bytes::from_static(b"compacted-ledger")),
            ("pulsar/compactedTopic", Bytes::copy_from_slice(self.topic.as_str().as_bytes())),
            ("pulsar/compactedTo", self.id_of(self.end).to_bytes(0).into()),
        ];
        let groups = self.groups.as_ref().map(Groups::to_custom_metadata);
        let is_small = self.previous.as_ref().is_none_or(|previous| previous.bytes <= ledger::reserve::MAX_COPY_BYTES);
        let reserve = (is_small && self.uses_reserve).then(ledger::reserve::request);
        fields.into_iter().map(|(name, value)| (name.to_owned(), value)).chain(groups).chain(reserve).collect()
    }
}

/// Reads the input entries of a job in order. Each pass creates its own.
struct InputReader<'a> {
    job: &'a CompactionJob,
    turn: &'a Turn,
    /// The next entry to read from the previous compacted ledger.
    compacted: EntryId,
    ranges: &'a [EntryRange],
    /// The index into `ranges`; `next` is the next entry to read in that range.
    range_index: usize,
    next: Option<EntryId>,
}

impl<'a> InputReader<'a> {
    fn new(job: &'a CompactionJob, turn: &'a Turn) -> Self {
        Self { job, turn, compacted: EntryId(0), ranges: &job.ranges, range_index: 0, next: None }
    }

    /// Returns the next entries, or `None` at the end. The vector may be empty where entries are left out.
    async fn next(&mut self) -> Result<Option<Vec<Entry>>, CompactingError> {
        let mut entries = self.read().await?;
        if let Some((entries, start)) = entries.as_mut().zip(self.job.start) {
            entries.retain(|entry| entry.indexes().is_none_or(|indexes| indexes.end > start));
        }
        Ok(entries)
    }

    async fn read(&mut self) -> Result<Option<Vec<Entry>>, CompactingError> {
        if self.job.cancellation.is_cancelled() {
            return Err(CompactingError::Cancelled);
        }
        if let Some(previous) = self.job.previous.as_ref().filter(|previous| self.compacted <= previous.last_stored()) {
            let read = compacted::read(
                &self.turn.context.ledgers,
                previous,
                self.compacted,
                previous.last_stored(),
                IO_WINDOW_BYTES,
            );
            let mut entries = self.turn.read(read).await?.map_err(CompactingError::Previous)?;
            self.compacted.0 += entries.len() as i64;
            if let Some(range) = self.ranges.first() {
                entries.retain(|entry| entry.position < Position { ledger: range.ledger, entry: range.first });
            }
            return Ok(Some(entries));
        }
        let Some(&EntryRange { ledger, first, last }) = self.ranges.get(self.range_index) else { return Ok(None) };
        let at = self.next.unwrap_or(first);
        let read = self.job.locations.read(&self.turn.context, ledger, at, last, IO_WINDOW_BYTES);
        let mut entries = match self.turn.read(read).await? {
            Ok(entries) => entries,
            Err(error) => match error.lost().filter(|_| self.job.skips_lost_entries || error.is_given_up()) {
                None => return Err(CompactingError::Read(error)),
                Some(managed_ledger::Lost::Entry) => Vec::new(),
                Some(managed_ledger::Lost::Ledger) => {
                    (self.range_index, self.next) = (self.range_index + 1, None);
                    return Ok(Some(Vec::new()));
                }
            },
        };
        let next = entries.last().map_or(at, |last| last.position.entry).next();
        (self.range_index, self.next) =
            if next > last { (self.range_index + 1, None) } else { (self.range_index, Some(next)) };
        if let Some(buffer) = &self.job.transactions {
            entries.retain(|entry| !matches!(role_of(&entry.data), Some(Role::Message(id)) if buffer.is_aborted(id)));
        }
        Ok(Some(entries))
    }
}
