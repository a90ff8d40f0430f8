//! The ids of ledgers, entries and bookies.

use std::fmt;

/// The id of a ledger; unique in a cluster, never reused, never negative.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LedgerId(pub i64);

/// The position of an entry in its ledger, counted from 0. [`EntryId::NONE`] (-1) precedes the first entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct EntryId(pub i64);

impl LedgerId {
    /// Hulse's extension of the wire protocol: the entries of the returned ledger, whose id is negative, are the ids of
    /// some of the bookie's ledgers, from this one on and without omissions. A Java bookie has no such ledger.
    #[must_use]
    pub fn listing(self) -> LedgerId {
        LedgerId(self.0 | i64::MIN)
    }

    /// The inverse of [`LedgerId::listing`]. -1 keeps its meaning of "no ledger".
    pub fn listed_from(self) -> Option<LedgerId> {
        (self.0 < -1).then_some(LedgerId(self.0 & i64::MAX))
    }
}

impl EntryId {
    /// "No entry": the LAC of an empty ledger.
    pub const NONE: EntryId = EntryId(-1);

    #[must_use]
    pub fn next(self) -> EntryId {
        EntryId(self.0 + 1)
    }

    /// The entry before this one. The one before entry 0 is [`EntryId::NONE`].
    #[must_use]
    pub fn previous(self) -> EntryId {
        EntryId(self.0 - 1)
    }

    /// Whether the id is negative, as [`EntryId::NONE`] is.
    pub fn is_none(self) -> bool {
        self.0 < 0
    }
}

/// The name under which a bookie is registered and listed in ensembles, usually `host:port`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct BookieId(pub String);

impl fmt::Display for LedgerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for BookieId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The error for text that is not a valid bookie id.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "`{id}` does not name a bookie: expected only letters, digits and the characters - . : _ and not the name `readonly`"
)]
pub struct BookieIdError {
    id: String,
}

impl BookieId {
    /// Validates an id from an operator or another process. Allowed are letters, digits, `-.:_`, and the ASCII
    /// characters between `:` and `_`, which BookKeeper accepts too. `readonly` is not allowed, because a node of that
    /// name is a sibling of the bookie ids in the metadata tree.
    pub fn parse(id: &str) -> Result<Self, BookieIdError> {
        let is_allowed =
            |byte: u8| byte.is_ascii_alphanumeric() || (b':'..=b'_').contains(&byte) || b".-".contains(&byte);
        if id.is_empty() || !id.bytes().all(is_allowed) || id.eq_ignore_ascii_case("readonly") {
            return Err(BookieIdError { id: id.to_owned() });
        }
        Ok(Self(id.to_owned()))
    }

    /// Splits an id of the form `host:port`. Returns `None` for any other id.
    pub fn host_and_port(&self) -> Option<(&str, u16)> {
        let (host, port) = self.0.rsplit_once(':')?;
        (!host.is_empty()).then_some((host, port.parse().ok()?))
    }
}

impl From<&str> for BookieId {
    fn from(id: &str) -> Self {
        BookieId(id.to_owned())
    }
}
