//! The position of an entry in a managed ledger.

use std::fmt;

use bookkeeper_proto::{EntryId, LedgerId};

/// An entry of a managed ledger. Ordered by ledger, then entry. Entry -1 means "before the ledger's first entry".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    pub ledger: LedgerId,
    pub entry: EntryId,
}

impl Position {
    /// A position before every entry.
    pub const EARLIEST: Position = Position { ledger: LedgerId(-1), entry: EntryId(-1) };
    /// A position after every entry.
    pub const LATEST: Position = Position { ledger: LedgerId(i64::MAX), entry: EntryId(i64::MAX) };

    /// The position with these numbers.
    pub const fn new(ledger: i64, entry: i64) -> Position {
        Position { ledger: LedgerId(ledger), entry: EntryId(entry) }
    }

    /// The next entry id in the same ledger, whether it exists or not.
    #[must_use]
    pub const fn next_entry(self) -> Position {
        Position { ledger: self.ledger, entry: EntryId(self.entry.0 + 1) }
    }

    /// Reads the form `ledger:entry`, in which a position is displayed.
    #[must_use]
    pub fn parse(text: &str) -> Option<Position> {
        let (ledger, entry) = text.split_once(':')?;
        Some(Position::new(ledger.parse().ok()?, entry.parse().ok()?))
    }
}

impl fmt::Display for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.ledger.0, self.entry.0)
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}
