//! Numbers the messages of a source with `topic.mode=database`, so that a sink finds every gap and repetition.
//!
//! A snapshot of all tables is the transaction 0 of a new series. The transactions of the log follow. The next number
//! is stored in the offset, so a source that reads the log again gives them the same numbers.
//!
//! After DDL, a snapshot of some tables takes the next number of the series. It cannot be repeated at the same place of
//! the log, so a source that is interrupted in it takes a snapshot of all tables.
//!
//! Each `topic.prefix` has an offset of its own, so the newest snapshot of a topic is stored apart from them.

use connector::changes::TRANSACTION;
use connector::{OutgoingMessage, Output, Record};
use serde::{Deserialize, Serialize};

use super::drift::Name;
use super::now_ms;
use super::settings::Settings;

pub(crate) const VERSION: u32 = 1;

/// Names a transaction. Later ones are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Number {
    /// About when the snapshot began, in Unix milliseconds.
    pub snapshot: i64,
    pub transaction: u64,
}

/// The property [`TRANSACTION`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    pub version: u32,
    pub number: Number,
    /// The number of earlier messages in the transaction.
    pub index: u64,
    pub step: Step,
    /// The source's foreign keys may have changed further rows, which the log lacks.
    pub cascades: bool,
    /// In the first message of a snapshot of some tables: those whose earlier changes a copy may leave out, because the
    /// snapshot replaces them or they are gone, and no foreign key makes another table depend on them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaces: Vec<Name>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step {
    Insert,
    Update,
    Delete,
    Truncate,
    /// With the transaction's place in the log.
    Commit(String),
}

/// The transaction that is being published.
pub(super) struct Stamper {
    pub number: Number,
    pub index: u64,
    pub place: String,
    pub replaces: Vec<Name>,
}

impl Number {
    /// With `topic.mode=database`, returns the number of a new snapshot. The output must be flushed before that begins.
    pub(crate) fn begin_snapshot(settings: &Settings, output: &Output) -> Option<Number> {
        let (name, former) = settings.has_transactions.then(|| newest_snapshot(settings, output))?;
        let number = Number::of_snapshot(former, now_ms());
        output.checkpoint(&name, number.snapshot.into());
        Some(number)
    }

    /// Returns whether this transaction continues the newest snapshot that the source has published to its topic.
    pub(crate) fn is_current(self, settings: &Settings, output: &Output) -> bool {
        newest_snapshot(settings, output).1 == Some(self.snapshot)
    }

    /// A new snapshot is above the `former` one whatever the clock says.
    fn of_snapshot(former: Option<i64>, now_ms: i64) -> Number {
        Number { snapshot: former.map_or(now_ms, |former| now_ms.max(former.saturating_add(1))), transaction: 0 }
    }

    pub(crate) fn next(self) -> Number {
        Number { transaction: self.transaction.saturating_add(1), ..self }
    }
}

impl Stamp {
    pub(crate) fn of(record: &Record) -> Result<Stamp, String> {
        let property = record.property(TRANSACTION).ok_or("a message is not from a source with topic.mode=database")?;
        Stamp::parse(property)
            .ok_or_else(|| format!("the property {TRANSACTION} is invalid, or a newer version of Hulse has written it"))
    }

    pub(crate) fn begins_snapshot(&self) -> bool {
        (self.number.transaction, self.index) == (0, 0)
    }

    fn add_to(&self, message: &mut OutgoingMessage) {
        message.properties.push((TRANSACTION.into(), serde_json::to_string(self).expect("it has no map")));
        // Messages with one key share their batches.
        message.key = Some(String::new());
    }

    fn parse(property: &str) -> Option<Stamp> {
        serde_json::from_str(property).ok().filter(|stamp: &Stamp| stamp.version == VERSION)
    }
}

impl Stamper {
    pub(super) fn new(number: Number) -> Stamper {
        Stamper { number, index: 0, place: String::new(), replaces: Vec::new() }
    }

    pub(super) fn stamp(&mut self, message: &mut OutgoingMessage, step: Step, cascades: bool) {
        let replaces = std::mem::take(&mut self.replaces);
        let stamp = Stamp { version: VERSION, number: self.number, index: self.index, step, cascades, replaces };
        (self.number, self.index) =
            if matches!(stamp.step, Step::Commit(_)) { (self.number.next(), 0) } else { (self.number, self.index + 1) };
        stamp.add_to(message);
    }

    /// Stamps a message that is not in the log, and so must not take a number. To the order of transactions, and to a
    /// sink that does not know its property, it repeats a change of the latest commit.
    pub(super) fn stamp_as_repetition(&self, message: &mut OutgoingMessage) {
        let number = Number { transaction: self.number.transaction.saturating_sub(1), ..self.number };
        Stamp { version: VERSION, number, index: 1, step: Step::Insert, cascades: false, replaces: Vec::new() }
            .add_to(message);
    }
}

/// Returns the name of the offset that has the newest snapshot of the destination topic, and its value.
fn newest_snapshot(settings: &Settings, output: &Output) -> (String, Option<i64>) {
    let name = format!("snapshot:{}", settings.destination.as_deref().unwrap_or_default());
    let newest = output.offset(&name).and_then(|newest| newest.as_i64());
    (name, newest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form() {
        let golden = r#"{"version":1,"number":{"snapshot":7,"transaction":2},"index":3,"step":{"commit":"0-1-9"},"cascades":false}"#;
        let number = Number { snapshot: 7, transaction: 2 };
        let step = Step::Commit("0-1-9".into());
        let stamp = Stamp { version: 1, number, index: 3, step, cascades: false, replaces: Vec::new() };
        assert_eq!(serde_json::to_string(&stamp).unwrap(), golden);
        let partial = Stamp::parse(&golden.replace("false", r#"false,"replaces":[["s","t"]]"#));
        assert_eq!(partial, Some(Stamp { replaces: vec![("s".into(), "t".into())], ..stamp.clone() }));
        assert_eq!(Stamp::parse(golden), Some(stamp));
        assert_eq!(Stamp::parse(&golden.replace(":1,", ":2,")), None);
        let steps = [Step::Insert, Step::Update, Step::Delete, Step::Truncate];
        assert_eq!(connector::json!(steps).to_string(), r#"["insert","update","delete","truncate"]"#);
        assert!(Number::of_snapshot(Some(number.snapshot), 0) > number);
    }
}
