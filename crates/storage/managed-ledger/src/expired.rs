//! The stored result of Kafka's retention.

use crate::position::Position;

/// Hulse's property for [`Expired`].
pub(crate) const EXPIRED: &str = "hulse.expired-1";

/// How far the records of a topic have expired. Kafka's clients get none before `offset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expired {
    pub through: Position,
    pub offset: u64,
}

impl Expired {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (position, offset) = text.split_once(',')?;
        let (ledger, entry) = position.split_once(':')?;
        Some(Self { through: Position::new(ledger.parse().ok()?, entry.parse().ok()?), offset: offset.parse().ok()? })
    }

    /// Returns the change of properties that stores it.
    #[must_use]
    pub fn to_property(self) -> (String, Option<String>) {
        (EXPIRED.to_owned(), Some(format!("{},{}", self.through, self.offset)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_is_stable() {
        let expired = Expired { through: Position::new(7, 3), offset: 50 };
        assert_eq!(expired.to_property(), ("hulse.expired-1".to_owned(), Some("7:3,50".to_owned())));
        assert_eq!(["7:3,50", "7:3", ""].map(Expired::parse), [Some(expired), None, None]);
    }
}
