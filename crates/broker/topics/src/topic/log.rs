//! A topic's log: a managed ledger, or for a non-persistent topic a buffer that lasts for one loop iteration.
//!
//! This is the only module that knows both. [`TopicLog`] has the interface of a managed ledger; operations that need a
//! durable log are reached through [`TopicLog::managed`].

use std::collections::BTreeMap;
use std::sync::Arc;

use bookkeeper_proto::AddDone;
use managed_ledger::discarding::Unit;
use managed_ledger::{
    Ack, CloseError, CursorId, CursorStats, Effect, Effects, Entry, Event, ManagedLedger, ManagedLedgerConfig,
    NewCursor, NewEntry, Now, Position, Read, ReadError, ReadLimit, Scanned, Stats, TrimKeeps,
};
use pulsar_proto::entry_facts;

use crate::formats::cursors::CursorRecord;
use crate::options::TopicFlag;

/// Where a topic's entries are kept.
pub(crate) enum TopicLog {
    Managed(Box<ManagedLedger>),
    NonPersistent(Box<NonPersistentLog>),
}

/// The log of a non-persistent topic. It holds only the entries of the shard's current loop iteration.
///
/// Its positions only order the entries; clients see the id 0:0 for every message.
#[derive(Default)]
pub(crate) struct NonPersistentLog {
    entries: Vec<Entry>,
    /// The number of messages in `entries`.
    messages: u64,
    /// The entry id of the first of `entries`.
    first: i64,
    /// The last cursor id handed out.
    last_cursor: u64,
}

/// The message id of every message on a non-persistent topic.
const NON_PERSISTENT_ID: Position = Position::new(0, 0);

/// The capacity, in entries, that is kept between loop iterations.
const KEPT_ENTRIES: usize = 1024;

impl NonPersistentLog {
    /// The number of messages published in this loop iteration.
    pub(super) fn messages(&self) -> u64 {
        self.messages
    }

    fn end(&self) -> Position {
        Position::new(0, self.first + self.entries.len() as i64)
    }

    /// Drops the entries at the end of the loop iteration, whether or not they were delivered.
    pub(super) fn clear(&mut self) {
        self.first += self.entries.len() as i64;
        self.entries.clear();
        // Release the capacity left by a burst.
        self.entries.shrink_to(KEPT_ENTRIES);
        self.messages = 0;
    }

    fn add(&mut self, entry: NewEntry, out: &mut Effects) {
        let position = self.end();
        self.messages += u64::from(entry.messages);
        self.entries.push(Entry::new(position, entry.payload));
        out.push(Effect::Added { token: entry.token, position: NON_PERSISTENT_ID, index: 0 });
        out.push(Effect::NewEntries);
    }

    fn read(&self, from: Position, limit: ReadLimit) -> Read {
        let skip = usize::try_from(from.max(Position::new(0, self.first)).entry.0 - self.first).unwrap_or(0);
        let rest = self.entries.get(skip..).unwrap_or_default();
        if rest.is_empty() {
            return Read::AtEnd;
        }
        Read::Ready(rest.iter().take(limit.max_entries.max(1)).cloned().collect())
    }
}

impl TopicLog {
    /// The message id that consumers see instead of an entry's position, if any.
    pub(super) fn visible_position(&self) -> Option<Position> {
        match self {
            TopicLog::Managed(_) => None,
            TopicLog::NonPersistent(_) => Some(NON_PERSISTENT_ID),
        }
    }

    /// The managed ledger, or `None` for a non-persistent topic.
    pub(super) fn managed(&self) -> Option<&ManagedLedger> {
        match self {
            TopicLog::Managed(ledger) => Some(ledger),
            TopicLog::NonPersistent(_) => None,
        }
    }

    pub(super) fn managed_mut(&mut self) -> Option<&mut ManagedLedger> {
        match self {
            TopicLog::Managed(ledger) => Some(ledger),
            TopicLog::NonPersistent(_) => None,
        }
    }

    /// Whether it was noticed lately that messages of the write cache may be lost.
    pub(super) fn has_recent_loss(&self, now: Now) -> bool {
        let lost = self.managed().and_then(ManagedLedger::write_cache_stats).and_then(|stats| stats.lost_tails);
        lost.is_some_and(|lost| lost.is_recent(now))
    }

    pub(super) fn add(&mut self, now: Now, entry: NewEntry, out: &mut Effects) {
        match self {
            TopicLog::Managed(ledger) => ledger.add(now, entry, out),
            TopicLog::NonPersistent(log) => log.add(entry, out),
        }
    }

    pub(super) fn read(&mut self, reader: u64, from: Position, limit: ReadLimit, out: &mut Effects) -> Read {
        match self {
            TopicLog::Managed(ledger) => ledger.read(reader, from, limit, out),
            TopicLog::NonPersistent(log) => log.read(from, limit),
        }
    }

    /// The key hash that decides the entry's consumer on a Key_Shared subscription.
    pub(super) fn key_hash(&mut self, entry: &Entry) -> u32 {
        match self {
            TopicLog::Managed(ledger) => ledger.key_hash(entry),
            TopicLog::NonPersistent(_) => entry_facts::key_hash(&entry.data),
        }
    }

    pub(super) fn forget_reader(&mut self, reader: u64) {
        if let TopicLog::Managed(ledger) = self {
            ledger.forget_reader(reader);
        }
    }

    /// A non-persistent log starts no tasks, so it gets no events.
    pub(super) fn on_event(&mut self, now: Now, event: Event, out: &mut Effects) {
        if let TopicLog::Managed(ledger) = self {
            ledger.on_event(now, event, out);
        }
    }

    pub(super) fn appended(&mut self, now: Now, done: impl IntoIterator<Item = AddDone>, out: &mut Effects) {
        if let TopicLog::Managed(ledger) = self {
            ledger.appended(now, done, out);
        }
    }

    pub(super) fn tick(&mut self, now: Now, out: &mut Effects) {
        if let TopicLog::Managed(ledger) = self {
            ledger.tick(now, out);
        }
    }

    pub(super) fn close(&mut self, now: Now, token: u64, out: &mut Effects) {
        match self {
            TopicLog::Managed(ledger) => ledger.close(now, token, out),
            TopicLog::NonPersistent(_) => out.push(Effect::Closed { token, result: Ok(()) }),
        }
    }

    pub(super) fn set_config(&mut self, config: Arc<ManagedLedgerConfig>) {
        if let TopicLog::Managed(ledger) = self {
            ledger.set_config(config);
        }
    }

    /// Keeps a message that a worker holds from pinning those after it.
    pub(super) fn allow_gaps(&mut self) {
        if let TopicLog::Managed(ledger) = self {
            ledger.allow_gaps();
        }
    }

    pub(super) fn has_cached(&self) -> bool {
        self.managed().is_some_and(ManagedLedger::has_cached)
    }

    pub(super) fn expire_cache(&mut self) -> bool {
        self.managed_mut().is_some_and(ManagedLedger::expire_cache)
    }

    pub(super) fn stats(&self) -> Stats {
        self.managed().map(ManagedLedger::stats).unwrap_or_default()
    }

    pub(super) fn last_confirmed(&self) -> Position {
        self.managed().map_or(Position::EARLIEST, ManagedLedger::last_confirmed)
    }

    // ---- Cursors: a non-persistent log has none, but hands out ids for them.

    pub(super) fn create_cursor(&mut self, now: Now, new: NewCursor, token: u64, out: &mut Effects) {
        match self {
            TopicLog::Managed(ledger) => ledger.create_cursor(now, new, token, out),
            TopicLog::NonPersistent(log) => {
                log.last_cursor += 1;
                out.push(Effect::CursorCreated { token, result: Ok(CursorId(log.last_cursor)) });
            }
        }
    }

    pub(super) fn delete_cursor(&mut self, id: CursorId, token: u64, out: &mut Effects) {
        match self {
            #[expect(clippy::disallowed_methods, reason = "each caller of this method states its proof")]
            TopicLog::Managed(ledger) => ledger.delete_cursor(id, token, out),
            TopicLog::NonPersistent(_) => out.push(Effect::CursorDeleted { token, result: Ok(()) }),
        }
    }

    pub(super) fn cursors(&self) -> Vec<(CursorId, String)> {
        let owned = |(id, name): (CursorId, &str)| (id, name.to_owned());
        self.managed().map(|ledger| ledger.cursors().map(owned).collect()).unwrap_or_default()
    }

    pub(super) fn cursor_named(&self, name: &str) -> Option<CursorId> {
        self.managed().and_then(|ledger| ledger.cursor_named(name))
    }

    pub(super) fn cursor_properties(&self, id: CursorId) -> BTreeMap<String, String> {
        self.managed().map(|ledger| ledger.cursor_properties(id)).unwrap_or_default()
    }

    pub(super) fn set_subscription_properties(
        &mut self,
        now: Now,
        id: CursorId,
        properties: &BTreeMap<String, String>,
        token: u64,
        out: &mut Effects,
    ) {
        match self {
            TopicLog::Managed(ledger) => ledger.set_subscription_properties(now, id, properties, token, out),
            TopicLog::NonPersistent(_) => out.push(Effect::AckDone { token, result: Ok(()) }),
        }
    }

    /// Acknowledges entries. A non-persistent log confirms immediately and records nothing.
    pub(super) fn ack(&mut self, now: Now, id: CursorId, ack: &Ack, token: Option<u64>, out: &mut Effects) {
        match self {
            TopicLog::Managed(ledger) => ledger.ack(now, id, ack, token, out),
            TopicLog::NonPersistent(_) => out.extend(token.map(|token| Effect::AckDone { token, result: Ok(()) })),
        }
    }

    /// As [`ManagedLedger::ack_between`].
    pub(super) fn ack_between(&mut self, now: Now, id: CursorId, after: Position, before: Position, out: &mut Effects) {
        if let TopicLog::Managed(ledger) = self {
            ledger.ack_between(now, id, after, before, out);
        }
    }

    /// See [`ManagedLedger::skip_lost`]. A non-persistent log has nothing to skip.
    pub(super) fn skip_lost(
        &mut self,
        now: Now,
        id: CursorId,
        from: Position,
        error: &ReadError,
        out: &mut Effects,
    ) -> Option<Position> {
        self.managed_mut().and_then(|ledger| ledger.skip_lost(now, id, from, error, out))
    }

    /// Whether `error` reports lost entries and readers are configured to skip them.
    pub(super) fn skips_lost(&self, error: &ReadError) -> bool {
        error.is_given_up()
            || error.lost().is_some() && self.managed().is_some_and(|ledger| ledger.config().skips_lost_entries)
    }

    pub(super) fn is_acked(&self, id: CursorId, position: Position) -> bool {
        self.managed().is_some_and(|ledger| ledger.is_acked(id, position))
    }

    pub(super) fn ack_set(&self, id: CursorId, position: Position) -> Option<&[i64]> {
        self.managed().and_then(|ledger| ledger.ack_set(id, position))
    }

    pub(super) fn next_unacked(&self, id: CursorId, from: Position) -> Position {
        match self {
            TopicLog::Managed(ledger) => ledger.next_unacked(id, from),
            TopicLog::NonPersistent(_) => from,
        }
    }

    pub(super) fn at_or_after(&self, position: Position) -> Position {
        self.managed().map_or(position, |ledger| ledger.at_or_after(position))
    }

    pub(super) fn mark_delete(&self, id: CursorId) -> Option<Position> {
        self.managed().and_then(|ledger| ledger.mark_delete(id))
    }

    pub(super) fn backlog_entries(&self, id: CursorId) -> u64 {
        self.managed().map_or(0, |ledger| ledger.backlog_entries(id))
    }

    pub(super) fn cursor_stats(&self, id: CursorId, max_ranges: usize) -> Option<CursorStats> {
        self.managed().and_then(|ledger| ledger.cursor_stats(id, max_ranges))
    }

    pub(super) fn record<R: CursorRecord>(&self, id: CursorId) -> Option<R> {
        R::decode(&self.cursor_stats(id, 0)?.properties)
    }

    /// Replaces or removes a record of a cursor. With a token, [`Effect::AckDone`] follows when that is durable.
    pub(super) fn set_record<R: CursorRecord>(
        &mut self,
        now: Now,
        id: CursorId,
        record: Option<R>,
        token: Option<u64>,
        out: &mut Effects,
    ) {
        let Some(ledger) = self.managed_mut() else { return };
        let mut properties = ledger.cursor_stats(id, 0).map(|stats| stats.properties).unwrap_or_default();
        properties.retain(|(name, _)| !R::owns(name));
        properties.extend(record.iter().flat_map(R::encode));
        ledger.set_cursor_properties(now, id, properties, token, out);
    }

    pub(super) fn nth_unacked(&self, id: CursorId, n: u64) -> Option<Position> {
        self.managed().and_then(|ledger| ledger.nth_unacked(id, n))
    }

    pub(super) fn reset_cursor(
        &mut self,
        now: Now,
        id: CursorId,
        mark_delete: Position,
        token: Option<u64>,
        out: &mut Effects,
    ) {
        match self {
            TopicLog::Managed(ledger) => ledger.reset_cursor(now, id, mark_delete, token, out),
            TopicLog::NonPersistent(_) => out.extend(token.map(|token| Effect::AckDone { token, result: Ok(()) })),
        }
    }

    // ---- Searching and termination: a non-persistent log has nothing to find and cannot be terminated.

    pub(super) fn contains(&self, position: Position) -> bool {
        self.managed().is_some_and(|ledger| ledger.contains(position))
    }

    pub(super) fn nth(&self, n: u64) -> Option<Position> {
        self.managed().and_then(|ledger| ledger.nth(n))
    }

    pub(super) fn find_published(&mut self, before_ms: u64, after: Position, token: u64, out: &mut Effects) {
        match self {
            TopicLog::Managed(ledger) => ledger.find_published(before_ms, after, token, out),
            TopicLog::NonPersistent(_) => out.push(Effect::Found { token, result: Ok(None) }),
        }
    }

    pub(super) fn find_expired(&mut self, before_ms: u64, after: Position, token: u64, out: &mut Effects) {
        match self {
            TopicLog::Managed(ledger) => ledger.find_expired(before_ms, after, token, out),
            TopicLog::NonPersistent(_) => out.push(Effect::Found { token, result: Ok(None) }),
        }
    }

    pub(super) fn scan(&mut self, id: CursorId, from: Position, max_entries: u64, token: u64, out: &mut Effects) {
        match self {
            TopicLog::Managed(ledger) => ledger.scan(id, from, max_entries, token, out),
            TopicLog::NonPersistent(_) => out.push(Effect::Scanned { token, result: Ok(Scanned::default()) }),
        }
    }

    pub(super) fn terminate(&mut self, now: Now, token: u64, out: &mut Effects) {
        match self {
            TopicLog::Managed(ledger) => ledger.terminate(now, token, out),
            TopicLog::NonPersistent(_) => out.push(Effect::Terminated { token, result: Err(CloseError::Closed) }),
        }
    }

    pub(super) fn request_trim(&mut self, now: Now, kept: TrimKeeps, token: u64, out: &mut Effects) {
        match self {
            TopicLog::Managed(ledger) => ledger.request_trim(now, kept, token, out),
            TopicLog::NonPersistent(_) => out.push(Effect::AckDone { token, result: Ok(()) }),
        }
    }

    pub(super) fn terminated(&self) -> Option<Position> {
        self.managed().and_then(ManagedLedger::terminated)
    }

    pub(super) fn start(&self) -> Position {
        self.managed().map_or(Position::EARLIEST, ManagedLedger::start)
    }

    pub(super) fn preceding(&self, position: Position) -> Position {
        self.managed().map_or(position, |ledger| ledger.preceding(position))
    }

    /// Whether the log was opened as a shadow topic's, and so borrows its ledgers.
    pub(super) fn is_shadow(&self) -> bool {
        self.managed().is_some_and(ManagedLedger::is_shadow)
    }

    /// The source topic, if this is the log of a shadow topic.
    pub(super) fn shadow_source(&self) -> Option<&str> {
        self.property(managed_ledger::SHADOW_SOURCE)
    }

    pub(super) fn has(&self, flag: TopicFlag) -> bool {
        self.property(flag.key()).is_some()
    }

    /// Returns what a deletion of the topic discards.
    pub(super) fn contents(&self) -> [(Unit, u64); 3] {
        let stored = self.stats();
        [(Unit::Topics, 1), (Unit::Entries, stored.entries), (Unit::Bytes, stored.bytes)]
    }

    pub(super) fn property(&self, key: &str) -> Option<&str> {
        self.managed().and_then(|ledger| ledger.property(key))
    }

    /// See [`ManagedLedger::change_properties`]. A non-persistent log reports success and stores nothing.
    #[must_use]
    pub(super) fn change_properties(
        &mut self,
        changes: &[(String, Option<String>)],
        token: u64,
        out: &mut Effects,
    ) -> bool {
        match self {
            TopicLog::Managed(ledger) => ledger.change_properties(changes, token, out),
            TopicLog::NonPersistent(_) => {
                out.push(Effect::AckDone { token, result: Ok(()) });
                true
            }
        }
    }
}
