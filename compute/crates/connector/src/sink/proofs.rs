//! Decides whether a range of stored positions is about the messages that a partition delivers. This module does no I/O.
//!
//! Another cluster, or one that has started afresh, has the same names and ids for other messages, and the protocol tells
//! no identity of a topic. So a range names its last message, the *witness*, with a checksum. Messages are acknowledged in
//! order, so the witness follows each message of the range that comes again.
//!
//! **Invariant:** a witness counts only on the connection that has delivered it. The next one may lead to another cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::positions::{Position, Witness};

/// The number of proofs beyond which all are forgotten.
const MAX_PROOFS: usize = 100_000;

#[derive(Default)]
pub(super) struct Proofs {
    /// Each with the number of its connection.
    proven: BTreeSet<(Witness, u64)>,
    /// The witnesses that the current search waits for, by partition. No set is empty.
    awaited: BTreeMap<String, BTreeSet<Witness>>,
}

impl Proofs {
    pub(super) fn has(&self, witness: Witness, connection: u64) -> bool {
        self.proven.contains(&(witness, connection))
    }

    pub(super) fn begin_search(&mut self) {
        self.awaited.clear();
        if self.proven.len() > MAX_PROOFS {
            self.proven.clear();
        }
    }

    pub(super) fn expect(&mut self, topic: &str, witness: Witness) {
        match self.awaited.get_mut(topic) {
            Some(known) => _ = known.insert(witness),
            None => _ = self.awaited.insert(topic.to_owned(), BTreeSet::from([witness])),
        }
    }

    /// Compares a delivered message with the awaited witnesses. Returns whether its partition has had any.
    ///
    /// # Errors
    /// The partition has another message at the position of a witness, or none.
    pub(super) fn compare(&mut self, topic: &str, message: Witness, connection: u64) -> Result<bool, String> {
        let Some(awaited) = self.awaited.get_mut(topic) else { return Ok(false) };
        if awaited.remove(&message) {
            self.proven.insert((message, connection));
        }
        match awaited.first().copied() {
            Some(passed) if passed.at <= message.at => return Err(unproven(topic, passed.at)),
            Some(_) => {}
            None => _ = self.awaited.remove(topic),
        }
        Ok(true)
    }

    /// Returns the error for a search that ends now, if a witness is still awaited.
    pub(super) fn missing(&self) -> Option<String> {
        let (topic, awaited) = self.awaited.first_key_value()?;
        Some(unproven(topic, awaited.first()?.at))
    }
}

fn unproven(topic: &str, at: Position) -> String {
    format!(
        "{topic} has messages before the stored position {at:?}, but does not deliver the one that was written from \
         there: if this is another cluster, give the sink another name; if not, move the subscription back"
    )
}

#[cfg(test)]
mod tests {
    use super::{Proofs, Witness};

    fn message(entry: i64, checksum: u32) -> Witness {
        Witness { at: (1, entry, -1), checksum }
    }

    #[test]
    fn only_the_same_message_at_the_same_position_is_a_proof() {
        let witness = message(5, 50);
        for (topic, delivered, expected) in [
            ("t", message(4, 50), "awaited"),
            ("other", message(6, 60), "awaited"),
            ("t", message(5, 50), "proven"),
            ("t", message(5, 51), "refuted"),
            ("t", message(6, 50), "refuted"),
        ] {
            let mut proofs = Proofs::default();
            proofs.expect("t", witness);
            let found = match (proofs.compare(topic, delivered, 1), proofs.missing()) {
                (Err(_), _) => "refuted",
                (Ok(_), Some(_)) => "awaited",
                (Ok(_), None) => "proven",
            };
            assert_eq!((found, proofs.has(witness, 1)), (expected, expected == "proven"), "{delivered:?}");
            assert!(!proofs.has(witness, 2));
        }
    }
}
