//! The keys that both sources have.

use std::sync::Arc;

use connector::{Config, Error, Feature, Key};
use regex::{Regex, RegexBuilder};

use super::Change;
use crate::endpoint::{self, Endpoint, TlsMode};

const JSON_CONVERTER: &str = "org.apache.kafka.connect.json.JsonConverter";
const NO_SCHEMAS: &str = "Messages are JSON without embedded schemas.";
pub(crate) const TUNING: &str = "It tunes a part of Debezium or of Kafka Connect that this source does not have.";
const NO_HEARTBEATS: &str = "The offset follows the log of all tables without heartbeats.";
const SAME_NAMES: &str = "Fields have the names of their columns.";
const NOT_MASKED: &str =
    "Values are published whole: leave the column out with `column.exclude.list`, or use a function.";
const NO_PLUGINS: &str = "The source loads no Java classes: use a function.";
const WHOLE_SNAPSHOT: &str = "A snapshot has all rows of all captured tables.";
const NOT_NEEDED: &str = "The source keeps its state in its offset topic.";

pub(crate) const KEYS: &[Key] = &[
    Key::text("database.hostname", "The host of the database server.").required(),
    Key::text("database.user", "The user who logs in.").required(),
    Key::text("database.password", "The user's password.").secret(),
    Key::file("database.sslrootcert", "A PEM file with the CA certificates that verify the server."),
    Key::file("database.sslcert", "A PEM file with the client's certificate, for mTLS."),
    Key::file("database.sslkey", "A PEM file with the key of that certificate."),
    Key::int("connect.timeout.ms", 1..=3_600_000, "How long connecting may take.").default("30000"),
    Key::text("topic.prefix", "The first part of the topics' names.").alias("database.server.name").required(),
    Key::refused("topic.namespace", "The topics are in the namespace of the source: create it there."),
    Key::choice("envelope", &["debezium", "maxwell"], "The format of keys and values.").default("debezium"),
    Key::choice(
        "topic.mode",
        &["table", "database"],
        "`database` publishes [whole transactions](change-data.md#copying-a-database) to the destination topic. Not in Debezium.",
    )
    .default("table"),
    Key::list("table.include.list", "Regular expressions for `SCHEMA.TABLE`: only these are captured.")
        .alias("table.whitelist"),
    Key::list("table.exclude.list", "Regular expressions for tables that are not captured.").alias("table.blacklist"),
    Key::list("column.include.list", "Regular expressions for `SCHEMA.TABLE.COLUMN`: only these are published.")
        .alias("column.whitelist"),
    Key::list("column.exclude.list", "Regular expressions for columns that are not published, except in the key.")
        .alias("column.blacklist"),
    Key::text("message.key.columns", "Other key columns than the primary key: `SCHEMA.TABLE:COLUMN,COLUMN;…`."),
    Key::list(
        "skipped.operations",
        "Which of `c`, `u`, `d` and `t` are not published, or `none`. Without the key, a truncation is a gap.",
    ),
    Key::choice(
        "ddl.handling.mode",
        &["warn", "snapshot", "replace"],
        "What follows [DDL that changes rows](change-data.md#ddl-that-changes-rows). The default is `snapshot`, and \
        `replace` with `topic.mode=database`. Not in Debezium.",
    ),
    Key::choice(
        "gap.handling.mode",
        &["fail", "warn"],
        "Whether a [change that cannot be published](change-data.md#gaps) stops the source, or is a warning. The default is `fail`. Not in Debezium.",
    ),
    Key::bool("tombstones.on.delete", "Whether a null value follows each delete.").default("true"),
    Key::choice("decimal.handling.mode", &["precise", "string", "double"], "How decimals are written.")
        .default("precise"),
    Key::choice("binary.handling.mode", &["bytes", "base64", "hex"], "How bytes are written. `bytes` is Base64 too.")
        .default("bytes"),
    Key::fixed("key.converter", JSON_CONVERTER, NO_SCHEMAS),
    Key::fixed("value.converter", JSON_CONVERTER, NO_SCHEMAS),
    Key::fixed("key.converter.schemas.enable", "false", NO_SCHEMAS),
    Key::fixed("value.converter.schemas.enable", "false", NO_SCHEMAS),
    Key::fixed("json-with-envelope", "false", NO_SCHEMAS),
    Key::text("offset.storage.topic", "The topic for the offset. By default, `NAME-source-offsets`."),
    Key::fixed("provide.transaction.metadata", "false", "There is no topic for transactions."),
    Key::refused("transforms", "The database sinks take change events as they are. Use a function for other changes."),
    Key::fixed("topic.delimiter", ".", "The parts of a topic's name are joined with dots."),
    Key::fixed("field.name.adjustment.mode", "none", SAME_NAMES),
    Key::fixed("sanitize.field.names", "false", SAME_NAMES),
    Key::fixed("source.struct.version", "v2", "The field `source` has one form."),
    Key::fixed("skip.messages.without.change", "false", "Every update is published."),
    Key::fixed("errors.tolerance", "none", "No change is skipped because of an error of Kafka Connect."),
    Key::refused("column.mask.*", NOT_MASKED),
    Key::refused("column.truncate.*", NOT_MASKED),
    Key::refused("converters", NO_PLUGINS),
    Key::refused("post.processors", NO_PLUGINS),
    Key::refused("signal.data.collection", "There are no signals. A table that is added to the lists gets a snapshot."),
    Key::refused("snapshot.include.collection.list", WHOLE_SNAPSHOT),
    Key::refused("snapshot.select.statement.overrides*", WHOLE_SNAPSHOT),
    Key::refused("database.initial.statements", "The source sets up its sessions itself."),
    Key::ignored("column.propagate.source.type", NO_SCHEMAS),
    Key::ignored("datatype.propagate.source.type", NO_SCHEMAS),
    Key::ignored("pulsar.service.url", NOT_NEEDED),
    Key::ignored("schema.history.*", NOT_NEEDED),
    Key::ignored("database.history*", NOT_NEEDED),
    Key::ignored("offset.storage*", NOT_NEEDED),
    Key::ignored("offset.flush.*", NOT_NEEDED),
    Key::ignored("heartbeat.interval.ms", NO_HEARTBEATS),
    Key::ignored("heartbeat.action.query", NO_HEARTBEATS),
    Key::ignored("heartbeat.topics.prefix", NO_HEARTBEATS),
    Key::ignored("topic.heartbeat.prefix", NO_HEARTBEATS),
    Key::ignored("name", TUNING),
    Key::ignored("connector.class", TUNING),
    Key::ignored("task.class", TUNING),
    Key::ignored("task.id", TUNING),
    Key::ignored("tasks.max", TUNING),
    Key::ignored("typeClassName", TUNING),
    Key::ignored("max.batch.size", TUNING),
    Key::ignored("max.queue.size*", TUNING),
    Key::ignored("poll.interval.ms", TUNING),
    Key::ignored("query.fetch.size", TUNING),
    Key::ignored("snapshot.fetch.size", TUNING),
    Key::ignored("snapshot.max.threads", TUNING),
    Key::ignored("snapshot.delay.ms", TUNING),
    Key::ignored("snapshot.lock.timeout.ms", TUNING),
    Key::ignored("incremental.snapshot.*", TUNING),
    Key::ignored("retriable.restart.connector.wait.ms", TUNING),
    Key::ignored("errors.max.retries", TUNING),
    Key::ignored("errors.retry.*", TUNING),
    Key::ignored("errors.log.*", TUNING),
    Key::ignored("topic.cache.size", TUNING),
    Key::ignored("custom.metric.tags", TUNING),
    Key::ignored("schema.name.adjustment.mode", TUNING),
    Key::ignored("schema.refresh.mode", TUNING),
    Key::ignored("status.update.interval.ms", TUNING),
    Key::ignored("slot.max.retries", TUNING),
    Key::ignored("slot.retry.delay.ms", TUNING),
    Key::ignored("database.tcpKeepAlive", TUNING),
    Key::ignored("connect.keep.alive*", TUNING),
    Key::ignored("binlog.buffer.size", TUNING),
    Key::ignored("min.row.count.to.stream.results", TUNING),
    Key::ignored("snapshot.tables.order.by.row.count", TUNING),
    Key::ignored("streaming.delay.ms", TUNING),
    Key::ignored("read.only", TUNING),
    Key::ignored("signal.poll.interval.ms", TUNING),
    Key::ignored("notification.*", TUNING),
    Key::ignored("openlineage.*", TUNING),
    Key::ignored("topic.creation.*", TUNING),
    Key::ignored("topic.transaction", TUNING),
    Key::ignored("header.converter*", TUNING),
    Key::ignored("errors.deadletterqueue.*", TUNING),
    Key::ignored("executor.shutdown.timeout.ms", TUNING),
    Key::ignored("connection.validation.timeout.ms", TUNING),
    Key::ignored("database.query.timeout.ms", TUNING),
];

/// The choices of `time.precision.mode`, whose default differs between the sources.
pub(crate) const TIME_MODES: &[&str] = &["adaptive", "adaptive_time_microseconds", "connect", "isostring"];

pub(crate) struct Settings {
    pub(super) prefix: String,
    pub offset_topic: Option<String>,
    pub(super) destination: Option<String>,
    /// `topic.mode` is `database`.
    pub has_transactions: bool,
    pub(super) envelope: Envelope,
    pub snapshot: Snapshot,
    pub repair: Repair,
    /// The user has set `ddl.handling.mode=warn`, and so accepts what no snapshot repairs.
    pub(super) accepts_drift: bool,
    accepts_gaps: bool,
    /// A sink of the previous release would lose the table's primary key with its rows.
    pub(super) empties_dropped_tables: bool,
    /// Truncations are not published, although the user has not asked to skip them.
    pub misses_truncations: bool,
    pub(super) schemas: Filter,
    pub(super) tables: Filter,
    columns: Filter,
    keys: Vec<(Regex, Vec<String>)>,
    skipped: Vec<String>,
    pub(super) tombstones: bool,
    pub(super) decimals: Decimals,
    pub(super) times: Times,
    pub(super) hex_bytes: bool,
    pub precise_unsigned: bool,
    pub text_intervals: bool,
    /// What stands for a value that PostgreSQL has not logged.
    pub placeholder: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Envelope {
    Debezium,
    Maxwell,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Snapshot {
    Initial,
    /// No changes are published after the snapshot.
    InitialOnly,
    /// Also when the log no longer has the stored position.
    WhenNeeded,
    NoData,
}

/// What follows DDL that has changed rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repair {
    Warn,
    /// The rows of a table with a key are published again.
    Snapshot,
    /// Where that is not enough, a truncation comes first.
    Replace,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Decimals {
    Precise,
    String,
    Double,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Times {
    Adaptive,
    AdaptiveTimeMicroseconds,
    Connect,
    IsoString,
}

#[derive(Default)]
pub(super) struct Filter {
    /// The texts of `include` and `exclude`.
    pub lists: [Vec<String>; 2],
    include: Vec<Regex>,
    exclude: Vec<Regex>,
}

impl Settings {
    /// `schemas` is what the database calls a set of tables: `database` or `schema`.
    pub(crate) fn new(config: &Config, schemas: &str) -> Result<Settings, String> {
        if config.instance.parallelism > 1 {
            return Err("a source of change data reads one log in order, so its parallelism must be 1".into());
        }
        let prefix = config.text("topic.prefix");
        if !prefix.chars().all(is_topic_character) {
            return Err("topic.prefix may contain only letters, digits and `._-`".into());
        }
        let names_skipped = config.is_set("skipped.operations");
        let skipped = if names_skipped { config.list("skipped.operations") } else { vec!["t".into()] };
        if let Some(other) = skipped.iter().find(|name| !["c", "u", "d", "t", "none"].contains(&name.as_str())) {
            return Err(format!("skipped.operations has `{other}`: expected c, u, d, t or none"));
        }
        let key = |entry: &str| {
            let form = "message.key.columns must have the form SCHEMA.TABLE:COLUMN,COLUMN;…";
            let (table, columns) = entry.rsplit_once(':').ok_or(form)?;
            let columns = columns.split(',').map(|column| column.trim().to_owned()).collect();
            Ok::<_, String>((pattern("message.key.columns", table.trim())?, columns))
        };
        let keys = config.text("message.key.columns").split(';').filter(|entry| !entry.trim().is_empty());
        let has_transactions = config.text("topic.mode") == "database";
        let snapshot = match config.text("snapshot.mode") {
            "initial" | "exported" => Snapshot::Initial,
            "initial_only" => Snapshot::InitialOnly,
            "when_needed" => Snapshot::WhenNeeded,
            _ => Snapshot::NoData,
        };
        let may_repeat_snapshots = matches!(snapshot, Snapshot::Initial | Snapshot::WhenNeeded);
        let repairs_by_default = config.may_use(Feature::ChangeDataRepairs);
        let is_warn = |key| config.optional(key).map_or(!repairs_by_default, |mode| mode == "warn");
        let mut settings = Settings {
            prefix: prefix.into(),
            offset_topic: config.optional("offset.storage.topic").map(Into::into),
            destination: config.instance.output.clone(),
            has_transactions,
            envelope: if config.text("envelope") == "maxwell" { Envelope::Maxwell } else { Envelope::Debezium },
            snapshot,
            // Only the copy of a database is known to apply a truncation in order, and to want it.
            repair: match config.optional("ddl.handling.mode") {
                Some("snapshot") => Repair::Snapshot,
                Some("replace") => Repair::Replace,
                None if !repairs_by_default => Repair::Warn,
                None if may_repeat_snapshots && has_transactions => Repair::Replace,
                None if may_repeat_snapshots => Repair::Snapshot,
                _ => Repair::Warn,
            },
            accepts_drift: is_warn("ddl.handling.mode"),
            accepts_gaps: is_warn("gap.handling.mode"),
            empties_dropped_tables: repairs_by_default,
            misses_truncations: !names_skipped && !has_transactions,
            schemas: Filter::new(config, schemas)?,
            tables: Filter::new(config, "table")?,
            columns: Filter::new(config, "column")?,
            keys: keys.map(key).collect::<Result<_, _>>()?,
            skipped,
            tombstones: config.bool("tombstones.on.delete"),
            decimals: match config.text("decimal.handling.mode") {
                "string" => Decimals::String,
                "double" => Decimals::Double,
                _ => Decimals::Precise,
            },
            times: match config.text("time.precision.mode") {
                "adaptive" => Times::Adaptive,
                "connect" => Times::Connect,
                "isostring" => Times::IsoString,
                _ => Times::AdaptiveTimeMicroseconds,
            },
            hex_bytes: config.text("binary.handling.mode") == "hex",
            precise_unsigned: false,
            text_intervals: false,
            placeholder: String::new(),
        };
        if settings.has_transactions {
            settings.use_transactions(config)?;
        }
        if settings.repair != Repair::Warn && !may_repeat_snapshots {
            return Err("ddl.handling.mode takes snapshots, so snapshot.mode must be initial or when_needed".into());
        }
        if settings.repair == Repair::Replace
            && (settings.envelope == Envelope::Maxwell || settings.skips(Change::Truncate))
        {
            return Err("ddl.handling.mode=replace needs Debezium's envelope and skipped.operations=none".into());
        }
        Ok(settings)
    }

    /// Gives some keys the defaults that a copy of a database needs, and refuses other values.
    fn use_transactions(&mut self, config: &Config) -> Result<(), String> {
        let conflicts = [
            ("envelope", self.envelope == Envelope::Maxwell),
            ("snapshot.mode", self.snapshot == Snapshot::NoData),
            ("message.key.columns", !self.keys.is_empty()),
            ("skipped.operations", self.skipped != ["none"]),
            ("tombstones.on.delete", self.tombstones),
        ];
        if let Some((key, _)) = conflicts.iter().find(|(key, conflicts)| *conflicts && config.is_set(key)) {
            return Err(format!("topic.mode=database does not work with this value of {key}: remove the key"));
        }
        (self.skipped, self.tombstones) = (Vec::new(), false);
        Ok(())
    }

    /// Decides about a gap: something that makes the published changes differ from those of the database.
    ///
    /// # Errors
    /// The user has not accepted gaps, so the source must stop.
    pub(crate) fn allow_gap(&self, problem: &str) -> Result<(), Error> {
        if self.accepts_gaps {
            return Ok(());
        }
        Err(Error::Unavailable(format!("{problem}; gap.handling.mode=warn goes on regardless")))
    }

    /// How the names of the topics begin, unless everything goes to the destination topic.
    pub(crate) fn topic_prefix(&self) -> Option<String> {
        let has_own_topics = self.envelope == Envelope::Debezium || self.destination.is_none();
        (has_own_topics && !self.has_transactions).then(|| format!("{}.", self.prefix))
    }

    /// Returns the key of an entry in the offset topic. As in Debezium, sources with different prefixes can share one.
    pub(crate) fn offset_name(&self, entry: &str) -> String {
        format!("{}/{entry}", self.prefix)
    }

    pub(crate) fn captures_schema(&self, schema: &str) -> bool {
        self.schemas.passes(schema)
    }

    pub(crate) fn captures(&self, schema: &str, table: &str) -> bool {
        self.schemas.passes(schema) && self.tables.passes(&format!("{schema}.{table}"))
    }

    /// Whether an exclude list names the table, which is more than that no include list does.
    pub(crate) fn excludes(&self, schema: &str, table: &str) -> bool {
        let has = |filter: &Filter, name: &str| filter.exclude.iter().any(|pattern| pattern.is_match(name));
        has(&self.schemas, schema) || has(&self.tables, &format!("{schema}.{table}"))
    }

    pub(crate) fn publishes(&self, schema: &str, table: &str, column: &str) -> bool {
        self.columns.passes(&format!("{schema}.{table}.{column}"))
    }

    pub(super) fn key_columns(&self, schema: &str, table: &str) -> Option<&[String]> {
        let name = format!("{schema}.{table}");
        self.keys.iter().find(|(pattern, _)| pattern.is_match(&name)).map(|(_, columns)| columns.as_slice())
    }

    /// Whether every insert, update and delete is published.
    pub(crate) fn publishes_all_rows(&self) -> bool {
        !self.skipped.iter().any(|skipped| matches!(skipped.as_str(), "c" | "u" | "d"))
    }

    /// Whether updates or deletes are wanted.
    pub(crate) fn publishes_edits(&self) -> bool {
        self.snapshot != Snapshot::InitialOnly
            && !["u", "d"].iter().all(|edit| self.skipped.iter().any(|one| one == edit))
    }

    pub(super) fn skips(&self, change: Change<'_>) -> bool {
        let operation = match change {
            Change::Read(_) => return false,
            Change::Create(_) => "c",
            Change::Update { .. } => "u",
            Change::Delete(_) => "d",
            Change::Truncate => "t",
        };
        self.skipped.iter().any(|skipped| skipped == operation)
    }

    /// Returns `None` for the destination topic, to which Maxwell's messages of all tables go.
    pub(super) fn topic(&self, schema: &str, table: &str) -> Option<Arc<str>> {
        let name = format!("{}{schema}.{table}", self.topic_prefix()?)
            .replace(|character| !is_topic_character(character), "_");
        Some(name.into())
    }
}

/// Reads the keys of the connection. `tls_key` is the source's name for the TLS mode.
pub(crate) fn endpoint(config: &Config, tls_key: &str) -> Result<Endpoint, String> {
    Ok(Endpoint {
        host: config.text("database.hostname").into(),
        port: config.int("database.port") as u16,
        user: config.text("database.user").into(),
        password: config.text("database.password").into(),
        database: None,
        connect_timeout: config.millis("connect.timeout.ms"),
        tls_mode: TlsMode::parse(config.text(tls_key))?,
        trusted: config.optional("database.sslrootcert").map(Into::into),
        identity: endpoint::identity(config.optional("database.sslcert"), config.optional("database.sslkey"))?,
    })
}

impl Filter {
    fn new(config: &Config, subject: &str) -> Result<Filter, String> {
        Filter::of(["include", "exclude"].map(|list| config.list(&format!("{subject}.{list}.list"))), subject)
    }

    pub(super) fn of(lists: [Vec<String>; 2], subject: &str) -> Result<Filter, String> {
        let patterns =
            |key: String, texts: &[String]| texts.iter().map(|text| pattern(&key, text)).collect::<Result<_, _>>();
        let include: Vec<Regex> = patterns(format!("{subject}.include.list"), &lists[0])?;
        let exclude: Vec<Regex> = patterns(format!("{subject}.exclude.list"), &lists[1])?;
        if !include.is_empty() && !exclude.is_empty() {
            return Err(format!("{subject}.include.list and {subject}.exclude.list exclude each other"));
        }
        Ok(Filter { lists, include, exclude })
    }

    pub(super) fn passes(&self, name: &str) -> bool {
        let has = |patterns: &[Regex]| patterns.iter().any(|pattern| pattern.is_match(name));
        (self.include.is_empty() || has(&self.include)) && !has(&self.exclude)
    }
}

/// As in Debezium, a pattern must match the whole name, in any case.
fn pattern(key: &str, text: &str) -> Result<Regex, String> {
    let built = RegexBuilder::new(&format!("^(?:{text})$")).case_insensitive(true).build();
    built.map_err(|_| format!("{key} has `{text}`, which is not a regular expression"))
}

fn is_topic_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | '_' | '-')
}
