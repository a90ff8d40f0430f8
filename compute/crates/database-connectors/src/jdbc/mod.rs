//! The sinks `jdbc-postgres` and `jdbc-mariadb`.

mod cell;
mod copy;
mod ddl;
mod dependants;
mod mariadb;
mod members;
mod order;
mod postgres;
mod reshape;
mod row;
mod rows;
mod source_types;
mod url;

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use connector::changes::TRANSACTION;
use connector::values::change::Operation;
use connector::{
    Batching, Config, Connector, Error, InvalidConfig, Key, Record, Rejection, Role, Sink, TransactionalSink,
    async_trait,
};

use self::cell::Cell;
use self::copy::DatabaseCopy;
use self::ddl::Shape;
use self::dependants::Dependants;
use self::row::{Action, Edit, Layout, Mapping, Row, Table};
use self::rows::Rows;
use self::source_types::SourceTypes;
use self::url::JdbcUrl;
use crate::endpoint;

pub(crate) const POSTGRES: Connector = Connector {
    name: "jdbc-postgres",
    description: "Writes records as rows of a PostgreSQL table. See [Databases](change-data.md#sinks).",
    keys: &[KEYS],
    role: Role::Sink(|config| JdbcSink::boxed(config, Dialect::Postgres)),
};

pub(crate) const MARIADB: Connector = Connector {
    name: "jdbc-mariadb",
    description: "Writes records as rows of a MariaDB or MySQL table. See [Databases](change-data.md#sinks).",
    keys: &[KEYS],
    role: Role::Sink(|config| JdbcSink::boxed(config, Dialect::Mariadb)),
};

const KEYS: &[Key] = &[
    Key::text("jdbcUrl", "The JDBC URL of the database, whose parameter `sslmode` says how TLS is used.")
        .required()
        .secret(),
    Key::text("tableName", "The table, optionally with its schema or database. `*` [copies a whole database](change-data.md#copying-a-database).").required(),
    Key::text("userName", "The user who logs in.").secret(),
    Key::text("password", "The user's password.").secret(),
    Key::file("tlsTrustCertsFilePath", "A PEM file with the CA certificates that verify the server."),
    Key::file("tlsCertificateFilePath", "A PEM file with the client's certificate, for mTLS."),
    Key::file("tlsKeyFilePath", "A PEM file with the key of that certificate."),
    Key::list("key", "The columns that identify a row for UPSERT, UPDATE and DELETE. By default, the primary key."),
    Key::list("nonKey", "The columns that UPSERT and UPDATE change in an existing row. By default, all others."),
    Key::bool("excludeNonDeclaredFields", "Whether to write only the columns of `key` and `nonKey`.").default("false"),
    Key::choice("insertMode", &["INSERT", "UPSERT", "UPDATE"], "The action for records without the property `ACTION`.")
        .default("INSERT"),
    Key::choice("nullValueAction", &["FAIL", "DELETE"], "Whether a null value is a dead letter or deletes its row.")
        .default("FAIL"),
    Key::bool("autoCreate", "Whether a missing table is created from the types of a change event or a schema.")
        .alias("auto.create")
        .default("false"),
    Key::bool("autoEvolve", "Whether columns are added and widened when those types need it, and follow a source's other types. A copy also follows other migrations.")
        .alias("auto.evolve")
        .default("false"),
    Key::bool("roundValues", "Whether a number or time that its column cannot hold is rounded, and not a dead letter.")
        .default("false"),
    Key::choice(
        "impossibleValues",
        &["FAIL", "NULL"],
        "Whether a value that the database does not have, such as `0000-00-00` in PostgreSQL, is refused or stored as NULL.",
    )
    .default("FAIL"),
    Key::bool("untypedTimes", "Whether a number without a type can be a time or an interval, and is not a dead letter.")
        .default("true"),
    Key::list(
        "sourceTables",
        "The only captured tables whose change events are written, as `SCHEMA.TABLE` or `TABLE`.",
    ),
    Key::ignored("maxQueueSize", "The sink stops receiving while its batches are full."),
    Key::int("batchSize", 0..=1_000_000, "The most records in a batch. With 0, only time and bytes limit it.")
        .default("200"),
    Key::int("timeoutMs", 0..=3_600_000, "How long a batch waits to fill.").default("500"),
    Key::bool("useTransactions", "Whether a batch is one transaction. Otherwise each statement is.").default("true"),
    Key::bool("useJdbcBatch", "With either value, the rows of a batch are sent together.").default("false"),
];

/// How long a statement waits for a lock before the status reports it and the batch is tried again.
const LOCK_TIMEOUT_SECONDS: u32 = 2;

/// The entry point of [`crate::fuzz::jdbc_urls`].
pub(crate) fn parse_urls(text: &str) {
    drop([Dialect::Postgres, Dialect::Mariadb].map(|dialect| url::parse(text, dialect)));
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Dialect {
    Postgres,
    Mariadb,
}

/// A connection to a database. Its errors are `Rejected` if the contents of a row caused them.
#[async_trait(?Send)]
trait Session {
    /// Reads the definition of the table from the catalogue. Returns `None` if it does not exist.
    async fn describe(&mut self, name: &str) -> Result<Option<Table>, Error>;

    async fn create(&mut self, name: &str, shape: Shape<'_>, mapping: &Mapping) -> Result<(), Error>;

    async fn execute(&mut self, statement: &str) -> Result<(), Error>;

    /// Runs a statement, and returns its first value.
    async fn text(&mut self, statement: &str, parameters: &[&str]) -> Result<Option<String>, Error>;

    /// Sets whether foreign keys are checked and cascade in the rest of the transaction.
    async fn set_foreign_keys(&mut self, are_on: bool) -> Result<(), Error>;

    /// Returns the number of rows that have matched.
    async fn edit(&mut self, layout: &Layout, edit: &Edit<'_>) -> Result<u64, Error>;

    /// Returns `columns` of at most `limit` rows that have the values of `matching`, as [`Session::edit`] takes them.
    async fn select(
        &mut self,
        layout: &Layout,
        columns: &[usize],
        matching: &[(usize, Cell<'_>)],
        limit: usize,
    ) -> Result<Vec<Vec<Cell<'static>>>, Error>;

    /// Writes `first` and the next rows that [join](Row::joins) it, with the effect of writing them one after the other.
    async fn apply<'a>(&mut self, first: Row<'a>, rows: &mut Rows<'a>) -> Result<(), Error>;
}

/// The configuration that the sink of a table and the copy of a database share.
struct Options {
    url: JdbcUrl,
    table: String,
    mapping: Mapping,
    creates: bool,
    evolves: bool,
}

struct JdbcSink {
    options: Rc<Options>,
    uses_transactions: bool,
    max_records: usize,
    max_delay: Duration,
    /// For each topic, the schema and the name of the table whose changes it has.
    sources: HashMap<String, (String, String)>,
    /// The columns of change events that the table was last reported to lack.
    missing: Vec<String>,
    source_types: SourceTypes,
    has_reported_skip: bool,
    /// Taken out during a write, so that a write that is dropped leaves no open transaction behind.
    open: Option<(Box<dyn Session>, Layout)>,
}

impl Options {
    async fn session(&self) -> Result<Box<dyn Session>, Error> {
        Ok(match self.mapping.dialect {
            Dialect::Postgres => Box::new(postgres::Postgres::connect(&self.url).await?),
            Dialect::Mariadb => Box::new(mariadb::Mariadb::connect(&self.url.endpoint).await?),
        })
    }

    /// Runs a statement for which the rows of a table are in the way. A truncation is about to delete them anyway.
    async fn alter_emptied(&self, table: &Table, statement: &str) -> Result<(), Error> {
        tracing::warn!(statement, "the rows cannot be converted, so the table is empty until they have come again");
        let mut session = self.session().await?;
        session.execute("BEGIN").await?;
        if self.mapping.copies_database {
            session.set_foreign_keys(false).await?;
        }
        session.execute(&format!("DELETE FROM {}", table.own_rows)).await?;
        session.execute(statement).await.map_err(|error| match self.mapping.dialect {
            Dialect::Postgres => error,
            // The statement has committed the delete.
            Dialect::Mariadb => {
                Error::Unavailable(format!("{} is empty until `{statement}` works: {error}", table.quoted))
            }
        })?;
        session.execute("COMMIT").await
    }

    async fn layout(&self, session: &mut dyn Session, table: &str) -> Result<Layout, Error> {
        let missing = || Error::Unavailable(missing_table(table));
        Layout::new(session.describe(table).await?.ok_or_else(missing)?, &self.mapping).map_err(Error::Unavailable)
    }
}

impl JdbcSink {
    fn boxed(config: &Config, dialect: Dialect) -> Result<Box<dyn Sink>, InvalidConfig> {
        let mut url = url::parse(config.text("jdbcUrl"), dialect)?;
        for name in &url.ignored {
            config.warn(format!("the parameter `{name}` of jdbcUrl has no effect: it tunes the Java driver"));
        }
        if let Some(user) = config.optional("userName") {
            url.endpoint.user = user.into();
        }
        if let Some(password) = config.optional("password") {
            url.endpoint.password = password.into();
        }
        let identity =
            endpoint::identity(config.optional("tlsCertificateFilePath"), config.optional("tlsKeyFilePath"))?;
        url.endpoint.identity = identity.or(url.endpoint.identity);
        url.endpoint.trusted = config.optional("tlsTrustCertsFilePath").map(Into::into).or(url.endpoint.trusted);
        if url.endpoint.user.is_empty() {
            return Err("userName is required, unless jdbcUrl has the parameter `user`".into());
        }
        let copies_database = config.text("tableName").rsplit('.').next() == Some("*");
        let mapping = Mapping {
            key: config.list("key"),
            non_key: config.list("nonKey"),
            only_declared: config.bool("excludeNonDeclaredFields"),
            action: Action::parse(config.text("insertMode"))?,
            null_deletes: config.text("nullValueAction") == "DELETE",
            dialect,
            copies_database,
            relaxes: copies_database && config.bool("autoEvolve"),
            nulls_impossible: config.text("impossibleValues") == "NULL",
            may_round: config.bool("roundValues"),
            takes_untyped_times: config.bool("untypedTimes"),
            source_tables: config.list("sourceTables"),
            has_one_source: match config.list("sourceTables").len() {
                0 => config.instance.has_one_input,
                count => count == 1,
            },
        };
        let conflicts = [
            ("key", !mapping.key.is_empty()),
            ("nonKey", !mapping.non_key.is_empty()),
            ("insertMode", mapping.action != Action::Insert),
            ("nullValueAction", mapping.null_deletes),
            ("useTransactions", !config.bool("useTransactions")),
        ];
        if let Some((key, _)) = conflicts.iter().find(|(_, conflicts)| *conflicts && mapping.copies_database) {
            return Err(
                format!("the copy of a database follows the source's keys and transactions: remove `{key}`").into()
            );
        }
        if mapping.only_declared && mapping.key.is_empty() && mapping.non_key.is_empty() {
            return Err("excludeNonDeclaredFields needs the columns in `key` or `nonKey`".into());
        }
        Ok(Box::new(JdbcSink {
            options: Rc::new(Options {
                url,
                table: config.text("tableName").into(),
                mapping,
                creates: config.bool("autoCreate"),
                evolves: config.bool("autoEvolve"),
            }),
            uses_transactions: config.bool("useTransactions"),
            max_records: Some(config.count("batchSize")).filter(|count| *count > 0).unwrap_or(100_000),
            max_delay: config.millis("timeoutMs"),
            sources: HashMap::new(),
            missing: Vec::new(),
            source_types: SourceTypes::default(),
            has_reported_skip: false,
            open: None,
        }))
    }

    /// `first` is the record for which a missing table is created.
    async fn open(&self, first: Option<&Record>) -> Result<(Box<dyn Session>, Layout), Error> {
        let mut session = self.options.session().await?;
        if self.options.creates && session.describe(&self.options.table).await?.is_none() {
            let untyped = "autoCreate needs a change event or a record with a schema: create the table yourself";
            let shape = first.and_then(Shape::of).ok_or_else(|| Error::Unavailable(untyped.into()))?;
            session.create(&self.options.table, shape, &self.options.mapping).await?;
            tracing::info!(table = self.options.table, "table created");
        }
        let layout = self.options.layout(session.as_mut(), &self.options.table).await?;
        Ok((session, layout))
    }

    /// Reads the table's definition again, and returns whether it has changed.
    async fn refresh(&self, session: &mut dyn Session, layout: &mut Layout) -> Result<bool, Error> {
        let former = std::mem::replace(layout, self.options.layout(session, &self.options.table).await?);
        Ok(former != *layout)
    }

    /// Maxwell's messages of all tables share a topic. Their rows must not overwrite each other by accident.
    fn check_sources(&mut self, table: &Table, records: &[Record]) -> Result<(), Error> {
        for record in records.iter().filter(|_| self.options.mapping.source_tables.is_empty()) {
            let Some(source) = record.source_table() else { continue };
            let Some((schema, name)) = self.sources.get(record.message.topic()) else {
                self.sources.insert(record.message.topic().into(), (source.schema.clone(), source.name.clone()));
                continue;
            };
            if (schema, name) != (&source.schema, &source.name)
                && !table.stores_envelopes(source)
                && matches!(record.change(), Ok(Some(_)))
            {
                let both = format!("{schema}.{name} and {}.{}", source.schema, source.name);
                return Err(Error::Unavailable(format!("one topic has changes of {both}: set sourceTables")));
            }
        }
        Ok(())
    }

    fn report_missing_columns(&mut self, table: &Table, record: &Record) {
        let is_applied = record.source_table().is_some_and(|source| !table.stores_envelopes(source));
        let Some(shape) = Shape::of(record).filter(|_| is_applied && matches!(record.change(), Ok(Some(_)))) else {
            return;
        };
        let missing = shape.matched(table, &self.options.mapping).filter(|(_, existing)| existing.is_none());
        let missing: Vec<String> = missing.map(|(column, _)| column.name.clone()).collect();
        if !missing.is_empty() && missing != self.missing {
            tracing::warn!(columns = ?missing, "the table lacks columns of the changes: add them, or set autoEvolve");
        }
        self.missing = missing;
    }

    /// Alters the table for all records of a batch. This comes before its transaction, which MySQL's DDL would commit.
    async fn evolve(&self, session: &mut dyn Session, layout: &mut Layout, records: &[Record]) -> Result<(), Error> {
        let mut latest = None;
        for record in records.iter().filter(|record| !self.options.mapping.skips(record)) {
            let Some(shape) = Shape::of(record) else { continue };
            let needed = |layout: &Layout| {
                self.options
                    .mapping
                    .dialect
                    .evolve(&layout.table, shape, &self.options.mapping)
                    .map_err(Error::Rejected)
            };
            if latest.is_some_and(|latest| shape.is(latest)) || record.lacks_types() {
                continue;
            }
            latest = Some(shape);
            if needed(layout)?.is_none() {
                continue;
            }
            // Another instance may have altered it already.
            self.refresh(session, layout).await?;
            if let Some(statement) = needed(layout)? {
                session.execute(&statement).await?;
                tracing::info!(statement, "table altered");
                let former = layout.table.columns.len();
                self.refresh(session, layout).await?;
                if layout.table.columns.len() > former {
                    tracing::warn!(
                        statement,
                        "existing rows have NULL in the new columns, until they are published again"
                    );
                }
            }
        }
        Ok(())
    }

    /// At a truncation, gives the source's types to the columns that could not hold the rows after it.
    async fn retype(&self, session: &mut dyn Session, layout: &mut Layout, records: &[Record]) -> Result<(), Error> {
        let (mapping, mut fitting) = (&self.options.mapping, None);
        let is_applied = |record: &&Record| !mapping.skips(record) && record.property(TRANSACTION).is_none();
        for record in records.iter().filter(|_| mapping.has_one_source).filter(is_applied) {
            let Some((source, shape)) = record.source_table().zip(Shape::of(record)) else { continue };
            if fitting.is_some_and(|fitting| shape.is(fitting)) {
                continue;
            }
            if reshape::misfits(&layout.table, shape, mapping).is_empty() || layout.table.stores_envelopes(source) {
                fitting = Some(shape);
                continue;
            }
            let is_truncation = matches!(record.change(), Ok(Some(change)) if change.operation == Operation::Truncate);
            if !is_truncation || record.lacks_types() {
                continue;
            }
            self.refresh(session, layout).await?;
            let misfits = reshape::misfits(&layout.table, shape, mapping);
            if let Some(change) = mapping.dialect.reshape(&layout.table, shape, &misfits, None) {
                let dependants = Dependants::read(session, mapping.dialect, &layout.table, &change).await?;
                match session.execute(&change.statement).await {
                    Err(Error::Rejected(_)) => self.options.alter_emptied(&layout.table, &change.statement).await?,
                    outcome => outcome?,
                }
                dependants.restore(&self.options).await;
                self.refresh(session, layout).await?;
                fitting = None;
            }
        }
        Ok(())
    }

    async fn write_batch(
        &self,
        session: &mut dyn Session,
        layout: &mut Layout,
        records: &[Record],
    ) -> Result<Vec<Rejection>, Error> {
        if self.options.evolves {
            self.retype(session, layout, records).await?;
            self.evolve(session, layout, records).await?;
        }
        loop {
            match self.write_rows(session, layout, records).await {
                Err(Error::Rejected(reason)) => {
                    // A request that is too large breaks the connection, and is still the fault of its records.
                    let is_usable = !self.uses_transactions || session.execute("ROLLBACK").await.is_ok();
                    if !is_usable || !self.refresh(session, layout).await.unwrap_or(false) {
                        return Err(Error::Rejected(reason));
                    }
                }
                other => return other,
            }
        }
    }

    async fn write_rows(
        &self,
        session: &mut dyn Session,
        layout: &mut Layout,
        records: &[Record],
    ) -> Result<Vec<Rejection>, Error> {
        // Even a single statement needs this. If the instance is killed while the statement waits for a lock, the
        // server must not commit it later, over the newer values that the next instance has written.
        if self.uses_transactions {
            session.execute("BEGIN").await?;
        }
        let fitting = apply_all(session, Rows::while_fitting(layout, &self.options.mapping, records)).await?;
        let (position, mut rejections) = (fitting.position, fitting.into_rejections());
        // A field is dropped, or a record rejected, only after a look at the table, which may have been altered.
        if position < records.len() {
            self.refresh(session, layout).await?;
        }
        let rows = apply_all(session, Rows::rest(layout, &self.options.mapping, records, position)).await?;
        if self.uses_transactions {
            session.execute("COMMIT").await?;
        }
        rejections.extend(rows.into_rejections());
        Ok(rejections)
    }
}

#[async_trait(?Send)]
impl Sink for JdbcSink {
    fn batching(&self) -> Batching {
        Batching { max_records: self.max_records, max_delay: self.max_delay, ..Batching::default() }
    }

    fn transactional(&mut self) -> Option<Box<dyn TransactionalSink>> {
        self.options.mapping.copies_database.then(|| Box::new(DatabaseCopy::new(self.options.clone())) as _)
    }

    async fn connect(&mut self) -> Result<(), Error> {
        self.open = None;
        if self.options.creates {
            // The table may have to wait for its first record.
            return self.options.session().await.map(drop);
        }
        self.open = Some(self.open(None).await?);
        Ok(())
    }

    async fn write(&mut self, records: &[Record]) -> Result<Vec<Rejection>, Error> {
        if !self.has_reported_skip && records.iter().any(|record| self.options.mapping.skips(record)) {
            tracing::warn!("changes of tables that are not in `sourceTables` are skipped");
            self.has_reported_skip = true;
        }
        let wanted = || records.iter().filter(|record| !self.options.mapping.skips(record));
        if wanted().next().is_none() {
            return Ok(Vec::new());
        }
        let (mut session, mut layout) = match self.open.take() {
            Some(open) => open,
            // A table that does not exist yet has no rows to truncate.
            None if self.options.creates
                && wanted().all(Record::lacks_types)
                && self.options.session().await?.describe(&self.options.table).await?.is_none() =>
            {
                return Ok(Vec::new());
            }
            None => self.open(wanted().find(|record| Shape::of(record).is_some() && !record.lacks_types())).await?,
        };
        self.check_sources(&layout.table, records)?;
        self.source_types.follow(&self.options, session.as_mut(), &mut layout, records).await?;
        let result = self.write_batch(session.as_mut(), &mut layout, records).await;
        if let Some(last) = records.iter().rfind(|record| !self.options.mapping.skips(record)) {
            self.report_missing_columns(&layout.table, last);
        }
        let is_usable = match &result {
            Ok(_) => true,
            Err(Error::Rejected(_)) => session.execute("SELECT 1").await.is_ok(),
            Err(Error::Unavailable(_)) => false,
        };
        self.open = is_usable.then_some((session, layout));
        result
    }
}

fn missing_table(name: &str) -> String {
    format!("the table `{name}` does not exist: create it, or set autoCreate")
}

/// Writes all rows, and returns their emptied source.
async fn apply_all<'a>(session: &mut dyn Session, mut rows: Rows<'a>) -> Result<Rows<'a>, Error> {
    while let Some(first) = rows.take() {
        if first.is_truncation() {
            session.execute(&format!("DELETE FROM {}", rows.layout.table.quoted)).await?;
        } else {
            session.apply(first, &mut rows).await?;
        }
    }
    Ok(rows)
}
