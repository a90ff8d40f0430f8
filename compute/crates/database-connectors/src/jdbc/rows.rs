//! Converts the records of a batch one at a time, so that the database can store the first rows meanwhile.

use connector::{Record, Rejection};

use super::row::{Layout, Mapping, Row, is_tombstone};

/// The rows of some records.
pub(super) struct Rows<'a> {
    pub layout: &'a Layout,
    mapping: &'a Mapping,
    records: &'a [Record],
    /// The index of the first record that is not converted.
    pub position: usize,
    /// The converted row that has not been taken.
    ahead: Option<Row<'a>>,
    /// `None` if the rows end before the first record that does not fit the layout entirely.
    pub rejections: Option<Vec<Rejection>>,
}

impl<'a> Rows<'a> {
    /// Returns the rows before the first record that would be rejected or lose a field.
    pub(super) fn while_fitting(layout: &'a Layout, mapping: &'a Mapping, records: &'a [Record]) -> Self {
        Rows { layout, mapping, records, position: 0, ahead: None, rejections: None }
    }

    /// Returns the rows of all records from `position` on that are not rejected.
    pub(super) fn rest(layout: &'a Layout, mapping: &'a Mapping, records: &'a [Record], position: usize) -> Self {
        Rows { layout, mapping, records, position, ahead: None, rejections: Some(Vec::new()) }
    }

    pub(super) fn take(&mut self) -> Option<Row<'a>> {
        self.ahead.take().or_else(|| self.convert())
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
        run
    }

    fn convert(&mut self) -> Option<Row<'a>> {
        loop {
            let (index, record) = (self.position, self.records.get(self.position)?);
            let key = (record.is_key_value || is_tombstone(&record.value)).then_some(&record.key);
            let row = self.layout.row(self.mapping, key, &record.value, record.property("ACTION"));
            match (row, &mut self.rejections) {
                (Err(_) | Ok(Row { has_other_fields: true, .. }), None) => return None,
                (Err(reason), Some(rejections)) => {
                    rejections.push(Rejection { index, reason });
                    self.position += 1;
                }
                (Ok(row), _) => {
                    self.position += 1;
                    return Some(row);
                }
            }
        }
    }
}
