//! Where an entry lies.

use std::fmt;

/// An entry of a log that this room does not know: its ledger, then its place there. The same two numbers as everywhere else.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    pub ledger: i64,
    pub entry: i64,
}

impl Position {
    pub const fn new(ledger: i64, entry: i64) -> Position {
        Position { ledger, entry }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.ledger, self.entry)
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}
