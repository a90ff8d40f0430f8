//! Converts the records of a batch one at a time, so that the database can store the first rows meanwhile.

use std::collections::HashMap;

use connector::changes::{NEEDS_TRANSACTIONS, TRANSACTION};
use connector::values::{Type, Value, change};
use connector::{BadRecord, Error, Record, Rejection};

use super::cell::{Cell, Format};
use super::row::{Action, Layout, Mapping, NO_ROW_TO_PATCH, Range, Row};
use crate::change::PLACEHOLDER;

/// The rows of some records.
pub(super) struct Rows<'a> {
    pub layout: &'a Layout,
    mapping: &'a Mapping,
    records: &'a [Record],
    /// The index of the first record that is not converted.
    pub position: usize,
    /// The columns whose integers are observed, each with those of the rows so far.
    pub ranges: Vec<(usize, Option<Range>)>,
    /// The converted row that has not been taken.
    ahead: Option<Row<'a>>,
    /// The second row of the latest record.
    second: Option<Row<'a>>,
    /// `None` if the rows end before the first record that does not fit the layout entirely.
    rejections: Option<Vec<Rejection>>,
    /// For each key, the indexes of the patches that are rejected and that no later row has replaced.
    unpatched: HashMap<Vec<Cell<'a>>, Vec<usize>>,
}

impl<'a> Rows<'a> {
    /// Returns the rows before the first record that would be rejected or lose a field.
    pub(super) fn while_fitting(layout: &'a Layout, mapping: &'a Mapping, records: &'a [Record]) -> Self {
        Rows {
            layout,
            mapping,
            records,
            position: 0,
            ranges: Vec::new(),
            ahead: None,
            second: None,
            rejections: None,
            unpatched: HashMap::new(),
        }
    }

    /// Returns the rows of all records from `position` on that are not rejected.
    pub(super) fn rest(layout: &'a Layout, mapping: &'a Mapping, records: &'a [Record], position: usize) -> Self {
        Rows { position, rejections: Some(Vec::new()), ..Rows::while_fitting(layout, mapping, records) }
    }

    pub(super) fn take(&mut self) -> Option<Row<'a>> {
        self.ahead.take().or_else(|| self.second.take()).or_else(|| self.convert())
    }

    /// Returns the next row if one statement can write it together with `first`.
    pub(super) fn take_like(&mut self, first: &Row<'a>) -> Option<Row<'a>> {
        let row = self.take()?;
        if first.joins(&row) {
            return Some(row);
        }
        self.ahead = Some(row);
        None
    }

    /// Returns `first` and the following rows that one statement can write.
    pub(super) fn take_run(&mut self, first: Row<'a>) -> Vec<Row<'a>> {
        let mut run = vec![first];
        while let Some(row) = self.take_like(&run[0]) {
            run.push(row);
        }
        // A crash repeats the patches of rows that were deleted since. They are no loss, so they need no dead letter.
        let replaces = run[0].action == Action::Delete || run[0].action == Action::Upsert && run[0].is_change;
        if replaces && !self.unpatched.is_empty() {
            for row in &run {
                self.unpatched.remove(&self.layout.key_of(row));
            }
        }
        run
    }

    /// Notes that a patch has found no row, or NULL for an unchanged value. The rest of the batch goes on.
    ///
    /// In the second case its other values must still be written. The NULL may be that of a later change, as after a
    /// crash, and that change lacks the large values which this one sets.
    pub(super) fn reject_patch(&mut self, row: &Row<'a>) -> Result<(), Error> {
        let index = row.record.ok_or_else(|| Error::Rejected(NO_ROW_TO_PATCH.into()))?;
        if !self.records[index].is_superseded() {
            self.unpatched.entry(self.layout.key_of(row)).or_default().push(index);
        }
        Ok(())
    }

    pub(super) fn into_rejections(self) -> Vec<Rejection> {
        let rejected = |index| Rejection { index, reason: NO_ROW_TO_PATCH.into() };
        self.unpatched.into_values().flatten().map(rejected).chain(self.rejections.unwrap_or_default()).collect()
    }

    fn convert(&mut self) -> Option<Row<'a>> {
        loop {
            let (index, record) = (self.position, self.records.get(self.position)?);
            let row = self.row(record);
            match (row, &mut self.rejections) {
                (Err(_) | Ok(Some(Row { has_other_fields: true, .. })), None) => return None,
                (Ok(None), _) => self.position += 1,
                (Err(reason), Some(rejections)) => {
                    rejections.push(Rejection::new(index, reason));
                    self.position += 1;
                }
                (Ok(Some(row)), _) => {
                    self.position += 1;
                    for (column, range) in &mut self.ranges {
                        if let Cell::Integer(number) = row.cells[*column] {
                            *range = Some(range.unwrap_or(Range::of(number)).with(Range::of(number)));
                        }
                    }
                    return Some(Row { record: Some(index), ..row });
                }
            }
        }
    }

    fn row(&mut self, record: &'a Record) -> Result<Option<Row<'a>>, BadRecord> {
        if self.mapping.skips(record) {
            return Ok(None);
        }
        if record
            .source_table()
            .is_none_or(|source| self.mapping.copies_database || !self.layout.table.stores_envelopes(source))
            && let Some(change) = record.change()?
        {
            if !self.mapping.copies_database && record.property(TRANSACTION).is_some() {
                return Err(NEEDS_TRANSACTIONS.into());
            }
            let [mut first, second] = self.layout.changed(self.mapping, &change)?;
            if let Some((first, second)) = first.as_mut().zip(second) {
                first.has_other_fields = second.has_other_fields;
                self.second = Some(second).filter(|row| !row.has_other_fields || self.rejections.is_some());
            }
            return Ok(first);
        }
        // The end of a transaction is no row, although its fields may have the names of columns.
        if record.source_table().is_none() && record.property(TRANSACTION).is_some() {
            return Err(NEEDS_TRANSACTIONS.into());
        }
        let mut fields = (!record.value.is_tombstone()).then(|| record.row()).transpose()?;
        let key = (record.has_typed_key() || fields.is_none()).then_some(&record.key);
        let takes = |name: &str, of: &Type| self.layout.table.takes(name, of);
        if let Some(marks) = record.property(change::AMBIGUOUS).filter(|_| record.source_table().is_none()) {
            let key = key.and_then(|key| key.row().ok());
            fields.as_ref().or(key.as_ref()).map(|row| change::refuse_ambiguous(row, marks, takes)).transpose()?;
        }
        match (&mut fields, record.source_table()) {
            (Some(fields), Some(_)) => record.restore(fields, takes)?,
            // A misread key would delete another row.
            (None, Some(_)) => {
                let action = record.property("ACTION").map(Action::parse).transpose()?;
                if (self.mapping.null_deletes || action == Some(Action::Delete))
                    && let Ok(mut key) = record.key.row()
                {
                    record.restore(&mut key, takes)?;
                    let value = Some((Format::of(&record.key), &key));
                    return Ok(Some(self.layout.row(self.mapping, None, value, Some("DELETE"))?));
                }
            }
            (Some(fields), None) => {
                let is_placeholder = |value: &Value<'_>| matches!(value, Value::Text(text) if text == PLACEHOLDER);
                if fields
                    .0
                    .iter()
                    .any(|(name, value)| is_placeholder(value) && self.layout.table.position(name).is_some())
                {
                    return Err(
                        format!("a field is `{PLACEHOLDER}`: pass on the properties of the change event").into()
                    );
                }
            }
            (None, None) => {}
        }
        let value = fields.as_ref().map(|fields| (Format::of(&record.value), fields));
        Ok(Some(self.layout.row(self.mapping, key, value, record.property("ACTION"))?))
    }
}
