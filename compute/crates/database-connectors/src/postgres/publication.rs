//! Creates the publication, and keeps the captured tables in it.
//!
//! PostgreSQL refuses to update or delete the rows of a table without a replica identity while a publication asks for
//! those changes. So a source creates a *pair* of publications: the configured one, and one of only inserts and
//! truncations for such tables. A table that joins either, or moves between them, is found by [`super::ddl`].
//!
//! **Invariant:** a table without a replica identity is never added to a publication of updates or deletes.
//!
//! **Invariant:** a publication is older than the slots that read it, because each change is decoded with the catalogue
//! of its time. So the second one is only ever created together with the first.

use std::collections::BTreeSet;

use connector::{Error, Output};
use postgres_protocol::escape::{escape_identifier, escape_literal};

use super::connection::Connection;
use super::{Autocreate, PostgresSource, quote};
use crate::change::coverage::Names;

/// The most bytes in a name of PostgreSQL.
const MAX_NAME_BYTES: usize = 63;
/// The most tables that a warning names.
const MAX_NAMED: usize = 20;
const REMEDY: &str = "a primary key or REPLICA IDENTITY FULL";

/// Lists the tables with the root of their partition tree, and with whether they have a replica identity. PostgreSQL
/// takes no deferrable key for one, and from version 18 none with a generated column. The query takes no lock.
const TABLES: &str = "
    SELECT c.oid, nspname, relname, relkind, coalesce(pg_partition_root(c.oid)::oid, c.oid) AS root,
           (relreplident = 'f' OR indrelid IS NOT NULL) AND NOT EXISTS (
               SELECT FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped
                 AND (relreplident = 'f' OR attnum = ANY (indkey))
                 AND current_setting('server_version_num')::int >= 180000) AS has_identity
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    LEFT JOIN pg_index ON indrelid = c.oid AND indisvalid AND indimmediate
        AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END
    WHERE relkind IN ('r', 'p') AND relpersistence = 'p' AND c.oid >= 16384";

/// What the server says of the configured publication.
#[derive(Clone, Copy, Default)]
pub(super) struct Publication {
    pub has_all_tables: bool,
    /// The publication of inserts exists too, so a source has created both.
    pub is_paired: bool,
    /// It has updates or deletes.
    needs_identity: bool,
}

/// A table of the database, which need not be captured.
struct Table {
    /// The id of the root of its partition tree, or its own.
    root: String,
    quoted: String,
    is_captured: bool,
    /// It stores rows, and has no replica identity.
    lacks_identity: bool,
    /// No table of its partition tree lacks one. A tree moves as a whole, because its root publishes all partitions.
    tree_has_identity: bool,
    /// The server's statistics count an update or a delete of it.
    was_edited: bool,
    in_main: Membership,
    in_inserts: Membership,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Membership {
    None,
    /// The publication has a partitioned table above it, its schema, or all tables.
    Implied,
    Listed,
}

/// Returns the name of the publication of inserts that belongs to `publication`.
pub(super) fn name_for_inserts(publication: &str) -> String {
    let mut name = format!("hulse_inserts_{publication}");
    name.truncate(name.floor_char_boundary(MAX_NAME_BYTES));
    name
}

impl PostgresSource {
    /// Returns the condition that a row with the column `pubname` belongs to a publication that the source reads.
    pub(super) fn is_own_publication(&self) -> String {
        format!("pubname IN ({}, {})", escape_literal(&self.publication), escape_literal(&self.inserts_publication))
    }

    /// Returns `None` if the publication does not exist.
    pub(super) async fn find_publication(&self, connection: &mut Connection) -> Result<Option<Publication>, Error> {
        let query = format!(
            "SELECT puballtables, EXISTS (SELECT FROM pg_publication WHERE pubname = {}), pubupdate OR pubdelete
             FROM pg_publication WHERE pubname = {}",
            escape_literal(&self.inserts_publication),
            escape_literal(&self.publication)
        );
        let found = connection.texts(&query).await?.pop().map(|row| row.map(|flag| flag == "t"));
        Ok(found.map(|[has_all_tables, has_inserts, needs_identity]| Publication {
            has_all_tables,
            is_paired: has_inserts && !has_all_tables,
            needs_identity,
        }))
    }

    /// Creates the publication if it is missing, and adds the captured tables. A source that `is_new` needs all of them,
    /// whereas one that has an offset goes on with the others.
    pub(super) async fn prepare_publication(
        &self,
        connection: &mut Connection,
        output: &Output,
        is_new: bool,
    ) -> Result<(), Error> {
        if self.find_publication(connection).await?.is_none() {
            self.create_publication(connection).await?;
        }
        match self.check_publication(connection, output).await? {
            Some(failure) if is_new => Err(Error::Unavailable(failure)),
            _ => Ok(()),
        }
    }

    async fn create_publication(&self, connection: &mut Connection) -> Result<(), Error> {
        let [main, inserts] = self.quoted_publications();
        let via_root = if self.via_root { "publish_via_partition_root = true, " } else { "" };
        let create = |head: &str, actions: &str| {
            format!("CREATE PUBLICATION {head} WITH ({via_root}publish = 'insert, {actions}truncate')")
        };
        let all_tables = || create(&format!("{main} FOR ALL TABLES"), "update, delete, ");
        let statement = match self.autocreate {
            Autocreate::Disabled => {
                return Err(Error::Unavailable(format!("the publication {main} does not exist: create it")));
            }
            Autocreate::AllTables => all_tables(),
            Autocreate::Auto if !self.may_pair => all_tables(),
            Autocreate::Filtered if !self.tables(connection).await?.iter().any(|table| table.is_captured) => {
                return Err(Error::Unavailable("no table matches the include and exclude lists".into()));
            }
            Autocreate::Auto | Autocreate::Filtered => {
                // One that exists must stay, because a slot may still read it.
                let name = escape_literal(&self.inserts_publication);
                let found =
                    connection.texts::<0>(&format!("SELECT FROM pg_publication WHERE pubname = {name}")).await?;
                let second = if found.is_empty() && self.may_pair { create(&inserts, "") } else { String::new() };
                format!("{}; {second}", create(&main, "update, delete, "))
            }
        };
        connection.execute(&statement).await
    }

    /// Puts each captured table into the publication that suits it, and warns of what remains wrong. Returns why a table
    /// could not be added.
    ///
    /// # Errors
    /// Among others, a gap stops the source.
    pub(super) async fn check_publication(
        &self,
        connection: &mut Connection,
        output: &Output,
    ) -> Result<Option<String>, Error> {
        let Some(publication) = self.find_publication(connection).await? else { return Ok(None) };
        let may_alter = match self.autocreate {
            Autocreate::Filtered => true,
            Autocreate::Auto | Autocreate::AllTables => publication.is_paired,
            Autocreate::Disabled => false,
        };
        let (names, mut tables) = (self.quoted_publications(), self.tables(connection).await?);
        let changes = if may_alter { changes(publication, &names, &tables) } else { Vec::new() };
        let mut failure = None;
        for change in &changes {
            // An autovacuum gives up its lock after a second. The lock that this takes holds up no reader or writer.
            if let Err(error) = connection.attempt(&format!("SET LOCAL lock_timeout = '2s'; {change}")).await? {
                failure.get_or_insert(format!("cannot run {change}: {error}"));
            }
        }
        if !changes.is_empty() {
            tables = self.tables(connection).await?;
        }
        let mut warnings = self.gaps(connection).await?;
        let missed = missed_edits(&tables).filter(|_| self.settings.publishes_edits());
        warnings.iter().chain(&missed).try_for_each(|gap| self.settings.allow_gap(gap))?;
        warnings.extend(self::warnings(publication, &names[0], &tables));
        warnings.extend(failure.clone());
        let reported = self.reported.replace(warnings.clone());
        warnings.iter().filter(|text| !reported.contains(text)).for_each(|text| output.warn(text));
        Ok(failure)
    }

    /// Returns the captured names of the published tables.
    pub(super) async fn published_tables(&self, connection: &mut Connection) -> Result<Names, Error> {
        let query = format!(
            "SELECT c.oid, nspname, relname FROM pg_publication_tables JOIN pg_namespace n ON nspname = schemaname
             JOIN pg_class c ON relnamespace = n.oid AND relname = tablename WHERE {}",
            self.is_own_publication()
        );
        let mut names = Names::new();
        for [id, schema, table] in connection.texts(&query).await? {
            names.extend(self.captured_name(connection, &id, &schema, &table).await?);
        }
        Ok(names)
    }

    /// Returns the configured publication and that of inserts, for a statement.
    pub(super) fn quoted_publications(&self) -> [String; 2] {
        [&self.publication, &self.inserts_publication].map(|name| escape_identifier(name))
    }

    /// Returns all tables, with those of one partition tree next to each other.
    async fn tables(&self, connection: &mut Connection) -> Result<Vec<Table>, Error> {
        let [in_main, in_inserts] = [&self.publication, &self.inserts_publication].map(|name| {
            let name = escape_literal(name);
            let listed = format!(
                "SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = {name}"
            );
            format!(
                "CASE WHEN t.oid IN ({listed}) THEN 'listed'
                      WHEN (nspname, relname) IN (SELECT schemaname, tablename FROM pg_publication_tables WHERE pubname = {name})
                        OR t.oid <> root AND ARRAY(SELECT relid::oid FROM pg_partition_ancestors(t.oid)) && ARRAY({listed})
                      THEN 'implied' END"
            )
        });
        let query = format!(
            "SELECT root, nspname, relname, relkind = 'r' AND NOT has_identity,
                    coalesce(bool_and(has_identity) FILTER (WHERE relkind = 'r') OVER (PARTITION BY root), has_identity),
                    pg_stat_get_tuples_updated(t.oid) + pg_stat_get_tuples_deleted(t.oid) > 0, {in_main}, {in_inserts}
             FROM ({TABLES}) AS t ORDER BY root, t.oid"
        );
        let membership = |text: String| match text.as_str() {
            "listed" => Membership::Listed,
            "implied" => Membership::Implied,
            _ => Membership::None,
        };
        let table =
            |[root, schema, name, lacks_identity, tree_has_identity, was_edited, in_main, in_inserts]: [String; 8]| {
                Table {
                    root,
                    quoted: quote(&schema, &name),
                    is_captured: self.settings.captures(&schema, &name),
                    lacks_identity: lacks_identity == "t",
                    tree_has_identity: tree_has_identity == "t",
                    was_edited: was_edited == "t",
                    in_main: membership(in_main),
                    in_inserts: membership(in_inserts),
                }
            };
        Ok(connection.texts(&query).await?.into_iter().map(table).collect())
    }
}

/// Returns one transaction for each partition tree whose captured tables are not where they belong. Other tables are
/// left alone, because another source may read them.
fn changes(publication: Publication, [main, inserts]: &[String; 2], tables: &[Table]) -> Vec<String> {
    let statements = |table: &Table| {
        let Table { in_main, in_inserts, .. } = *table;
        let alter = |is_needed: bool, name: &str, verb: &str| {
            is_needed.then(|| format!("ALTER PUBLICATION {name} {verb} TABLE ONLY {}", table.quoted))
        };
        if table.tree_has_identity || !publication.needs_identity {
            [alter(in_main == Membership::None, main, "ADD"), alter(in_inserts == Membership::Listed, inserts, "DROP")]
        } else if publication.is_paired && in_main != Membership::Implied {
            [alter(in_inserts == Membership::None, inserts, "ADD"), alter(in_main == Membership::Listed, main, "DROP")]
        } else {
            [None, None]
        }
    };
    let transaction = |tree: &[Table]| {
        let all: Vec<String> = tree.iter().filter(|table| table.is_captured).flat_map(statements).flatten().collect();
        (!all.is_empty()).then(|| all.join("; "))
    };
    tables.chunk_by(|one, next| one.root == next.root).filter_map(transaction).collect()
}

/// Returns the names of some tables, unless there is none.
fn names(tables: &[Table], is_meant: &dyn Fn(&Table) -> bool) -> Option<String> {
    let mut names: Vec<&str> = tables.iter().filter(|table| is_meant(table)).map(|table| &*table.quoted).collect();
    if names.len() > MAX_NAMED {
        names.truncate(MAX_NAMED);
        names.push("…");
    }
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns the roots of the partition trees of which only inserts and truncations are captured.
fn partial_roots(tables: &[Table]) -> BTreeSet<&String> {
    let has_only_inserts =
        |table: &&Table| table.is_captured && table.in_main == Membership::None && table.in_inserts != Membership::None;
    tables.iter().filter(has_only_inserts).map(|table| &table.root).collect()
}

/// Describes the gap if such a tree has had an update or a delete. A table that is only appended to lacks nothing.
fn missed_edits(tables: &[Table]) -> Option<String> {
    let partial = partial_roots(tables);
    let names = names(tables, &|table| table.was_edited && partial.contains(&table.root))?;
    Some(format!(
        "the log lacks the updates and deletes of {names}: exclude them, or give them and the other partitions of \
         their tables {REMEDY}"
    ))
}

fn warnings(publication: Publication, main: &str, tables: &[Table]) -> Vec<String> {
    let named = |is_meant: &dyn Fn(&Table) -> bool| names(tables, is_meant);
    let is_outside = |table: &Table| table.is_captured && table.in_main == Membership::None;
    let is_unsafe = |table: &Table| publication.needs_identity && !table.tree_has_identity;
    let is_missing = |table: &Table| is_outside(table) && table.in_inserts == Membership::None;
    let partial = partial_roots(tables);
    let warnings = [
        named(&|table| is_missing(table) && !is_unsafe(table)).map(|names| {
            format!(
                "the publication lacks tables that the lists include: exclude them, or run \
                 ALTER PUBLICATION {main} ADD TABLE {names}"
            )
        }),
        named(&|table| is_missing(table) && is_unsafe(table)).map(|names| {
            format!(
                "the publication lacks tables that the lists include, and PostgreSQL would refuse their updates and \
                 deletes there: exclude {names}, or first give them and their partitions {REMEDY}"
            )
        }),
        named(&|table| table.lacks_identity && partial.contains(&table.root)).map(|names| {
            format!("updates and deletes are not captured for tables without a replica identity: give {names} {REMEDY}")
        }),
        named(&|table| table.lacks_identity && publication.needs_identity && table.in_main != Membership::None).map(
            |names| {
                format!(
                    "PostgreSQL refuses updates and deletes of tables that the publication {main} has without a \
                     replica identity: give {names} {REMEDY}"
                )
            },
        ),
    ];
    warnings.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::Membership::{Implied, Listed, None};
    use super::*;

    #[test]
    fn only_a_table_with_a_replica_identity_gets_into_the_publication_of_updates() {
        let paired = Publication { has_all_tables: false, is_paired: true, needs_identity: true };
        let single = Publication { is_paired: false, ..paired };
        for (publication, has_identity, [in_main, in_inserts], expected) in [
            (paired, true, [None, None], "main ADD"),
            (paired, true, [Implied, None], ""),
            (paired, true, [None, Listed], "main ADD; inserts DROP"),
            (paired, false, [None, None], "inserts ADD"),
            (paired, false, [None, Implied], ""),
            (paired, false, [Listed, None], "inserts ADD; main DROP"),
            (single, false, [None, None], ""),
            (single, false, [Listed, None], ""),
            (Publication { needs_identity: false, ..single }, false, [None, None], "main ADD"),
        ] {
            let tables = [true, false].map(|is_captured| Table {
                root: is_captured.to_string(),
                quoted: "t".into(),
                is_captured,
                lacks_identity: !has_identity,
                tree_has_identity: has_identity,
                was_edited: false,
                in_main,
                in_inserts,
            });
            let found = changes(publication, &["main".into(), "inserts".into()], &tables).join(" | ");
            assert_eq!(found.replace("ALTER PUBLICATION ", "").replace(" TABLE ONLY t", ""), expected);
        }
    }
}
