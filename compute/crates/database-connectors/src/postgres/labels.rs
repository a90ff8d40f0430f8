//! Finds the values of enums that were renamed before the stored definitions had them.
//!
//! A row stores the id of its label, and the log gives the name that the label had at the time of the change.
//!
//! **Invariant:** before a name is published, it is stored with its id, or its table is recorded as changed.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::num::ParseIntError;

use connector::values::Value;
use connector::{Error, Output};

use super::PostgresSource;
use super::catalogue::Described;
use super::connection::Connection;
use crate::reader::Malformed;

const OFFSET: &str = "labels";

/// What is stored in the offset topic until the definitions are stored again: the hash of each name, by its id.
pub(super) type Hashes = BTreeMap<u32, i32>;

/// What one stream has checked.
#[derive(Default)]
pub(super) struct Labels {
    /// The stored names of each type.
    names: HashMap<u32, HashSet<String>>,
    /// The tables that are recorded as changed.
    changed: HashSet<u32>,
}

impl Labels {
    /// Returns whether a row can be published without a [check](Self::check).
    pub(super) fn has_checked(&self, table: &Described, row: &[Value<'_>]) -> bool {
        table.enums.iter().all(|(column, id)| is_among(&row[*column], self.names.get(id)))
            || self.changed.contains(&table.relation.id)
    }

    /// Stores the names in a row that `transaction` has written, or records that one of them is out of date.
    pub(super) async fn check(
        &mut self,
        source: &PostgresSource,
        connection: &mut Connection,
        output: &Output,
        (table, row): (&Described, &[Value<'_>]),
        transaction: u64,
    ) -> Result<(), Error> {
        let types = table.enums.iter().map(|(_, id)| *id);
        // A label that was written after the row may have taken the name of the row's label.
        let is_older = format!("age(xmin) NOT BETWEEN 0 AND age('{transaction}'::xid) - 1");
        for id in types.clone() {
            self.names.remove(&id);
        }
        for (id, name) in source.store_labels(connection, output, types, &is_older).await? {
            self.names.entry(id).or_default().insert(name);
        }
        if !self.has_checked(table, row) {
            self.changed.insert(table.relation.id);
            table.record_as_changed(&source.settings, output).await?;
        }
        Ok(())
    }
}

impl PostgresSource {
    pub(super) fn stored_labels(&self, output: &Output) -> Result<Hashes, Error> {
        let stored = output.offset(&self.settings.offset_name(OFFSET)).map(serde_json::from_value).transpose();
        Ok(stored
            .map_err(|error| Error::unavailable("the stored values of enums cannot be read", &error))?
            .unwrap_or_default())
    }

    /// Stores the labels of `types` that meet a condition, and returns the type and the name of each.
    pub(super) async fn store_labels(
        &self,
        connection: &mut Connection,
        output: &Output,
        types: impl Iterator<Item = u32>,
        condition: &str,
    ) -> Result<Vec<(u32, String)>, Error> {
        let types = Vec::from_iter(types.map(|id| id.to_string())).join(",");
        let query = format!(
            "SELECT enumtypid, enumlabel, oid, hashtext(enumlabel) FROM pg_enum
             WHERE enumtypid = ANY ('{{{types}}}') AND {condition}"
        );
        let (mut hashes, mut names) = (self.stored_labels(output)?, Vec::new());
        let (count, malformed) =
            (hashes.len(), |_: ParseIntError| Malformed("the id of an enum's value is not a number"));
        for [of, name, id, hash] in connection.texts(&query).await? {
            // An earlier name stays, so that the next look at the definitions finds the change.
            hashes.entry(id.parse().map_err(malformed)?).or_insert(hash.parse().map_err(malformed)?);
            names.push((of.parse().map_err(malformed)?, name));
        }
        if hashes.len() > count {
            output.checkpoint(&self.settings.offset_name(OFFSET), connector::json!(hashes));
            output.flush().await?;
        }
        Ok(names)
    }

    /// The stored definitions must have the labels by now.
    pub(super) fn forget_labels(&self, output: &Output) {
        output.checkpoint(&self.settings.offset_name(OFFSET), connector::Value::Null);
    }
}

fn is_among(value: &Value<'_>, names: Option<&HashSet<String>>) -> bool {
    match value {
        Value::Text(name) => names.is_some_and(|names| names.contains(&**name)),
        Value::Array(items) => items.iter().all(|item| is_among(item, names)),
        Value::BoundedArray(bounded) => is_among(&bounded.1, names),
        _ => true,
    }
}
