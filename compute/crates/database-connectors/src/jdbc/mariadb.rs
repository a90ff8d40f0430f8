//! Writes rows to MariaDB or MySQL with prepared statements.

use connector::{Error, async_trait};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, DriverError, Value};

use super::cell::{Cell, Kind};
use super::row::{Action, Column, Layout, Row, Table};
use super::rows::Rows;
use super::{LOCK_TIMEOUT_SECONDS, Session};
use crate::endpoint::Endpoint;
use crate::mysql::connection::{self, quote};

/// The most placeholders in a statement that the protocol allows.
const MAX_PARAMETERS: usize = 65_535;
const MAX_ROWS: usize = 1024;

pub(super) struct Mariadb(Conn);

impl Mariadb {
    pub(super) async fn connect(endpoint: &Endpoint) -> Result<Mariadb, Error> {
        let mut session = Mariadb(connection::open(endpoint, None).await?);
        // Outside the strict mode, the server would store a wrong value instead of refusing the row.
        let settings = format!(
            "SET sql_mode = CONCAT_WS(',', NULLIF(@@sql_mode, ''), 'STRICT_ALL_TABLES'), autocommit = 1, \
             lock_wait_timeout = {LOCK_TIMEOUT_SECONDS}, innodb_lock_wait_timeout = {LOCK_TIMEOUT_SECONDS}"
        );
        session.execute(&settings).await?;
        Ok(session)
    }

    /// The server applies the rows of one statement in order, also those with the same key.
    async fn insert(&mut self, layout: &Layout, mut rows: &[Row<'_>]) -> Result<(), mysql_async::Error> {
        let (columns, mut updated) = (layout.inserted(&rows[0]), layout.updated(&rows[0]));
        let names = layout.list(&columns, ", ", |name, _| name.into());
        let placeholders = format!("({})", layout.list(&columns, ",", |_, _| "?".into()));
        let on_duplicate = match rows[0].action {
            Action::Upsert if updated.is_empty() => {
                updated.push(layout.key[0]);
                layout.list(&updated, "", |name, _| format!(" ON DUPLICATE KEY UPDATE {name} = {name}"))
            }
            Action::Upsert => {
                let changes = layout.list(&updated, ", ", |name, _| format!("{name} = VALUES({name})"));
                format!(" ON DUPLICATE KEY UPDATE {changes}")
            }
            _ => String::new(),
        };
        while !rows.is_empty() {
            // Powers of two keep the number of prepared statements small.
            let count = 1 << rows.len().min(MAX_ROWS).min(MAX_PARAMETERS / columns.len().max(1)).ilog2();
            let (part, rest) = rows.split_at(count);
            let values = vec![placeholders.as_str(); count].join(",");
            let statement = format!("INSERT INTO {} ({names}) VALUES {values}{on_duplicate}", layout.table.quoted);
            let parameters: Vec<Value> = part.iter().flat_map(|row| parameters(row, &columns)).collect();
            self.0.exec_drop(statement, parameters).await?;
            rows = rest;
        }
        Ok(())
    }

    async fn change(&mut self, layout: &Layout, rows: &[Row<'_>]) -> Result<(), mysql_async::Error> {
        let (table, updated) = (&layout.table.quoted, layout.updated(&rows[0]));
        let matches = layout.list(&layout.key, " AND ", |name, _| format!("{name} = ?"));
        let statement = match rows[0].action {
            Action::Delete => format!("DELETE FROM {table} WHERE {matches}"),
            _ if updated.is_empty() => return Ok(()),
            _ => {
                let changes = layout.list(&updated, ", ", |name, _| format!("{name} = ?"));
                format!("UPDATE {table} SET {changes} WHERE {matches}")
            }
        };
        let columns = [updated.as_slice(), &layout.key].concat();
        for row in rows {
            self.0.exec_drop(statement.as_str(), parameters(row, &columns).collect::<Vec<_>>()).await?;
        }
        Ok(())
    }
}

#[async_trait(?Send)]
impl Session for Mariadb {
    async fn describe(&mut self, name: &str) -> Result<Table, Error> {
        let quoted = name.splitn(2, '.').map(quote).collect::<Vec<_>>().join(".");
        let rows = connection::rows(&mut self.0, &format!("SHOW COLUMNS FROM {quoted}")).await?;
        let column = |row: Vec<Option<String>>| {
            let [Some(name), Some(type_name), Some(null), key, default, extra] = <[_; 6]>::try_from(row).ok()? else {
                return None;
            };
            let extra = extra.unwrap_or_default();
            (!extra.contains(" GENERATED")).then(|| Column {
                quoted: quote(&name),
                name,
                kind: kind(&type_name),
                type_name,
                is_primary: key.as_deref() == Some("PRI"),
                falls_back_to_default: null == "NO" && (default.is_some() || extra.contains("auto_increment")),
            })
        };
        Ok(Table { quoted, columns: rows.into_iter().filter_map(column).collect(), takes_copy: false })
    }

    async fn execute(&mut self, statement: &str) -> Result<(), Error> {
        self.0.query_drop(statement).await.map_err(classify)
    }

    async fn apply<'a>(&mut self, first: Row<'a>, rows: &mut Rows<'a>) -> Result<(), Error> {
        let (layout, rows) = (rows.layout, &rows.take_run(first));
        match rows[0].action {
            Action::Insert | Action::Upsert => self.insert(layout, rows).await.map_err(classify),
            Action::Update | Action::Delete => self.change(layout, rows).await.map_err(classify),
        }
    }
}

fn kind(type_name: &str) -> Kind {
    match type_name.split(['(', ' ']).next().unwrap_or("") {
        "tinyint" | "smallint" | "mediumint" | "int" | "bigint" | "bit" | "year" => Kind::Integer,
        "decimal" => Kind::Decimal,
        "binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob" => Kind::Binary,
        "json" => Kind::Json,
        "date" => Kind::Date,
        "time" => Kind::Time,
        "datetime" | "timestamp" => Kind::Timestamp,
        _ => Kind::Other,
    }
}

/// Only integer columns get numbers. The server would compare a text column with a number as numbers, so that the key 1
/// would also match the row `1a`.
fn parameters<'r>(row: &'r Row<'_>, columns: &'r [usize]) -> impl Iterator<Item = Value> {
    columns.iter().map(move |column| match &row.cells[*column] {
        // No column of this database is an array.
        Cell::Omitted | Cell::Null | Cell::Array(_) => Value::NULL,
        Cell::Bool(value) => Value::Bytes(if *value { b"true".to_vec() } else { b"false".to_vec() }),
        Cell::Integer(number) => Value::Int(*number),
        Cell::Text(text) => Value::Bytes(text.as_bytes().to_vec()),
        Cell::Bytes(bytes) => Value::Bytes(bytes.clone()),
    })
}

fn classify(error: mysql_async::Error) -> Error {
    let blames_row = match &error {
        // Data, constraint and a trigger's SIGNAL; then packet too large, row too large, truncated, incorrect value,
        // no partition for the value and check constraint, which have no class of their own.
        mysql_async::Error::Server(error) => {
            ["22", "23", "45"].iter().any(|class| error.state.starts_with(class))
                || matches!(error.code, 1153 | 1118 | 1265 | 1366 | 1526 | 3819)
        }
        mysql_async::Error::Driver(error) => matches!(error, DriverError::PacketTooLarge),
        _ => false,
    };
    if blames_row { Error::Rejected(connection::describe(&error)) } else { connection::unavailable(error) }
}
