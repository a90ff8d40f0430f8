//! The sink `cassandra`. Records are written concurrently, and their timestamps give them their order.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use connector::changes::{self, Action, Changes};
use connector::values::time::{DAY_NANOS, unit_nanos};
use connector::values::{Fields, Times, Type, Value, hex};
use connector::{
    BadRecord, Batching, Config, Connector, Error, InvalidConfig, Key, Record, Rejection, Role, Sink, async_trait,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use scylla::client::session::Session;
use scylla::client::session_builder::SessionBuilder;
use scylla::cluster::metadata::{CollectionType, ColumnType, NativeType, Table};
use scylla::errors::{DbError, ExecutionError, RequestAttemptError};
use scylla::response::query_result::QueryResult;
use scylla::statement::prepared::PreparedStatement;
use scylla::statement::{Consistency, Statement};

use crate::{Address, converted, not_connected, text_pair};

pub(crate) const SINK: Connector = Connector {
    name: "cassandra",
    description: "Writes each message as a row to Apache Cassandra or ScyllaDB.\n\n\
        With `keyname` and `columnName`, the key and the value go to these two text columns, as in Pulsar. A message without a \
        key has its value as its key, and a null value deletes the row. Without them, the fields of a JSON object or record go \
        to the columns of the same names. The connection has no TLS.",
    keys: &[KEYS, changes::KEYS],
    role: Role::Sink(new),
};

#[rustfmt::skip]
const KEYS: &[Key] = &[
    Key::list("roots", "Some nodes, as `host:port`.").required(),
    Key::text("keyspace", "The keyspace. As in CQL, a name is case-sensitive only in double quotes.").required(),
    Key::text("columnFamily", "The table.").required(),
    Key::text("keyname", "The column for the key, which is the whole primary key."),
    Key::text("columnName", "The column for the value."),
    Key::text("userName", "The role to log in as."),
    Key::text("password", "Its password.").secret(),
    Key::choice("consistencyLevel", &["ONE", "LOCAL_ONE", "QUORUM", "LOCAL_QUORUM", "EACH_QUORUM", "ALL"], "The replicas that must have a row.").default("LOCAL_QUORUM"),
];

const CONCURRENT_WRITES: usize = 128;

struct Cassandra {
    changes: Changes,
    nodes: Vec<String>,
    login: Option<(String, String)>,
    keyspace: String,
    table: String,
    consistency: Consistency,
    insert: String,
    /// `None` if the records are JSON.
    delete: Option<String>,
    /// The timestamp of the latest record, in microseconds.
    clock: i64,
    connection: Option<Connection>,
}

struct Connection {
    session: Session,
    /// The quoted name, with its keyspace.
    table: String,
    insert: PreparedStatement,
    delete: Option<PreparedStatement>,
}

enum Row {
    Json(String),
    Pair(String, Option<String>),
    /// It lacks unchanged values, so the row that the condition finds must exist.
    Patch {
        json: String,
        condition: String,
    },
    Delete {
        condition: String,
    },
    Skipped,
}

fn new(config: &Config) -> Result<Box<dyn Sink>, InvalidConfig> {
    let (keyspace, name) = (identifier(config, "keyspace")?, identifier(config, "columnFamily")?);
    let table = quoted_table(&keyspace, &name);
    let changes = Changes::new(config);
    let (insert, delete) = match (config.is_set("keyname"), config.is_set("columnName")) {
        (false, false) => (format!("INSERT INTO {table} JSON ? DEFAULT UNSET USING TIMESTAMP ?"), None),
        _ if changes.is_enabled() => return Err("with `sourceTables`, leave out `keyname` and `columnName`".into()),
        (true, true) => {
            let (key, value) = (identifier(config, "keyname")?, identifier(config, "columnName")?);
            let delete = format!(r#"DELETE FROM {table} USING TIMESTAMP ? WHERE "{key}" = ?"#);
            (format!(r#"INSERT INTO {table} ("{key}", "{value}") VALUES (?, ?) USING TIMESTAMP ?"#), Some(delete))
        }
        _ => return Err("the keys `keyname` and `columnName` must be given together".into()),
    };
    Ok(Box::new(Cassandra {
        changes,
        nodes: Address::list(config, "roots", 9042)?.iter().map(Address::to_string).collect(),
        login: crate::login(config)?,
        keyspace,
        table: name,
        consistency: match config.text("consistencyLevel") {
            "ONE" => Consistency::One,
            "LOCAL_ONE" => Consistency::LocalOne,
            "QUORUM" => Consistency::Quorum,
            "EACH_QUORUM" => Consistency::EachQuorum,
            "ALL" => Consistency::All,
            _ => Consistency::LocalQuorum,
        },
        insert,
        delete,
        clock: 0,
        connection: None,
    }))
}

/// Returns the name that a key gives, in the case in which Cassandra stores it. It is safe between double quotes.
fn identifier(config: &Config, key: &str) -> Result<String, String> {
    let name = stored_name(config.text(key));
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Err(format!("the key `{key}` must be a name of letters, digits and `_`"));
    }
    Ok(name)
}

#[async_trait(?Send)]
impl Sink for Cassandra {
    fn batching(&self) -> Batching {
        Batching::default()
    }

    async fn connect(&mut self) -> Result<(), Error> {
        self.connection = None;
        let mut builder = SessionBuilder::new().known_nodes(&self.nodes).keyspaces_to_fetch([self.keyspace.clone()]);
        if let Some((user, password)) = &self.login {
            builder = builder.user(user, password);
        }
        let session = builder.connection_timeout(Duration::from_secs(10)).build().await;
        let session = session.map_err(|error| Error::Unavailable(format!("cannot connect to Cassandra: {error}")))?;
        let delete = match &self.delete {
            Some(text) => Some(self.prepare(&session, text).await?),
            None => None,
        };
        let table = quoted_table(&self.keyspace, &self.table);
        self.connection =
            Some(Connection { insert: self.prepare(&session, &self.insert).await?, delete, session, table });
        Ok(())
    }

    async fn write(&mut self, records: &[Record]) -> Result<Vec<Rejection>, Error> {
        let (rows, mut rejections) = match self.delete {
            Some(_) => converted(records, |record| text_pair(record).map(|(key, value)| Row::Pair(key, value))),
            None => self.json_rows(records).await?,
        };
        #[expect(clippy::disallowed_methods, reason = "Cassandra orders writes by the wall clock")]
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64;
        let first = now.max(self.clock + 1);
        self.clock = first + records.len() as i64;
        let connection = self.connection.as_ref().ok_or_else(not_connected)?;
        let write = |at: usize| {
            let (index, row) = &rows[at];
            async move { Ok::<_, Error>(connection.write(row, first + *index as i64).await?.map(|_| at)) }
        };
        // A patch may need a row of the same batch.
        let (patches, others): (Vec<_>, Vec<_>) =
            (0..rows.len()).partition(|at| matches!(rows[*at].1, Row::Patch { .. }));
        let mut refused = Vec::new();
        for part in [others, patches] {
            refused.extend(stream::iter(part).map(write).buffered(CONCURRENT_WRITES).try_collect::<Vec<_>>().await?);
        }
        for (index, row) in refused.into_iter().flatten().map(|at| &rows[at]) {
            // A missing table has the same code as a bad row. The row is at fault if it fails again while the table exists.
            self.prepare(&connection.session, &self.insert).await?;
            let reason = connection.write(row, first + *index as i64).await?;
            if let Some(reason) = reason {
                self.prepare(&connection.session, &self.insert).await?;
                rejections.push(Rejection { index: *index, reason });
            }
        }
        rejections.sort_by_key(|rejection| rejection.index);
        Ok(rejections)
    }
}

impl Cassandra {
    async fn json_rows(&self, records: &[Record]) -> Result<(Vec<(usize, Row)>, Vec<Rejection>), Error> {
        let session = &self.connection.as_ref().ok_or_else(not_connected)?.session;
        let convert = || {
            let state = session.get_cluster_state();
            let table = state.get_keyspace(&self.keyspace)?.tables.get(&self.table)?;
            Some(converted(records, |record| self.row(record, table)))
        };
        if let Some(all) = convert().filter(|(_, rejections)| rejections.is_empty()) {
            return Ok(all);
        }
        // The table may have changed since the driver last read its columns.
        let doing = "cannot use the table in Cassandra";
        session.refresh_metadata().await.map_err(|error| Error::unavailable(doing, &error))?;
        convert().ok_or_else(|| Error::Unavailable(format!("{doing}: it does not exist")))
    }

    fn row(&self, record: &Record, table: &Table) -> Result<Row, BadRecord> {
        let action = self.changes.action(record)?;
        let is_delete = matches!(action, Action::Delete { .. });
        let mut row = match action {
            Action::Skip => return Ok(Row::Skipped),
            Action::Store => return Ok(Row::Json(json_row(restored(record, record.value.row()?, table)?, table)?)),
            Action::Merge(row) => restored(record, row, table)?,
            Action::Upsert { key, mut row } | Action::Delete { key, mut row } => {
                // With another key, an update could move a row, or overwrite another.
                let is_in_key = |name: &String| key.0.iter().any(|(other, _)| stored_name(other) == *name);
                if !key.is_empty() && (primary_key(table).count() != key.len() || !primary_key(table).all(is_in_key)) {
                    return Err("the table's primary key must have the columns of the source table's key".into());
                }
                for (name, value) in &mut row.0 {
                    let column = table.columns.get(&stored_name(name)).map(|column| &column.typ);
                    if matches!(column, Some(ColumnType::Native(NativeType::Text)))
                        && !matches!(value, Value::Null | Value::Unchanged | Value::Text(_))
                    {
                        *value = Value::Text(value.text().into_owned().into());
                    }
                }
                row
            }
        };
        let is_partial = changes::remove_unchanged(&mut row);
        Ok(if is_delete {
            Row::Delete { condition: key_condition(&row, table)? }
        } else if is_partial {
            Row::Patch { condition: key_condition(&row, table)?, json: json_row(row, table)? }
        } else {
            Row::Json(json_row(row, table)?)
        })
    }

    async fn prepare(&self, session: &Session, text: &str) -> Result<PreparedStatement, Error> {
        let failed = |error| Error::Unavailable(format!("cannot use the table in Cassandra: {error}"));
        let mut statement = session.prepare(text).await.map_err(failed)?;
        statement.set_consistency(self.consistency);
        statement.set_is_idempotent(true);
        Ok(statement)
    }
}

/// Gives the times and decimals that a function has taken out of a change event their types, for columns of such types.
fn restored<'a>(record: &'a Record, mut row: Fields<'a>, table: &Table) -> Result<Fields<'a>, BadRecord> {
    record.restore(&mut row, |name, of| match table.columns.get(&stored_name(name)).map(|column| &column.typ) {
        Some(ColumnType::Native(NativeType::Timestamp | NativeType::Date | NativeType::Time)) => of.is_temporal(),
        Some(ColumnType::Native(NativeType::Decimal | NativeType::Double)) => matches!(of, Type::Decimal(_)),
        _ => false,
    })?;
    Ok(row)
}

fn quoted_table(keyspace: &str, name: &str) -> String {
    format!(r#""{keyspace}"."{name}""#)
}

fn primary_key(table: &Table) -> impl Iterator<Item = &String> {
    table.partition_key.iter().chain(&table.clustering_key)
}

/// Returns the condition of CQL that finds a row by its key.
fn key_condition(row: &Fields<'_>, table: &Table) -> Result<String, String> {
    let equality = |column: &String| {
        let field = row.0.iter().rfind(|(name, _)| stored_name(name) == *column);
        let (name, mut value) = field.cloned().ok_or_else(|| format!("the key column `{column}` has no value"))?;
        fit_field(&name, &mut value, table)?;
        let (column, json) = (column.replace('"', r#""""#), value.to_json(Times::Numbers).replace('\'', "''"));
        Ok(format!(r#""{column}" = fromJson('{json}')"#))
    };
    Ok(primary_key(table).map(equality).collect::<Result<Vec<_>, String>>()?.join(" AND "))
}

fn json_row(mut row: Fields<'_>, table: &Table) -> Result<String, String> {
    row.0.iter_mut().try_for_each(|(name, value)| fit_field(name, value, table))?;
    Ok(Value::Record(row).to_json(Times::Numbers))
}

fn fit_field(name: &str, value: &mut Value<'_>, table: &Table) -> Result<(), String> {
    let column = table.columns.get(&stored_name(name)).ok_or_else(|| format!("there is no column `{name}`"))?;
    fit(value, &column.typ).ok_or_else(|| format!("the column `{name}` cannot hold the value exactly"))?;
    connector::make_plain(value);
    Ok(())
}

/// Gives a value the form in which Cassandra's JSON has its column's type. Returns `None` if it would change.
///
/// Cassandra takes any number in a `timestamp` for milliseconds, and reads any number with a fraction as a double.
fn fit(value: &mut Value<'_>, column: &ColumnType<'_>) -> Option<()> {
    let native = match (column, &mut *value) {
        (ColumnType::Native(native), _) => native,
        (
            ColumnType::Collection { typ: CollectionType::List(of) | CollectionType::Set(of), .. },
            Value::Array(items),
        ) => {
            return items.iter_mut().try_for_each(|item| fit(item, of));
        }
        (ColumnType::Collection { typ: CollectionType::Map(_, of), .. }, Value::Record(map)) => {
            return map.0.iter_mut().try_for_each(|(_, item)| fit(item, of));
        }
        (ColumnType::Tuple(types), Value::Array(items)) => {
            return items.iter_mut().zip(types).try_for_each(|(item, of)| fit(item, of));
        }
        (ColumnType::UserDefinedType { definition, .. }, Value::Record(fields)) => {
            return fields.0.iter_mut().try_for_each(|(name, field)| {
                let name = stored_name(name);
                definition
                    .field_types
                    .iter()
                    .find(|(other, _)| *other == name)
                    .map_or(Some(()), |(_, of)| fit(field, of))
            });
        }
        _ => return Some(()),
    };
    *value = match (native, &*value) {
        (NativeType::Timestamp, Value::Date(at) | Value::DateTime { at, .. } | Value::Instant { at, .. }) => {
            let (nanos, unit) = (at.epoch_nanos()?, i128::from(unit_nanos(3)));
            Value::Int((nanos / unit).try_into().ok().filter(|_| nanos % unit == 0)?)
        }
        (NativeType::Timestamp, Value::Time { .. }) => return None,
        (NativeType::Date, Value::Date(at) | Value::DateTime { at, .. } | Value::Instant { at, .. }) => {
            Value::Text((at.nanos == 0).then(|| at.date_text())?.into())
        }
        (NativeType::Time, Value::Time { nanos, .. }) if !(0..DAY_NANOS).contains(nanos) => return None,
        (NativeType::Time, Value::Time { .. })
        | (NativeType::Decimal | NativeType::Varint, Value::Decimal(_) | Value::Number(_)) => {
            Value::Text(value.text().into_owned().into())
        }
        (NativeType::Blob, Value::Bytes(bytes)) => Value::Text(format!("0x{}", hex::encode(bytes)).into()),
        (NativeType::Float, Value::Int(_) | Value::Double(_) | Value::Decimal(_)) => {
            return value.exact_f32().map(drop);
        }
        (NativeType::Double, Value::Int(_) | Value::Decimal(_)) => return value.exact_f64().map(drop),
        _ => return Some(()),
    };
    Some(())
}

/// As in CQL, a name is case-sensitive only in double quotes.
fn stored_name(text: &str) -> String {
    let quoted = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
    quoted.map_or_else(|| text.to_lowercase(), |name| name.replace(r#""""#, "\""))
}

impl Connection {
    #[expect(clippy::result_large_err, reason = "it is the driver's error, which `write` matches")]
    async fn query(&self, text: String) -> Result<QueryResult, ExecutionError> {
        let mut statement = Statement::new(text);
        statement.set_consistency(self.insert.get_consistency().unwrap_or_default());
        self.session.query_unpaged(statement, ()).await
    }

    /// Returns the reason if Cassandra calls the request invalid.
    async fn write(&self, row: &Row, timestamp: i64) -> Result<Option<String>, Error> {
        let done = match (row, &self.delete) {
            (Row::Skipped, _) => return Ok(None),
            (Row::Delete { condition }, _) => {
                self.query(format!("DELETE FROM {} USING TIMESTAMP {timestamp} WHERE {condition}", self.table)).await
            }
            (Row::Patch { json, condition }, _) => {
                let found = self.query(format!("SELECT now() FROM {} WHERE {condition}", self.table)).await;
                match found.map(|found| found.into_rows_result().is_ok_and(|rows| rows.rows_num() > 0)) {
                    Ok(true) => self.session.execute_unpaged(&self.insert, (json, timestamp)).await,
                    Ok(false) => {
                        return Ok(Some("the change lacks its unchanged large values, and the row is missing".into()));
                    }
                    Err(error) => Err(error),
                }
            }
            (Row::Json(text), _) => self.session.execute_unpaged(&self.insert, (text, timestamp)).await,
            (Row::Pair(key, None), Some(delete)) => self.session.execute_unpaged(delete, (timestamp, key)).await,
            (Row::Pair(key, value), _) => self.session.execute_unpaged(&self.insert, (key, value, timestamp)).await,
        };
        match done {
            Ok(_) => Ok(None),
            // The guardrail for full disks is `Invalid` too. A key of the wrong type makes `fromJson` fail.
            Err(ExecutionError::LastAttemptError(RequestAttemptError::DbError(
                DbError::Invalid | DbError::FunctionFailure { .. },
                reason,
            ))) if !reason.contains("disk usage") => Ok(Some(format!("Cassandra refuses the row: {reason}"))),
            Err(ExecutionError::BadQuery(error @ scylla::errors::BadQuery::ValuesTooLongForKey(..))) => {
                Ok(Some(error.to_string()))
            }
            Err(error) => Err(Error::Unavailable(format!("cannot write to Cassandra: {error}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use connector::json;

    use super::*;
    use crate::refusal;

    #[test]
    fn a_value_gets_the_form_of_its_column_or_is_refused() {
        let counted = |of: connector::values::Type, count| of.counted(count).unwrap();
        let micros = |count| counted(connector::values::Type::Instant(6), count);
        for (column, mut value, expected) in [
            (NativeType::Timestamp, micros(-7000), Some("-7")),
            (NativeType::Timestamp, micros(7001), None),
            (NativeType::Timestamp, counted(connector::values::Type::Date, 1), Some("86400000")),
            (NativeType::BigInt, micros(7001), Some("7001")),
            (NativeType::Date, micros(1), None),
            (NativeType::Decimal, Value::Number("0.12345678901234567891"), Some(r#""0.12345678901234567891""#)),
            (NativeType::Double, Value::Int((1 << 53) + 1), None),
        ] {
            let found = fit(&mut value, &ColumnType::Native(column)).map(|()| value.to_json(Times::Numbers));
            assert_eq!(found.as_deref(), expected, "{value:?}");
        }
    }

    #[test]
    fn a_name_is_never_part_of_a_statement() {
        let check = |table| refusal(&SINK, json!({"roots": "a", "keyspace": "k", "columnFamily": table}));
        assert_eq!([check("Items"), check("\"Items\"")], ["", ""]);
        assert!(
            ["a b", "a\"", "\"a\".\"b\"", "\"\""].map(check).iter().all(|reason| reason.contains("`columnFamily`"))
        );
    }
}
