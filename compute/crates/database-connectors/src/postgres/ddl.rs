//! Finds the DDL that has changed rows, and the tables that have joined the publication. The WAL has no DDL, so the
//! catalogue is compared with a stored copy.

use std::collections::{BTreeMap, BTreeSet};

use connector::{Error, Output};
use serde::{Deserialize, Serialize};

use super::PostgresSource;
use super::connection::Connection;
use super::labels::Hashes;
use super::publication::Publication;
use super::types::Declared;
use crate::change::coverage::Coverage;
use crate::change::drift::{Cause, Drifts, Name};
use crate::change::settings::Snapshot;

/// The sum changes with every definition, and is much cheaper than [`SHAPES`].
const CHECKSUM: &str = "
    SELECT sum(hashtext(version)) FROM (
        SELECT c.oid || ' ' || c.xmin || ' ' || a.xmin FROM pg_class c JOIN pg_attribute a ON attrelid = c.oid
        WHERE attrelid >= 16384 AND attnum > 0 AND relkind IN ('r', 'p', 'c') AND relpersistence = 'p'
        UNION ALL SELECT xmin::text FROM pg_namespace UNION ALL SELECT xmin::text FROM pg_publication_rel
        UNION ALL SELECT xmin::text FROM pg_enum
    ) AS versions(version)";

/// Lists each published table `c` with each table `l` that stores its rows.
///
/// The catalogue's row for `ctid` keeps the command that created a table. Renaming the table writes the row of its type
/// again, and attaching it those of all its columns. `parts` are a column's type and all types within it. The column
/// `rngmultitypid` is read from JSON, because PostgreSQL 12 and 13 lack it.
const SHAPES: &str = "
    SELECT c.oid, nspname, c.relname, c.relispartition, to_jsonb(p)->>'attnames', l.oid, json_build_object(
        'name', ARRAY[nspname, c.relname], 'file', l.relfilenode::int8, 'width', l.relnatts,
        'last_dropped', (SELECT max(attnum) FROM pg_attribute WHERE attrelid = l.oid AND attisdropped),
        'has_key', EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND (indisprimary OR indisreplident)),
        'was_renamed', EXISTS (SELECT FROM pg_type t JOIN pg_attribute b ON attrelid = c.oid AND attname = 'ctid'
                               WHERE t.oid = c.reltype AND NOT (t.xmin = b.xmin AND t.cmin = b.cmin)),
        'attachments', ARRAY(SELECT i.xmin::text::int8 FROM pg_inherits i
            WHERE inhrelid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(l.oid))) ORDER BY inhrelid),
        'ancestors', ARRAY(SELECT relid::oid::int8 FROM pg_partition_ancestors(l.oid) WHERE relid <> l.oid),
        'was_attached', EXISTS (SELECT FROM pg_inherits JOIN pg_attribute b ON attrelid = inhrelid AND attname = 'ctid'
            WHERE inhrelid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(l.oid))) AND NOT EXISTS (
                SELECT FROM pg_attribute a
                WHERE a.attrelid = inhrelid AND a.attnum > 0 AND a.xmin = b.xmin AND a.cmin = b.cmin)),
        'memberships', ARRAY(SELECT id::int8 FROM memberships WHERE prrelid = ANY (lineage) ORDER BY id),
        'is_newer_than_parent', EXISTS (
            SELECT FROM memberships m JOIN pg_inherits i ON inhrelid = l.oid
            WHERE prrelid = ANY (lineage) AND prrelid <> l.oid AND age(i.xmin) BETWEEN 0 AND m.age - 1),
        'columns', ARRAY(
            SELECT json_build_object(
                'number', attnum, 'name', attname, 'version', a.xmin::text::int8, 'is_filled', atthasmissing,
                'declared', ARRAY[a.atttypid::int8, a.atttypmod],
                'is_generated', attgenerated <> '', 'labels', coalesce(labels, '{}'),
                'contents', CASE WHEN is_nested THEN hashtext(concat(labels, label_versions, fields)) END,
                'has_changeable_contents', is_nested AND (labels IS NOT NULL OR has_altered_field IS TRUE))
            FROM pg_attribute a,
            LATERAL (WITH RECURSIVE parts(id) AS (
                         SELECT atttypid WHERE atttypid >= 16384
                         UNION SELECT unnest(ARRAY[typelem, typbasetype] || ARRAY(
                             SELECT f.atttypid FROM pg_attribute f WHERE f.attrelid = typrelid
                             UNION ALL SELECT rngsubtype FROM pg_range r WHERE typtype IN ('r', 'm')
                                 AND y.oid IN (rngtypid, (to_jsonb(r)->>'rngmultitypid')::oid)))
                         FROM parts JOIN pg_type y ON y.oid = parts.id)
                     SELECT array_agg(id), count(*) > 0 AND NOT EXISTS (
                         SELECT FROM pg_type y JOIN pg_type z ON z.oid = ANY (ARRAY[y.oid, y.typelem, y.typbasetype])
                         WHERE y.oid = atttypid AND z.typtype = 'e')
                     FROM parts) AS parts(types, is_nested),
            LATERAL (SELECT array_agg(ARRAY[e.oid::int8, hashtext(enumlabel)] ORDER BY e.oid),
                            array_agg(e.xmin::text ORDER BY e.oid)
                     FROM pg_enum e WHERE enumtypid = ANY (types)) AS enums(labels, label_versions),
            LATERAL (SELECT array_agg(ARRAY[y.oid::int8, f.attnum, f.attisdropped::int] ORDER BY y.oid, f.attnum),
                            bool_or(NOT (f.xmin = y.xmin AND f.cmin = y.cmin))
                     FROM pg_type y JOIN pg_attribute f ON f.attrelid = typrelid AND f.attnum > 0
                     WHERE y.oid = ANY (types)) AS composites(fields, has_altered_field)
            WHERE attrelid = l.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum))
    FROM pg_publication_tables p JOIN pg_namespace n ON nspname = schemaname
    JOIN pg_class c ON relnamespace = n.oid AND relname = tablename
    CROSS JOIN LATERAL (SELECT c.oid UNION SELECT relid::oid FROM pg_partition_tree(c.oid) WHERE c.relkind = 'p') AS t(id)
    JOIN pg_class l ON l.oid = t.id AND l.relkind = 'r'
    CROSS JOIN LATERAL (SELECT l.oid || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(l.oid))) AS tree(lineage)";

/// What [`SHAPES`] knows as `memberships`, once a condition has chosen the publications.
const MEMBERSHIPS: &str = "
    SELECT r.oid AS id, prrelid, age(r.xmin) AS age FROM pg_publication_rel r JOIN pg_publication p ON p.oid = prpubid";

/// What is stored in the offset topic: the tables that store captured rows, by their ids.
type Shapes = BTreeMap<u32, Shape>;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Shape {
    name: Name,
    /// It is the table's id at first, and changes when the table is rewritten.
    file: u32,
    /// The highest number that a column has had.
    width: u16,
    has_key: bool,
    was_renamed: bool,
    /// The transactions that made partitions of the table and its ancestors.
    attachments: Vec<u32>,
    /// With `topic.mode=database`, the tables of which it is a partition. A copy has its rows in those too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ancestors: Option<Vec<u32>>,
    /// One of these existed before it became a partition.
    was_attached: bool,
    /// It is a partition that the publication names by its root, so the WAL lacks its truncations.
    #[serde(skip)]
    is_via_root: bool,
    /// The ids of the rows of `pg_publication_rel` that publish it. If none of them lasts, the log has a gap.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    memberships: Vec<u32>,
    /// It became a partition after a table above it had joined the publication.
    #[serde(default, skip_serializing)]
    is_newer_than_parent: bool,
    /// If it has appeared, the log lacks the rows that it had until then.
    #[serde(skip)]
    joins_with_rows: bool,
    /// Only the published ones.
    columns: Vec<Column>,
    /// The highest number of a dropped column.
    #[serde(default, skip_serializing)]
    last_dropped: Option<u16>,
    /// The names that published columns have lost. Copies still have their values.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    former_names: BTreeSet<String>,
    /// A column came and went between two looks at the catalogue, so that its name is unknown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    had_unseen_column: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Column {
    number: u16,
    name: String,
    /// The transaction that has last altered it.
    version: u32,
    /// Some changes of its type rewrite no table, as from `timestamp` to `timestamptz` in UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    declared: Option<Declared>,
    /// It was added with a default, which the older rows have without storing it.
    is_filled: bool,
    #[serde(default, skip_serializing)]
    is_generated: bool,
    /// The id of each value of the enums in its type, in ascending order, with the hash of its name. Rows store only the id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    labels: Vec<(u32, i32)>,
    /// The hash of the enums and composite types in its type. The stream cannot check the text that it publishes for those,
    /// so any change of them counts. A column whose [labels the stream checks](super::labels) has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    contents: Option<i32>,
    /// The `contents` have a label, which may have had another name, or a composite type that has been altered.
    #[serde(default, skip_serializing)]
    has_changeable_contents: bool,
}

impl PostgresSource {
    /// Records the drifts since the last call, unless the catalogue still has `checksum`. Tables that are not `covered`
    /// are about to get their first snapshot.
    pub(super) async fn check_ddl(
        &self,
        connection: &mut Connection,
        output: &Output,
        covered: Option<&Coverage>,
        checksum: &mut String,
    ) -> Result<(), Error> {
        let [present_checksum] = connection.one(CHECKSUM).await?;
        if present_checksum == *checksum {
            return Ok(());
        }
        let offset_name = self.settings.offset_name("shapes");
        let former: Option<Shapes> =
            output.offset(&offset_name).map(serde_json::from_value).transpose().map_err(unreadable)?;
        let publication = self.find_publication(connection).await?.unwrap_or_default();
        let is_own = self.is_own_publication();
        let query =
            format!("WITH memberships AS NOT MATERIALIZED ({MEMBERSHIPS} WHERE {is_own}) {SHAPES} WHERE {is_own}");
        // A locked table must not hold up the changes of the others. Only the first copy cannot be made later.
        let rows = match former {
            Some(_) => connection.texts_unless_locked(&query).await?,
            None => Some(connection.texts(&query).await?),
        };
        let Some(rows) = rows else { return Ok(()) };
        let mut present = self.shapes(connection, publication, rows).await?;
        let mut suspected = former.as_ref().map(|former| compare(former, &mut present)).unwrap_or_default();
        let labels = self.stored_labels(output)?;
        suspected.extend(renamed(&labels, &present));
        // Only a table that the source has added itself is known to be new, so that all its rows count as changes.
        if self.settings.snapshot == Snapshot::NoData && !publication.is_paired {
            suspected.retain(|(_, cause)| !matches!(cause, Cause::Joined(_)));
        }
        // The copy of a database gets other types only with a snapshot, so it needs that of an empty table too.
        let needs_types = |id: u32| {
            let shapes = present.get(&id).zip(former.as_ref().and_then(|former| former.get(&id)));
            self.settings.has_transactions && shapes.is_some_and(|(new, old)| new.has_other_types(old))
        };
        let mut found = Vec::new();
        for (name, cause) in suspected {
            if !self.settings.captures(&name.0, &name.1) || covered.is_some_and(|old| !old.has(&name.0, &name.1)) {
                continue;
            }
            if let Cause::Changed(Some(id)) | Cause::Joined(id) = cause
                && !needs_types(id)
            {
                let mut query = format!("SELECT pg_relation_size({id}::oid)");
                if matches!(cause, Cause::Joined(_)) {
                    // After a vacuum, only the statistics tell that the log lacks rows which came and went.
                    query += &format!(" + pg_stat_get_tuples_inserted({id}::oid)");
                }
                match connection.texts_unless_locked::<1>(&query).await? {
                    None => return Ok(()),
                    Some(size) if size == [["0"]] => continue,
                    Some(_) => {}
                }
            }
            found.push((name, cause));
        }
        let keys: BTreeMap<&Name, bool> = present.values().map(|shape| (&shape.name, shape.has_key)).collect();
        Drifts::record(&self.settings, output, &found, |name| keys.get(name).copied()).await?;
        output.checkpoint(&offset_name, connector::json!(present));
        *checksum = present_checksum;
        output.flush().await?;
        if !labels.is_empty() {
            self.forget_labels(output);
        }
        Ok(())
    }

    async fn shapes(
        &self,
        connection: &mut Connection,
        publication: Publication,
        rows: Vec<[String; 7]>,
    ) -> Result<Shapes, Error> {
        let mut shapes = Shapes::new();
        for [id, schema, table, is_partition, listed, leaf, shape] in rows {
            if is_partition != "t" && !self.settings.captures(&schema, &table) {
                continue;
            }
            let Some(name) = self.captured_name(connection, &id, &schema, &table).await? else { continue };
            let mut shape: Shape = serde_json::from_str(&shape).map_err(unreadable)?;
            let has_own_name = id == leaf && name == shape.name;
            // The rows that are attached under the name of a published table are an effect of DDL.
            let is_new_partition = shape.is_newer_than_parent && !(shape.was_attached && has_own_name);
            shape.joins_with_rows = !publication.has_all_tables && !is_new_partition;
            shape.memberships.retain(|_| !publication.has_all_tables);
            // Such a table is published in the same way whether it is a partition or not.
            if (publication.has_all_tables || publication.is_paired) && has_own_name {
                shape.attachments.clear();
                shape.was_attached &= self.settings.has_transactions;
            }
            shape.ancestors.take_if(|_| !self.settings.has_transactions);
            // The name of a parent says nothing about the rows of its new partition.
            shape.was_renamed &= has_own_name;
            let listed: Option<Vec<String>> = serde_json::from_str(&listed).ok();
            shape.columns.retain(|column| {
                let is_listed = listed.as_ref().is_none_or(|names| names.contains(&column.name));
                self.settings.publishes(&name.0, &name.1, &column.name)
                    && if column.is_generated { self.reads_generated } else { is_listed }
            });
            shapes.insert(
                serde_json::from_str(&leaf).map_err(unreadable)?,
                Shape { name, is_via_root: id != leaf, ..shape },
            );
        }
        Ok(shapes)
    }
}

impl Column {
    /// Whether a column that has appeared can have other values than the log gave it.
    fn may_differ_from_log(&self) -> bool {
        self.is_filled || self.has_changeable_contents
    }

    fn has_other_type(&self, former: &Column) -> bool {
        self.declared.zip(former.declared).is_some_and(|(new, old)| new.differs_from(old))
    }

    /// Whether a change of its type gives the stored values another text.
    fn has_other_text(&self, former: &Column) -> bool {
        let hash_of = |id| self.labels.binary_search_by_key(id, |label| label.0).map(|index| self.labels[index].1);
        self.contents.zip(former.contents).is_some_and(|(new, old)| new != old)
            || former.labels.iter().any(|(id, hash)| hash_of(id).is_ok_and(|new| new != *hash))
    }
}

impl Shape {
    fn continues(&self, former: &Shape) -> bool {
        (&self.name, &self.attachments) == (&former.name, &former.attachments)
    }

    /// Whether the table has left the publications for a time, or has moved from one to the other.
    fn has_gap(&self, former: &Shape) -> bool {
        let (new, old) = (&self.memberships, &former.memberships);
        !new.is_empty() && !old.is_empty() && !new.iter().any(|id| old.contains(id))
    }

    /// `former` is `None` for a table that has appeared.
    fn remember_columns(&mut self, former: Option<&Shape>) {
        self.had_unseen_column = self.last_dropped > former.map(|former| former.width);
        let Some(former) = former else { return };
        self.had_unseen_column |= former.had_unseen_column;
        let names = former.columns.iter().map(|column| &column.name).chain(&former.former_names);
        self.former_names = names.filter(|name| self.columns.iter().all(|new| new.name != **name)).cloned().collect();
    }

    fn has_other_types(&self, former: &Shape) -> bool {
        self.columns.iter().any(|new| former.columns.iter().any(|old| old.name == new.name && new.has_other_type(old)))
    }

    fn has_other_values(&self, former: &Shape) -> bool {
        if self.ancestors.as_ref().zip(former.ancestors.as_ref()).is_some_and(|(new, old)| new != old) {
            return true;
        }
        let is_rewritten = self.file != former.file;
        self.columns.iter().any(|column| match former.columns.iter().find(|old| old.name == column.name) {
            Some(old) => {
                old.number != column.number
                    || is_rewritten && old.version != column.version
                    || column.has_other_type(old)
                    || column.has_other_text(old)
            }
            None if self.had_unseen_column || former.former_names.contains(&column.name) => true,
            // It has another name or was not published; or it is new, with a constant default or a computed one.
            None => column.number <= former.width || column.may_differ_from_log() || is_rewritten,
        })
    }

    /// Whether the log has all rows of a table that has appeared.
    fn is_as_created(&self, id: u32) -> bool {
        self.file == id
            && !self.was_renamed
            && !self.was_attached
            && !self.had_unseen_column
            && !self.columns.iter().any(Column::may_differ_from_log)
    }
}

/// Also passes on to `present` which columns its tables once had.
fn compare(former: &Shapes, present: &mut Shapes) -> Vec<(Name, Cause)> {
    present.iter_mut().for_each(|(id, new)| new.remember_columns(former.get(id)));
    let gone = former.iter().filter(|(id, old)| !present.get(id).is_some_and(|new| new.continues(old)));
    // `Drifts::record` learns from the present tables which of the names are still in use.
    let gone = gone.map(|(_, old)| (old.name.clone(), Cause::Dropped));
    let changed = present.iter().filter_map(|(id, new)| {
        let cause = match former.get(id) {
            None if !new.is_as_created(*id) => Cause::Changed(Some(*id)),
            Some(old) if !new.continues(old) || new.has_other_values(old) => Cause::Changed(Some(*id)),
            // The catalogue does not tell a truncation from `VACUUM FULL`.
            Some(old) if new.is_via_root && new.file != old.file => Cause::Removed,
            _ => return None,
        };
        Some((new.name.clone(), cause))
    });
    let joined = present.iter().flat_map(|(id, new)| {
        let causes = match former.get(id) {
            None => [None, new.joins_with_rows.then_some(Cause::Joined(*id))],
            // Without a key, a copy would have the rows twice.
            Some(old) if new.has_gap(old) => [Some(Cause::Removed), new.has_key.then_some(Cause::Joined(*id))],
            Some(_) => [None, None],
        };
        causes.into_iter().flatten().map(|cause| (new.name.clone(), cause))
    });
    gone.chain(changed).chain(joined).collect()
}

/// Returns the tables with a label that has been `published` under another name.
fn renamed(published: &Hashes, present: &Shapes) -> Vec<(Name, Cause)> {
    let is_renamed = |(id, hash): &(u32, i32)| published.get(id).is_some_and(|old| old != hash);
    let tables = present.iter().filter(|(_, shape)| shape.columns.iter().flat_map(|one| &one.labels).any(is_renamed));
    tables.map(|(id, shape)| (shape.name.clone(), Cause::Changed(Some(*id)))).collect()
}

fn unreadable(error: serde_json::Error) -> Error {
    Error::unavailable("the definitions of the tables cannot be read", &error)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = r#"{"7":{"name":["s","t"],"file":7,"width":1,"has_key":true,"was_renamed":false,
        "attachments":[],"was_attached":false,"columns":[{"number":1,"name":"a","version":5,"is_filled":false}]}}"#;

    #[test]
    fn the_stored_form_and_its_changes() {
        let check = |edits: &[(&str, &str)], expected: &[Cause]| {
            let edited = edits.iter().fold(GOLDEN.to_owned(), |text, (old, new)| text.replace(old, new));
            let found = compare(&serde_json::from_str(GOLDEN).unwrap(), &mut serde_json::from_str(&edited).unwrap());
            assert_eq!(found.into_iter().map(|(_, cause)| cause).collect::<Vec<_>>(), expected, "{edits:?}");
        };
        let (rewritten, altered, changed) = ((":7", ":9"), (":5", ":6"), Cause::Changed(Some(7)));
        let added = (r#"1,"name":"a""#, r#"2,"name":"b""#);
        for harmless in [rewritten, altered, added] {
            check(&[harmless], &[]);
        }
        check(&[altered, rewritten], &[changed]);
        check(&[added, rewritten], &[changed]);
        check(&[added, ("false}", "true}")], &[changed]);
        check(&[(r#""a""#, r#""b""#)], &[changed]);
        check(&[("7", "8")], &[Cause::Dropped]);
        check(&[("[]", "[6]")], &[Cause::Dropped, changed]);
    }

    #[test]
    fn the_log_has_a_gap_if_no_membership_of_a_table_lasts() {
        let with = |memberships: &str| GOLDEN.replace("]}}", &format!(r#"],"memberships":{memberships}}}}}"#));
        let golden: connector::Value = with("[3]").parse().unwrap();
        assert_eq!(connector::json!(serde_json::from_value::<Shapes>(golden.clone()).unwrap()), golden);
        let gap = vec![Cause::Removed, Cause::Joined(7)];
        for (former, expected) in [(with("[2,3]"), vec![]), (GOLDEN.into(), vec![]), (with("[2]"), gap)] {
            let mut present = serde_json::from_value(golden.clone()).unwrap();
            let found = compare(&serde_json::from_str(&former).unwrap(), &mut present);
            assert_eq!(found.into_iter().map(|(_, cause)| cause).collect::<Vec<_>>(), expected, "{former}");
        }
    }

    #[test]
    fn only_a_renamed_value_of_an_enum_changes_rows() {
        let with = |labels: &str| GOLDEN.replace("false}", &format!(r#"false,"labels":{labels}}}"#));
        let golden: connector::Value = with("[[3,-1]]").parse().unwrap();
        let former: Shapes = serde_json::from_value(golden.clone()).unwrap();
        assert_eq!(connector::json!(former), golden);
        for (present, count) in [("[[2,5],[3,-1]]", 0), ("[[3,5]]", 1)] {
            assert_eq!(compare(&former, &mut serde_json::from_str(&with(present)).unwrap()).len(), count, "{present}");
        }
    }

    #[test]
    fn any_change_of_the_types_within_another_changes_rows() {
        let with = |contents: i32| GOLDEN.replace("false}", &format!(r#"false,"contents":{contents}}}"#));
        let golden: connector::Value = with(-3).parse().unwrap();
        assert_eq!(connector::json!(serde_json::from_value::<Shapes>(golden.clone()).unwrap()), golden);
        for (former, count) in [(with(-3), 0), (with(4), 1), (GOLDEN.into(), 0)] {
            let mut present = serde_json::from_value(golden.clone()).unwrap();
            assert_eq!(compare(&serde_json::from_str(&former).unwrap(), &mut present).len(), count, "{former}");
        }
    }

    #[test]
    fn another_type_changes_rows_even_if_the_table_is_not_rewritten() {
        let with = |declared: &str| GOLDEN.replace("false}", &format!(r#"false,"declared":[{declared}]}}"#));
        let golden: connector::Value = with("1184,-1").parse().unwrap();
        assert_eq!(connector::json!(serde_json::from_value::<Shapes>(golden.clone()).unwrap()), golden);
        for (former, count) in [(with("1184,-1"), 0), (with("1114,-1"), 1), (with("1184,3"), 1), (GOLDEN.into(), 0)] {
            let mut present = serde_json::from_value(golden.clone()).unwrap();
            assert_eq!(compare(&serde_json::from_str(&former).unwrap(), &mut present).len(), count, "{former}");
        }
    }

    #[test]
    fn a_value_of_an_enum_was_published_under_a_former_name() {
        let golden = r#"{"3":-1}"#;
        let published: Hashes = serde_json::from_value(golden.parse().unwrap()).unwrap();
        assert_eq!(connector::json!(published).to_string(), golden);
        for (labels, count) in [("[[2,5],[3,-1]]", 0), ("[[3,5]]", 1)] {
            let present = GOLDEN.replace("false}", &format!(r#"false,"labels":{labels}}}"#));
            assert_eq!(renamed(&published, &serde_json::from_str(&present).unwrap()).len(), count, "{labels}");
        }
    }

    #[test]
    fn a_copy_learns_of_attached_and_detached_tables() {
        let with = |ancestors: &str| GOLDEN.replace("]}}", &format!(r#"],"ancestors":{ancestors}}}}}"#));
        let golden: connector::Value = with("[3]").parse().unwrap();
        assert_eq!(connector::json!(serde_json::from_value::<Shapes>(golden.clone()).unwrap()), golden);
        for (former, present, count) in
            [(with("[]"), "[3]", 1), (with("[3]"), "[]", 1), (with("[3]"), "[3]", 0), (GOLDEN.into(), "[3]", 0)]
        {
            let mut present = serde_json::from_str(&with(present)).unwrap();
            assert_eq!(compare(&serde_json::from_str(&former).unwrap(), &mut present).len(), count, "{former}");
        }
    }

    #[test]
    fn a_column_takes_the_name_of_a_dropped_one() {
        let added = GOLDEN.replace(r#"1,"name":"a""#, r#"2,"name":"b""#);
        for (stored, count) in
            [(r#""former_names":["b"]"#, 1), (r#""former_names":["c"]"#, 0), (r#""had_unseen_column":true"#, 1)]
        {
            let golden: connector::Value = GOLDEN.replace("]}}", &format!("],{stored}}}}}")).parse().unwrap();
            let former: Shapes = serde_json::from_value(golden.clone()).unwrap();
            assert_eq!(connector::json!(former), golden);
            assert_eq!(compare(&former, &mut serde_json::from_str(&added).unwrap()).len(), count, "{stored}");
        }
    }
}
