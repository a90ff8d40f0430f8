//! Gives a table of the copy the types and the primary key of its source when a snapshot replaces its rows.
//!
//! The owner of a copy may have chosen another type, such as `jsonb` for a text. So the differences that a table has when
//! the sink first sees it are stored as *choices*, and each stays until the source changes that column or key.

use connector::{Error, json};

use super::super::Dialect;
use super::super::ddl::Shape;
use super::super::dependants::Dependants;
use super::super::reshape::{self, NewKey, Pair};
use super::super::row::{Column, Table};
use super::{BEGINS_AGAIN, MAX_STATE_BYTES, Target};
use crate::change::drift::Name;

const KEY_CONSTRAINT: &str =
    "SELECT quote_ident(conname) FROM pg_constraint WHERE conrelid = to_regclass($1) AND contype = 'p'";

impl Target {
    /// Returns the stored choices of a table, or `None` if they are unknown, so that nothing may be changed.
    pub(super) async fn choices(
        &mut self,
        table: &Table,
        shape: Shape<'_>,
        is_replaced: bool,
    ) -> Result<Option<Vec<String>>, Error> {
        let name = format!("choices {}", table.quoted);
        if let Some(stored) = self.locked_state(&name).await? {
            return Ok(serde_json::from_str(&stored).unwrap_or_default());
        }
        let mut types = reshape::differences(table, shape, &self.options.mapping);
        let mut key = reshape::other_key(table, shape);
        // The sink has written this table before, so the source may have changed since the owner chose.
        if self.owns(&table.quoted).await? {
            let misfits = reshape::misfits(table, shape, &self.options.mapping);
            types.retain(|pair| !misfits.contains(pair));
            key.take_if(|key| is_replaced && reshape::is_key_outgrown(table, shape, key, &self.options.mapping));
        }
        let types = types.into_iter().map(type_choice);
        let all: Vec<String> = types.chain(key.map(|key| key_choice(table, &key))).collect();
        let choices = Some(all).filter(|all| json!(all).to_string().len() <= MAX_STATE_BYTES);
        self.add_state(&name, &json!(choices).to_string()).await?;
        Ok(choices)
    }

    /// Removes the differences that are not among `choices`. Returns whether there were any. Without `autoEvolve`, a
    /// type that differs is an error.
    ///
    /// The rows are converted if they can be, so that readers see them until the snapshot is committed.
    pub(super) async fn reshape(
        &mut self,
        source: &Name,
        table: &Table,
        shape: Shape<'_>,
        choices: &[String],
    ) -> Result<bool, Error> {
        let options = self.options.clone();
        let mut columns = reshape::differences(table, shape, &options.mapping);
        columns.retain(|pair| !choices.contains(&type_choice(*pair)));
        if !options.evolves {
            let Some(pair) = columns.first() else { return Ok(false) };
            let difference = reshape::describe(table, *pair, options.mapping.dialect);
            return Err(Error::Rejected(format!("{difference}, but autoEvolve is off")));
        }
        let mut new_key = None;
        if reshape::other_key(table, shape).is_some_and(|key| !choices.contains(&key_choice(table, &key))) {
            let constraint = match options.mapping.dialect {
                Dialect::Postgres => self.session.text(KEY_CONSTRAINT, &[&table.root]).await?,
                Dialect::Mariadb => None,
            };
            new_key = Some(NewKey { constraint });
        }
        let Some(change) = options.mapping.dialect.reshape(table, shape, &columns, new_key) else {
            return Ok(false);
        };
        self.check_owner(source, table).await?;
        let dependants = Dependants::read(self.session.as_mut(), options.mapping.dialect, table, &change).await?;
        let outcome = match self.alter(&change.statement).await {
            Ok(()) => Ok(true),
            Err(Error::Rejected(_)) => {
                options.alter_emptied(table, &change.statement).await?;
                Err(Error::Unavailable(BEGINS_AGAIN.into()))
            }
            Err(Error::Unavailable(reason)) if reason == BEGINS_AGAIN => Err(Error::Unavailable(reason)),
            Err(error) => return Err(error),
        };
        dependants.restore(&options).await;
        outcome
    }
}

/// The copy's type has no length in it, because `autoEvolve` may change that.
fn type_choice((column, existing): Pair<'_>) -> String {
    let own = existing.type_name.split('(').next().unwrap_or_default();
    format!("column {}: {} as {own}", column.name, column.of)
}

fn key_choice(table: &Table, key: &[&Column]) -> String {
    let wanted: Vec<&str> = key.iter().map(|column| column.name.as_str()).collect();
    let own: Vec<&str> = table.columns.iter().filter(|column| column.is_primary).map(|column| &*column.name).collect();
    format!("key ({}) as ({})", wanted.join(", "), own.join(", "))
}
