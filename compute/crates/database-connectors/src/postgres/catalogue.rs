//! Completes the description of a table with what only the catalogue knows: its key, and what its types are based on.

use connector::values::{Column, Type, Value};
use connector::{Error, Output};

use super::connection::Connection;
use super::pgoutput::{Attribute, Field, Relation};
use super::types::Declared;
use super::{PostgresSource, types};
use crate::change::Table;
use crate::change::drift::{Cause, Drifts};
use crate::change::settings::Settings;
use crate::change::unlogged::{self, PARTITIONS, Partitioning};
use crate::reader::Malformed;

/// The condition that the table of the column `a` has a primary key without generated columns.
pub(super) const HAS_LOGGED_KEY: &str = "EXISTS (SELECT FROM pg_index WHERE indrelid = a.attrelid AND indisprimary
    AND NOT EXISTS (SELECT FROM pg_attribute k
                    WHERE k.attrelid = indrelid AND k.attnum = ANY (indkey) AND k.attgenerated <> ''))";

/// The [`Partitioning`] of the table `c`. Its bounds are read without the table's id, which would take a lock.
const PARTITIONING: &str = "
    SELECT json_build_object(
        'levels', ARRAY(
            SELECT json_build_object(
                'table', ARRAY[nspname, l.relname], 'bound', pg_get_expr(l.relpartbound, 0),
                'key', (SELECT json_build_array(partstrat, ARRAY(
                            SELECT attname FROM unnest(partattrs::int2[]) WITH ORDINALITY AS k(number, place)
                            LEFT JOIN pg_attribute ON attrelid = l.oid AND attnum = number ORDER BY k.place))
                        FROM pg_partitioned_table WHERE partrelid = l.oid))
            FROM (SELECT id::oid, depth FROM pg_partition_ancestors(c.oid) WITH ORDINALITY AS a(id, depth)
                  UNION SELECT c.oid, 1) AS a
            JOIN pg_class l ON l.oid = a.id JOIN pg_namespace n ON n.oid = l.relnamespace ORDER BY depth DESC),
        'others', ARRAY(
            SELECT json_build_array(nspname, o.relname)
            FROM pg_partitioned_table JOIN pg_class o ON o.oid = partrelid JOIN pg_namespace n ON n.oid = o.relnamespace
            WHERE pg_partition_root(o.oid) IS DISTINCT FROM pg_partition_root(c.oid) AND NOT EXISTS (
                SELECT attname FROM pg_attribute WHERE attrelid = o.oid AND attnum > 0 AND NOT attisdropped
                EXCEPT SELECT attname FROM pg_attribute WHERE attrelid = c.oid)
            ORDER BY o.oid))
    FROM pg_class c";

/// A captured table.
pub(super) struct Described {
    pub relation: Relation,
    pub table: Table,
    /// The indexes of the key's columns.
    pub key: Vec<usize>,
    /// The key is `DEFERRABLE`, so that rows can share it within a transaction, and the messages rely on it.
    pub is_deferrable: bool,
    /// The number of generated columns at the end of the relation, which the log lacks.
    pub generated: usize,
    /// The property [`PARTITIONS`], if a copy needs it.
    pub partitions: Option<(&'static str, String)>,
    /// The index of each published column that has an enum or an array of one, with the id of that enum.
    pub enums: Vec<(usize, u32)>,
    kinds: Vec<Type>,
}

impl Described {
    /// The table is published under `schema` and `name`, which for a partition may be those of its parent.
    pub(super) async fn new(
        connection: &mut Connection,
        source: &PostgresSource,
        mut relation: Relation,
        (schema, name): (String, String),
    ) -> Result<Described, Error> {
        let (settings, logged) = (&source.settings, relation.columns.len());
        if source.reads_generated {
            let condition = format!("attgenerated <> '' AND {HAS_LOGGED_KEY}");
            for column in attributes(connection, relation.id, &condition).await? {
                let is_logged = relation.columns.iter().any(|other| other.name == column.name);
                if !is_logged && settings.publishes(&schema, &name, &column.name) {
                    relation.columns.push(column);
                }
            }
        }
        let (mut columns, mut enums) = (Vec::new(), Vec::new());
        for (index, column) in relation.columns.iter().enumerate() {
            let (column, enum_id) = typed(connection, column).await?;
            enums.extend(enum_id.filter(|_| settings.publishes(&schema, &name, &column.name)).map(|id| (index, id)));
            columns.push(column);
        }
        // The catalogue is of now, and the relation may be older. So its identity wins, and only the order is taken.
        let (mut key, is_deferrable) = key_columns(connection, relation.id).await?;
        let identity = relation.columns.iter().filter(|column| column.is_identity && !relation.logs_whole_rows);
        let mut identity: Vec<String> = identity.map(|column| column.name.clone()).collect();
        if !identity.is_empty() {
            identity.sort_by_key(|name| key.iter().position(|other| other == name));
            key = identity;
        } else if !key.iter().all(|name| relation.columns.iter().any(|column| column.name == *name)) {
            key.clear();
        }
        let kinds = columns.iter().map(|column| column.of.clone()).collect();
        // Within a transaction, only all its values tell a row from another one with its deferrable key.
        let identity = if is_deferrable && settings.has_transactions { &[] } else { &key[..] };
        let is_deferrable = is_deferrable && !settings.has_transactions;
        let table = Table::new(settings, (&schema, &name), columns, identity).map_err(Error::Unavailable)?;
        let position = |name: &String| relation.columns.iter().position(|column| column.name == *name);
        let (key, generated) = (key.iter().filter_map(position).collect(), relation.columns.len() - logged);
        let partitions = if settings.has_transactions { partitions(connection, relation.id).await? } else { None };
        Ok(Described { relation, table, key, is_deferrable, generated, partitions, enums, kinds })
    }

    /// Whether a published column has another type than in the `former` description of the same table.
    pub(super) fn has_other_types(&self, former: &Described, settings: &Settings) -> bool {
        let declared = |column: &Attribute| Declared(column.type_id, column.modifier);
        let is_published = |column: &&Attribute| settings.publishes(&self.table.schema, &self.table.name, &column.name);
        self.relation.columns.iter().filter(is_published).any(|new| {
            former.relation.columns.iter().any(|old| old.name == new.name && declared(new).differs_from(declared(old)))
        })
    }

    /// Records that the log lacks something that has happened to the table.
    pub(super) async fn record_as_changed(&self, settings: &Settings, output: &Output) -> Result<(), Error> {
        let own = (self.table.schema.clone(), self.table.name.clone());
        let found = [(own.clone(), Cause::Changed(Some(self.relation.id)))];
        Drifts::record(settings, output, &found, |name| (*name == own).then_some(!self.key.is_empty())).await
    }

    pub(super) fn values<'a>(
        &self,
        fields: impl ExactSizeIterator<Item = Field<'a>>,
    ) -> Result<Vec<Value<'a>>, Malformed> {
        if fields.len() != self.table.width() {
            return Err(Malformed("a row does not have the columns of its table"));
        }
        let value = |(field, kind): (Field<'a>, &Type)| match field {
            Field::Null => Ok(Value::Null),
            Field::Unchanged => Ok(Value::Unchanged),
            Field::Text(text) => types::parse(kind, text),
        };
        fields.zip(&self.kinds).map(value).collect()
    }
}

/// Returns the columns `a` of a table that meet a condition.
pub(super) async fn attributes(
    connection: &mut Connection,
    table: u32,
    condition: &str,
) -> Result<Vec<Attribute>, Error> {
    let query = format!(
        "SELECT attname, atttypid, atttypmod FROM pg_attribute a
         WHERE attrelid = {table} AND attnum > 0 AND NOT attisdropped AND {condition} ORDER BY attnum"
    );
    let attribute = |[name, type_id, modifier]: [String; 3]| {
        Some(Attribute { name, is_identity: false, type_id: type_id.parse().ok()?, modifier: modifier.parse().ok()? })
    };
    let attributes: Option<_> = connection.texts(&query).await?.into_iter().map(attribute).collect();
    Ok(attributes.ok_or(Malformed("a column's type is not a number"))?)
}

async fn partitions(connection: &mut Connection, table: u32) -> Result<Option<(&'static str, String)>, Error> {
    let Some([text]) = connection.texts(&format!("{PARTITIONING} WHERE c.oid = {table}")).await?.pop() else {
        return Ok(None);
    };
    let found: Partitioning = unlogged::parse(PARTITIONS, &text)?;
    Ok((found.levels.len() > 1 || !found.others.is_empty()).then(|| (PARTITIONS, connector::json!(found).to_string())))
}

/// Returns the columns of the index that is the replica identity, or else of the primary key, and whether it is
/// deferrable.
async fn key_columns(connection: &mut Connection, table: u32) -> Result<(Vec<String>, bool), Error> {
    let query = format!(
        "SELECT attname, indimmediate FROM pg_index i JOIN pg_class c ON c.oid = indrelid
         CROSS JOIN unnest(indkey::int2[]) WITH ORDINALITY AS k(number, place)
         JOIN pg_attribute ON attrelid = indrelid AND attnum = number
         WHERE indrelid = {table} AND place <= indnkeyatts
           AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END
         ORDER BY place"
    );
    let columns = connection.texts(&query).await?;
    let is_deferrable = columns.iter().any(|[_, is_immediate]| is_immediate == "f");
    Ok((columns.into_iter().map(|[name, _]| name).collect(), is_deferrable))
}

/// Follows domains and one array to a built-in type. If they lead to an enum, its id is returned too.
async fn typed(connection: &mut Connection, column: &Attribute) -> Result<(Column, Option<u32>), Error> {
    let mut enum_id = None;
    let (mut type_id, mut modifier, mut is_array) = (column.type_id, column.modifier, false);
    let element = loop {
        if let Some(kind) = types::built_in(type_id, modifier) {
            break kind;
        }
        let query = format!(
            "SELECT typbasetype, typtypmod, CASE WHEN typoutput = 'array_out'::regproc AND typdelim = ',' THEN typelem END,
                    typtype
             FROM pg_type WHERE oid = {type_id}"
        );
        let Some([base, base_modifier, element, class]) = connection.texts(&query).await?.pop() else {
            break Type::Text;
        };
        enum_id = (class == "e").then_some(type_id);
        match (base.parse(), element.parse()) {
            (Ok(base @ 1..), _) => (type_id, modifier) = (base, base_modifier.parse().unwrap_or(-1)),
            (_, Ok(element)) if !is_array => (type_id, is_array) = (element, true),
            _ => break Type::Text,
        }
    };
    let native = tokio_postgres::types::Type::from_oid(type_id).map(|built_in| built_in.name().to_owned());
    let column = Column {
        name: column.name.clone(),
        of: if is_array { Type::Array(Box::new(element)) } else { element },
        native: native.filter(|name| types::NATIVE.contains(&name.as_str())),
    };
    Ok((column, enum_id))
}
