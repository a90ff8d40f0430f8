//! The configuration of the sink, and the choice of a table for each record.

use std::collections::BTreeMap;
use std::rc::Rc;

use connector::values::change::{self, Table as SourceTable};
use connector::{
    AppendingSink, Batching, Config, Connector, Error, InvalidConfig, Key, Positions, Record, Rejection, Role,
    async_trait, changes,
};

use crate::partition::Transform;
use crate::plain::PlainFiles;
use crate::rest::{self, RestCatalog};
use crate::row::PUBLISH_TIME;
use crate::s3;
use crate::storage::Storage;
use crate::table::Catalog;
use crate::writer::{Shared, Writer};

pub(crate) const SINK: Connector = Connector {
    name: "iceberg",
    description: "Appends each message exactly once to an Iceberg table, or to plain Parquet files. See \
        [Iceberg and Parquet](iceberg.md). Not in Pulsar.",
    keys: &[KEYS, rest::KEYS, s3::KEYS, connector::tls::KEYS],
    role: Role::AppendingSink(|config| Ok(Box::new(IcebergSink::new(config)?))),
};

#[rustfmt::skip]
const KEYS: &[Key] = &[
    Key::text("tableName", "The table, as `NAMESPACE.TABLE`. Its parts are also the directories of a new table. A last part `*` stands for the source table of each change event, and `*.*` for its schema and table.").required(),
    Key::directory("directory", "The directory that has the files, if they are in no bucket."),
    Key::text("pathPrefix", "The path in the bucket or the directory below which the files are."),
    Key::choice("partitionBy", &["HOUR", "DAY", "MONTH", "YEAR"], "The period of a partition, in UTC. By default a new table has none."),
    Key::text("partitionColumn", "The timestamp or date that chooses the partition.").default(PUBLISH_TIME),
    Key::int("batchTimeMs", 0..=3_600_000, "The longest time that a record waits for its commit.").default("60000"),
    Key::int("batchSize", 1..=100_000_000, "The number of messages at which a commit is made.").default("500000"),
    Key::int("maxBatchBytes", 1024..=1 << 30, "The size of the uncompressed rows at which a commit is made.").default("67108864"),
    Key::bool("truncateNanos", "Whether a timestamp that is finer than microseconds is cut off, and not a dead letter.").default("false"),
];

/// The number of tables, that of partitions and that of schemas at which a commit is made.
const MAX_OPEN: usize = 1000;
/// The limit on the bytes that a name takes from a change event. A directory's name has at most 255.
const MAX_NAME_BYTES: usize = 200;
const NO_TABLE: &str = "the message is no change event with types, so a `tableName` with `*` gives it no table";

pub(crate) struct IcebergSink {
    shared: Shared,
    client: Option<Rc<rest::Client>>,
    /// The sink's full name.
    name: String,
    /// The key `tableName`.
    pattern: String,
    chooses_locations: bool,
    batching: Batching,
    /// The writers of this commit and the previous one, by the names of their tables.
    writers: BTreeMap<String, Writer>,
    /// The tables of this commit's change events, by the property that describes their source tables.
    routes: BTreeMap<String, Option<String>>,
    can_commit_again: bool,
}

impl IcebergSink {
    pub(crate) fn new(config: &Config) -> Result<Self, InvalidConfig> {
        let (storage, pattern, own) = (Storage::new(config)?, config.text("tableName"), &config.instance);
        let location = format!("{}/{}", storage.root, pattern.replace('.', "/"));
        if pattern.split('.').any(|part| part.is_empty() || part.contains('/')) || storage.path(&location).is_err() {
            return Err("`tableName` must be names with dots between them, and no path may have `..`".into());
        }
        let parts: Vec<_> = pattern.split('.').collect();
        let wildcards = parts.iter().rev().take_while(|part| **part == "*").count().min(2);
        if parts[..parts.len() - wildcards].contains(&"*") {
            return Err("only the last part of `tableName`, or the last two, can be `*`".into());
        }
        let client = rest::Client::new(config, storage.is_vended())?.map(Rc::new);
        if client.is_some() && parts.len() == 1 {
            return Err("with a catalog, `tableName` is `NAMESPACE.TABLE`".into());
        }
        let period = Transform::try_from(config.text("partitionBy").to_lowercase()).ok();
        if period.is_none() && config.is_set("partitionColumn") {
            return Err("`partitionColumn` needs `partitionBy`".into());
        }
        Ok(IcebergSink {
            shared: Shared {
                storage,
                partition_by: period.map(|period| (config.text("partitionColumn").to_owned(), period)),
                truncates_nanos: config.bool("truncateNanos"),
            },
            client,
            name: format!("{}/{}/{}", own.tenant, own.namespace, own.name),
            pattern: pattern.into(),
            chooses_locations: config.is_set("directory") || config.is_set("pathPrefix"),
            batching: Batching {
                max_records: config.count("batchSize"),
                max_bytes: config.count("maxBatchBytes"),
                max_delay: config.millis("batchTimeMs"),
                ..Batching::default()
            },
            writers: BTreeMap::new(),
            routes: BTreeMap::new(),
            can_commit_again: false,
        })
    }

    fn has_one_table(&self) -> bool {
        self.pattern != "*" && !self.pattern.ends_with(".*")
    }

    /// Returns the name of the table for the records of a source table, or for those that have none.
    pub(crate) fn table_for(&self, source: Option<&SourceTable>) -> Option<String> {
        if self.has_one_table() {
            return Some(self.pattern.clone());
        }
        let (source, mut parts) = (source?, self.pattern.split('.').map(str::to_owned).collect::<Vec<_>>());
        for (part, name) in parts.iter_mut().rev().take_while(|part| *part == "*").zip([&source.name, &source.schema]) {
            *part = plain_name(name);
        }
        Some(parts.join("."))
    }

    /// Reads a table unless this commit has done so, and returns its writer.
    pub(crate) async fn writer(&mut self, table: &str) -> Result<(&mut Writer, &Shared), Error> {
        if !self.writers.contains_key(table) {
            let location = format!("{}/{}", self.shared.storage.root, table.replace('.', "/"));
            let catalog: Box<dyn Catalog> = match &self.client {
                Some(client) => {
                    let location = self.chooses_locations.then_some(location);
                    Box::new(RestCatalog::new(client.clone(), table, location, &self.name))
                }
                None => Box::new(PlainFiles::new(location, self.name.clone())),
            };
            self.writers.insert(table.into(), Writer::new(catalog));
        }
        let label = (!self.has_one_table()).then_some(table);
        let writer = self.writers.get_mut(table).expect("it has just been inserted");
        if !writer.has_begun() {
            Box::pin(writer.begin(&self.shared)).await.map_err(|error| about(label, error))?;
        }
        Ok((writer, &self.shared))
    }

    fn sum(&self, count: impl Fn(&Writer) -> usize) -> usize {
        self.writers.values().map(count).sum()
    }
}

#[async_trait(?Send)]
impl AppendingSink for IcebergSink {
    fn batching(&self) -> Batching {
        self.batching
    }

    fn connect(&mut self) -> Result<(), Error> {
        self.shared.storage.connect()?;
        self.client.as_deref().map_or(Ok(()), rest::Client::connect)
    }

    async fn begin(&mut self) -> Result<(), Error> {
        self.routes.clear();
        self.writers.retain(|_, writer| writer.is_in_use());
        self.writers.values_mut().for_each(Writer::forget);
        let Some(table) = self.table_for(None) else { return Ok(()) };
        self.writer(&table).await.map(drop)
    }

    async fn positions(&mut self, properties: &[(String, String)]) -> Result<Option<&mut Positions>, Error> {
        let table = self.table_for(None).or_else(|| {
            let (_, types) = properties.iter().find(|(name, _)| name == change::TYPES)?;
            if !self.routes.contains_key(types) {
                let table = self.table_for(SourceTable::parse(types).ok().as_ref());
                self.routes.insert(types.clone(), table);
            }
            self.routes[types].clone()
        });
        let Some(table) = table else { return Ok(None) };
        Ok(Some(self.writer(&table).await?.0.positions()))
    }

    async fn append(&mut self, records: &[Record]) -> Result<Vec<Rejection>, Error> {
        let (mut rejections, has_many) = (Vec::new(), !self.has_one_table());
        for (index, record) in records.iter().enumerate() {
            // The last entry of a commit may exceed its limits a little, so that it needs no files of its own.
            if self.sum(Writer::bytes) > self.batching.max_bytes + self.batching.max_bytes / 4
                || self.sum(Writer::partitions) > 2 * MAX_OPEN
            {
                for writer in self.writers.values_mut() {
                    writer.write_files(&self.shared).await?;
                }
            }
            let outcome = match self.table_for(record.source_table()) {
                Some(table) => {
                    let (writer, shared) = self.writer(&table).await?;
                    writer
                        .append(shared, record)
                        .await
                        .map_err(|error| about(has_many.then_some(table.as_str()), error))?
                }
                // The message that ends a transaction has no row.
                None if record.property(changes::TRANSACTION).is_some() && record.property(change::TYPES).is_none() => {
                    Ok(())
                }
                None => Err(NO_TABLE.into()),
            };
            rejections.extend(outcome.err().map(|reason| Rejection { index, reason }));
        }
        Ok(rejections)
    }

    fn is_full(&self) -> bool {
        self.sum(Writer::bytes) >= self.batching.max_bytes
            || self.sum(Writer::partitions).max(self.sum(Writer::schemas)).max(self.routes.len()) >= MAX_OPEN
            || self.writers.values().any(Writer::has_files)
    }

    async fn commit(&mut self) -> Result<bool, Error> {
        let has_many = !self.has_one_table();
        for (table, writer) in &mut self.writers {
            let outcome = writer.commit(&self.shared).await;
            self.can_commit_again = writer.can_commit_again();
            if !outcome.map_err(|error| about(has_many.then_some(table.as_str()), error))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn verify(&mut self) -> Result<(), Error> {
        let has_many = !self.has_one_table();
        for (table, writer) in &mut self.writers {
            writer.verify(&self.shared).await.map_err(|error| about(has_many.then_some(table.as_str()), error))?;
        }
        Ok(())
    }

    fn can_commit_again(&self) -> bool {
        self.can_commit_again
    }
}

/// Makes a name of a change event safe as that of a directory. Two writers of one table would skip each other's messages,
/// so it is also in lower case, which some catalogs make of every name.
fn plain_name(name: &str) -> String {
    let mut name = name.to_lowercase().replace(|one: char| !one.is_alphanumeric() && one != '-', "_");
    name.truncate(name.floor_char_boundary(MAX_NAME_BYTES));
    if name.is_empty() { "_".into() } else { name }
}

/// Names the table that an error is about, if the sink has several.
fn about(table: Option<&str>, error: Error) -> Error {
    match table {
        Some(table) => Error::Unavailable(format!("table `{table}`: {error}")),
        None => error,
    }
}
