//! A buffer with the part of the log that it knows, and the read that makes this longer.

use ledger::Chain;
use managed_ledger::{Entry, Lost, Position, Read, ReadError, ReadLimit};
use pulsar_proto::TopicName;
use pulsar_proto::transaction::{Outcome, Role, TxnId, role_of};
use transactions::Buffer;

use super::{Asking, Fate, place};
use crate::backoff::Backoff;
use crate::topic::{TopicLog, Turn};

/// So many entries are read at once.
const READ_ENTRIES: usize = 1000;

pub(super) struct Stretch {
    pub buffer: Buffer,
    /// `buffer` knows the entries from there …
    pub from: Position,
    /// … up to there.
    pub next: Position,
    /// Entries are lost that it should know: what looks open may have ended.
    pub has_gaps: bool,
    /// The managed ledger's number for this reader.
    pub reader: Option<u64>,
    /// Where the read under way begins.
    reading: Option<Position>,
    /// Somebody waits for what lies behind `next`.
    is_wanted: bool,
    /// Since the last time that those who wait were told.
    has_news: bool,
    failed: Option<Backoff>,
    /// They wait until it has come to the end of the log.
    pub asking: Vec<Asking>,
    /// Of what was read, the last plain message or commit: nothing behind it may be seen.
    pub last_seen: Option<Position>,
}

impl Stretch {
    pub(super) fn new(from: Position, buffer: Buffer) -> Stretch {
        Stretch {
            buffer,
            from,
            next: from,
            has_gaps: false,
            reader: None,
            reading: None,
            is_wanted: false,
            has_news: false,
            failed: None,
            asking: Vec::new(),
            last_seen: None,
        }
    }

    /// Forgets what it has read. Who waits goes on waiting.
    pub(super) fn begin_anew(&mut self, from: Position) {
        (self.buffer, self.from, self.next) = (self.buffer.to_read_again(), from, from);
        (self.reading, self.has_gaps, self.last_seen) = (None, false, None);
    }

    /// Of a message that does not lie before it.
    pub(super) fn fate(&mut self, id: TxnId, position: Position) -> Fate {
        if position >= self.next {
            self.is_wanted = true;
            Fate::Unknown
        } else if self.buffer.is_aborted(id) {
            Fate::Aborted
        } else if self.buffer.is_open(id) {
            Fate::Open
        } else {
            Fate::Committed
        }
    }

    /// As of the last [`Self::read_on`].
    pub(super) fn is_at_end(&self) -> bool {
        self.reading.is_none() && self.failed.is_none()
    }

    /// As far as that goes without waiting. Whether readers who were held up may get further.
    pub(super) fn read_on(
        &mut self,
        log: &mut TopicLog,
        new_reader: impl FnOnce() -> u64,
        turn: &mut Turn<'_>,
    ) -> bool {
        if !self.is_at_end() {
            return false;
        }
        let reader = *self.reader.get_or_insert_with(new_reader);
        let limit = ReadLimit { max_entries: READ_ENTRIES, max_bytes: turn.env.config.dispatcher_max_read_bytes };
        while self.reading.is_none() {
            match log.read(reader, self.next, limit, turn.effects) {
                Read::Ready(entries) => self.learn(&entries),
                Read::Pending => self.reading = Some(log.at_or_after(self.next)),
                Read::AtEnd => break,
            }
        }
        // Also on the way: who works off a backlog needs only the next marker.
        std::mem::take(&mut self.has_news) | (self.is_at_end() && std::mem::take(&mut self.is_wanted))
    }

    /// The answer to a read that had to wait.
    pub(super) fn was_read(
        &mut self,
        topic: &TopicName,
        log: &TopicLog,
        from: Position,
        result: Result<Vec<Entry>, ReadError>,
        now_ms: u64,
    ) {
        // Anything else was asked for before it began anew.
        if self.reading.take_if(|expected| *expected == from).is_none() {
            return;
        }
        match result {
            Ok(entries) => self.learn(&entries),
            // Trimmed while it was read, with every message that it could have ended.
            Err(_) if !log.contains(from) => {}
            Err(error) => {
                let why = Chain(&error);
                let Some(lost) = error.lost() else {
                    tracing::warn!(%topic, position = %from, error = %why, "cannot find out which transactions are committed, trying again");
                    return self.failed.get_or_insert_default().failed(now_ms);
                };
                // What has no other end stays hidden.
                tracing::error!(%topic, position = %from, error = %why, "an entry is lost that may have ended a transaction: messages of a transaction without any other end are held back");
                self.has_gaps = true;
                self.next = match lost {
                    Lost::Entry => from.next_entry(),
                    Lost::Ledger => Position::new(from.ledger.0 + 1, -1),
                };
            }
        }
    }

    /// A read that failed may be tried again when it is time.
    pub(super) fn tick(&mut self, now_ms: u64) {
        self.failed.take_if(|backoff| backoff.is_due(now_ms));
    }

    fn learn(&mut self, entries: &[Entry]) {
        for entry in entries {
            let role = entry.facts.is_transactional.then(|| role_of(&entry.data)).flatten();
            if let Some(role) = role {
                self.buffer.stored(role, place(entry.position));
                self.has_news |= matches!(role, Role::Marker(..));
            }
            if let None | Some(Role::Marker(_, Outcome::Committed)) = role {
                self.last_seen = Some(entry.position);
            }
            self.next = entry.position.next_entry();
        }
    }
}
