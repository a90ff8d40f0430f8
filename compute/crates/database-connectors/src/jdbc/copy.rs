//! Copies all tables of a source with `topic.mode=database`. It performs the plans of [`Order`].
//!
//! The table `hulse_copies` is changed in the same transactions as the rows:
//!
//! | `name` | `value` |
//! |---|---|
//! | `topic TOPIC` | The [`Position`] as JSON, or `null` |
//! | `table TABLE` | The topic, the schema and the name of the table that this one is a copy of, as a JSON array |
//! | `choices TABLE` | A JSON array that says where the table differs from its source on purpose, or `null` |
//!
//! The modules below do what no log has: `partitions`, `cascades` of foreign keys, dropped `constraints`,
//! `sequences`, and the `shapes` of tables that are replaced.
//!
//! **Invariant:** a table is written only if it was empty when the copy took it.

mod cascades;
mod constraints;
mod partitions;
mod sequences;
mod shapes;

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use connector::changes::TRANSACTION;
use connector::values::change::{EXACT_BEFORE, Operation, TYPES};
use connector::values::{Times, Value};
use connector::{Error, Record, TransactionalSink, async_trait, json};

use self::cascades::{Cascade, Changed};
use self::partitions::Attachment;
use self::sequences::Sequences;
use super::cell::Cell;
use super::ddl::{Need, Shape};
use super::order::{Order, Plan, Position, Replaced};
use super::row::{Layout, Range, Table};
use super::rows::Rows;
use super::{Dialect, Options, Session, apply_all, missing_table};
use crate::change::drift::Name;
use crate::change::transaction::{Number, Stamp, Step, VERSION};
use crate::change::unlogged::{self, CASCADES, MAY_REPEAT, PARTITIONS, Partitioning, SEQUENCES};

const STATE_TABLE: &str = "hulse_copies";
/// The most bytes of a value in that table, which MariaDB's definition of it sets.
const MAX_STATE_BYTES: usize = 3000;
const WAY_OUT: &str = "correct the copy, or give the source another topic.prefix for a new snapshot";
const BEGINS_AGAIN: &str = "the transaction begins again, because one of its tables was altered";
/// What PostgreSQL says of a row that fits no partition. Its code is that of any check constraint.
const NO_PARTITION: &str = "no partition of relation";
/// The most characters of a row's key that an error quotes.
const MAX_KEY_CHARACTERS: usize = 200;

pub(super) struct DatabaseCopy {
    options: Rc<Options>,
    /// The newest snapshot whose beginning has been found in the backlog.
    newest_snapshot: i64,
    replaced: Replaced,
    /// The connection before the first record, which tells the topic.
    session: Option<Box<dyn Session>>,
    /// Taken out during a write, so that an error ends the connection and its transaction.
    open: Option<(Target, Order)>,
}

struct Target {
    options: Rc<Options>,
    session: Box<dyn Session>,
    topic: String,
    /// The schema of `hulse_copies`, and of all tables unless they keep their own.
    schema: String,
    /// The quoted name of `hulse_copies`.
    state_table: String,
    /// The text of the position that was last read or committed.
    position: String,
    /// By the schema and the name in the source.
    tables: HashMap<Name, Copied>,
    /// By the property [`CASCADES`].
    cascades: HashMap<String, Option<Rc<Cascade>>>,
    is_in_transaction: bool,
    /// Whether foreign keys act in this transaction, if that has been set.
    has_foreign_keys: Option<bool>,
    /// What is done before the next commit.
    attachments: Vec<Attachment>,
    sequences: Sequences,
    /// The statements that create indexes after the next commit.
    indexes: BTreeSet<String>,
    /// The table and the transaction of the change that is being applied.
    current: Option<(Name, Number)>,
}

struct Copied {
    layout: Layout,
    /// The properties [`TYPES`] and [`PARTITIONS`] with which the table was last compared.
    types: String,
    partitions: Option<String>,
    /// The indexes of the columns that have a sequence, each with that sequence.
    numbered: Vec<(usize, String)>,
    /// Whether `hulse_copies` is known to give the table to this copy.
    is_owned: bool,
}

impl DatabaseCopy {
    pub(super) fn new(options: Rc<Options>) -> DatabaseCopy {
        DatabaseCopy { options, newest_snapshot: 0, replaced: Replaced::default(), session: None, open: None }
    }

    async fn apply(&mut self, records: &[Record]) -> Result<usize, Error> {
        let (mut target, mut order) = match self.open.take() {
            Some(open) => open,
            None => {
                let session = self.session.take().expect("an error is followed by `connect`");
                let (target, position) = Target::open(&self.options, session, records[0].message.topic()).await?;
                (target, Order::new(position, self.newest_snapshot))
            }
        };
        // A message without a stamp is skipped, like all others, if a newer snapshot is ahead.
        let is_replaced =
            |record: &&Record| !Stamp::of(record).is_ok_and(|stamp| stamp.number.snapshot >= self.newest_snapshot);
        let skipped = if order.awaits_snapshot() { records.iter().take_while(is_replaced).count() } else { 0 };
        let records = &records[skipped..];
        let stamps = records.iter().map(Stamp::of).collect::<Result<Vec<_>, _>>().map_err(Error::Rejected)?;
        let entries = records.iter().map(|record| record.message.id().id()).map(|id| (id.ledger_id, id.entry_id));
        let mut plan = order.plan(&stamps, entries).map_err(Error::Rejected)?;
        let is_needed = |at: &usize| {
            let source = records[*at].source_table();
            source.is_none_or(|table| !self.replaced.has(&table.schema, &table.name, stamps[*at].number))
        };
        plan.whole.retain(is_needed);
        plan.unfinished.retain(is_needed);
        if let Err(error) = target.perform(records, &stamps, &plan).await {
            self.replaced.rejected = target.current;
            return Err(error);
        }
        self.open = Some((target, order));
        Ok(skipped + plan.finished)
    }
}

#[async_trait(?Send)]
impl TransactionalSink for DatabaseCopy {
    async fn connect(&mut self) -> Result<(), Error> {
        self.open = None;
        self.session = Some(self.options.session().await?);
        Ok(())
    }

    async fn write(&mut self, records: &[Record]) -> Result<usize, Error> {
        // A snapshot may alter its tables outside its transaction, so all earlier changes are committed first.
        let may_be_snapshot = |stamp: Stamp| stamp.index == 0 && stamp.step == Step::Truncate;
        let stays_together = |_: &Record, next: &Record| {
            // The test for the word spares all other records the parser.
            !(next.property(TRANSACTION).is_some_and(|stamp| stamp.contains("truncate"))
                && Stamp::of(next).is_ok_and(may_be_snapshot))
        };
        let (mut start, mut finished) = (0, 0);
        for part in records.chunk_by(stays_together) {
            let outcome = self.apply(part).await;
            let count = outcome.map_err(|error| explained(error, |reason| format!("{reason}; {WAY_OUT}")))?;
            finished = if count > 0 { start + count } else { finished };
            start += part.len();
        }
        Ok(finished)
    }

    fn look_ahead(&mut self, records: &[Record]) -> bool {
        let stamps: Vec<Stamp> = records.iter().flat_map(Stamp::of).collect();
        let beginnings = stamps.iter().filter(|stamp| stamp.begins_snapshot());
        let newest = beginnings.map(|stamp| stamp.number.snapshot).fold(self.newest_snapshot, i64::max);
        std::mem::replace(&mut self.newest_snapshot, newest) < newest || self.replaced.look_ahead(&stamps)
    }
}

impl Target {
    async fn open(
        options: &Rc<Options>,
        mut session: Box<dyn Session>,
        topic: &str,
    ) -> Result<(Target, Option<Position>), Error> {
        let dialect = options.mapping.dialect;
        // With a snapshot of its own, a transaction of MariaDB could not use a table that is created meanwhile.
        let (settings, default_schema, text) = match dialect {
            Dialect::Postgres => {
                ("SET default_transaction_isolation = 'read committed'", "SELECT current_schema()::text", "text")
            }
            Dialect::Mariadb => {
                ("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED", "SELECT database()", "varbinary(3000)")
            }
        };
        session.execute(settings).await?;
        let schema = match options.table.strip_suffix(".*").filter(|schema| *schema != "*") {
            Some(schema) => Some(schema.to_owned()),
            None => session.text(default_schema, &[]).await?,
        };
        let schema = schema.ok_or_else(|| Error::Unavailable("jdbcUrl names no database or schema".into()))?;
        let state_table = format!("{}.{STATE_TABLE}", dialect.quote(&schema).map_err(Error::Unavailable)?);
        if session.describe(&qualified(dialect, &schema, STATE_TABLE)?).await?.is_none() {
            session
                .execute(&format!("CREATE TABLE {state_table} (name {text} PRIMARY KEY, value {text} NOT NULL)"))
                .await?;
        }
        let mut target = Target {
            options: options.clone(),
            session,
            topic: topic.into(),
            schema,
            state_table,
            position: "null".into(),
            tables: HashMap::new(),
            cascades: HashMap::new(),
            is_in_transaction: false,
            has_foreign_keys: None,
            attachments: Vec::new(),
            sequences: Sequences::default(),
            indexes: BTreeSet::new(),
            current: None,
        };
        let name = target.position_name();
        match target.locked_state(&name).await? {
            Some(position) => target.position = position,
            None => target.add_state(&name, "null").await?,
        }
        let position = serde_json::from_str::<Option<Position>>(&target.position).ok();
        let position = position.filter(|position| position.as_ref().is_none_or(|position| position.version == VERSION));
        let invalid =
            || format!("the position in {STATE_TABLE} is invalid, or a newer version of Hulse has written it");
        Ok((target, position.ok_or_else(|| Error::Unavailable(invalid()))?))
    }

    fn position_name(&self) -> String {
        format!("topic {}", self.topic)
    }

    fn schema_of<'a>(&'a self, (schema, _): &'a Name) -> &'a str {
        if self.options.table == "*.*" { schema } else { &self.schema }
    }

    /// Returns the name that a table or sequence of the source has in the copy, for [`Session::describe`].
    fn name_of(&self, source: &Name) -> Result<String, Error> {
        qualified(self.options.mapping.dialect, self.schema_of(source), &source.1)
    }

    async fn locked_state(&mut self, name: &str) -> Result<Option<String>, Error> {
        let [first, _] = self.options.mapping.dialect.placeholders();
        self.session
            .text(&format!("SELECT value FROM {} WHERE name = {first} FOR UPDATE", self.state_table), &[name])
            .await
    }

    async fn add_state(&mut self, name: &str, value: &str) -> Result<(), Error> {
        let [first, second] = self.options.mapping.dialect.placeholders();
        let statement = format!("INSERT INTO {} (name, value) VALUES ({first}, {second})", self.state_table);
        self.session.text(&statement, &[name, value]).await.map(drop)
    }

    /// The lock on the position keeps out an earlier process of the sink that is still running.
    async fn begin(&mut self) -> Result<(), Error> {
        if !self.is_in_transaction {
            self.session.execute("BEGIN").await?;
            (self.is_in_transaction, self.has_foreign_keys) = (true, None);
            if self.locked_state(&self.position_name()).await?.as_ref() != Some(&self.position) {
                return Err(Error::Unavailable(format!("another process has changed the position in {STATE_TABLE}")));
            }
        }
        Ok(())
    }

    async fn commit(&mut self, position: &Position) -> Result<(), Error> {
        self.begin().await?;
        self.attach().await?;
        self.advance_sequences().await?;
        let (name, [first, second]) = (self.position_name(), self.options.mapping.dialect.placeholders());
        (self.position, self.is_in_transaction) = (json!(position).to_string(), false);
        let statement = format!("UPDATE {} SET value = {first} WHERE name = {second}", self.state_table);
        self.session.text(&statement, &[&self.position, &name]).await?;
        self.session.execute("COMMIT").await?;
        self.create_indexes().await;
        Ok(())
    }

    async fn roll_back(&mut self) -> Result<(), Error> {
        self.is_in_transaction = false;
        self.forget_tables();
        self.attachments.clear();
        self.session.execute("ROLLBACK").await
    }

    fn forget_tables(&mut self) {
        self.tables.clear();
        self.cascades.clear();
    }

    async fn perform(&mut self, records: &[Record], stamps: &[Stamp], plan: &Plan) -> Result<(), Error> {
        if plan.rolls_back {
            self.roll_back().await?;
        }
        self.write(records, stamps, &plan.whole).await?;
        if let Some(position) = &plan.commit {
            self.commit(position).await?;
        }
        self.write(records, stamps, &plan.unfinished).await?;
        for property in records.iter().filter_map(|record| record.property(SEQUENCES)) {
            self.follow_sequences(property).await?;
        }
        Ok(())
    }

    /// Applies the records with the indexes `chosen`, and leaves the transaction open.
    async fn write(&mut self, records: &[Record], stamps: &[Stamp], chosen: &[usize]) -> Result<(), Error> {
        let is_alike = |one: &usize, next: &usize| {
            let properties = |at: usize| [TYPES, PARTITIONS].map(|name| records[at].property(name));
            let kind = |at: usize| (&stamps[at].step, stamps[at].cascades, properties(at));
            one + 1 == *next && kind(*one) == kind(*next)
        };
        let mut runs = Vec::new();
        // DDL comes first, where it need not wait for the locks of these records.
        for run in chosen.chunk_by(is_alike) {
            let (records, stamp) = (&records[run[0]..][..run.len()], &stamps[run[0]]);
            let source =
                records[0].source_table().ok_or_else(|| Error::Rejected(format!("a change has no valid {TYPES}")))?;
            let name = (source.schema.clone(), source.name.clone());
            self.current = Some((name.clone(), stamp.number));
            if !self.options.mapping.skips(&records[0]) && self.prepare(&name, &records[0], stamp).await? {
                runs.push((name, records, stamp));
            }
        }
        for (name, records, stamp) in runs {
            self.begin().await?;
            self.current = Some((name.clone(), stamp.number));
            let mut copied = self.tables.remove(&name).expect("the table has been prepared");
            let outcome = self.write_run(&name, &mut copied, records, stamp).await;
            if let Err(Error::Rejected(reason)) = &outcome
                && copied.is_owned
                && stamp.step != Step::Truncate
            {
                self.adapt(&name, &copied.layout, records, reason).await?;
            }
            let described = |reason| format!("cannot apply a change of {}.{}: {reason}", name.0, name.1);
            outcome.map_err(|error| explained(error, described))?;
            self.tables.insert(name, copied);
        }
        Ok(())
    }

    /// Makes sure that the table has all columns of a record. Returns `false` if there is no table to truncate.
    async fn prepare(&mut self, source: &Name, record: &Record, stamp: &Stamp) -> Result<bool, Error> {
        let is_truncation = stamp.step == Step::Truncate;
        // A truncation in the binlog does not tell the types, and neither does that of a dropped table.
        let has_columns = record.source_table().is_some_and(|table| !table.columns.is_empty());
        let has_types = !is_truncation || stamp.number.transaction == 0 && has_columns || !record.lacks_types();
        let shape = Shape::of(record).filter(|_| has_types);
        let (types, partitions) = (shape.and(record.property(TYPES)).unwrap_or_default(), record.property(PARTITIONS));
        let known = self.tables.get(source).filter(|known| known.partitions.as_deref() == partitions);
        if known.is_some_and(|known| known.types == types) && !is_truncation {
            return Ok(true);
        }
        let options = self.options.clone();
        let (mapping, name) = (&options.mapping, self.name_of(source)?);
        // If the lists have only the parent, the copy may have partitions of its own choice.
        if let Some(partitioning) = self.partitioning(record)?
            && partitioning.levels.last().is_some_and(|leaf| leaf.table == *source)
        {
            self.place(&partitioning, shape).await?;
        }
        if self.session.describe(&name).await?.is_none() {
            let is_needed = !is_truncation || stamp.number.transaction == 0 || options.creates;
            let Some(shape) = shape.filter(|_| is_needed) else { return Ok(false) };
            // After a rejection the sink looks for a newer snapshot, which may not have the table.
            if !options.creates {
                return Err(Error::Rejected(missing_table(&name)));
            }
            let created = options.session().await?.create(&name, shape, mapping).await;
            created.map_err(|error| Error::Rejected(error.to_string()))?;
            tracing::info!(table = name, "table created");
        }
        let layout = match shape {
            Some(shape) => {
                let layout = self.fitted(&name, shape, Some(source)).await?;
                let choices = self.choices(&layout.table, shape, is_truncation && options.evolves).await?;
                match choices.filter(|_| is_truncation) {
                    Some(choices) if self.reshape(source, &layout.table, shape, &choices).await? => {
                        // The partitions of a table change together.
                        self.refresh_layouts(&layout.table.root).await?;
                        self.fitted(&name, shape, Some(source)).await?
                    }
                    _ => layout,
                }
            }
            None => options.layout(self.session.as_mut(), &name).await?,
        };
        let numbered = self.numbered_columns(&layout.table).await?;
        let (types, partitions) = (types.into(), partitions.map(Into::into));
        self.tables.insert(source.clone(), Copied { layout, types, partitions, numbered, is_owned: false });
        self.cascades.clear();
        Ok(true)
    }

    /// Returns the layout of a table once it has the columns of `shape`. It is the copy of `source`, or else a parent.
    async fn fitted(&mut self, name: &str, shape: Shape<'_>, source: Option<&Name>) -> Result<Layout, Error> {
        let options = self.options.clone();
        let (mapping, mut layout) = (&options.mapping, options.layout(self.session.as_mut(), name).await?);
        if options.evolves
            && let Some(statement) = mapping.dialect.evolve(&layout.table, shape, mapping).map_err(Error::Rejected)?
        {
            if let Some(source) = source {
                self.check_owner(source, &layout.table).await?;
            }
            self.alter(&statement).await?;
            layout = options.layout(self.session.as_mut(), name).await?;
        }
        if let Some((column, _)) = shape.matched(&layout.table, mapping).find(|(_, existing)| existing.is_none()) {
            return Err(Error::Rejected(format!("{name} lacks the column `{}`, and autoEvolve is off", column.name)));
        }
        Ok(layout)
    }

    /// Reads the definitions of the prepared tables with this root again.
    async fn refresh_layouts(&mut self, root: &str) -> Result<(), Error> {
        for copied in self.tables.values_mut().filter(|copied| copied.layout.table.root == root) {
            if self.options.mapping.dialect == Dialect::Postgres {
                copied.layout = self.options.layout(self.session.as_mut(), &copied.layout.table.quoted).await?;
            }
        }
        Ok(())
    }

    fn partitioning(&self, record: &Record) -> Result<Option<Partitioning>, Error> {
        let property = record.property(PARTITIONS).filter(|_| self.options.mapping.dialect == Dialect::Postgres);
        property.map(|text| unlogged::parse(PARTITIONS, text)).transpose()
    }

    /// Alters a table that has rejected `records` for a `reason` that a migration of the source explains. Then the
    /// transaction has to begin again, which is an error.
    async fn adapt(&mut self, source: &Name, layout: &Layout, records: &[Record], reason: &str) -> Result<(), Error> {
        let options = self.options.clone();
        let (mapping, mut needs) = (&options.mapping, vec![Need::default(); layout.table.columns.len()]);
        let changes = records.iter().filter(|_| mapping.relaxes).filter_map(|record| record.change().ok()?);
        for change in changes.filter(|change| change.operation != Operation::Delete) {
            for (index, cell) in layout.cells(mapping, &change.row).unwrap_or_default() {
                needs[index].add(&layout.table.columns[index], &cell);
            }
        }
        if let Some(statement) = mapping.dialect.relax(&layout.table, &needs) {
            self.roll_back().await?;
            self.alter(&statement).await?;
        } else if let Some(partitioning) = self.partitioning(&records[0])?
            && options.creates
            && reason.contains(NO_PARTITION)
        {
            self.roll_back().await?;
            self.place(&partitioning, None).await?;
            if self.attachments.is_empty() {
                return Ok(());
            }
            self.begin().await?;
            self.attach().await?;
            self.session.execute("COMMIT").await?;
        } else if mapping.relaxes {
            self.roll_back().await?;
            let Some(statement) = self.dropping(source, &layout.table, reason).await? else { return Ok(()) };
            tracing::warn!(statement, "a change of the source violates a constraint of the copy, which is dropped");
            self.alter(&statement).await?;
        } else {
            return Ok(());
        }
        Err(Error::Unavailable(BEGINS_AGAIN.into()))
    }

    /// DDL has a connection of its own, because MariaDB would commit the open transaction.
    async fn alter(&mut self, statement: &str) -> Result<(), Error> {
        let mut other = self.options.session().await?;
        tracing::info!(statement, "altering table");
        match other.execute(statement).await {
            Err(_) if self.is_in_transaction => {
                self.roll_back().await?;
                other.execute(statement).await?;
                Err(Error::Unavailable(BEGINS_AGAIN.into()))
            }
            outcome => outcome,
        }
    }

    /// Whether `hulse_copies` gives the table with this quoted name to this topic.
    async fn owns(&mut self, table: &str) -> Result<bool, Error> {
        let owner = self.locked_state(&format!("table {table}")).await?;
        Ok(owner.and_then(|owner| owner.parse::<connector::Value>().ok()).is_some_and(|owner| owner[0] == *self.topic))
    }

    /// Returns the entry of `hulse_copies` that is missing if the table is free.
    async fn check_owner(&mut self, source: &Name, table: &Table) -> Result<Option<[String; 2]>, Error> {
        let Table { quoted: table, own_rows: rows, .. } = table;
        let (name, own) = (format!("table {table}"), json!([self.topic, source.0, source.1]).to_string());
        match self.locked_state(&name).await? {
            Some(owner) if owner == own => Ok(None),
            Some(owner) => Err(Error::Rejected(format!("{STATE_TABLE} says that {table} is the copy of {owner}"))),
            None if self.session.text(&format!("SELECT 'row' FROM {rows} LIMIT 1"), &[]).await?.is_some() => {
                Err(Error::Rejected(format!("{table} has rows that this sink has not written")))
            }
            None => Ok(Some([name, own])),
        }
    }

    async fn use_foreign_keys(&mut self, are_on: bool) -> Result<(), Error> {
        if self.has_foreign_keys.replace(are_on) != Some(are_on) {
            self.session.set_foreign_keys(are_on).await?;
        }
        Ok(())
    }

    /// Applies records with one table and one step.
    async fn write_run(
        &mut self,
        source: &Name,
        copied: &mut Copied,
        records: &[Record],
        stamp: &Stamp,
    ) -> Result<(), Error> {
        if !copied.is_owned
            && let Some([name, own]) = self.check_owner(source, &copied.layout.table).await?
        {
            self.add_state(&name, &own).await?;
        }
        copied.is_owned = true;
        let (options, layout) = (self.options.clone(), &copied.layout);
        match stamp.step {
            Step::Insert => {
                self.use_foreign_keys(stamp.cascades).await?;
                let mut rows = Rows::rest(layout, &options.mapping, records, 0);
                rows.ranges = copied.numbered.iter().map(|(column, _)| (*column, None)).collect();
                let rows = apply_all(self.session.as_mut(), rows).await?;
                for ((_, sequence), (_, range)) in copied.numbered.iter().zip(&rows.ranges) {
                    range.iter().for_each(|range| self.sequences.note(sequence, *range));
                }
                match rows.into_rejections().into_iter().next() {
                    Some(rejection) => Err(of_row(&records[rejection.index], rejection.reason)),
                    None => Ok(()),
                }
            }
            Step::Update | Step::Delete => {
                for record in records {
                    self.edit(source, copied, record, stamp).await?;
                }
                Ok(())
            }
            Step::Truncate => {
                self.use_foreign_keys(stamp.cascades).await?;
                self.session.execute(&format!("DELETE FROM {}", layout.table.own_rows)).await
            }
            Step::Commit(_) => unreachable!("a plan lists only changes"),
        }
    }

    /// Applies an update or a delete.
    async fn edit(&mut self, source: &Name, copied: &Copied, record: &Record, stamp: &Stamp) -> Result<(), Error> {
        let (options, layout) = (self.options.clone(), &copied.layout);
        let change = record.change()?.ok_or_else(|| Error::Rejected("it has no envelope".into()))?;
        let edit = layout.edit(&options.mapping, &change, record.property(EXACT_BEFORE));
        let edit = edit.map_err(|bad| of_row(record, bad.0))?;
        let cascade = match record.property(CASCADES) {
            Some(property) => self.cascade(property).await?,
            None => None,
        };
        self.use_foreign_keys(stamp.cascades && cascade.is_none()).await?;
        let count = self.session.edit(layout, &edit).await?;
        if count > 1 || count == 0 && record.property(MAY_REPEAT).is_none() {
            return Err(of_row(record, format!("the copy has {count} rows for it instead of one")));
        }
        for (column, sequence) in &copied.numbered {
            let new = edit.new.iter().flatten().find(|cell| cell.0 == *column && !edit.former.contains(cell));
            if let Some((_, Cell::Integer(number))) = new {
                self.sequences.note(sequence, Range::of(*number));
            }
        }
        let Some(cascade) = cascade else { return Ok(()) };
        let before = change.exact_before(record.property(EXACT_BEFORE))?;
        let former = layout.cells(&options.mapping, before.as_ref().unwrap_or(&change.row)).map_err(Error::Rejected)?;
        let mut new = edit.new;
        new.iter_mut().for_each(|new| new.retain(|cell| !former.contains(cell)));
        let row = Changed { table: source, layout, former: &former, new: new.as_deref() };
        cascade.follow(self.session.as_mut(), row, 0).await
    }
}

/// Adds the key of the record's row to the reason for its rejection.
fn of_row(record: &Record, reason: String) -> Error {
    let key = record.change().ok().flatten().and_then(|change| change.key().ok()).filter(|key| !key.is_empty());
    let Some(key) = key.map(|key| Value::Record(key).to_json(Times::Text)) else { return Error::Rejected(reason) };
    Error::Rejected(format!("row {}: {reason}", key.chars().take(MAX_KEY_CHARACTERS).collect::<String>()))
}

/// Returns a name for [`Session::describe`].
fn qualified(dialect: Dialect, schema: &str, table: &str) -> Result<String, Error> {
    let quote = |name| dialect.quote(name).map_err(Error::Rejected);
    Ok(match dialect {
        Dialect::Postgres => format!("{}.{}", quote(schema)?, quote(table)?),
        Dialect::Mariadb => format!("{schema}.{table}"),
    })
}

fn explained(error: Error, explain: impl FnOnce(String) -> String) -> Error {
    if let Error::Rejected(reason) = error { Error::Rejected(explain(reason)) } else { error }
}
