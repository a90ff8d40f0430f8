//! Tells a copy through which foreign keys a change cascades, and finds those that no copy can follow.

use connector::values::Value;
use connector::{Error, Output};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use super::MysqlSource;
use super::catalogue::{Catalogue, TableName};
use super::connection::{quote, texts, unavailable};
use super::ddl::CASCADES;
use super::definition::Kind;
use super::follower::captures;
use super::foreign_keys::ForeignKeys;
use crate::change::Change;
use crate::change::drift::Name;
use crate::change::settings::Settings;
use crate::change::unlogged::{ForeignKey, Reaction};

/// The table is gone, or the user may not see it.
const NO_TABLE: [u16; 4] = [1049, 1044, 1142, 1146];

/// How the changes of one table cascade.
#[derive(Debug)]
pub(super) struct Cascades {
    /// The property [`crate::change::unlogged::CASCADES`].
    property: String,
    on_delete: bool,
    /// The indexes of the columns whose update cascades.
    columns: Vec<usize>,
    /// A cascade can return to the table, and the table has a primary key.
    repeats_deletes: bool,
}

impl Cascades {
    pub(super) fn of(settings: &Settings, catalogue: &Catalogue, table: &TableName) -> Option<Cascades> {
        let (name, definition) = (catalogue.folded(table), catalogue.get(table)?);
        let all = catalogue.foreign_keys.as_ref()?;
        let keys = all.reachable(&name, |key| is_published(settings, key));
        let is_cyclic = all.reachable(&name, |_| true).iter().any(|key| key.child == name);
        let own = || keys.iter().filter(|key| key.parent == name);
        let updated = own().filter(|key| key.on_update != Reaction::Restrict).flat_map(|key| &key.referenced);
        let published = |key: &&ForeignKey| {
            let (child, parent) = (catalogue.spelled(&key.child), catalogue.spelled(&key.parent));
            ForeignKey { child, parent, ..(*key).clone() }
        };
        Some(Cascades {
            property: connector::json!(keys.iter().map(published).collect::<Vec<_>>()).to_string(),
            on_delete: own().any(|key| key.on_delete != Reaction::Restrict),
            columns: updated.filter_map(|column| definition.position(column)).collect(),
            repeats_deletes: is_cyclic && !definition.key.is_empty(),
        })
    }

    pub(super) fn has_any(&self) -> bool {
        self.on_delete || !self.columns.is_empty()
    }

    /// Returns whether a server that logs cascades may have logged this change before.
    ///
    /// MySQL 9.6 logs the delete of a row twice if its cascade leads back to that row. The last image can have a value
    /// that the cascade has set to NULL, so only with a key does a missing row mean that it is deleted.
    pub(super) fn may_repeat(&self, change: Change<'_>) -> bool {
        self.repeats_deletes && matches!(change, Change::Delete(_))
    }

    /// Returns the property of a change, unless that cannot cascade.
    pub(super) fn property(&self, change: Change<'_>) -> Option<String> {
        let differ = |before: &[Value<'_>], after: &[Value<'_>]| {
            self.columns.iter().any(|column| before.get(*column) != after.get(*column))
        };
        let cascades = match change {
            Change::Update { before: Some(before), after } => differ(before, after),
            Change::Delete(_) => self.on_delete,
            Change::Update { .. } | Change::Read(_) | Change::Create(_) | Change::Truncate => false,
        };
        cascades.then(|| self.property.clone())
    }
}

impl MysqlSource {
    /// Whether [`MysqlSource::complete_foreign_keys`] has anything to do.
    pub(super) fn lacks_foreign_keys(&self, catalogue: &Catalogue) -> bool {
        self.settings.has_transactions && catalogue.foreign_keys.as_ref().is_none_or(|keys| !keys.doubtful.is_empty())
    }

    /// Asks the server for the keys of the doubtful tables, or of all if the catalogue has none yet.
    pub(super) async fn complete_foreign_keys(
        &self,
        connection: &mut Conn,
        catalogue: &mut Catalogue,
    ) -> Result<(), Error> {
        let mut keys = catalogue.foreign_keys.clone().unwrap_or_else(|| {
            let databases = catalogue.databases.iter();
            let all =
                databases.flat_map(|(name, own)| own.tables.keys().map(move |table| (name.clone(), table.clone())));
            ForeignKeys { doubtful: all.collect(), ..ForeignKeys::default() }
        });
        for name in std::mem::take(&mut keys.doubtful) {
            let show = format!("SHOW CREATE TABLE {}.{}", quote(&name.0), quote(&name.1));
            match connection.query_first::<mysql_async::Row, _>(show).await {
                Ok(row) => {
                    let sql: Vec<u8> = row.and_then(|row| row.get_opt(1)?.ok()).unwrap_or_default();
                    keys.set_shown(catalogue, &name, &String::from_utf8_lossy(&sql));
                }
                Err(mysql_async::Error::Server(error)) if NO_TABLE.contains(&error.code) => {}
                Err(error) => return Err(unavailable(error)),
            }
        }
        catalogue.foreign_keys = Some(keys);
        Ok(())
    }

    /// Reports the cascading keys that the captured tables have now. A copy of a database follows them itself.
    pub(super) async fn report_cascades(&self, connection: &mut Conn, output: &Output) -> Result<(), Error> {
        if self.settings.has_transactions {
            return Ok(());
        }
        let query = "SELECT DISTINCT table_schema, table_name FROM information_schema.key_column_usage
                     WHERE referenced_table_name IS NOT NULL ORDER BY 1, 2";
        let mut names = Vec::new();
        for [database, table] in texts(connection, query).await? {
            if !self.settings.captures(&database, &table) {
                continue;
            }
            // MariaDB hides `referential_constraints` from a user who may only read. A table that is locked or gone
            // must not stop the source.
            let show = format!("SHOW CREATE TABLE {}.{}", quote(&database), quote(&table));
            let [_, definition] = texts(connection, &show).await.unwrap_or_default().pop().unwrap_or_default();
            if CASCADES.iter().any(|action| definition.contains(action)) {
                names.push(TableName { database, table });
            }
        }
        let Some(gap) = self.gap_of_cascades(&names) else { return Ok(()) };
        self.settings.allow_gap(&gap).map(|()| output.warn(&gap))
    }

    /// Describes what is not published of tables that have cascading keys.
    pub(super) fn gap_of_cascades(&self, tables: &[TableName]) -> Option<String> {
        if tables.is_empty() || self.settings.has_transactions || self.logs_cascades.get() {
            return None;
        }
        let names = tables.iter().map(TableName::to_string).collect::<Vec<_>>().join(", ");
        Some(format!("the binlog lacks what foreign keys change in {names}: a copy needs topic.mode=database"))
    }
}

/// Describes each key that the copy of a database cannot follow exactly.
pub(super) fn gaps(settings: &Settings, catalogue: &Catalogue) -> Vec<String> {
    let keys = catalogue.foreign_keys.iter().flat_map(|keys| &keys.keys);
    let gap = |key: &ForeignKey| {
        let child = TableName::from(key.child.clone());
        let definition = catalogue.get(&child).filter(|_| captures(settings, &child))?;
        let mut kinds =
            key.columns.iter().filter_map(|column| Some(&definition.columns[definition.position(column)?].kind));
        let advice = if !is_published(settings, key) {
            "capture its parent, and the columns of both sides"
        } else if kinds.any(|kind| matches!(kind, Kind::Text(charset) if charset != "binary")) {
            "a copy with another collation misses the rows whose texts differ from the parent's in case, accents or spaces"
        } else {
            return None;
        };
        Some(format!("the binlog lacks what the foreign key {} changes in {child}: {advice}", key.name))
    };
    keys.filter(|key| key.changes_rows()).filter_map(gap).collect()
}

fn is_published(settings: &Settings, key: &ForeignKey) -> bool {
    let has = |name: &Name, columns: &[String]| {
        captures(settings, &name.clone().into())
            && columns.iter().all(|column| settings.publishes(&name.0, &name.1, column))
    };
    has(&key.child, &key.columns) && has(&key.parent, &key.referenced)
}
