//! Decides what the events of the binlog publish, and at which positions reading can resume. No I/O.
//!
//! Reading resumes only between transactions, and with the catalogue that belongs to that position. The rows of a
//! transaction wait for its end, because the log may still undo them with a rollback to a savepoint. Beyond
//! [`MAX_WAITING_BYTES`] they are published early, so memory is bounded.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::rc::Rc;

use connector::values::{Column, Type};
use serde::{Deserialize, Serialize};

use super::cascades::Cascades;
use super::catalogue::{Catalogue, Statement, TableName};
use super::cells::{self, Decoder};
use super::charsets::Charsets;
use super::ddl::Unlogged;
use super::definition::{Definition, Kind};
use super::event::{self, Event, Header, KeyActions, Operation, Rows};
use super::gtid::Gtids;
use super::tokens::SqlMode;
use crate::change::Table;
use crate::change::drift::Cause;
use crate::change::settings::Settings;
use crate::reader::Malformed;

const MAX_WAITING_BYTES: usize = 4 << 20;

const MISSED_XA: &str =
    "the changes of an XA transaction may be missing: it was prepared before the snapshot, and committed";

/// The databases of the server itself.
const BUILT_IN: &[&str] = &["mysql", "information_schema", "performance_schema", "sys"];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Position {
    pub file: String,
    pub offset: u32,
    /// When the file was begun, in seconds. It tells a file from its namesake after `RESET MASTER`.
    pub created: Option<u32>,
    /// The transactions before the position, if they all have a GTID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gtids: Option<Gtids>,
}

pub(super) struct Follower<'a> {
    settings: &'a Settings,
    /// Where reading would resume.
    pub position: Position,
    pub catalogue: Catalogue,
    /// The catalogue has changed since the driver has cleared this.
    pub has_new_catalogue: bool,
    /// What DDL has done to rows since the driver has cleared this.
    pub unlogged: Unlogged,
    pub charsets: Charsets,
    /// The XA transactions whose changes have been published, and which have not ended.
    pub prepared: BTreeSet<String>,
    /// The end of the latest event. `None` beyond 4 GiB, which a request cannot name, until the next file.
    end: Option<u32>,
    has_format: bool,
    gtid: Option<Rc<str>>,
    transaction: Option<Transaction>,
    /// The tables of this transaction by their ids. `None` is not captured.
    mapped: HashMap<u64, Option<Rc<Layout>>>,
    /// Valid until the catalogue changes.
    layouts: HashMap<TableName, Rc<Layout>>,
    /// The tables for which [`Stop::Doubtful`] has been answered since then.
    completed: HashSet<TableName>,
}

/// What is needed to publish the rows of a table.
#[derive(Debug)]
pub(super) struct Layout {
    pub table: Table,
    pub decoder: Decoder,
    pub cascades: Option<Cascades>,
    /// The part of the table map from which it was made.
    columns: Vec<u8>,
}

#[derive(Default)]
struct Transaction {
    waiting: Vec<Batch>,
    waiting_bytes: usize,
    /// The number of batches that were published early.
    published: usize,
    /// For each name, the number of batches before it.
    savepoints: HashMap<String, usize>,
    /// The XID of an XA transaction.
    xa: Option<String>,
}

/// The rows of one event.
#[derive(Debug)]
pub(super) struct Batch {
    pub layout: Rc<Layout>,
    pub operation: Operation,
    pub images: Vec<u8>,
    pub keys: KeyActions,
    pub header: Header,
    pub gtid: Option<Rc<str>>,
}

#[derive(Debug)]
pub(super) enum Effect {
    Publish {
        batch: Batch,
        xid: Option<u64>,
        ends_transaction: bool,
    },
    Truncate {
        table: Table,
        header: Header,
    },
    /// The XA transaction with this XID is committed, and its rows lie before the snapshot. They must be published now.
    PublishPrepared(String),
    /// Such a commit lies beyond 4 GiB, where reading could not resume after a search for the rows.
    MissPrepared,
    /// [`Follower::position`] is after everything that has been published.
    Checkpoint,
    /// The server has sent all that it has.
    CaughtUp,
    /// Changes that have been published were rolled back, or changes that have not were committed.
    Warn(&'static str),
}

#[derive(Debug, PartialEq)]
pub(super) enum Stop {
    /// The catalogue lacks the table or does not fit its rows. After [`Follower::define`] the event can be given again.
    Undefined(TableName),
    /// A member of an `ENUM` or `SET` has a `?`. After [`Follower::complete`] the event can be given again.
    Doubtful(TableName),
    /// Text is in this character set. Once [`Follower::charsets`] has its conversion, the event can be given again.
    Charset(String),
    /// The event changes captured rows in a way that cannot be published. Reading can go on only with a gap.
    Unreadable(String),
    /// The file is not the one in which the position was taken.
    Replaced,
}

impl From<Malformed> for Stop {
    fn from(malformed: Malformed) -> Stop {
        Stop::Unreadable(malformed.to_string())
    }
}

impl Position {
    pub(super) fn reaches(&self, other: &Position) -> bool {
        // The numbers of files grow beyond their six digits.
        (self.file.len(), &self.file, self.offset) >= (other.file.len(), &other.file, other.offset)
    }
}

impl std::fmt::Display for Position {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.file, self.offset)
    }
}

pub(super) fn tracks(settings: &Settings, database: &str) -> bool {
    !BUILT_IN.contains(&database) && settings.captures_schema(database)
}

pub(super) fn captures(settings: &Settings, name: &TableName) -> bool {
    !BUILT_IN.contains(&name.database.as_str()) && settings.captures(&name.database, &name.table)
}

pub(super) fn table(
    settings: &Settings,
    name: &TableName,
    definition: &Definition,
    types: impl Iterator<Item = Type>,
) -> Result<Table, String> {
    let columns = definition.columns.iter().zip(types).map(|(column, of)| Column::new(&column.name, of)).collect();
    Table::new(settings, (&name.database, &name.table), columns, &definition.key)
}

impl<'a> Follower<'a> {
    pub(super) fn new(settings: &'a Settings, position: Position, catalogue: Catalogue) -> Follower<'a> {
        Follower {
            settings,
            end: Some(position.offset),
            position,
            catalogue,
            has_new_catalogue: false,
            unlogged: Unlogged::default(),
            charsets: Charsets::default(),
            prepared: BTreeSet::new(),
            has_format: false,
            gtid: None,
            transaction: None,
            mapped: HashMap::new(),
            layouts: HashMap::new(),
            completed: HashSet::new(),
        }
    }

    pub(super) fn follow(&mut self, header: Header, body: &[u8], out: &mut Vec<Effect>) -> Result<(), Stop> {
        // The first event only repeats the request, and may have a checksum that no format has announced yet.
        if !self.has_format && header.kind == 4 {
            return Ok(());
        }
        self.end = self.end.and_then(|end| header.advance(end));
        match event::parse(header, body)? {
            Event::Format => {
                self.has_format = true;
                if *self.position.created.get_or_insert(header.seconds) != header.seconds {
                    return Err(Stop::Replaced);
                }
                out.push(Effect::Checkpoint);
            }
            Event::Rotate { file, position } => {
                // A transaction that a crash has cut short was rolled back.
                self.undo(0, out);
                let offset = u32::try_from(position).map_err(|_| Malformed("a rotation names no position"))?;
                (self.position, self.end) = (
                    Position { file: file.into(), offset, created: None, gtids: self.position.gtids.take() },
                    Some(offset),
                );
                self.gtid = None;
                self.end_transaction(None, out);
            }
            Event::Heartbeat => out.extend(self.transaction.is_none().then_some(Effect::CaughtUp)),
            Event::Gtid { text, begins } => {
                self.undo(0, out);
                self.position.gtids.take_if(|_| text.is_none());
                (self.gtid, self.transaction) = (text.map(Into::into), begins.then(Transaction::default));
            }
            Event::Query { database, mode, collation, sql } => {
                // Within a transaction, the server itself writes the definition of `CREATE TABLE … SELECT`, in UTF-8.
                let is_generated = self.transaction.is_some() && std::str::from_utf8(&sql).is_ok();
                let charset = collation.filter(|_| !is_generated).and_then(|id| self.charsets.names.get(&id));
                if let Some(name) = charset.filter(|name| !sql.is_ascii() && self.charsets.lacks(name)) {
                    return Err(Stop::Charset(name.clone()));
                }
                let charset = charset.filter(|_| !sql.is_ascii()).and_then(|name| self.charsets.get(name));
                let sql = charset.map_or_else(|| String::from_utf8_lossy(&sql), |charset| charset.decode(&sql));
                let settings = self.settings;
                self.unlogged.add(&self.catalogue, &sql, mode, database);
                self.follow_foreign_keys(&sql, mode, database);
                let statement = self.catalogue.apply(&sql, mode, database, |database| tracks(settings, database));
                self.statement(statement, header, out)?;
            }
            Event::TableMap { id, database, table, columns } => {
                let name = TableName { database: database.into(), table: table.into() };
                self.mapped.remove(&id);
                let layout = self.layout(name, columns)?;
                self.mapped.insert(id, layout);
            }
            Event::Rows { id, rows } => self.rows(id, &rows, header, out)?,
            Event::PartialRows { id } if matches!(self.mapped.get(&id), Some(None)) => {}
            Event::PartialRows { .. } => {
                return Err(Stop::Unreadable("a JSON value is logged in part: clear binlog_row_value_options".into()));
            }
            Event::Commit { xid } => self.end_transaction(xid, out),
            Event::Prepare => {
                self.prepared.extend(self.transaction.as_mut().and_then(|open| open.xa.take()));
                self.end_transaction(None, out);
            }
            Event::Marker if self.transaction.is_none() => self.end_transaction(None, out),
            Event::Marker | Event::Annotation => {}
            Event::Incident => {
                return Err(Stop::Unreadable("the server reports that it has not logged changes".into()));
            }
            Event::Unknown => return Err(Stop::Unreadable(format!("the event type {} is unknown", header.kind))),
        }
        Ok(())
    }

    /// Notes that the next events come from a new request for [`Follower::position`].
    pub(super) fn resume(&mut self) {
        self.has_format = false;
    }

    /// Takes the server's present definition for the table of the table map `body`, if it fits.
    pub(super) fn define(&mut self, header: Header, body: &[u8], mut definition: Definition) -> Result<(), Stop> {
        if let Event::TableMap { database, table, columns, .. } = event::parse(header, body)? {
            let storage = cells::storage(columns)?;
            definition.hidden = storage.len().saturating_sub(definition.columns.len());
            if cells::fits(&storage, &definition) {
                let name = TableName { database: database.into(), table: table.into() };
                self.catalogue.set(&name, Some(definition));
                self.completed.insert(name);
                self.has_new_catalogue = true;
            }
        }
        Ok(())
    }

    /// Takes the doubtful members of a table from its `present` definition. Returns whether that has had all of them.
    pub(super) fn complete(&mut self, name: &TableName, present: &Definition) -> bool {
        let mut definition = self.catalogue.get(name).cloned();
        let is_complete = definition.as_mut().is_some_and(|definition| definition.complete_members(present));
        self.has_new_catalogue |= self.catalogue.set(name, definition.clone()) != definition;
        self.completed.insert(name.clone());
        is_complete
    }

    /// Notes that the foreign keys of the catalogue have changed.
    pub(super) fn note_foreign_keys(&mut self) {
        self.has_new_catalogue = true;
        self.layouts.clear();
    }

    fn follow_foreign_keys(&mut self, sql: &str, mode: SqlMode, database: &str) {
        let Some(former) = self.catalogue.foreign_keys.as_ref().filter(|_| !matches!(sql, "BEGIN" | "COMMIT")) else {
            return;
        };
        let mut keys = former.clone();
        keys.apply(&self.catalogue, sql, mode, database);
        for table in std::mem::take(&mut keys.misjudged) {
            let below = former.reachable(&table, |_| true).into_iter().map(|key| key.child.clone());
            let all = below.chain([table.clone()]);
            self.unlogged.causes.extend(all.map(|name| (name.into(), Cause::Changed(None))));
        }
        keys.keys.retain(|key| tracks(self.settings, &key.child.0));
        keys.doubtful.retain(|(database, _)| tracks(self.settings, database));
        if keys != *former {
            self.catalogue.foreign_keys = Some(keys);
            self.note_foreign_keys();
        }
    }

    fn statement(&mut self, statement: Statement, header: Header, out: &mut Vec<Effect>) -> Result<(), Stop> {
        match statement {
            Statement::Begin => self.transaction = Some(Transaction::default()),
            Statement::Rollback => self.undo(0, out),
            Statement::Savepoint(ref name) => {
                if let Some(open) = &mut self.transaction {
                    open.savepoints.insert(name.clone(), open.published + open.waiting.len());
                }
            }
            // The server does not log a savepoint before the transaction's first change.
            Statement::RollbackTo(ref name) => {
                let kept = self.transaction.as_ref().and_then(|open| open.savepoints.get(name));
                self.undo(kept.copied().unwrap_or(0), out);
            }
            Statement::XaEnd(ref xid) => {
                if let Some(open) = &mut self.transaction {
                    open.xa = Some(xid.clone());
                }
            }
            // The log has the rows where they were prepared, and a snapshot sees them only after the commit.
            Statement::XaCommit(ref xid) => {
                if !self.prepared.remove(xid) {
                    out.push(match self.end {
                        // A copy takes a snapshot instead.
                        _ if self.settings.has_transactions => Effect::Warn(MISSED_XA),
                        Some(_) => Effect::PublishPrepared(xid.clone()),
                        None => Effect::MissPrepared,
                    });
                }
            }
            Statement::XaRollback(ref xid) => {
                self.prepared.remove(xid);
                out.push(Effect::Warn("a prepared XA transaction was rolled back after its changes were published"));
            }
            Statement::Truncate(ref name) if self.settings.misses_truncations => {
                self.unlogged.causes.push((name.clone(), Cause::Removed));
            }
            Statement::Truncate(ref name) if captures(self.settings, name) => {
                let unknown = Definition::default();
                // Only a table map tells the types. Readers know these placeholders by `Table::lacks_types`.
                let described = table(
                    self.settings,
                    &self.published(name),
                    self.catalogue.get(name).unwrap_or(&unknown),
                    std::iter::repeat(Type::Text),
                );
                out.push(Effect::Truncate { table: described.map_err(Stop::Unreadable)?, header });
            }
            Statement::Write(ref names) => {
                let is_captured =
                    |name: &&TableName| self.catalogue.get(name).is_some() && captures(self.settings, name);
                if let Some(name) = names.iter().find(is_captured) {
                    let problem =
                        format!("a change to {name} is logged as a statement: every session needs binlog_format=ROW");
                    return Err(Stop::Unreadable(problem));
                }
            }
            Statement::Defined => {
                self.has_new_catalogue = true;
                self.layouts.clear();
                self.completed.clear();
                self.catalogue.forget_spellings_of_unknown_tables();
            }
            Statement::Commit | Statement::Truncate(_) | Statement::Other => {}
        }
        if self.transaction.is_none() || matches!(statement, Statement::Commit | Statement::Rollback) {
            self.end_transaction(None, out);
        }
        Ok(())
    }

    fn layout(&mut self, name: TableName, columns: &[u8]) -> Result<Option<Rc<Layout>>, Stop> {
        if let Some(layout) = self.layouts.get(&name).filter(|layout| layout.columns == columns) {
            return Ok(Some(Rc::clone(layout)));
        }
        if !captures(self.settings, &name) {
            return Ok(None);
        }
        if self.settings.has_transactions && self.catalogue.note_spelling(&name) {
            self.note_foreign_keys();
        }
        let unreadable = |cause: String| Stop::Unreadable(format!("{name}: {cause}"));
        let storage = cells::storage(columns).map_err(|cause| unreadable(cause.0.into()))?;
        let Some(definition) = self.catalogue.get(&name).filter(|definition| cells::fits(&storage, definition)) else {
            return Err(Stop::Undefined(name));
        };
        if definition.has_doubtful_members() && !self.completed.contains(&name) {
            return Err(Stop::Doubtful(name));
        }
        for column in &definition.columns {
            if let Kind::Text(charset) = &column.kind
                && self.charsets.lacks(charset)
            {
                return Err(Stop::Charset(charset.clone()));
            }
        }
        let decoder = Decoder::new(storage, definition, &self.charsets).map_err(unreadable)?;
        let published = self.published(&name);
        let table = table(self.settings, &published, definition, decoder.types()).map_err(Stop::Unreadable)?;
        let cascades = Cascades::of(self.settings, &self.catalogue, &name);
        let layout = Rc::new(Layout { table, decoder, cascades, columns: columns.to_vec() });
        self.layouts.insert(name, Rc::clone(&layout));
        Ok(Some(layout))
    }

    /// Returns the one name that a copy knows a table by.
    fn published(&self, name: &TableName) -> TableName {
        match self.settings.has_transactions {
            true => self.catalogue.spelled(&self.catalogue.folded(name)).into(),
            false => name.clone(),
        }
    }

    fn rows(&mut self, id: u64, rows: &Rows<'_>, header: Header, out: &mut Vec<Effect>) -> Result<(), Stop> {
        let Some(layout) = self.mapped.get(&id).ok_or(Malformed("rows have no table map"))? else { return Ok(()) };
        if !rows.are_whole {
            let Table { schema, name, .. } = &layout.table;
            let problem = format!("a row of {schema}.{name} lacks columns: every session needs binlog_row_image=FULL");
            return Err(Stop::Unreadable(problem));
        }
        let (layout, gtid) = (Rc::clone(layout), self.gtid.clone());
        let batch = Batch { layout, operation: rows.operation, images: rows.images()?, keys: rows.keys, header, gtid };
        let open = self.transaction.get_or_insert_default();
        // The newest batch always waits, so that the transaction's last row can be marked.
        if open.waiting_bytes > MAX_WAITING_BYTES {
            open.publish(None, false, out);
        }
        open.waiting_bytes += size_of::<Batch>() + batch.images.len();
        open.waiting.push(batch);
        Ok(())
    }

    /// Discards all but the first `kept` batches of the transaction.
    fn undo(&mut self, kept: usize, out: &mut Vec<Effect>) {
        let Some(open) = &mut self.transaction else { return };
        if kept < open.published {
            out.push(Effect::Warn("a large transaction was rolled back after some of its changes were published"));
        }
        open.waiting.truncate(kept.saturating_sub(open.published));
    }

    fn end_transaction(&mut self, xid: Option<u64>, out: &mut Vec<Effect>) {
        if let Some(mut open) = self.transaction.take() {
            open.publish(xid, true, out);
        }
        self.mapped.clear();
        if let Some(gtid) = self.gtid.take() {
            self.position.gtids = self.position.gtids.take().and_then(|gtids| gtids.with(&gtid));
        }
        if let Some(end) = self.end {
            self.position.offset = end;
            out.push(Effect::Checkpoint);
        }
    }
}

impl Transaction {
    fn publish(&mut self, xid: Option<u64>, is_complete: bool, out: &mut Vec<Effect>) {
        let count = self.waiting.len();
        (self.published, self.waiting_bytes) = (self.published + count, 0);
        let effect =
            |(index, batch)| Effect::Publish { batch, xid, ends_transaction: is_complete && index + 1 == count };
        out.extend(self.waiting.drain(..).enumerate().map(effect));
    }
}

#[cfg(test)]
mod tests;
