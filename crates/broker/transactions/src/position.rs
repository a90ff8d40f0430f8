//! The position of an entry in a log.

use std::fmt;

/// The ledger id and entry id of an entry. These are the same two numbers as in the managed ledger, on which this crate
/// does not depend.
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
