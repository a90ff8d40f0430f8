//! Remembers the rows whose large values were no longer in the table when the change of their key was read.
//!
//! A copy cannot have these values, so it would report each partial update of such a row as a loss. It is none, because
//! the change that has removed the values is still to come in the log. Forgetting a row only costs these reports.

use std::collections::HashMap;

use super::pgoutput::{Field, Relation};

/// The number of rows beyond which no more are remembered.
const MAX_ROWS: usize = 50_000;

/// The rows by the id of their table and their replica identity.
#[derive(Default)]
pub(super) struct Superseded(HashMap<(u32, Vec<String>), Missing>);

enum Missing {
    /// A later change deletes the row, or changes its key again.
    Row,
    /// Later changes set these columns to NULL.
    Values(Vec<String>),
}

impl Superseded {
    /// Notes what the table has at `present` for the `logged` row. Returns whether the row is gone.
    pub(super) fn add(&mut self, relation: &Relation, logged: &[Field<'_>], present: Option<&[Field<'_>]>) -> bool {
        let missing = present.map_or(Missing::Row, |present| {
            let columns = relation.columns.iter().zip(logged.iter().zip(present));
            let emptied = columns.filter(|(_, fields)| matches!(fields, (Field::Unchanged, Field::Null)));
            Missing::Values(emptied.map(|(column, _)| column.name.clone()).collect())
        });
        if self.0.len() < MAX_ROWS && !matches!(&missing, Missing::Values(names) if names.is_empty()) {
            self.0.insert(identity(relation, logged), missing);
        }
        present.is_none()
    }

    /// Takes each change in order. Returns whether it lacks values that a later change makes unnecessary.
    pub(super) fn follow(
        &mut self,
        relation: &Relation,
        before: Option<&[Field<'_>]>,
        after: Option<&[Field<'_>]>,
    ) -> bool {
        if self.0.is_empty() {
            return false;
        }
        if let Some(before) = before {
            self.0.remove(&identity(relation, before));
        }
        let Some(after) = after else { return false };
        let key = identity(relation, after);
        let unchanged = || relation.columns.iter().zip(after).filter(|(_, field)| **field == Field::Unchanged);
        let is_superseded = match self.0.get_mut(&key) {
            None => return false,
            Some(Missing::Row) => unchanged().next().is_some(),
            Some(Missing::Values(names)) => {
                names.retain(|name| unchanged().any(|(column, _)| column.name == *name));
                !names.is_empty()
            }
        };
        if !is_superseded {
            self.0.remove(&key);
        }
        is_superseded
    }

    pub(super) fn forget_table(&mut self, id: u32) {
        self.0.retain(|(table, _), _| *table != id);
    }
}

fn identity(relation: &Relation, row: &[Field<'_>]) -> (u32, Vec<String>) {
    let key = relation.columns.iter().zip(row).filter_map(|(column, field)| match field {
        Field::Text(text) if column.is_identity => Some((*text).to_owned()),
        _ => None,
    });
    (relation.id, key.collect())
}
