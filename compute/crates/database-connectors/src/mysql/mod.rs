//! The source `debezium-mysql`: a snapshot of MySQL or MariaDB, and then its binlog.

mod cascades;
mod catalogue;
mod cells;
mod charsets;
pub(crate) mod connection;
mod ddl;
mod definition;
mod event;
mod follower;
mod foreign_keys;
pub(crate) mod fuzz;
mod gtid;
mod prepared;
mod snapshot;
mod stream;
mod tokens;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use connector::{Config, Connector, Error, InvalidConfig, Key, Output, Role, Source, async_trait};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use serde::{Deserialize, Serialize};

use self::catalogue::Catalogue;
pub(crate) use self::catalogue::members_of;
use self::connection::{texts, unavailable};
use self::follower::Position;
use self::stream::End;
use crate::change::coverage::Coverage;
use crate::change::drift::Drifts;
use crate::change::settings::{self, Settings, Snapshot, TIME_MODES, TUNING};
use crate::change::transaction::Number;
use crate::endpoint::Endpoint;

pub(crate) const SOURCE: Connector = Connector {
    name: "debezium-mysql",
    description: "Publishes the rows of MySQL or MariaDB tables, and then every change to them. \
                  See [Databases](change-data.md#sources-of-change-data).",
    keys: &[settings::KEYS, KEYS],
    role: Role::Source(MysqlSource::boxed),
};

const KEYS: &[Key] = &[
    Key::int("database.port", 1..=65_535, "The port of the server.").default("3306"),
    Key::int(
        "database.server.id",
        1..=4_294_967_295,
        "A number that no other replica of the server has. By default, it is derived from the source's name.",
    ),
    Key::choice(
        "database.ssl.mode",
        &["disabled", "preferred", "required", "verify_ca", "verify_identity"],
        "Whether TLS is used, and what is verified.",
    )
    .default("preferred"),
    Key::refused("database.ssl.truststore", "Give the CA certificates as a PEM file in `database.sslrootcert`."),
    Key::refused("database.ssl.keystore", "Give PEM files in `database.sslcert` and `database.sslkey`."),
    Key::list("database.include.list", "Regular expressions for the only databases to capture.")
        .alias("database.whitelist"),
    Key::list("database.exclude.list", "Regular expressions for databases that are not captured.")
        .alias("database.blacklist"),
    Key::choice(
        "snapshot.mode",
        &["initial", "initial_only", "when_needed", "no_data", "schema_only"],
        "When the existing rows are published.",
    )
    .default("initial"),
    Key::ignored("database.connectionTimeZone", "Timestamps are read in UTC.").alias("database.serverTimezone"),
    Key::fixed("database.allowPublicKeyRetrieval", "true", "Without TLS, the server's public key is always fetched."),
    Key::fixed("inconsistent.schema.handling.mode", "fail", "Use `event.processing.failure.handling.mode`."),
    Key::fixed("event.deserialization.failure.handling.mode", "fail", "Use `event.processing.failure.handling.mode`."),
    Key::fixed("enable.time.adjuster", "false", "Years are published as they are stored."),
    Key::fixed("table.ignore.builtin", "true", "The server's own databases are not captured."),
    Key::refused("gtid.source.*", "The transactions of all servers are published."),
    Key::ignored("connector.adapter", TUNING),
    Key::ignored("database.protocol", TUNING),
    Key::ignored("database.jdbc.driver", TUNING),
    Key::ignored("database.server.id.offset", TUNING),
    Key::ignored("database.useUnicode", TUNING),
    Key::ignored("database.characterEncoding", TUNING),
    Key::ignored("snapshot.new.tables", TUNING),
    Key::ignored("use.nongraceful.disconnect", TUNING),
    Key::fixed("include.query", "false", "The statement behind a change is not published."),
    Key::fixed("snapshot.locking.mode", "minimal", "MySQL is locked only while a snapshot begins, and MariaDB never."),
    Key::fixed("include.schema.changes", "false", "DDL is followed, but not published."),
    Key::choice("time.precision.mode", TIME_MODES, "How dates and times are written.")
        .default("adaptive_time_microseconds"),
    Key::choice("bigint.unsigned.handling.mode", &["long", "precise"], "`BIGINT UNSIGNED` as a number or a decimal.")
        .default("long"),
    Key::choice(
        "event.processing.failure.handling.mode",
        &["fail", "warn"],
        "Whether an event that cannot be published stops the source, or is skipped with a warning in the status.",
    )
    .default("fail"),
];

struct MysqlSource {
    endpoint: Endpoint,
    settings: Settings,
    offset_name: String,
    replica_id: u32,
    skips_unreadable: bool,
    /// Whether the binlog has the rows that foreign keys change, as from MySQL 9.6 on.
    logs_cascades: Cell<bool>,
}

/// What is stored in the offset topic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Offset {
    /// The server whose files the position names.
    server_id: String,
    position: Position,
    /// A snapshot was begun and is not complete.
    in_snapshot: bool,
    /// With `topic.mode=database`, the number of the next transaction of the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next: Option<Number>,
    /// The unfinished XA transactions that were prepared after the latest snapshot, so that their changes are published.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    prepared: BTreeSet<String>,
    /// Which of two entries holds the catalogue. That is stored apart, because the offset changes far more often. A new
    /// catalogue goes to the entry that the stored offset does not refer to, so that the two always belong together.
    tables: usize,
}

/// Why reading the binlog has ended.
enum Failure {
    /// The changes after the offset cannot be read any more.
    Gap(String),
    Other(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Other(error)
    }
}

impl MysqlSource {
    fn boxed(config: &Config) -> Result<Box<dyn Source>, InvalidConfig> {
        let mut settings = Settings::new(config, "database")?;
        settings.precise_unsigned = config.text("bigint.unsigned.handling.mode") == "precise";
        let mut hasher = DefaultHasher::new();
        (&config.instance.tenant, &config.instance.namespace, &config.instance.name).hash(&mut hasher);
        let given = Some(config.int("database.server.id") as u32).filter(|id| *id > 0);
        Ok(Box::new(MysqlSource {
            endpoint: settings::endpoint(config, "database.ssl.mode")?,
            offset_name: settings.offset_name("position"),
            settings,
            replica_id: given.unwrap_or(hasher.finish() as u32 | 1 << 30),
            skips_unreadable: config.text("event.processing.failure.handling.mode") == "warn",
            logs_cascades: Cell::new(false),
        }))
    }

    fn checkpoint(&self, output: &Output, offset: &Offset) {
        output.checkpoint(&self.offset_name, connector::json!(offset));
    }

    fn latest(&self, output: &Output) -> Result<Option<Offset>, Error> {
        let parsed = output.offset(&self.offset_name).map(serde_json::from_value).transpose();
        parsed.map_err(|error| Error::unavailable("the stored offset is not that of a MySQL source", &error))
    }

    /// Stores the catalogue, and then the offset with a reference to it.
    async fn store(&self, output: &Output, offset: &mut Offset, catalogue: &Catalogue) -> Result<(), Error> {
        output.flush().await?;
        offset.tables = usize::from(offset.tables == 0);
        output.checkpoint(&self.catalogue_name(offset), connector::json!(catalogue));
        output.flush().await?;
        self.checkpoint(output, offset);
        output.flush().await
    }

    fn catalogue(&self, output: &Output, offset: &Offset) -> Result<Catalogue, Error> {
        serde_json::from_value(output.offset(&self.catalogue_name(offset)).unwrap_or_default())
            .map_err(|error| Error::unavailable("the stored definitions of the tables cannot be read", &error))
    }

    fn catalogue_name(&self, offset: &Offset) -> String {
        self.settings.offset_name(&format!("tables-{}", offset.tables))
    }

    /// Opens a session that the server does not end while the broker holds the source back.
    async fn connect(&self) -> Result<Conn, Error> {
        let mut connection = connection::open(&self.endpoint, Some(event::MAX_EVENT_BYTES)).await?;
        let settings = "SET sql_mode = '', sql_quote_show_create = 1, lock_wait_timeout = 10, \
                        net_write_timeout = 86400, wait_timeout = 604800";
        connection.query_drop(settings).await.map_err(unavailable)?;
        Ok(connection)
    }

    /// Checks the server's settings, and returns its id.
    async fn check_server(&self, connection: &mut Conn) -> Result<String, Error> {
        let query = "SELECT @@log_bin, @@global.binlog_format, @@global.binlog_row_image, @@global.server_id";
        let [log_bin, format, image, id] = texts(connection, query).await?.pop().unwrap_or_default();
        let problem = if log_bin != "1" {
            "the server has no binlog: start it with log_bin".into()
        } else if format != "ROW" {
            format!("the server needs binlog_format=ROW, and has {format}")
        } else if image != "FULL" {
            format!("the server needs binlog_row_image=FULL, and has {image}")
        } else if id == self.replica_id.to_string() {
            format!("database.server.id must differ from the server's own, which is {id}")
        } else {
            return Ok(id);
        };
        Err(Error::Unavailable(problem))
    }

    /// Goes on from `stored`, or starts anew. Returns when another snapshot is due, or after the only one.
    ///
    /// `is_at_ddl` says that nothing has been published since the DDL for which a snapshot is due.
    async fn capture(
        &self,
        output: &Output,
        mut stored: Option<Offset>,
        mut tables: usize,
        is_at_ddl: bool,
    ) -> Result<(), Failure> {
        let mut connection = self.connect().await?;
        let server_id = self.check_server(&mut connection).await?;
        let native_keys = texts(&mut connection, "SHOW VARIABLES LIKE 'innodb_native_foreign_keys'").await?;
        self.logs_cascades.set(native_keys.iter().any(|[_, value]| value == "OFF"));
        if let Some(moved) = stored.as_mut().filter(|stored| stored.server_id != server_id) {
            let Some(gtids) = &moved.position.gtids else {
                return Err(Failure::Gap(format!(
                    "it is a position of the server {} without GTIDs, and this is {server_id}",
                    moved.server_id
                )));
            };
            (moved.position, moved.server_id) = (self.locate(gtids).await?, server_id.clone());
            tracing::info!(server_id, position = %moved.position, "continuing by GTID on another server");
        }
        let mut is_complete = stored.as_ref().is_some_and(|stored| !stored.in_snapshot);
        let covered = Coverage::former(&self.settings, output, &BTreeSet::new())?
            .filter(|_| is_complete && matches!(self.settings.snapshot, Snapshot::Initial | Snapshot::WhenNeeded));
        let is_due = is_complete && !Drifts::due(&self.settings, output)?.is_empty();
        let has_other_lists = covered.is_some();
        let mut covered = covered.or_else(|| is_due.then(Coverage::all));
        let needs_snapshot = |offset: &mut Offset| {
            let is_current = offset.next.is_some_and(|next| next.is_current(&self.settings, output));
            !is_current || offset.in_snapshot || has_other_lists
        };
        // With other tables, the transactions of the log would get other numbers. So all that came before is replaced.
        if self.settings.has_transactions
            && let Some(former) = stored.take_if(needs_snapshot)
        {
            (tables, is_complete, covered) = (former.tables, false, None);
        }
        let offset = match stored {
            Some(offset) if is_complete && covered.is_none() => offset,
            interrupted => {
                let mut snapshot = self.begin_snapshot(&mut connection).await?;
                // A row that the interrupted snapshot has published may have been deleted since, and only the binlog
                // tells of that.
                let End { tables, next, changed, cascading } = match interrupted {
                    Some(offset) => {
                        self.stream(self.connect().await?, output, offset, Some(&snapshot.position)).await?
                    }
                    None => End { tables, next: None, changed: BTreeSet::new(), cascading: BTreeSet::new() },
                };
                output.clear_error();
                // A snapshot of only some tables is repeated until the new coverage and drifts are stored.
                let due = Drifts::due(&self.settings, output)?;
                let mut wanted = due.names();
                if next.is_some() {
                    // A change since the DDL may not fit the copy. That can leave it out only together with the changes
                    // of all tables whose foreign keys would miss it. A cascade changes tables without logging them.
                    let keys = snapshot.catalogue.foreign_keys.clone().unwrap_or_default();
                    let gone = &Drifts::dropped(&self.settings, output)? & &(&changed - &cascading);
                    let doubted = if is_at_ddl { &wanted & &keys.connected(changed) } else { wanted.clone() };
                    let replaced = keys.connected(doubted);
                    wanted.extend(replaced.iter().cloned());
                    snapshot.replaces = replaced.into_iter().chain(gone).collect();
                } else if self.settings.has_transactions {
                    covered = None;
                }
                snapshot.tables.retain(|name| {
                    covered.as_ref().is_none_or(|covered| !covered.has(&name.database, &name.table))
                        || wanted.contains(&snapshot.catalogue.folded(name))
                });
                let has_rows = self.settings.snapshot != Snapshot::NoData;
                let number = next.or_else(|| Number::begin_snapshot(&self.settings, output));
                let mut offset = Offset {
                    server_id,
                    position: snapshot.position.clone(),
                    in_snapshot: has_rows && !is_complete || number.is_some(),
                    next: number.map(Number::next),
                    prepared: BTreeSet::new(),
                    tables,
                };
                // Before the first snapshot there is no stored catalogue.
                snapshot.catalogue.remember_columns(&self.catalogue(output, &offset).unwrap_or_default());
                self.store(output, &mut offset, &snapshot.catalogue).await?;
                if has_rows {
                    offset.next = self.publish_snapshot(&mut connection, output, &snapshot, &due, number).await?;
                }
                connection.query_drop("COMMIT").await.map_err(unavailable)?;
                offset.in_snapshot = false;
                self.checkpoint(output, &offset);
                output.flush().await?;
                offset
            }
        };
        if self.settings.snapshot == Snapshot::InitialOnly {
            return Ok(());
        }
        Coverage::store(&self.settings, output).await?;
        self.report_cascades(&mut connection, output).await?;
        self.stream(connection, output, offset, None).await.map(drop)
    }
}

#[async_trait(?Send)]
impl Source for MysqlSource {
    fn offset_topic(&self) -> Option<String> {
        self.settings.offset_topic.clone()
    }

    fn topic_prefix(&self) -> Option<String> {
        self.settings.topic_prefix()
    }

    async fn run(&mut self, output: &Output) -> Result<(), Error> {
        let latest = || self.latest(output);
        Drifts::report(&self.settings, output).await?;
        let (mut stored, mut tables, mut is_at_ddl) = (latest()?, 0, false);
        loop {
            let is_new = stored.is_none();
            let cause = match self.capture(output, stored.take(), tables, std::mem::take(&mut is_at_ddl)).await {
                Ok(()) if self.settings.snapshot == Snapshot::InitialOnly => return Ok(()),
                Ok(()) => {
                    (stored, is_at_ddl) = (latest()?, true);
                    continue;
                }
                Err(Failure::Other(error)) => return Err(error),
                Err(Failure::Gap(cause)) => cause,
            };
            let Some(lost) = latest()? else { return Err(Error::Unavailable(cause)) };
            let problem = format!("the changes after {} cannot be read: {cause}", lost.position);
            if self.settings.snapshot != Snapshot::WhenNeeded {
                return Err(Error::Unavailable(format!("{problem}; set snapshot.mode=when_needed for a new snapshot")));
            } else if is_new {
                return Err(Error::Unavailable(problem));
            }
            output.warn(&format!("{problem}; taking a new snapshot, which does not tell of deleted rows"));
            tables = lost.tables;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_offset() {
        let position = Position { file: "log.000002".into(), offset: 330, created: Some(1_798_300_000), gtids: None };
        let (next, prepared) = (None, BTreeSet::new());
        let offset = Offset { server_id: "1".into(), position, in_snapshot: false, tables: 1, next, prepared };
        let golden = r#"{"server_id":"1","position":{"file":"log.000002","offset":330,"created":1798300000},
            "in_snapshot":false,"tables":1}"#;
        assert_eq!(serde_json::from_str::<Offset>(golden).unwrap(), offset);
        let of_copy = r#"{"server_id":"1","position":{"file":"log.000002","offset":330,"created":1798300000},
            "in_snapshot":false,"next":{"snapshot":7,"transaction":2},"prepared":["X,61,X,,1"],"tables":1}"#;
        let next = Some(Number { snapshot: 7, transaction: 2 });
        let expected = Offset { next, prepared: ["X,61,X,,1".to_owned()].into(), ..offset };
        assert_eq!(connector::json!(expected), of_copy.parse::<connector::Value>().unwrap());
        assert_eq!(serde_json::from_str::<Offset>(of_copy).unwrap(), expected);
        let with_xa = golden.replace(r#""tables""#, r#""prepared":["X,61,X,,1"],"tables""#);
        assert_eq!(serde_json::from_str::<Offset>(&with_xa).unwrap().prepared, ["X,61,X,,1".to_owned()].into());
    }
}
