//! Decides which messages a target that is only appended to has already. This module does no I/O.
//!
//! The target stores, with each commit, the range of messages that it has of every partition:
//! `{"version":1,"topics":{"NAME":{"first":[ledger,entry,index],"last":[…],"newestMs":…}}}`. Version 2 adds the
//! `gaps` that a rollback of the target has left in a range, and is written only if there are any. The optional
//! `lastChecksum` makes the last message a [`Witness`].
//!
//! **Invariant:** a commit continues each of its partitions exactly where the stored range ends.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Error;

/// Ledger, entry and batch index.
pub(super) type Position = (i64, i64, i32);

const BEFORE_ALL: Position = (-1, -1, -1);

/// A message by which a partition is recognized. See [`proofs`](super::proofs).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Witness {
    pub(super) at: Position,
    pub(super) checksum: u32,
}

/// The stored ranges when a commit was begun, and those that it extends.
#[derive(Default)]
pub struct Positions {
    stored: BTreeMap<String, Range>,
    extended: BTreeMap<String, Range>,
    /// The ranges of which the target may have lost messages, and the error for one of those.
    distrusted: (BTreeMap<String, Range>, String),
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Range {
    first: Position,
    last: Position,
    /// The latest publish time. Without `last_checksum`, only this tells the messages from those of another cluster.
    newest_ms: u64,
    /// An earlier release removes it whenever it commits, so it never belongs to a former `last`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_checksum: Option<u32>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    gaps: Vec<Gap>,
}

/// Messages within a range that the target has lost.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Gap {
    after: Position,
    last: Position,
    /// A replay has written `after`, and goes on from there.
    is_replaying: bool,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    topics: BTreeMap<String, Range>,
}

impl Positions {
    /// # Errors
    /// The text is invalid, or of an unknown version.
    pub fn parse(text: Option<&str>) -> Result<Self, String> {
        let stored = match text.map(serde_json::from_str) {
            None => BTreeMap::new(),
            Some(Ok(Stored { version: 1 | 2, topics })) => topics,
            Some(_) => {
                return Err("the stored positions are invalid, or a newer version of Hulse has written them".into());
            }
        };
        Ok(Positions { stored, ..Positions::default() })
    }

    /// Makes [`admit`](Self::admit) fail with `reason` instead of skipping a message within some earlier `positions`.
    ///
    /// # Errors
    /// As [`parse`](Self::parse).
    pub fn distrust(&mut self, positions: &str, reason: &str) -> Result<(), String> {
        self.distrusted = (Self::parse(Some(positions))?.stored, reason.into());
        Ok(())
    }

    /// Returns the positions of a target that has committed `newest`, and was then rolled back to `kept`. What lies
    /// between is written when it is replayed, also after newer messages.
    ///
    /// # Errors
    /// As [`parse`](Self::parse).
    pub fn rolled_back(newest: &str, kept: Option<&str>) -> Result<String, String> {
        let mut topics = Self::parse(kept)?.stored;
        // A replay that was going on then has moved on since.
        topics.values_mut().flat_map(|range| &mut range.gaps).for_each(|gap| gap.is_replaying = false);
        for (topic, lost) in Self::parse(Some(newest))?.stored {
            let nothing =
                Range { first: BEFORE_ALL, last: BEFORE_ALL, newest_ms: 0, last_checksum: None, gaps: Vec::new() };
            let range = topics.entry(topic).or_insert(nothing);
            if lost.last > range.last {
                range.gaps.push(Gap { after: range.last, last: lost.last, is_replaying: false });
                (range.last, range.newest_ms) = (lost.last, range.newest_ms.max(lost.newest_ms));
                range.last_checksum = lost.last_checksum;
            }
        }
        Ok(text_of(topics))
    }

    /// Returns whether a message is new, in which case it belongs to this commit.
    ///
    /// # Errors
    /// The message is neither new nor one that the target is known to have.
    pub fn admit(&mut self, topic: &str, at: Position, publish_time_ms: u64) -> Result<bool, String> {
        let range = match self.extended.get(topic).or_else(|| self.stored.get(topic)) {
            None => Range { first: at, last: at, newest_ms: publish_time_ms, last_checksum: None, gaps: Vec::new() },
            Some(range) if at > range.last => Range {
                last: at,
                newest_ms: range.newest_ms.max(publish_time_ms),
                last_checksum: None,
                ..range.clone()
            },
            Some(range) if at >= range.first && publish_time_ms <= range.newest_ms => {
                let (distrusted, reason) = &self.distrusted;
                match range.filled(at) {
                    Some(filled) => filled,
                    None if distrusted.get(topic).is_some_and(|range| at <= range.last) => return Err(reason.clone()),
                    None => return Ok(false),
                }
            }
            Some(_) => {
                return Err(format!(
                    "message {at:?} of {topic} is before the stored position, but was never written: if the subscription \
                    was moved back, use a new table; if this is another cluster, give the sink another name"
                ));
            }
        };
        match self.extended.get_mut(topic) {
            Some(known) => *known = range,
            None => _ = self.extended.insert(topic.to_owned(), range),
        }
        Ok(true)
    }

    /// Returns the message that the partition must deliver before the one `at` may be skipped.
    pub(super) fn witness(&self, topic: &str, at: Position) -> Option<Witness> {
        let range = self.extended.get(topic).or_else(|| self.stored.get(topic)).filter(|range| at <= range.last)?;
        Some(Witness { at: range.last, checksum: range.last_checksum? })
    }

    /// Notes a message that has been admitted, if it is the last one of its range.
    pub(super) fn set_witness(&mut self, topic: &str, message: Witness) {
        if let Some(range) = self.extended.get_mut(topic).filter(|range| range.last == message.at) {
            range.last_checksum = Some(message.checksum);
        }
    }

    /// Returns a topic of which `current` has less than the `committed` positions had.
    ///
    /// # Errors
    /// As [`parse`](Self::parse).
    pub fn fallen_back(committed: &str, current: Option<&str>) -> Result<Option<String>, String> {
        let current = Self::parse(current)?.stored;
        let mut committed = Self::parse(Some(committed))?.stored.into_iter();
        Ok(committed.find(|(topic, range)| current.get(topic).is_none_or(|now| now.last < range.last)).map(|one| one.0))
    }

    pub fn has_new(&self) -> bool {
        !self.extended.is_empty()
    }

    /// Returns the text that replaces `current`, or `None` if another instance has written one of the partitions.
    ///
    /// # Errors
    /// `current` cannot be read.
    pub fn after(&self, current: Option<&str>) -> Result<Option<String>, Error> {
        let mut topics = Self::parse(current).map_err(Error::Unavailable)?.stored;
        for (topic, range) in &self.extended {
            if topics.insert(topic.clone(), range.clone()).as_ref() != self.stored.get(topic) {
                return Ok(None);
            }
        }
        Ok(Some(text_of(topics)))
    }
}

impl Range {
    /// Returns the range that has a message of one of its gaps, or `None` if the message is in none.
    fn filled(&self, at: Position) -> Option<Range> {
        let index = self.gaps.iter().position(|gap| gap.after < at && at <= gap.last)?;
        let (mut range, gap) = (self.clone(), self.gaps[index]);
        range.gaps[index] = Gap { after: at, is_replaying: true, ..gap };
        // Ids do not tell whether a replay has begun with the first message of the gap.
        if !gap.is_replaying {
            range.gaps.push(Gap { last: (at.0, at.1, at.2.saturating_sub(1)), ..gap });
        }
        range.gaps.retain(|gap| gap.after < gap.last);
        Some(range)
    }
}

fn text_of(topics: BTreeMap<String, Range>) -> String {
    let version = if topics.values().all(|range| range.gaps.is_empty()) { 1 } else { 2 };
    serde_json::to_string(&Stored { version, topics }).expect("it has only strings and numbers")
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::{Positions, Witness};

    const GOLDEN: &str = r#"{"version":1,"topics":{"t":{"first":[3,1,-1],"last":[4,0,2],"newestMs":70}}}"#;

    #[test]
    fn only_what_was_written_is_skipped() {
        let stored = || Positions::parse(Some(GOLDEN)).unwrap();
        assert_eq!(stored().after(Some(GOLDEN)).unwrap().unwrap(), GOLDEN);
        for (at, time, expected) in
            [((4, 0, 2), 70, Some(false)), ((4, 0, 3), 1, Some(true)), ((4, 0, 2), 71, None), ((3, 0, -1), 1, None)]
        {
            assert_eq!(stored().admit("t", at, time).ok(), expected, "{at:?} {time}");
        }
        assert!(Positions::parse(Some(&GOLDEN.replacen('1', "3", 1))).is_err() && Positions::parse(Some("")).is_err());
    }

    #[test]
    fn the_last_message_is_the_witness_also_after_a_rollback() {
        let (mut positions, last) = (Positions::parse(Some(GOLDEN)).unwrap(), Witness { at: (4, 4, -1), checksum: 9 });
        assert_eq!(positions.witness("t", (4, 0, 2)), None);
        assert_eq!(positions.admit("t", last.at, 1), Ok(true));
        positions.set_witness("t", last);
        let newest = positions.after(Some(GOLDEN)).unwrap().unwrap();
        assert_eq!(
            newest,
            r#"{"version":1,"topics":{"t":{"first":[3,1,-1],"last":[4,4,-1],"newestMs":70,"lastChecksum":9}}}"#
        );

        let mut positions = Positions::parse(Some(&Positions::rolled_back(&newest, Some(GOLDEN)).unwrap())).unwrap();
        assert_eq!(positions.admit("t", (4, 1, -1), 1), Ok(true));
        positions.set_witness("t", Witness { at: (4, 1, -1), checksum: 1 });
        assert_eq!([4, 5].map(|entry| positions.witness("t", (4, entry, -1))), [Some(last), None]);
    }

    #[test]
    fn what_a_rollback_has_removed_is_written_once_by_any_replays() {
        let newest = GOLDEN.replace("[4,0,2]", "[4,4,-1]");
        let mut stored = Positions::rolled_back(&newest, Some(GOLDEN)).unwrap();
        let gaps = r#"70,"gaps":[{"after":[4,0,2],"last":[4,4,-1],"isReplaying":false}]"#;
        assert_eq!(stored, newest.replacen('1', "2", 1).replace("70", gaps));
        for (delivered, expected) in [(5..6, vec![5]), (3..4, vec![3]), (0..7, vec![1, 2, 4, 6]), (0..7, vec![])] {
            let mut positions = Positions::parse(Some(&stored)).unwrap();
            let written: Vec<_> = delivered.filter(|entry| positions.admit("t", (4, *entry, -1), 1).unwrap()).collect();
            assert_eq!(written, expected);
            stored = positions.after(Some(&stored)).unwrap().unwrap();
        }
    }

    /// Three instances read two partitions at once. They are sent back, and lose acknowledgements.
    #[test]
    fn competing_instances_write_each_message_once() {
        let mut random = SmallRng::seed_from_u64(1);
        let (mut stored, mut table, mut acknowledged, mut conflicts) = (None::<String>, [vec![], vec![]], [0; 2], 0);
        let mut instances = [(); 3].map(|()| (Positions::parse(None).unwrap(), [0_i64; 2], Vec::new()));
        for _ in 0..5000 {
            let (positions, next, rows) = &mut instances[random.random_range(0..3)];
            match (random.random_range(0..8), random.random_range(0..2_usize)) {
                (0, part) => next[part] = acknowledged[part],
                (1, loses_acknowledgement) => {
                    if let Some(text) = positions.after(stored.as_deref()).unwrap() {
                        stored = Some(text);
                        rows.iter().for_each(|(part, entry): &(usize, i64)| table[*part].push(*entry));
                        if loses_acknowledgement == 0 {
                            acknowledged = [0, 1].map(|part| acknowledged[part].max(next[part]));
                        }
                    } else {
                        (*next, conflicts) = (acknowledged, conflicts + 1);
                    }
                    (*positions, *rows) = (Positions::parse(stored.as_deref()).unwrap(), Vec::new());
                }
                (_, part) => {
                    let entry = next[part].max(acknowledged[part]);
                    rows.extend(positions.admit(["a", "b"][part], (0, entry, -1), 0).unwrap().then_some((part, entry)));
                    next[part] = entry + 1;
                }
            }
        }
        assert!(conflicts > 0);
        assert!(table.iter().all(|rows| rows.len() > 100 && rows.iter().copied().eq(0..rows.len() as i64)));
    }
}
