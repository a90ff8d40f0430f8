//! The managed ledger of a shadow topic, which has cursors of its own and *borrows* the ledgers of its source.
//!
//! The source's owner *announces* how far its log is confirmed. The ledgers up to there are taken from the source's
//! metadata node, and are only ever read.
//!
//! Invariants: nothing after the highest announced position is visible, so a topic that merely names a source sees none
//! of it. A borrowed ledger is never written to the shadow's node, so nothing that works from that node can delete it.
//! A managed ledger is a shadow's from its creation on, because the positions of its cursors count as announced.

use bytes::Bytes;
use metadata::{MetadataError, MetadataStore};
use prost::Message;
use pulsar_proto::TopicName;

use super::info::NEXT_INDEX;
use super::log::Source;
use super::opening::stored_ledgers;
use super::*;
use crate::effect::ReadError;
use crate::formats::{LedgerInfo, ManagedLedgerInfo};

use crate::remainder::{self, Remainders};
use crate::stored_list::{path_of, properties_of};
use crate::task::Context;

/// The property of a shadow topic that names its source topic.
pub const SHADOW_SOURCE: &str = "PULSAR.SHADOW_SOURCE";

/// Hulse's property with a position (`ledger:entry`) that has been announced. Pulsar's sources do not repeat their last
/// announcement to a shadow that is opened again.
const ANNOUNCED: &str = "hulse.shadow-announced";

/// How often the source's node is read to find trimmed and offloaded ledgers, and [`ANNOUNCED`] is stored.
const REFRESH_MS: u64 = 10_000;

/// What a shadow knows about its source.
pub(super) struct Shadow {
    announced: Position,
    /// The ledgers of the source when its node was last read.
    of_source: SourceLedgers,
    is_reading: bool,
    /// When the node is read next, in monotonic milliseconds.
    read_at: u64,
    /// Reads that have found no ledger. They are answered once the node has shown whether the source has trimmed it.
    failed_reads: Vec<(Position, ReadError)>,
    failed_listings: LogThrottle,
}

/// The ledgers that the node of a source lists.
#[derive(Debug)]
pub(crate) struct SourceLedgers {
    listed: Vec<LedgerInfo>,
    remainders: Remainders,
}

impl SourceLedgers {
    pub(crate) async fn read(context: &Context, source: &str, known: &Remainders) -> Result<Self, OpenError> {
        let listed = stored_ledgers(&*context.metadata, source).await?;
        let loaded = remainder::load(context, listed.iter().filter_map(|info| info.remainder).collect(), known).await;
        let remainders = loaded.map_err(|error| OpenError::ledger(source, error))?;
        Ok(SourceLedgers { listed, remainders })
    }
}

/// The value of the metadata node of a shadow topic that has not been opened yet.
pub fn new_shadow_node(source: &str) -> Bytes {
    new_node(BTreeMap::from([(SHADOW_SOURCE.to_owned(), source.to_owned())]))
}

/// The value of the metadata node of a managed ledger that has these properties and has not been opened yet.
pub fn new_node(properties: BTreeMap<String, String>) -> Bytes {
    let properties = properties.into_iter().map(|(key, value)| KeyValue { key, value }).collect();
    ManagedLedgerInfo { properties, ..ManagedLedgerInfo::default() }.encode_to_vec().into()
}

/// Reads the source that the node of a managed ledger names, whether it is open or not.
pub async fn stored_shadow_source(store: &dyn MetadataStore, name: &str) -> Result<Option<String>, MetadataError> {
    let stored = store.get(&path_of(name)).await?.and_then(|node| properties_of(&node.value).ok());
    let mut properties = stored.into_iter().flatten();
    Ok(properties.find(|property| property.key == SHADOW_SOURCE).map(|property| property.value))
}

impl Shadow {
    /// Returns the state for a managed ledger that is being opened, or `None` if it is no shadow's. Removes the borrowed
    /// ledgers from `info`.
    pub(super) async fn open(
        context: &Context,
        name: &str,
        info: &mut ManagedLedgerInfo,
        now: Now,
    ) -> Result<Option<(Box<Shadow>, Box<Source>)>, OpenError> {
        let property = |key: &str| info.properties.iter().find(|property| property.key == key);
        let Some(source) = property(SHADOW_SOURCE).and_then(|source| TopicName::parse(&source.value).ok()) else {
            return Ok(None);
        };
        let stored = property(ANNOUNCED).and_then(|stored| {
            let (ledger, entry) = stored.value.split_once(':')?;
            Some(Position::new(ledger.parse().ok()?, entry.parse().ok()?))
        });
        // A node that Pulsar has written lists the ledgers that the shadow has seen.
        let last_of = |listed: &LedgerInfo| Some(Position::new(listed.ledger_id, listed.entries? - 1));
        let listed = info.ledger_info.iter().filter_map(last_of).max().filter(|_| property(NEXT_INDEX).is_none());
        let announced = stored.or(listed).unwrap_or(Position::EARLIEST);
        drop_borrowed_ledgers(context, name, info).await?;
        let source = source.managed_ledger_name();
        let shadow = Box::new(Shadow {
            of_source: Box::pin(SourceLedgers::read(context, &source, &Remainders::new())).await?,

            announced,
            is_reading: false,
            read_at: now.monotonic_ms + REFRESH_MS,
            failed_reads: Vec::new(),
            failed_listings: LogThrottle::default(),
        });
        Ok(Some((shadow, Box::new(Source { name: source.into(), last_own: None }))))
    }

    /// Replaces the borrowed ledgers of the log with those of the source up to `end`.
    fn borrow(&self, log: &mut Log, end: Position) {
        let before = std::mem::take(&mut log.ledger_list);
        let mut list = LedgerList::default();
        before
            .iter()
            .filter(|(ledger, _)| !log.borrows(*ledger))
            .for_each(|(own, part)| list.insert(own, part.clone()));
        // A source without entries announces the position before its next one.
        if end.entry.is_none() {
            list.note_used(LedgerId(end.ledger.0.saturating_sub(1)));
        }
        for listed in &self.of_source.listed {
            let ledger = LedgerId(listed.ledger_id);
            if !log.borrows(ledger) || ledger > end.ledger {
                continue;
            }
            let closed = listed.timestamp.filter(|ms| *ms > 0).zip(listed.entries.map(|entries| entries as u64));
            let entries = match closed {
                _ if ledger == end.ledger => closed.map_or(u64::MAX, |(_, all)| all).min((end.entry.0 + 1) as u64),
                Some((_, all)) => all,
                // The node was read before this ledger was closed.
                None => before.get(ledger).map_or(0, |part| part.entries),
            };
            let closed_ms = closed.filter(|(_, all)| *all == entries).map(|(ms, _)| ms as u64);
            let offload_context = listed.offload_context.clone().map(Arc::new);
            let bytes = listed.size.unwrap_or(0) as u64;
            let remainder = listed.remainder.and_then(|info| self.of_source.remainders.get(&LedgerId(info.ledger_id)));
            // A thinned ledger becomes visible as a whole.
            if remainder.is_some() && closed_ms.is_none() {
                break;
            }
            let remainder = remainder.cloned();
            list.insert(ledger, LedgerSummary { entries, bytes, closed_ms, offload_context, remainder });
            if closed.is_none() {
                break;
            }
        }
        log.ledger_list = list;
    }

    /// Lists all closed ledgers of the source, because the cursors that are about to be loaded may refer to any of them.
    pub(super) fn borrow_for_loading(&self, log: &mut Log) {
        self.borrow(log, Position::LATEST);
    }

    /// Limits the list to what has been announced, which includes all that a cursor has acknowledged.
    pub(super) fn borrow_after_loading(&mut self, log: &mut Log, cursors: &Cursors) {
        for acks in cursors.slots().map(cursors::CursorSlot::acks) {
            let ranges = acks.ranges().map(|(ledger, _, last)| Position::new(ledger.0, last));
            let acked = ranges.chain(acks.partial().map(|(position, _)| position));
            self.announced = acked.fold(self.announced.max(acks.mark_delete()), Position::max);
        }
        self.borrow(log, self.announced);
    }

    /// Reads the source's node if that is due.
    pub(super) fn drive(&mut self, now: Now, log: &Log, life: &Lifecycle, out: &mut Effects) {
        if life.is_serving() && !self.is_reading && self.read_at <= now.monotonic_ms {
            (self.is_reading, self.read_at) = (true, now.monotonic_ms + REFRESH_MS);
            let managed_ledger = log.source.as_ref().expect("a shadow has a source").name.clone();
            run(out, Purpose::Source, Work::ListLedgers { managed_ledger, known: self.of_source.remainders.clone() });
        }
    }

    /// Holds back a read that has failed because its data is gone. If the source has trimmed it, the readers get the error
    /// when this log does not contain their position any more.
    pub(super) fn read_found_nothing(&mut self, first: Position, error: ReadError) {
        self.failed_reads.push((first, error));
        self.read_at = 0;
    }

    /// Takes the ledgers that the source's node lists. Returns `false` if it could not be read.
    fn follow(&mut self, now: Now, result: Result<SourceLedgers, OpenError>, log: &mut Log) -> bool {
        self.is_reading = false;
        match result {
            Ok(ledgers) => self.of_source = ledgers,
            Err(error) => {
                if self.failed_listings.failed() {
                    tracing::warn!(managed_ledger = %log.name, error = %ErrorChain(&error), "cannot read the ledgers of the shadow topic's source, trying again");
                }
                self.read_at = now.monotonic_ms + RETRY_MS;
                return false;
            }
        }
        self.failed_listings.succeeded();
        self.borrow(log, self.announced);
        // The source writes to its next ledger before it has recorded the end of the previous one.
        if self.of_source.listed.iter().rev().nth(1).is_some_and(|previous| previous.entries.is_none()) {
            self.read_at = self.read_at.min(now.monotonic_ms + RETRY_MS / 2);
        }
        true
    }
}

impl ManagedLedger {
    /// Makes the source's entries up to and including `end` visible. [`Effect::NewEntries`] follows, now or later.
    ///
    /// Returns the position up to which no durable cursor of the shadow needs the source's entries.
    pub fn announce(&mut self, now: Now, end: Position, out: &mut Effects) -> Position {
        if let Some(shadow) = self.shadow.as_mut().filter(|shadow| end > shadow.announced) {
            shadow.announced = end;
            let last = self.log.ledger_list.iter().next_back().map(|(ledger, _)| ledger);
            let is_borrowed = self.log.borrows(end.ledger);
            match self.log.ledger_list.get_mut(end.ledger).filter(|_| last == Some(end.ledger)) {
                Some(part) if is_borrowed && part.remainder.is_none() => {
                    part.entries = (end.entry.0 + 1) as u64;
                    out.push(Effect::NewEntries);
                }
                Some(_) | None => {
                    shadow.read_at = 0;
                    shadow.drive(now, &self.log, &self.life, out);
                }
            }
        }
        if !self.log.is_shadow() {
            return Position::EARLIEST;
        }
        self.cursors.slowest_durable().map_or(end, |slowest| slowest.min(end))
    }

    pub(super) fn source_was_read(&mut self, now: Now, result: Result<SourceLedgers, OpenError>, out: &mut Effects) {
        let before = self.last_confirmed();
        let shadow = self.shadow.as_mut().expect("only a shadow reads a source");
        let has_followed = shadow.follow(now, result, &mut self.log);
        let announced = shadow.announced.to_string();
        // If the node is due again, what was just read may be older than the failures.
        let is_current = shadow.read_at != 0 || !self.life.is_serving();
        let failed_reads = if is_current { std::mem::take(&mut shadow.failed_reads) } else { Vec::new() };
        if has_followed {
            self.reader.drop_before(self.log.ledger_list.start());
            self.cursors.normalize(&self.log.ledger_list);
            if self.last_confirmed() != before {
                out.push(Effect::NewEntries);
            }
            if self.node_access() == NodeAccess::Free && self.property(ANNOUNCED) != Some(&announced) {
                self.log.properties.change(&[(ANNOUNCED.to_owned(), Some(announced))]);
                self.write_node(NodeWrite::of(InfoChange::OwnProperty), out);
            }
        }
        for (first, error) in failed_reads {
            self.reader.read_finished(&self.log, first, Err(error), out);
        }
    }
}

/// If `info` is a shadow topic's, removes the ledgers that belong to another managed ledger. Pulsar lists the source's
/// ledgers there, and recovering, trimming or deleting them would damage the source.
pub(super) async fn drop_borrowed_ledgers(
    context: &Context,
    name: &str,
    info: &mut ManagedLedgerInfo,
) -> Result<(), OpenError> {
    let property = |key: &str| info.properties.iter().find(|property| property.key == key);
    let Some(source) = property(SHADOW_SOURCE) else { return Ok(()) };
    let was_served_by_hulse = property(NEXT_INDEX).is_some();
    let of_source = match TopicName::parse(&source.value).map(|source| source.managed_ledger_name()) {
        Ok(source) if source != name => stored_ledgers(&*context.metadata, &source).await?,
        _ => Vec::new(),
    };
    let mut own = Vec::new();
    for ledger in &info.ledger_info {
        let found = context.ledgers.metadata(LedgerId(ledger.ledger_id)).await;
        let is_own = match found.map_err(|source| OpenError::ledger(name, source))? {
            Some(metadata) => {
                metadata.custom.iter().any(|(key, owner)| key == "pulsar/managed-ledger" && owner == name)
            }
            // The ledger is offloaded or lost.
            None => was_served_by_hulse && of_source.iter().all(|other| other.ledger_id != ledger.ledger_id),
        };
        own.extend(is_own.then(|| ledger.clone()));
    }
    info.ledger_info = own;
    Ok(())
}
