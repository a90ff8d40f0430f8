//! Collects the rows of one table by partition, keeps its schema wide enough for them, and commits their files.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use connector::{Error, Positions, Record};
use tracing::info;
use uuid::Uuid;

use crate::cell::Conversion;
use crate::columns::{Layout, Rows};
use crate::partition::{Partition, Partitioning, Spec, Transform};
use crate::row::{self, Declared, Row};
use crate::schema::{Field, Schema, is_alike};
use crate::storage::Storage;
use crate::table::{Catalog, DataFile, Table, Unverified};

/// How often a change is tried while other writers are faster.
const ATTEMPTS: u64 = 10;
/// How long files wait for a commit that keeps failing. Engines remove orphan files once they are some days old.
const LONGEST_WAIT: Duration = Duration::from_secs(12 * 3600);

/// What all writers of a sink use.
pub(crate) struct Shared {
    pub storage: Storage,
    /// The column and the period by which a new table is partitioned.
    pub partition_by: Option<(String, Transform)>,
    pub truncates_nanos: bool,
}

pub(crate) struct Writer {
    catalog: Box<dyn Catalog>,
    /// The table for which the rows are made, if it exists.
    table: Option<(Table, Layout, Spec)>,
    batch: Batch,
    /// The last attempt to read the table has failed, perhaps because it has lost a commit.
    has_failed: bool,
}

/// What belongs to the next commit.
#[derive(Default)]
struct Batch {
    has_begun: bool,
    has_committed: bool,
    positions: Positions,
    /// What the table is known to have columns for.
    fitted: Vec<Declared<'static>>,
    rows: BTreeMap<Partition, Rows>,
    bytes: usize,
    files: Vec<DataFile>,
    /// When the last row was written to a file, while the files can be committed.
    complete_since: Option<SystemTime>,
}

impl Writer {
    pub(crate) fn new(catalog: Box<dyn Catalog>) -> Self {
        Writer { catalog, table: None, batch: Batch::default(), has_failed: false }
    }

    pub(crate) fn forget(&mut self) {
        (self.table, self.batch) = (None, Batch::default());
    }

    pub(crate) async fn begin(&mut self, shared: &Shared) -> Result<(), Error> {
        self.forget();
        self.reload(shared).await?;
        self.batch.positions = Positions::parse(self.stored_positions()).map_err(Error::Unavailable)?;
        if let Some((Table { unverified: Some(Unverified { positions, reason }), .. }, ..)) = &self.table {
            self.batch.positions.distrust(positions, reason).map_err(Error::Unavailable)?;
        }
        self.batch.has_begun = true;
        Ok(())
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.batch.has_begun
    }

    /// Whether the writer is needed after this commit. One that has failed must remember what it has committed.
    pub(crate) fn is_in_use(&self) -> bool {
        self.batch.has_begun || self.has_failed
    }

    /// See [`AppendingSink::verify`](connector::AppendingSink::verify).
    pub(crate) async fn verify(&mut self, shared: &Shared) -> Result<(), Error> {
        if !self.batch.has_committed && !self.has_failed {
            return Ok(());
        }
        let outcome = self.catalog.verify(&shared.storage).await;
        self.has_failed = outcome.is_err();
        outcome
    }

    pub(crate) fn positions(&mut self) -> &mut Positions {
        &mut self.batch.positions
    }

    pub(crate) fn columns(&self) -> &[Field] {
        self.table.as_ref().map_or(&[], |(table, ..)| &table.schema.fields)
    }

    /// Returns the memory of the rows that are in no file yet.
    pub(crate) fn bytes(&self) -> usize {
        self.batch.bytes
    }

    pub(crate) fn partitions(&self) -> usize {
        self.batch.rows.len()
    }

    pub(crate) fn schemas(&self) -> usize {
        self.batch.fitted.len()
    }

    pub(crate) fn has_files(&self) -> bool {
        !self.batch.files.is_empty()
    }

    pub(crate) fn can_commit_again(&self) -> bool {
        self.batch.complete_since.is_some()
    }

    /// Adds a record. The inner error says why it does not fit.
    pub(crate) async fn append(&mut self, shared: &Shared, record: &Record) -> Result<Result<(), String>, Error> {
        // Someone else may have created the table since it was read, with columns for this record.
        if self.table.is_none() && row::is_untyped(record) && record.source_table().is_none() {
            Box::pin(self.fit(shared, Declared::Nothing)).await?;
        }
        let conversion =
            Conversion { has_base64_bytes: record.value.has_base64_bytes(), truncates_nanos: shared.truncates_nanos };
        match Row::of(record, self.columns()) {
            Ok(row) => self.push(shared, row, conversion).await,
            Err(bad) => Ok(Err(bad.0)),
        }
    }

    /// Adds a row. The inner error says why it does not fit.
    pub(crate) async fn push(
        &mut self,
        shared: &Shared,
        row: Row<'_>,
        conversion: Conversion,
    ) -> Result<Result<(), String>, Error> {
        if !self.batch.fitted.iter().any(|known| known.is(&row.declared)) {
            Box::pin(self.fit(shared, row.declared.into_owned())).await?;
        }
        let (_, layout, spec) = self.table.as_ref().expect("a table that fits exists");
        Ok(spec.partition_of(layout, &row.fields, conversion).and_then(|partition| {
            let rows = self.batch.rows.entry(partition).or_insert_with(|| Rows::new(layout));
            let (before, outcome) = (rows.bytes, rows.push(layout, &row.fields, conversion));
            self.batch.bytes += rows.bytes - before;
            outcome
        }))
    }

    pub(crate) async fn write_files(&mut self, shared: &Shared) -> Result<(), Error> {
        let Some((table, layout, spec)) = self.table.as_ref().filter(|_| !self.batch.rows.is_empty()) else {
            return Ok(());
        };
        self.catalog.renew_credentials(&shared.storage).await?;
        self.batch.bytes = 0;
        for (partition, rows) in std::mem::take(&mut self.batch.rows).into_iter().filter(|(_, rows)| rows.count > 0) {
            let name = format!("{}{}.parquet", spec.directory(&partition), Uuid::new_v4());
            let (location, count) = (self.catalog.location_of(&name), rows.count);
            let metrics = rows.metrics(layout, &table.metrics);
            let content = rows
                .into_file(layout, table.compression)
                .map_err(|error| Error::unavailable("cannot make a Parquet file", &error))?;
            let bytes = content.len();
            shared.storage.write(&location, content).await?;
            self.batch.files.push(DataFile { name, location, partition, rows: count, bytes, metrics });
        }
        Ok(())
    }

    /// Returns false if the table's positions are no longer those that the rows continue.
    pub(crate) async fn commit(&mut self, shared: &Shared) -> Result<bool, Error> {
        if !self.batch.positions.has_new() {
            return Ok(true);
        }
        let waiting_since = self.batch.complete_since;
        if waiting_since.is_none() {
            if self.table.is_none() {
                self.fit(shared, Declared::Nothing).await?;
            }
            self.write_files(shared).await?;
            self.batch.complete_since = Some(crate::now());
        }
        for attempt in 1..=ATTEMPTS {
            self.reload(shared).await?;
            let Some(positions) = self.batch.positions.after(self.stored_positions())? else { return Ok(false) };
            if let Some(since) = waiting_since {
                self.check_files(shared, since).await?;
            }
            if self.catalog.append(&shared.storage, &self.batch.files, positions).await? {
                self.batch = Batch { has_begun: true, has_committed: true, ..Batch::default() };
                return Ok(true);
            }
            let random_ms = u64::from(Uuid::new_v4().as_bytes()[0]);
            tokio::time::sleep(Duration::from_millis(attempt * random_ms)).await;
        }
        Err(contended())
    }

    /// Gives up files that have waited for their commit, if the table's maintenance may take them for orphans.
    async fn check_files(&mut self, shared: &Shared, since: SystemTime) -> Result<(), Error> {
        let reason = match shared.storage.missing(self.batch.files.iter().map(|file| &file.location)).await? {
            Some(location) => format!("{location} was removed before its commit, and is written again"),
            None if crate::now() > since + LONGEST_WAIT => "the commit has failed for 12 hours, and begins anew".into(),
            None => return Ok(()),
        };
        self.batch.complete_since = None;
        Err(Error::Unavailable(reason))
    }

    fn stored_positions(&self) -> Option<&str> {
        self.table.as_ref()?.0.positions.as_deref()
    }

    /// Reads the table again. All rows must be in files, which stay valid under any later schema.
    async fn reload(&mut self, shared: &Shared) -> Result<(), Error> {
        assert!(self.batch.rows.is_empty(), "rows are written with the layout that they were made for");
        let loaded = self.catalog.load(&shared.storage).await;
        self.has_failed = loaded.is_err();
        let table = loaded?;
        let identity = |table: &Table| (table.uuid.clone(), table.partitioning.clone());
        if self.table.as_ref().is_some_and(|(former, ..)| Some(identity(former)) != table.as_ref().map(identity)) {
            self.batch.complete_since = None;
            return Err(Error::Unavailable("the table was dropped or partitioned anew during a commit".into()));
        }
        self.batch.fitted.clear();
        let Some(table) = table else { return Ok(()) };
        if let Some((column, period)) = &shared.partition_by {
            let source = |field: &Partitioning| Field::find(&table.schema.fields, field.source_id);
            let mut sources = table.partitioning.iter().filter(|field| field.transform == *period).filter_map(source);
            if !sources.any(|source| is_alike(&source.name, column)) {
                return Err(Error::Unavailable("the table is partitioned in another way: remove `partitionBy`".into()));
            }
        }
        let spec = Spec::new(&table.partitioning, &table.schema.fields).map_err(Error::Unavailable)?;
        let layout = Layout::new(&table.schema.fields)
            .map_err(|error| Error::unavailable("cannot use the table's schema", &error))?;
        self.table = Some((table, layout, spec));
        Ok(())
    }

    /// Creates or changes the table so that it has the columns for such rows.
    async fn fit(&mut self, shared: &Shared, declared: Declared<'static>) -> Result<(), Error> {
        let columns = declared.columns().map_err(|bad| Error::Unavailable(bad.0))?;
        for _ in 0..ATTEMPTS {
            let current = self.table.as_ref().map(|(table, ..)| &table.schema);
            let schema = current.unwrap_or(&Schema::default()).fitted(&columns).map_err(Error::Unavailable)?;
            if current == Some(&schema) {
                self.batch.fitted.push(declared);
                return Ok(());
            }
            info!(columns = schema.fields.len(), "setting the schema of the table");
            if current.is_some() {
                // In this order, a change that the catalog refuses leaves no files behind.
                self.catalog.set_schema(&shared.storage, schema).await?;
                self.write_files(shared).await?;
            } else {
                let partitioning =
                    shared.partition_by.as_ref().map(|(column, period)| Partitioning::new(&schema, column, *period));
                self.catalog
                    .create(&shared.storage, schema, partitioning.transpose().map_err(Error::Unavailable)?)
                    .await?;
            }
            self.reload(shared).await?;
        }
        Err(contended())
    }
}

fn contended() -> Error {
    Error::Unavailable(format!("{ATTEMPTS} changes of the table in a row have met a conflict"))
}
