//! Publishes the rows that the tables have at one position of the binlog.

use connector::values::{Civil, Type, Value, hex};
use connector::{Error, Output};
use mysql_async::consts::{ColumnFlags, ColumnType};
use mysql_async::prelude::Queryable;
use mysql_async::{Column, Conn};

use super::catalogue::{Catalogue, Database, TableName, shown_definition};
use super::cells::{Storage, clock_nanos};
use super::connection::{quote, texts, unavailable};
use super::definition::{Definition, Kind};
use super::follower::{self, Position};
use super::gtid::Gtids;
use super::{MysqlSource, cells};
use crate::change::coverage::Names;
use crate::change::drift::{Drifts, Name};
use crate::change::transaction::Number;
use crate::change::{Change, Origin, Place, Publisher, now_ms};
use crate::reader::Malformed;

/// MySQL 5.7 has no recursive queries.
const SYNTAX_ERROR: u16 = 1064;
const BEGIN: &str = "START TRANSACTION WITH CONSISTENT SNAPSHOT";

/// What the open transaction of a connection sees.
pub(super) struct Snapshot {
    pub position: Position,
    pub catalogue: Catalogue,
    pub tables: Vec<TableName>,
    /// See [`Stamp::replaces`](crate::change::transaction::Stamp::replaces).
    pub replaces: Vec<Name>,
}

impl MysqlSource {
    /// Opens a transaction that sees exactly the changes before a position, and in which no table can be altered.
    pub(super) async fn begin_snapshot(&self, connection: &mut Conn) -> Result<Snapshot, Error> {
        let [version] = texts(connection, "SELECT @@version").await?.pop().unwrap_or_default();
        let time_limit = if version.contains("MariaDB") { "max_statement_time" } else { "max_execution_time" };
        execute(connection, &format!("SET {time_limit} = 0, autocommit = 1")).await?;
        execute(connection, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ").await?;
        let (mut catalogue, tables) = self.read_catalogue(connection).await?;
        if self.settings.has_transactions {
            check_engines(connection, &tables).await?;
        }

        // MariaDB and Percona Server tell the position of a snapshot.
        execute(connection, BEGIN).await?;
        let status = texts(connection, "SHOW STATUS LIKE 'binlog_snapshot_%'").await?;
        let value = |name: &str| status.iter().find(|[key, _]| key.eq_ignore_ascii_case(name)).map(|[_, value]| value);
        let [file, offset, _, _, gtids] = match (value("binlog_snapshot_file"), value("binlog_snapshot_position")) {
            (Some(file), Some(offset)) => [file.clone(), offset.clone(), String::new(), String::new(), String::new()],
            _ => self.begin_under_lock(connection, &tables).await?,
        };
        let offset = offset.parse().map_err(|_| Malformed("the position of the binlog is not a number below 4 GiB"))?;

        // Reading a table locks its definition. If that is the same as before the snapshot, it is that of the position.
        for table in &tables {
            execute(connection, &format!("SELECT 1 FROM {} LIMIT 0", quoted(table))).await?;
        }
        if self.read_catalogue(connection).await?.0 != catalogue {
            return Err(Error::Unavailable("a table was altered as the snapshot began".into()));
        }
        // The first check only spares the writers a needless lock. It can miss a table whose engine was being changed.
        if self.settings.has_transactions {
            check_engines(connection, &tables).await?;
            self.complete_foreign_keys(connection, &mut catalogue).await?;
        }
        if tables.is_empty() {
            tracing::warn!("no table that the user can read matches the include and exclude lists");
        }
        // For MariaDB they are looked up when the binlog is opened.
        let gtids = Gtids::default().with(&gtids).filter(|_| !gtids.is_empty());
        Ok(Snapshot {
            position: Position { file, offset, created: None, gtids },
            catalogue,
            tables,
            replaces: Vec::new(),
        })
    }

    /// Begins the transaction again while a second connection holds off all writers.
    async fn begin_under_lock(&self, connection: &mut Conn, tables: &[TableName]) -> Result<[String; 5], Error> {
        let mut locker = self.connect().await?;
        match locker.query_drop("FLUSH TABLES WITH READ LOCK").await {
            // Hosted servers deny the global lock.
            Err(mysql_async::Error::Server(error)) if matches!(error.code, 1045 | 1227) => {
                let locks: Vec<String> = tables.iter().map(|table| format!("{} READ", quoted(table))).collect();
                if !locks.is_empty() {
                    execute(&mut locker, &format!("LOCK TABLES {}", locks.join(", "))).await?;
                }
            }
            result => result.map_err(unavailable)?,
        }
        execute(connection, BEGIN).await?;
        let is_renamed = connection.server_version() >= (8, 2, 0);
        let status =
            texts(connection, if is_renamed { "SHOW BINARY LOG STATUS" } else { "SHOW MASTER STATUS" }).await?;
        execute(&mut locker, "UNLOCK TABLES").await?;
        locker.disconnect().await.map_err(unavailable)?;
        Ok(status.into_iter().next().unwrap_or_default())
    }

    async fn read_catalogue(&self, connection: &mut Conn) -> Result<(Catalogue, Vec<TableName>), Error> {
        let query = "SELECT @@global.character_set_server, @@lower_case_table_names";
        let [server_charset, case] = texts(connection, query).await?.pop().unwrap_or_default();
        let mut catalogue = Catalogue { server_charset, ignores_case: case != "0", ..Catalogue::default() };
        let mut tables = Vec::new();
        let query = "SELECT schema_name, default_character_set_name FROM information_schema.schemata ORDER BY 1";
        for [database, charset] in texts(connection, query).await? {
            if !follower::tracks(&self.settings, &database) {
                continue;
            }
            catalogue.databases.insert(catalogue.fold(&database), Database { charset, ..Database::default() });
            for [table, kind] in texts(connection, &format!("SHOW FULL TABLES FROM {}", quote(&database))).await? {
                let name = TableName { database: database.clone(), table };
                match kind.as_str() {
                    _ if !follower::captures(&self.settings, &name) => {}
                    "BASE TABLE" | "SEQUENCE" => {
                        catalogue.set(&name, Some(definition(connection, &name).await?));
                        if self.settings.has_transactions {
                            catalogue.note_spelling(&name);
                        }
                        tables.push(name);
                    }
                    "SYSTEM VERSIONED" => {
                        let problem = format!("{name} is system-versioned, which is not supported: exclude it");
                        return Err(Error::Unavailable(problem));
                    }
                    _ => {}
                }
            }
        }
        Ok((catalogue, tables))
    }

    /// Returns the number of the next transaction, with `topic.mode=database`.
    pub(super) async fn publish_snapshot(
        &self,
        connection: &mut Conn,
        output: &Output,
        snapshot: &Snapshot,
        due: &Drifts,
        number: Option<Number>,
    ) -> Result<Option<Number>, Error> {
        let mut publisher = Publisher::new(&self.settings, output, number);
        publisher.replace(snapshot.replaces.clone());
        let Position { file, offset, .. } = &snapshot.position;
        let place = Place::Binlog { server_id: 0, gtid: None, file, position: (*offset).into(), row: 0 };
        let origin = Origin { time_ms: now_ms(), transaction: None, index: 0, ends_transaction: false, place };
        for name in &snapshot.tables {
            let definition = snapshot.catalogue.get(name).expect("the tables of a snapshot are in its catalogue");
            let columns: Vec<String> = definition.columns.iter().map(|column| quote(&column.name)).collect();
            // The binary protocol of a prepared statement keeps all digits of a FLOAT.
            let query = format!("SELECT {} FROM {}", columns.join(", "), quoted(name));
            let mut result = connection.exec_iter(query, ()).await.map_err(unavailable)?;
            let described = result.columns_ref().iter().zip(&definition.columns);
            let types: Vec<Type> = described.map(|(column, defined)| storage(column).type_of(&defined.kind)).collect();
            let table =
                follower::table(&self.settings, name, definition, types.iter().cloned()).map_err(Error::Unavailable)?;
            if due.truncates(&self.settings, &snapshot.catalogue.folded(name)) {
                publisher.publish(&table, Change::Truncate, origin).await?;
            }
            let mut rows = 0_u64;
            while let Some(row) = result.next().await.map_err(unavailable)? {
                let cells = row.unwrap();
                let values = cells.iter().zip(&types).map(|(cell, of)| value(cell, of));
                publisher.publish(&table, Change::Read(&values.collect::<Result<Vec<_>, _>>()?), origin).await?;
                rows += 1;
            }
            tracing::info!(database = name.database, table = name.table, rows, "snapshot of table read");
        }
        let read: Names = snapshot.tables.iter().map(|name| snapshot.catalogue.folded(name)).collect();
        // Only the binlog proves that a table is gone. The user may just have lost the right to read one.
        let dropped = due.unread(&self.settings, &read).filter(|drift| drift.is_dropped);
        let emptied: Names = dropped.map(|drift| drift.name.clone()).collect();
        for name in &emptied {
            publisher.empty(name.clone(), origin).await?;
        }
        let next = publisher.end_snapshot().await?;
        due.settle(&self.settings, output, [&read, &emptied]).await.map(|()| next)
    }
}

/// Asks the server for the present definition of a table.
pub(super) async fn definition(connection: &mut Conn, name: &TableName) -> Result<Definition, Error> {
    let [_, sql] = texts(connection, &format!("SHOW CREATE TABLE {}", quoted(name))).await?.pop().unwrap_or_default();
    let mut definition = shown_definition(&sql).ok_or_else(|| {
        Error::Unavailable(format!("{name} has a column of a type that is not supported: exclude it"))
    })?;
    for column in &mut definition.columns {
        let is_set = matches!(column.kind, Kind::Set(_));
        let (Kind::Enum(members) | Kind::Set(members)) = &mut column.kind else { continue };
        for (member, index) in members.iter_mut().zip(0_u32..).filter(|(member, _)| member.contains('?')) {
            // No row need have the member. A recursive query converts its number to the type of the first row.
            let number = if is_set { 1_u64.unbounded_shl(index) } else { u64::from(index) + 1 };
            let query = format!(
                "WITH RECURSIVE m (n, v) AS (SELECT 0, t.{} FROM (SELECT 1) o LEFT JOIN {} t ON false \
                 UNION ALL SELECT 1, {number} FROM m WHERE n = 0) SELECT v FROM m WHERE n = 1",
                quote(&column.name),
                quoted(name)
            );
            match connection.query_first::<Option<Vec<u8>>, _>(query).await {
                Ok(found) => {
                    let found = String::from_utf8_lossy(&found.flatten().unwrap_or_default()).into_owned();
                    if !found.is_ascii() {
                        *member = found;
                    }
                }
                Err(mysql_async::Error::Server(error)) if error.code == SYNTAX_ERROR => {
                    tracing::warn!(table = %name, column = column.name, "this server cannot tell what `?` in a member stands for");
                }
                Err(error) => return Err(unavailable(error)),
            }
        }
    }
    Ok(definition)
}

/// A snapshot sees the later changes of a table without transactions, and the binlog would then repeat them.
async fn check_engines(connection: &mut Conn, tables: &[TableName]) -> Result<(), Error> {
    let query = "SELECT table_schema, table_name, IF(table_type = 'SEQUENCE', 'a sequence', engine)
                 FROM information_schema.tables WHERE table_type = 'SEQUENCE'
                 OR engine NOT IN (SELECT engine FROM information_schema.engines WHERE transactions = 'YES')";
    for [database, table, kind] in texts(connection, query).await? {
        let name = TableName { database, table };
        if tables.contains(&name) {
            return Err(Error::Unavailable(format!(
                "{name} ({kind}) has no consistent snapshot: exclude it, or use an InnoDB table"
            )));
        }
    }
    Ok(())
}

async fn execute(connection: &mut Conn, statement: &str) -> Result<(), Error> {
    connection.query_drop(statement).await.map_err(unavailable)
}

fn quoted(name: &TableName) -> String {
    format!("{}.{}", quote(&name.database), quote(&name.table))
}

/// Returns how the binlog would have the column of a result, as far as its type depends on that.
fn storage(column: &Column) -> Storage {
    let (digits, length) = (column.decimals(), column.column_length() as usize);
    match column.column_type() {
        ColumnType::MYSQL_TYPE_TINY => Storage::Integer { bytes: 1 },
        ColumnType::MYSQL_TYPE_SHORT => Storage::Integer { bytes: 2 },
        ColumnType::MYSQL_TYPE_INT24 => Storage::Integer { bytes: 3 },
        ColumnType::MYSQL_TYPE_LONG => Storage::Integer { bytes: 4 },
        ColumnType::MYSQL_TYPE_LONGLONG => Storage::Integer { bytes: 8 },
        ColumnType::MYSQL_TYPE_FLOAT => Storage::Float,
        ColumnType::MYSQL_TYPE_DOUBLE => Storage::Double,
        ColumnType::MYSQL_TYPE_NEWDECIMAL => {
            let sign_and_point =
                usize::from(!column.flags().contains(ColumnFlags::UNSIGNED_FLAG)) + usize::from(digits > 0);
            Storage::Decimal { precision: length.saturating_sub(sign_and_point), scale: digits.into() }
        }
        ColumnType::MYSQL_TYPE_BIT => Storage::Bit { bits: length },
        ColumnType::MYSQL_TYPE_YEAR => Storage::Year,
        ColumnType::MYSQL_TYPE_DATE => Storage::Date,
        ColumnType::MYSQL_TYPE_TIME => Storage::Time { digits },
        ColumnType::MYSQL_TYPE_DATETIME => Storage::DateTime { digits },
        ColumnType::MYSQL_TYPE_TIMESTAMP => Storage::Timestamp { digits },
        ColumnType::MYSQL_TYPE_JSON => Storage::Json { length_bytes: 4 },
        _ => Storage::Bytes { length_bytes: 4, width: 0 },
    }
}

/// Returns the value that the binlog would give.
fn value<'a>(cell: &'a mysql_async::Value, of: &Type) -> Result<Value<'a>, Malformed> {
    use mysql_async::Value as Cell;
    Ok(match *cell {
        Cell::NULL => Value::Null,
        Cell::Int(number) => Value::Int(number),
        Cell::UInt(number) => Value::unsigned(number),
        Cell::Float(number) => Value::Float(number),
        Cell::Double(number) => Value::Double(number),
        Cell::Date(year, month, day, hours, minutes, seconds, micros) => {
            let nanos = clock_nanos(hours.into(), minutes.into(), seconds.into(), micros.into());
            let at = Civil { year: year.into(), month: month.into(), day: day.into(), nanos };
            match *of {
                Type::DateTime(digits) => Value::DateTime { at, digits },
                Type::Instant(digits) => Value::Instant { at, digits },
                _ => Value::Date(at),
            }
        }
        Cell::Time(is_negative, days, hours, minutes, seconds, micros) => {
            let hours = u64::from(days) * 24 + u64::from(hours);
            let nanos = clock_nanos(hours, minutes.into(), seconds.into(), micros.into());
            let digits = if let Type::Duration(digits) = of { *digits } else { 6 };
            Value::Time { nanos: if is_negative { -nanos } else { nanos }, digits }
        }
        Cell::Bytes(ref bytes) => match of {
            Type::Bits(Some(count)) => Value::Bits(hex::encode_bits(bytes, *count as usize).into()),
            Type::Geometry => cells::geometry(bytes)?,
            Type::Bytes => Value::Bytes(bytes.into()),
            Type::Decimal(_) => Value::Decimal(String::from_utf8_lossy(bytes)),
            Type::Json => Value::Json(String::from_utf8_lossy(bytes)),
            _ => Value::Text(String::from_utf8_lossy(bytes)),
        },
    })
}
