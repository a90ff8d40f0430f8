//! Reads the binlog as a replica, and performs the effects of the [`Follower`].

use std::rc::Rc;
use std::time::Duration;

use connector::values::hex;
use connector::{Error, Output};
use futures_util::StreamExt;
use mysql_async::prelude::Queryable;
use mysql_async::{BinlogStream, BinlogStreamRequest, Conn};

use super::cascades::Cascades;
use super::catalogue::TableName;
use super::charsets::Conversion;
use super::connection::{describe, texts, unavailable};
use super::ddl::Unlogged;
use super::event::{self, Event, Header, KeyActions, Operation};
use super::follower::{Batch, Effect, Follower, Position, Stop, captures};
use super::gtid::Gtids;
use super::prepared::{FIRST_OFFSET, Found, Search, previous_file};
use super::{Failure, MysqlSource, Offset, cascades, snapshot};
use crate::change::coverage::Names;
use crate::change::drift::{Drifts, Name};
use crate::change::settings::Snapshot;
use crate::change::transaction::Number;
use crate::change::unlogged::{CASCADES, MAY_REPEAT};
use crate::change::{Change, Origin, Place, Publisher, Table};
use crate::reader::Reader;

/// An idle server sends a heartbeat every second. It sends none while it looks through a large file.
const SILENCE: Duration = Duration::from_secs(120);

/// The server cannot read its binlog at the requested position.
const FATAL_ERROR_READING_BINLOG: u16 = 1236;

/// Where a stream has ended.
pub(super) struct End {
    /// See [`Offset::tables`].
    pub tables: usize,
    /// The number of the next transaction, unless only a snapshot of all tables can correct the copy of a database.
    pub next: Option<Number>,
    /// With `topic.mode=database`, the tables whose changes it has published before `until`.
    pub changed: Names,
    /// Those among them whose changes can cascade.
    pub cascading: Names,
}

impl MysqlSource {
    /// Publishes the changes after `offset`, up to `until`, or without that until a snapshot is due.
    pub(super) async fn stream(
        &self,
        mut connection: Conn,
        output: &Output,
        mut offset: Offset,
        until: Option<&Position>,
    ) -> Result<End, Failure> {
        let mut follower = Follower::new(&self.settings, offset.position.clone(), self.catalogue(output, &offset)?);
        follower.prepared.clone_from(&offset.prepared);
        let collations =
            texts(&mut connection, "SELECT id, character_set_name FROM information_schema.collations").await?;
        follower.charsets.names =
            collations.into_iter().filter_map(|[id, name]| Some((id.parse().ok()?, name))).collect();
        let Position { file, offset: start, gtids, .. } = &offset.position;
        if gtids.is_none() {
            // Only MariaDB has this function, and only it runs the comment.
            let query = format!("SELECT /*M! BINLOG_GTID_POS(x'{}', {start}), */ NULL", hex::encode(file.as_bytes()));
            let found =
                texts(&mut connection, &query).await.unwrap_or_default().pop().filter(|[text]| !text.is_empty());
            follower.position.gtids = found.and_then(|[text]| Gtids::default().with(&text));
        }
        let mut events = request(connection, self.request_at(file, *start)).await?;
        tracing::info!(from = %offset.position, "reading changes");
        let mut publisher = Publisher::new(&self.settings, output, offset.next);
        let (mut effects, mut index, mut changed, mut cascading) = (Vec::new(), 0, Names::new(), Names::new());
        let mut note_change = |table: &Table, can_cascade: bool| {
            if until.is_some() && self.settings.has_transactions {
                let name = (table.schema.clone(), table.name.clone());
                cascading.extend(can_cascade.then(|| name.clone()));
                changed.insert(name);
            }
        };
        let mut limits = None;
        let is_whole = 'events: loop {
            let event = next(&mut events).await?;
            self.follow(&mut follower, header(&event), event.data(), &mut effects, output).await?;
            for effect in effects.drain(..) {
                let file = follower.position.file.as_str();
                match effect {
                    Effect::Publish { batch, xid, ends_transaction } => {
                        let origin = Origin { transaction: xid, index, ends_transaction, ..origin(batch.header, file) };
                        note_change(&batch.layout.table, batch.layout.cascades.as_ref().is_none_or(Cascades::has_any));
                        index += publish(&mut publisher, &batch, origin).await?;
                    }
                    Effect::Truncate { table, header } => {
                        note_change(&table, false);
                        (publisher.cascades, publisher.property) = (false, None);
                        publisher.publish(&table, Change::Truncate, origin(header, file)).await?;
                    }
                    Effect::PublishPrepared(xid) => {
                        // The server sends only one stream to each replica id.
                        drop(events);
                        self.publish_prepared(&xid, &follower, &mut publisher, output).await?;
                        events =
                            request(self.connect().await?, self.request_at(file, follower.position.offset)).await?;
                        follower.resume();
                    }
                    Effect::MissPrepared => {
                        self.miss_prepared("its commit lies beyond 4 GiB of a file", &follower.position, output)?;
                    }
                    Effect::Checkpoint => {
                        // Only progress or rest clears the error, which an unreadable event would raise again at once.
                        if !offset.position.reaches(&follower.position) {
                            if until.is_some() { output.clear_error() } else { output.connected() }
                        }
                        offset.position.clone_from(&follower.position);
                        offset.prepared.clone_from(&follower.prepared);
                        offset.next = publisher.commit().await?;
                        index = 0;
                        self.check_foreign_keys(&mut follower, output, &mut limits).await?;
                        let is_snapshot_due = self.record_ddl(&mut follower, output).await?;
                        if std::mem::take(&mut follower.has_new_catalogue) {
                            self.store(output, &mut offset, &follower.catalogue).await?;
                        } else {
                            self.checkpoint(output, &offset);
                        }
                        if until.map_or(is_snapshot_due, |until| offset.position.reaches(until)) {
                            break 'events true;
                        }
                    }
                    Effect::CaughtUp if until.is_some() => break 'events true,
                    Effect::CaughtUp => output.connected(),
                    Effect::Warn(text) if self.settings.has_transactions => {
                        output.warn(&format!("{text}, after {}", follower.position));
                        // Only a new snapshot corrects the copy.
                        offset.in_snapshot = true;
                        self.checkpoint(output, &offset);
                        break 'events false;
                    }
                    Effect::Warn(text) => self.pass_gap(output, &format!("{text}, after {}", follower.position)).await,
                }
            }
        };
        let [changed, cascading] = [changed, cascading]
            .map(|names| names.into_iter().map(|name| follower.catalogue.folded(&name.into())).collect());
        // The server sends a transaction a moment before a snapshot can see it.
        let is_whole = is_whole && until.is_none_or(|until| until.reaches(&offset.position));
        Ok(End {
            tables: offset.tables,
            next: offset.next.filter(|_| is_whole && self.settings.has_transactions),
            changed,
            cascading,
        })
    }

    /// Completes the foreign keys, and reports their gaps unless those are among the `reported` ones.
    async fn check_foreign_keys(
        &self,
        follower: &mut Follower<'_>,
        output: &Output,
        reported: &mut Option<Vec<String>>,
    ) -> Result<(), Error> {
        if self.lacks_foreign_keys(&follower.catalogue) {
            let mut connection = self.connect().await?;
            self.complete_foreign_keys(&mut connection, &mut follower.catalogue).await?;
            connection.disconnect().await.map_err(unavailable)?;
            follower.note_foreign_keys();
        }
        if !self.logs_cascades.get() && (reported.is_none() || follower.has_new_catalogue) {
            let gaps = cascades::gaps(&self.settings, &follower.catalogue);
            for gap in gaps.iter().filter(|gap| !reported.iter().flatten().any(|old| old == *gap)) {
                self.pass_gap(output, gap).await;
            }
            *reported = Some(gaps);
        }
        Ok(())
    }

    /// Warns of a gap in the binlog, or never returns. Another attempt would only repeat the changes before it.
    async fn pass_gap(&self, output: &Output, problem: &str) {
        match self.settings.allow_gap(problem) {
            Ok(()) => output.warn(problem),
            Err(error) => output.halt(&error).await,
        }
    }

    fn request_at<'a>(&self, file: &'a str, offset: u32) -> BinlogStreamRequest<'a> {
        BinlogStreamRequest::new(self.replica_id).with_filename(file.as_bytes()).with_pos(offset.into())
    }

    /// Publishes the rows of the XA transaction whose commit `follower` has just read.
    async fn publish_prepared(
        &self,
        xid: &str,
        follower: &Follower<'_>,
        publisher: &mut Publisher<'_>,
        output: &Output,
    ) -> Result<(), Failure> {
        let Some(start) = self.find_prepared(xid, &follower.position).await? else {
            let cause = "it was prepared in a purged file, beyond 4 GiB of a file, or without logging";
            return self.miss_prepared(cause, &follower.position, output);
        };
        tracing::info!(from = %start, "reading an XA transaction that was prepared before the snapshot");
        let mut events = request(self.connect().await?, self.request_at(&start.file, start.offset)).await?;
        let mut earlier = Follower::new(&self.settings, start.clone(), follower.catalogue.clone());
        earlier.charsets.clone_from(&follower.charsets);
        let (mut effects, mut index) = (Vec::new(), 0);
        while earlier.prepared.is_empty() && start.reaches(&earlier.position) {
            let event = next(&mut events).await?;
            self.follow(&mut earlier, header(&event), event.data(), &mut effects, output).await?;
            for effect in effects.drain(..) {
                match effect {
                    Effect::Publish { batch, ends_transaction, .. } => {
                        let origin = Origin { index, ends_transaction, ..origin(batch.header, &start.file) };
                        index += publish(publisher, &batch, origin).await?;
                    }
                    Effect::Warn(text) => self.pass_gap(output, &format!("{text}, after {start}")).await,
                    Effect::Truncate { .. }
                    | Effect::PublishPrepared(_)
                    | Effect::MissPrepared
                    | Effect::Checkpoint
                    | Effect::CaughtUp => {}
                }
            }
        }
        Ok(())
    }

    /// Fails at the commit of an XA transaction whose rows cannot be read, unless the user has chosen to skip them.
    ///
    /// The offset stays before the commit, so a later start with `when_needed` meets it again and takes a snapshot.
    /// Skipping is offered because a snapshot may be unwanted, as with `no_data`, or needless: the rows may be of other
    /// tables, or published by a release that did not store [`Offset::prepared`]. The source cannot tell.
    fn miss_prepared(&self, cause: &str, position: &Position, output: &Output) -> Result<(), Failure> {
        let problem = format!("the changes of a committed XA transaction may be missing, because {cause}");
        if self.settings.snapshot == Snapshot::WhenNeeded {
            return Err(Failure::Gap(problem));
        }
        if !self.skips_unreadable {
            return Err(Failure::Gap(format!("{problem} (event.processing.failure.handling.mode=warn skips them)")));
        }
        output.warn(&format!("{problem}; going on after {position}"));
        Ok(())
    }

    /// Returns where the XA transaction that ends at `commit` was prepared, unless the binlog lacks that.
    async fn find_prepared(&self, xid: &str, commit: &Position) -> Result<Option<Position>, Failure> {
        for file in std::iter::successors(Some(commit.file.clone()), |file| previous_file(file)) {
            let mut search = Search::new(xid, (file == commit.file).then_some(commit.offset));
            let mut events = request(self.connect().await?, self.request_at(&file, FIRST_OFFSET)).await?;
            loop {
                match next(&mut events).await {
                    Ok(event) if search.read(header(&event), event.data()) => {}
                    Ok(_) => break,
                    Err(Failure::Gap(_)) => return Ok(None),
                    Err(other) => return Err(other),
                }
            }
            match search.found {
                Found::Nothing => {}
                Found::Prepared(offset) => return Ok(Some(Position { file, offset, created: None, gtids: None })),
                Found::Unusable => break,
            }
        }
        Ok(None)
    }

    /// Stores and reports what DDL has done to captured rows. Returns whether that has made a snapshot due.
    async fn record_ddl(&self, follower: &mut Follower<'_>, output: &Output) -> Result<bool, Error> {
        let Unlogged { causes, mut cascades } = std::mem::take(&mut follower.unlogged);
        cascades.retain(|name| captures(&self.settings, name));
        if let Some(gap) = self.gap_of_cascades(&cascades) {
            self.pass_gap(output, &gap).await;
        }
        let captured = causes.iter().filter(|(name, _)| captures(&self.settings, name));
        let found: Vec<_> = captured.map(|(name, cause)| (follower.catalogue.folded(name), *cause)).collect();
        if found.is_empty() && !follower.has_new_catalogue {
            return Ok(false);
        }
        let has_key = |(database, table): &Name| {
            let name = TableName { database: database.clone(), table: table.clone() };
            follower.catalogue.get(&name).map(|definition| !definition.key.is_empty())
        };
        Drifts::record(&self.settings, output, &found, has_key).await?;
        Ok(!Drifts::due(&self.settings, output)?.is_empty())
    }

    /// Returns the position on this server of the first transaction that is not among `gtids`.
    pub(super) async fn locate(&self, gtids: &Gtids) -> Result<Position, Failure> {
        let (mut connection, text) = (self.connect().await?, gtids.to_string());
        let query = "SELECT /*M! @@gtid_binlog_pos */ /*!50700 @@global.gtid_executed */";
        let [logged] = texts(&mut connection, query).await?.pop().unwrap_or_default();
        if !Gtids::default().with(&logged).is_some_and(|logged| logged.contains(gtids)) {
            return Err(Failure::Gap(format!("this is another server, whose binlog lacks some of the GTIDs {text}")));
        }
        let mut from = BinlogStreamRequest::new(self.replica_id);
        if gtids.is_of_mariadb() {
            let state = format!("SET @slave_connect_state = '{text}', @slave_gtid_strict_mode = 1");
            connection.query_drop(state).await.map_err(unavailable)?;
        } else {
            let set = text.split(',').map(str::parse).collect::<Result<Vec<mysql_async::Sid<'_>>, _>>();
            from = from.with_gtid().with_gtid_set(set.map_err(|error| Error::unavailable("invalid GTIDs", &error))?);
        }
        let (mut events, mut file, mut idle_at) = (request(connection, from).await?, String::new(), None);
        let offset = loop {
            let event = next(&mut events).await?;
            let header = header(&event);
            // The first event may have a checksum that no format has announced yet. The name of a file ends in digits.
            let has_checksum = |(_, end): &(&[u8], &[u8; 4])| file.is_empty() && !end.iter().all(u8::is_ascii_digit);
            let body = event.data().split_last_chunk().filter(has_checksum).map_or(event.data(), |(body, _)| body);
            match event::parse(header, body).map_err(Error::from)? {
                Event::Rotate { file: name, .. } => (file, idle_at) = (name.into(), None),
                Event::Gtid { .. } => break header.end.saturating_sub(header.size),
                // MySQL also sends heartbeats while it skips transactions, but then their position moves.
                Event::Heartbeat if idle_at == Some(header.end) => break header.end,
                Event::Heartbeat => idle_at = Some(header.end),
                _ => {}
            }
        };
        Ok(Position { file, offset, created: None, gtids: Some(gtids.clone()) })
    }

    async fn follow(
        &self,
        follower: &mut Follower<'_>,
        header: Header,
        body: &[u8],
        effects: &mut Vec<Effect>,
        output: &Output,
    ) -> Result<(), Failure> {
        let mut result = follower.follow(header, body, effects);
        if let Err(Stop::Doubtful(name)) = &result {
            let mut connection = self.connect().await?;
            let present = snapshot::definition(&mut connection, name).await;
            // If the server still answers, an error means that the table is gone or cannot be read.
            connection.ping().await.map_err(unavailable)?;
            connection.disconnect().await.map_err(unavailable)?;
            if !follower.complete(name, &present.unwrap_or_default()) {
                let gap = format!("a `?` in a former ENUM or SET of {name} may stand for another character");
                self.pass_gap(output, &gap).await;
            }
            result = follower.follow(header, body, effects);
        }
        if let Err(Stop::Undefined(name)) = &result {
            let mut connection = self.connect().await?;
            result = match snapshot::definition(&mut connection, name).await {
                Ok(definition) => {
                    tracing::info!(table = %name, "the table's history is unknown; taking its present definition");
                    follower.define(header, body, definition).and_then(|()| follower.follow(header, body, effects))
                }
                // The server has answered, so the table is gone or cannot be read.
                Err(Error::Unavailable(cause)) if connection.ping().await.is_ok() => Err(Stop::Unreadable(cause)),
                Err(error) => return Err(error.into()),
            };
            connection.disconnect().await.map_err(unavailable)?;
        }
        while let Err(Stop::Charset(name)) = result {
            let mut connection = self.connect().await?;
            let conversion = Conversion::load(&mut connection, &name).await?;
            connection.disconnect().await.map_err(unavailable)?;
            follower.charsets.conversions.insert(name, Rc::new(conversion));
            result = follower.follow(header, body, effects);
        }
        let problem = match result {
            Ok(()) => return Ok(()),
            Err(Stop::Replaced) => return Err(Failure::Gap("the binlog was reset, and this file is a new one".into())),
            Err(Stop::Unreadable(problem)) => problem,
            Err(Stop::Charset(_)) => unreachable!("the loop above has loaded it"),
            Err(Stop::Undefined(name) | Stop::Doubtful(name)) => {
                format!("the logged rows of {name} do not fit any known definition of it")
            }
        };
        let problem = format!("cannot publish the transaction after {}: {problem}", follower.position);
        if !self.skips_unreadable {
            let way_out = "event.processing.failure.handling.mode=warn skips such events";
            return Err(Error::Unavailable(format!("{problem}; {way_out}")).into());
        }
        output.warn(&problem);
        Ok(())
    }
}

async fn request(mut connection: Conn, from: BinlogStreamRequest<'_>) -> Result<BinlogStream, Error> {
    let settings = "SET @mariadb_slave_capability = 4, @master_heartbeat_period = 1000000000, \
                    @source_heartbeat_period = 1000000000, @source_binlog_checksum = 'ALL'";
    connection.query_drop(settings).await.map_err(unavailable)?;
    connection.get_binlog_stream(from).await.map_err(unavailable)
}

fn header(event: &mysql_async::binlog::events::Event) -> Header {
    let header = event.header();
    Header {
        kind: header.event_type_raw(),
        seconds: header.timestamp(),
        server_id: header.server_id(),
        size: header.event_size(),
        end: header.log_pos(),
        flags: header.flags_raw(),
    }
}

async fn next(events: &mut BinlogStream) -> Result<mysql_async::binlog::events::Event, Failure> {
    let problem = match tokio::time::timeout(SILENCE, events.next()).await {
        Ok(Some(Ok(event))) => return Ok(event),
        // MySQL has the same code for a replica that another one with its id has displaced.
        Ok(Some(Err(mysql_async::Error::Server(error))))
            if error.code == FATAL_ERROR_READING_BINLOG && !error.message.contains("server_id") =>
        {
            return Err(Failure::Gap(format!("the binlog was purged or replaced ({})", error.message)));
        }
        Ok(Some(Err(error))) => describe(&error),
        Ok(None) => "the server has ended the stream".into(),
        Err(_) => format!("the server has sent nothing for {SILENCE:?}"),
    };
    Err(Error::Unavailable(format!("cannot read the binlog: {problem}")).into())
}

fn origin(header: Header, file: &str) -> Origin<'_> {
    let position = header.end.saturating_sub(header.size).into();
    let place = Place::Binlog { server_id: header.server_id, gtid: None, file, position, row: 0 };
    Origin { time_ms: i64::from(header.seconds) * 1000, transaction: None, index: 0, ends_transaction: false, place }
}

/// Publishes the rows of one event, and returns their number.
async fn publish(publisher: &mut Publisher<'_>, batch: &Batch, first: Origin<'_>) -> Result<u64, Error> {
    let (decoder, mut images, mut count) = (&batch.layout.decoder, Reader(&batch.images), 0);
    while !images.0.is_empty() {
        let image = decoder.row(&mut images)?;
        let after = if batch.operation == Operation::Update { decoder.row(&mut images)? } else { Vec::new() };
        let change = match batch.operation {
            Operation::Insert => Change::Create(&image),
            Operation::Update => Change::Update { before: Some(&image), after: &after },
            Operation::Delete => Change::Delete(&image),
        };
        let ends_transaction = first.ends_transaction && images.0.is_empty();
        let mut origin = Origin { index: first.index + count, ends_transaction, ..first };
        if let Place::Binlog { gtid, row, .. } = &mut origin.place {
            (*gtid, *row) = (batch.gtid.as_deref(), count as usize);
        }
        let cascades = batch.layout.cascades.as_ref();
        publisher.property = cascades.and_then(|cascades| match batch.keys {
            KeyActions::Off => None,
            KeyActions::Unlogged => Some((CASCADES, cascades.property(change)?)),
            KeyActions::Logged => cascades.may_repeat(change).then(|| (MAY_REPEAT, "true".into())),
        });
        // The copy may still have a key that the source has dropped. It acts only if the source's keys are unknown.
        publisher.cascades = batch.keys == KeyActions::Unlogged && (publisher.property.is_some() || cascades.is_none());
        publisher.publish(&batch.layout.table, change, origin).await?;
        count += 1;
    }
    Ok(count)
}
