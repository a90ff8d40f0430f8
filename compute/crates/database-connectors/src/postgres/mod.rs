//! The source `debezium-postgres`: a snapshot, and then logical decoding with `pgoutput`.
//!
//! A new replication slot comes with a snapshot that holds exactly the transactions before the slot's position. The
//! offset is the end of the last transaction whose changes were sent, and the slot is advanced only to an offset that
//! is stored.

mod catalogue;
mod connection;
mod ddl;
pub(crate) mod fuzz;
mod gaps;
mod labels;
mod partitions;
mod pgoutput;
mod publication;
mod sequences;
mod snapshot;
mod stream;
mod superseded;
pub(crate) mod types;

use std::cell::RefCell;
use std::collections::HashMap;

use connector::{Config, Connector, Error, Feature, InvalidConfig, Key, Output, Role, Source, async_trait};
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use self::connection::{Connection, Mode};
use self::pgoutput::Lsn;
use crate::change::Publisher;
use crate::change::coverage::Coverage;
use crate::change::drift::Drifts;
use crate::change::settings::{self, Settings, Snapshot, TIME_MODES};
use crate::change::transaction::Number;
use crate::endpoint::Endpoint;

pub(crate) const SOURCE: Connector = Connector {
    name: "debezium-postgres",
    description: "Publishes the rows of PostgreSQL tables, and then every change to them. \
                  See [Databases](change-data.md#sources-of-change-data).",
    keys: &[settings::KEYS, KEYS],
    role: Role::Source(PostgresSource::boxed),
};

const KEYS: &[Key] = &[
    Key::int("database.port", 1..=65_535, "The port of the server.").default("5432"),
    Key::text("database.dbname", "The database.").required(),
    Key::choice(
        "database.sslmode",
        &["disable", "allow", "prefer", "require", "verify-ca", "verify-full"],
        "Whether TLS is used, and what is verified.",
    )
    .default("prefer"),
    Key::list("schema.include.list", "Regular expressions for the only schemas to capture.").alias("schema.whitelist"),
    Key::list("schema.exclude.list", "Regular expressions for schemas that are not captured.")
        .alias("schema.blacklist"),
    Key::fixed("plugin.name", "pgoutput", "This plugin is part of PostgreSQL; no other is supported."),
    Key::text("slot.name", "The replication slot, which is created if needed. Each source needs its own.")
        .default("debezium"),
    Key::fixed("slot.drop.on.stop", "false", "Without its slot, the source would miss changes."),
    Key::fixed("include.schema.changes", "false", "PostgreSQL does not log DDL."),
    Key::fixed("include.unknown.datatypes", "true", "Every type is published, if need be as its text."),
    Key::fixed("slot.failover", "false", "To have a failover slot, create it yourself."),
    Key::fixed("flush.lsn.source", "true", "The slot is advanced to what is stored."),
    Key::fixed("xmin.fetch.interval.ms", "0", "The slot's `xmin` is not published."),
    Key::fixed("snapshot.locking.mode", "none", "A snapshot takes only the locks of a `SELECT`."),
    Key::fixed("event.processing.failure.handling.mode", "fail", "No change is skipped."),
    Key::fixed("truncate.handling.mode", "skip", "Use `skipped.operations`."),
    Key::refused("replica.identity.autoset.values", "Run `ALTER TABLE … REPLICA IDENTITY` yourself."),
    Key::refused("database.sslpassword", "The key in `database.sslkey` must not be encrypted."),
    Key::text("publication.name", "The publication whose tables are captured.").default("dbz_publication"),
    Key::choice(
        "publication.autocreate.mode",
        &["auto", "filtered", "all_tables", "disabled"],
        "Which tables a missing [publication](change-data.md#the-publication) is created for. `auto` is not in Debezium.",
    )
    .default("auto"),
    Key::bool("publish.via.partition.root", "Whether a new publication names a partitioned table, not its partitions.")
        .default("false"),
    Key::choice(
        "snapshot.mode",
        &["initial", "initial_only", "when_needed", "no_data", "never", "exported"],
        "When the existing rows are published.",
    )
    .default("initial"),
    Key::bool("include.generated.columns", "Whether generated columns are read for each change. Not in Debezium.")
        .default("false"),
    Key::choice("time.precision.mode", TIME_MODES, "How dates and times are written.").default("adaptive"),
    Key::choice("interval.handling.mode", &["numeric", "string"], "Intervals as microseconds, or in ISO 8601.")
        .default("numeric"),
    Key::text("unavailable.value.placeholder", "What stands for a large value that an update did not change.")
        .alias("toasted.value.placeholder")
        .default(crate::change::PLACEHOLDER),
];

struct PostgresSource {
    endpoint: Endpoint,
    settings: Settings,
    offset_name: String,
    slot: String,
    publication: String,
    /// See [`publication`].
    inserts_publication: String,
    /// The warnings of the latest look at the publications.
    reported: RefCell<Vec<String>>,
    autocreate: Autocreate,
    /// Whether a publication of inserts may be created. A worker of an older release would not read it.
    may_pair: bool,
    via_root: bool,
    reads_generated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Autocreate {
    /// Like `Filtered`, but a publication that no source has created stays as it is.
    Auto,
    Filtered,
    AllTables,
    Disabled,
}

/// What is stored in the offset topic.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Offset {
    /// The system identifier of the server, which its standbys share.
    system: String,
    /// The changes of all transactions that committed before this position have been published.
    lsn: u64,
    /// A snapshot was begun and is not complete.
    in_snapshot: bool,
    /// With `topic.mode=database`, the number of the next transaction of the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    next: Option<Number>,
}

/// The state of the replication slot on the server.
struct Slot {
    confirmed: Lsn,
    is_lost: bool,
    is_active: bool,
}

impl Offset {
    fn parse(value: Option<connector::Value>) -> Result<Option<Offset>, Error> {
        let parsed = value.map(serde_json::from_value).transpose();
        parsed.map_err(|error| Error::unavailable("the stored offset is not that of a PostgreSQL source", &error))
    }

    /// Says why the changes after this offset cannot be read.
    fn gap(&self, system: &str, slot: Option<&Slot>) -> Option<String> {
        match slot {
            _ if self.system != system => Some("is on another server than before".into()),
            None => Some("no longer exists".into()),
            Some(slot) if slot.is_lost => Some("has been invalidated, and its WAL removed".into()),
            Some(slot) if slot.confirmed.0 > self.lsn => {
                Some(format!("was created again or advanced by another client, to {}", slot.confirmed))
            }
            Some(_) => None,
        }
    }
}

impl PostgresSource {
    fn boxed(config: &Config) -> Result<Box<dyn Source>, InvalidConfig> {
        let slot = config.text("slot.name");
        if slot.len() > 63 || !slot.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_')) {
            return Err("slot.name may have at most 63 lower case letters, digits and underscores".into());
        }
        let mut settings = Settings::new(config, "schema")?;
        settings.text_intervals = config.text("interval.handling.mode") == "string";
        settings.placeholder = config.text("unavailable.value.placeholder").into();
        let database = Some(config.text("database.dbname").into());
        Ok(Box::new(PostgresSource {
            endpoint: Endpoint { database, ..settings::endpoint(config, "database.sslmode")? },
            offset_name: settings.offset_name("position"),
            settings,
            slot: slot.into(),
            publication: config.text("publication.name").into(),
            inserts_publication: publication::name_for_inserts(config.text("publication.name")),
            reported: RefCell::default(),
            autocreate: match config.text("publication.autocreate.mode") {
                "auto" => Autocreate::Auto,
                "all_tables" => Autocreate::AllTables,
                "filtered" => Autocreate::Filtered,
                _ => Autocreate::Disabled,
            },
            may_pair: config.may_use(Feature::PostgresFilteredPublications),
            reads_generated: config.bool("include.generated.columns"),
            via_root: config.bool("publish.via.partition.root"),
        }))
    }

    fn checkpoint(&self, output: &Output, offset: &Offset) {
        output.checkpoint(&self.offset_name, connector::json!(offset));
    }

    fn database(&self) -> &str {
        self.endpoint.database.as_deref().unwrap_or_default()
    }

    async fn slot(&self, connection: &mut Connection) -> Result<Option<Slot>, Error> {
        // Older servers have no `wal_status`.
        let query = format!(
            "SELECT confirmed_flush_lsn, to_jsonb(s)->>'wal_status', active, plugin, database
             FROM pg_replication_slots s WHERE slot_name = '{}'",
            self.slot
        );
        let Some([confirmed, status, active, plugin, database]) = connection.texts(&query).await?.pop() else {
            return Ok(None);
        };
        if plugin != "pgoutput" || database != self.database() {
            let slot = &self.slot;
            return Err(Error::Unavailable(format!("the slot `{slot}` has another plugin or database: set slot.name")));
        }
        // A slot has no position while it is being created.
        let confirmed = Lsn::parse(&confirmed).unwrap_or(Lsn(0));
        Ok(Some(Slot { confirmed, is_lost: status == "lost", is_active: active == "t" }))
    }

    /// Returns the offset from which to go on, or `None` if the source starts anew.
    async fn check(
        &self,
        connection: &mut Connection,
        output: &Output,
        system: &str,
        slot: &mut Option<Slot>,
    ) -> Result<Option<Offset>, Error> {
        let name = &self.slot;
        if slot.as_ref().is_some_and(|slot| slot.is_active) {
            return Err(Error::Unavailable(format!(
                "the slot `{name}` is in use: each source needs its own slot.name"
            )));
        }
        let mut offset = Offset::parse(output.offset(&self.offset_name))?;
        if let Some(gap) = offset.as_ref().and_then(|offset| offset.gap(system, slot.as_ref())) {
            let lsn = Lsn(offset.take().map_or(0, |offset| offset.lsn));
            let problem = format!("the changes after {lsn} cannot be read: the replication slot `{name}` {gap}");
            if self.settings.snapshot != Snapshot::WhenNeeded {
                return Err(Error::Unavailable(format!("{problem}; set snapshot.mode=when_needed for a new snapshot")));
            }
            output.warn(&format!("{problem}; taking a new snapshot, which does not tell of deleted rows"));
        }
        if slot.take_if(|slot| slot.is_lost).is_some() {
            connection.execute(&format!("DROP_REPLICATION_SLOT \"{name}\"")).await?;
        }
        Ok(offset)
    }

    /// Returns when another snapshot is due, or after the only one.
    async fn capture(&self, output: &Output) -> Result<(), Error> {
        let mut connection = Connection::open(&self.endpoint, Mode::Replication).await?;
        if connection.texts("SHOW wal_level").await? != [["logical"]] {
            return Err(Error::Unavailable("the server needs wal_level=logical, and a restart".into()));
        }
        let [system] = connection.one("IDENTIFY_SYSTEM").await?;
        let mut slot = self.slot(&mut connection).await?;
        let only_snapshot = self.settings.snapshot == Snapshot::InitialOnly;
        if only_snapshot && Offset::parse(output.offset(&self.offset_name))?.is_some_and(|offset| !offset.in_snapshot) {
            return Ok(());
        }
        let stored = self.check(&mut connection, output, &system, &mut slot).await?;
        self.prepare_publication(&mut connection, output, stored.is_none()).await?;
        let covered = Coverage::former(&self.settings, output, &self.published_tables(&mut connection).await?)?;
        // This comes before a snapshot, so that no DDL after its position is taken as known.
        self.check_ddl(&mut connection, output, covered.as_ref(), &mut String::new()).await?;
        let is_due = !Drifts::due(&self.settings, output)?.is_empty();

        let is_whole = |offset: &Offset| {
            let is_current = offset.next.is_some_and(|next| next.is_current(&self.settings, output));
            is_current && !offset.in_snapshot && covered.is_none()
        };
        // With other tables, the transactions of the log would get other numbers. So all that came before is replaced.
        let stored = stored.filter(|offset| !self.settings.has_transactions || is_whole(offset));
        let offset = match (stored, self.settings.snapshot, slot) {
            // The log lacks the first rows of a table that was created after the first start.
            (Some(offset), Snapshot::NoData, _) if is_due => {
                self.snapshot(&mut connection, output, system, Some(offset), true, Some(&Coverage::all())).await?
            }
            (Some(offset), Snapshot::NoData, _) => Offset { in_snapshot: false, ..offset },
            (Some(offset), ..) if !offset.in_snapshot => match covered.or_else(|| is_due.then(Coverage::all)) {
                Some(former) => {
                    self.snapshot(&mut connection, output, system, Some(offset), true, Some(&former)).await?
                }
                None => offset,
            },
            (None, Snapshot::NoData, Some(slot)) => {
                Offset { system, lsn: slot.confirmed.0, in_snapshot: false, next: None }
            }
            (None, Snapshot::NoData, None) => {
                let create = format!("CREATE_REPLICATION_SLOT \"{}\" LOGICAL pgoutput NOEXPORT_SNAPSHOT", self.slot);
                let [_, lsn] = connection.one(&create).await?;
                Offset { system, lsn: Lsn::parse(&lsn)?.0, in_snapshot: false, next: None }
            }
            (interrupted, _, slot) => {
                let offset = self.snapshot(&mut connection, output, system, interrupted, slot.is_some(), None).await?;
                if only_snapshot {
                    let publisher = Publisher::new(&self.settings, output, offset.next);
                    self.publish_sequences(&mut connection, &publisher, &mut HashMap::new()).await?;
                }
                if only_snapshot && slot.is_none() {
                    // Nothing will read the slot, so it would keep the WAL for ever.
                    self.checkpoint(output, &offset);
                    output.flush().await?;
                    return connection.execute(&format!("DROP_REPLICATION_SLOT \"{}\"", self.slot)).await;
                }
                offset
            }
        };
        self.checkpoint(output, &offset);
        output.flush().await?;
        Coverage::store(&self.settings, output).await?;
        if only_snapshot {
            tracing::warn!(slot = self.slot, "the snapshot is complete; the slot keeps WAL until it is dropped");
            return Ok(());
        }
        // Queries leave today's catalogue in the caches of their session, and the server would decode old changes with it.
        connection.close().await;
        self.stream(Connection::open(&self.endpoint, Mode::Replication).await?, output, offset, None).await.map(drop)
    }
}

#[async_trait(?Send)]
impl Source for PostgresSource {
    fn offset_topic(&self) -> Option<String> {
        self.settings.offset_topic.clone()
    }

    fn topic_prefix(&self) -> Option<String> {
        self.settings.topic_prefix()
    }

    fn leftovers(&self) -> Vec<String> {
        let (slot, database, [main, inserts]) = (&self.slot, self.database(), self.quoted_publications());
        // Such a source drops a slot that it has created, once its snapshot is complete.
        let stays = if self.settings.snapshot == Snapshot::InitialOnly { "may stay" } else { "stays" };
        let slot = format!(
            "The replication slot {slot} {stays} in the database {database}, and keeps WAL until the disk is full. \
             Unless a new source is to resume there, run: SELECT pg_drop_replication_slot('{slot}')"
        );
        let publication = format!(
            "The publication stays too. Unless you need it for something else, run: DROP PUBLICATION IF EXISTS {main}, {inserts}"
        );
        if self.autocreate == Autocreate::Disabled { vec![slot] } else { vec![slot, publication] }
    }

    async fn run(&mut self, output: &Output) -> Result<(), Error> {
        Drifts::report(&self.settings, output).await?;
        loop {
            self.capture(output).await?;
            if self.settings.snapshot == Snapshot::InitialOnly {
                return Ok(());
            }
        }
    }
}

fn quote(schema: &str, table: &str) -> String {
    format!("{}.{}", escape_identifier(schema), escape_identifier(table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_offset_and_its_gaps() {
        let golden = connector::json!({"system": "7", "lsn": 100, "in_snapshot": false});
        let offset = Offset::parse(Some(golden.clone())).ok().flatten().unwrap();
        assert_eq!(connector::json!(offset), golden);
        let of_copy = r#"{"system":"7","lsn":100,"in_snapshot":false,"next":{"snapshot":7,"transaction":2}}"#;
        let expected = Offset { next: Some(Number { snapshot: 7, transaction: 2 }), ..offset.clone() };
        assert_eq!(serde_json::to_string(&expected).unwrap(), of_copy);
        assert_eq!(Offset::parse(of_copy.parse().ok()), Ok(Some(expected)));
        let slot = |confirmed, is_lost| Slot { confirmed: Lsn(confirmed), is_lost, is_active: false };
        assert_eq!(offset.gap("7", Some(&slot(100, false))), None);
        assert!(offset.gap("7", Some(&slot(101, false))).unwrap().contains("to 0/65"));
        assert!(offset.gap("7", Some(&slot(100, true))).unwrap().contains("invalidated"));
        assert!(offset.gap("8", Some(&slot(100, false))).unwrap().contains("another server"));
        assert!(offset.gap("7", None).unwrap().contains("no longer exists"));
    }
}
