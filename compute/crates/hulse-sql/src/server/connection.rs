//! A connection after its login: the simple and the extended query protocol.
//!
//! Transactions are accepted because drivers open them. Nothing is written, and each query sees the newest messages,
//! as with PostgreSQL's `READ COMMITTED`. A failed statement does not abort its transaction.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use datafusion::arrow::array::{RecordBatch, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::ScalarValue;
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{Set, Statement as Sql};
use datafusion_postgres::arrow_pg::row_encoder::RowEncoder;
use datafusion_postgres::pgwire::messages::PgWireBackendMessage as Response;
use datafusion_postgres::pgwire::messages::data::{NoData, ParameterDescription};
use datafusion_postgres::pgwire::messages::extendedquery::{
    BindComplete, CloseComplete, ParseComplete, PortalSuspended,
};
use datafusion_postgres::pgwire::messages::response::{
    CommandComplete, EmptyQueryResponse, ReadyForQuery, TransactionStatus,
};
use tokio::time::timeout;
use topic_tables::{Plan, Query, Session};

use super::error::{Ended, Refusal};
use super::parameters::Parameter;
use super::results::ResultColumns;
use super::turn::{State, Turn};
use super::variables;
use super::wire::{Bind, Formats, MAX_REQUEST_BYTES, Request, Target, Wire};

/// The limits on what one connection keeps. The JDBC driver keeps up to 256 statements by default.
const MAX_STATEMENTS: usize = 1024;
const MAX_STATEMENT_BYTES: usize = 2 << 20;
const MAX_PORTALS: usize = 16;

pub(super) struct Connection<'a> {
    wire: &'a mut Wire,
    session: Session,
    turn: Turn,
    statements: HashMap<String, Arc<Prepared>>,
    portals: HashMap<String, Portal>,
    is_in_transaction: bool,
}

struct Prepared {
    action: Action,
    parameters: Vec<Parameter>,
    /// `None` if the statement returns no rows.
    columns: Option<SchemaRef>,
    /// The size of its name and text.
    bytes: usize,
}

enum Action {
    Nothing,
    Query(Box<Plan>, Box<Statement>),
    Show(String),
    Set(Box<Set>),
    Use(String),
    Begin,
    /// It has the command's tag.
    End(&'static str),
    /// Forgets the prepared statement of this name, or all.
    Deallocate(Option<String>),
}

/// A statement with the values of its parameters.
struct Portal {
    prepared: Arc<Prepared>,
    columns: Option<ResultColumns>,
    /// The values, until the portal is first executed.
    values: Option<Vec<ScalarValue>>,
    query: Option<Query>,
    /// The rest of the current batch.
    rows: Option<RowEncoder>,
}

impl<'a> Connection<'a> {
    pub(super) fn new(wire: &'a mut Wire, session: Session, turn: Turn) -> Self {
        let (statements, portals) = (HashMap::new(), HashMap::new());
        Connection { wire, session, turn, statements, portals, is_in_transaction: false }
    }

    pub(super) async fn run(mut self) -> Result<(), Ended> {
        self.ready().await?;
        // After an error in the extended protocol, requests are ignored up to the next Sync.
        let mut is_skipping = false;
        loop {
            self.rest().await?;
            let request = self.wire.read(MAX_REQUEST_BYTES).await?;
            let is_last = matches!(request, Request::Sync) || matches!(request, Request::Query(_)) && !is_skipping;
            let outcome = match request {
                Request::Terminate => return Ok(()),
                Request::Sync => Ok(()),
                _ if is_skipping => Ok(()),
                Request::Query(sql) => self.simple_query(&sql).await,
                Request::Parse { name, sql, type_oids } => self.parse(name, &sql, &type_oids).await,
                Request::Bind(bind) => self.bind(bind).await,
                Request::Describe(target) => self.describe(&target).await,
                Request::Execute { portal, max_rows } => self.execute_named(portal, max_rows).await,
                Request::Close(target) => self.close(&target).await,
                Request::Flush => self.wire.flush().await,
                Request::Password(_) => return Err(Refusal::protocol("the login is already complete").into()),
            };
            match outcome {
                Ok(()) => {}
                Err(Ended::Disconnected) => return Ok(()),
                Err(Ended::Refused(refusal)) => {
                    self.wire.queue(refusal.response("ERROR"))?;
                    self.wire.flush().await?;
                    is_skipping = true;
                }
            }
            if is_last {
                is_skipping = false;
                self.ready().await?;
            }
        }
    }

    async fn ready(&mut self) -> Result<(), Ended> {
        if !self.is_in_transaction {
            self.portals.clear();
        }
        let status = if self.is_in_transaction { TransactionStatus::Transaction } else { TransactionStatus::Idle };
        self.wire.queue(Response::ReadyForQuery(ReadyForQuery::new(status)))?;
        self.wire.flush().await
    }

    /// Gives the turn back as soon as it is not needed, unless the next request comes first.
    async fn rest(&mut self) -> Result<(), Ended> {
        while self.turn.state != State::NotHeld && !self.wire.has_request() {
            if !self.needs_turn() {
                self.turn.give_back().await?;
            } else if let Ok(received) = timeout(Duration::from_millis(50), self.wire.receive()).await {
                received?;
                self.turn.forget_cancellations();
            }
        }
        Ok(())
    }

    /// Each query queues for a turn of its own. Only queries that are open at the same time share one.
    async fn take_turn(&mut self) -> Result<(), Ended> {
        if self.turn.state == State::Used && !self.needs_turn() {
            self.turn.give_back().await?;
        }
        self.turn.take(&mut self.session).await
    }

    /// Returns whether a query that is fetched in parts still runs, or has left large rows.
    fn needs_turn(&self) -> bool {
        let mut queries = self.portals.values().filter_map(|portal| portal.query.as_ref());
        queries.any(|query| query.is_running() || self.turn.memory.is_large())
    }

    async fn simple_query(&mut self, sql: &str) -> Result<(), Ended> {
        self.take_turn().await?;
        let statements = self.session.parse(sql)?;
        if statements.is_empty() {
            return self.wire.send(Response::EmptyQueryResponse(EmptyQueryResponse::new())).await;
        }
        for statement in statements {
            self.take_turn().await?;
            let prepared = self.prepare(Some(statement), &[]).await?;
            if !prepared.parameters.is_empty() {
                return Err(Refusal::new("42P02", "only a prepared statement can have parameters").into());
            }
            let mut portal = Portal::new(Arc::new(prepared), Vec::new(), &Formats::default())?;
            if let Some(columns) = &portal.columns {
                self.wire.send(columns.description()).await?;
            }
            self.execute(&mut portal, 0).await?;
        }
        Ok(())
    }

    async fn parse(&mut self, name: String, sql: &str, type_oids: &[u32]) -> Result<(), Ended> {
        if name.is_empty() {
            self.statements.remove("");
        } else if self.statements.contains_key(&name) {
            return Err(Refusal::new("42P05", format!("prepared statement \"{name}\" already exists")).into());
        }
        self.take_turn().await?;
        let mut statements = self.session.parse(sql)?;
        if statements.len() > 1 {
            return Err(Refusal::new("42601", "a prepared statement must be a single statement").into());
        }
        let prepared = self.prepare(statements.pop(), type_oids).await?;
        let bytes = name.len() + sql.len() + prepared.parameters.len();
        let kept_bytes: usize = self.statements.values().map(|prepared| prepared.bytes).sum();
        if self.statements.len() >= MAX_STATEMENTS || kept_bytes + bytes > MAX_STATEMENT_BYTES {
            return Err(Refusal::new("53400", "the connection has too many prepared statements: close some").into());
        }
        self.statements.insert(name, Arc::new(Prepared { bytes, ..prepared }));
        self.wire.send(Response::ParseComplete(ParseComplete::new())).await
    }

    async fn prepare(&mut self, statement: Option<Statement>, type_oids: &[u32]) -> Result<Prepared, Refusal> {
        let action = match statement {
            None => Action::Nothing,
            Some(statement) => match session_action(&statement) {
                Some(action) => action,
                None => Action::Query(Box::new(self.session.plan(&statement).await?), Box::new(statement)),
            },
        };
        let mut implied = if let Action::Query(plan, _) = &action { plan.parameter_types()? } else { Vec::new() };
        implied.resize(implied.len().max(type_oids.len()), None);
        let parameter = |(index, implied)| Parameter::new(type_oids.get(index).map_or(0, |oid: &u32| *oid), implied);
        let parameters: Vec<Parameter> = implied.into_iter().enumerate().map(parameter).collect::<Result<_, _>>()?;
        let columns = match &action {
            Action::Query(plan, _) => {
                Some(self.session.columns(plan, parameters.iter().map(Parameter::null).collect::<Result<_, _>>()?)?)
            }
            Action::Show(name) => {
                variables::show(&self.session, name)?;
                Some(Arc::new(Schema::new(vec![Field::new(name, DataType::Utf8, true)])))
            }
            _ => None,
        };
        Ok(Prepared { action, parameters, columns, bytes: 0 })
    }

    /// Plans a kept statement again, because the namespace or the schema of a topic may have changed since.
    async fn refresh(&mut self, kept: Arc<Prepared>) -> Result<Arc<Prepared>, Refusal> {
        let Action::Query(_, statement) = &kept.action else { return Ok(kept) };
        let oids: Vec<u32> = kept.parameters.iter().map(|parameter| parameter.sent_as.oid()).collect();
        let current = self.prepare(Some(Statement::clone(statement)), &oids).await?;
        let columns = |prepared: &Prepared| -> Vec<(String, DataType)> {
            let fields = prepared.columns.iter().flat_map(|schema| schema.fields());
            fields.map(|field| (field.name().clone(), field.data_type().clone())).collect()
        };
        if columns(&current) == columns(&kept) { Ok(Arc::new(current)) } else { Err(Refusal::changed_columns()) }
    }

    async fn bind(&mut self, bind: Bind) -> Result<(), Ended> {
        let mut prepared = self.statement(&bind.statement)?.clone();
        self.portals.remove(&bind.portal);
        self.take_turn().await?;
        // Clients bind the unnamed statement right after they have prepared it.
        if !bind.statement.is_empty() {
            prepared = self.refresh(prepared).await?;
        }
        let count = prepared.parameters.len();
        if bind.parameters.len() != count || !bind.parameter_formats.fits(count) {
            return Err(Refusal::protocol(format!("the statement needs {count} parameters")).into());
        }
        let mut values = Vec::new();
        for (index, (parameter, bytes)) in prepared.parameters.iter().zip(&bind.parameters).enumerate() {
            values.push(match bytes {
                Some(bytes) => parameter.value(bytes, bind.parameter_formats.is_binary(index))?,
                None => parameter.null()?,
            });
        }
        if self.portals.len() >= MAX_PORTALS {
            return Err(Refusal::new("53400", "the connection has too many open portals: close some").into());
        }
        self.portals.insert(bind.portal, Portal::new(prepared, values, &bind.result_formats)?);
        self.wire.send(Response::BindComplete(BindComplete::new())).await
    }

    async fn describe(&mut self, target: &Target) -> Result<(), Ended> {
        let description = match target {
            Target::Statement(name) => {
                let prepared = self.statement(name)?.clone();
                let oids = prepared.parameters.iter().map(|parameter| parameter.sent_as.oid()).collect();
                self.wire.queue(Response::ParameterDescription(ParameterDescription::new(oids)))?;
                let columns = prepared.columns.as_ref().map(|columns| ResultColumns::new(columns, &Formats::default()));
                columns.transpose()?.map(|columns| columns.description())
            }
            Target::Portal(name) => {
                self.portals.get(name).ok_or_else(|| no_portal(name))?.columns.as_ref().map(ResultColumns::description)
            }
        };
        self.wire.send(description.unwrap_or(Response::NoData(NoData::new()))).await
    }

    async fn close(&mut self, target: &Target) -> Result<(), Ended> {
        match target {
            Target::Statement(name) => drop(self.statements.remove(name)),
            Target::Portal(name) => drop(self.portals.remove(name)),
        }
        self.wire.send(Response::CloseComplete(CloseComplete::new())).await
    }

    fn statement(&self, name: &str) -> Result<&Arc<Prepared>, Refusal> {
        let missing = || Refusal::new("26000", format!("prepared statement \"{name}\" does not exist"));
        self.statements.get(name).ok_or_else(missing)
    }

    /// A portal that fails is dropped, which ends its query.
    async fn execute_named(&mut self, name: String, max_rows: u32) -> Result<(), Ended> {
        let mut portal = self.portals.remove(&name).ok_or_else(|| no_portal(&name))?;
        self.execute(&mut portal, max_rows).await?;
        self.portals.insert(name, portal);
        Ok(())
    }

    async fn execute(&mut self, portal: &mut Portal, max_rows: u32) -> Result<(), Ended> {
        let prepared = portal.prepared.clone();
        let tag = match &prepared.action {
            Action::Nothing => return self.wire.send(Response::EmptyQueryResponse(EmptyQueryResponse::new())).await,
            Action::Query(plan, _) => {
                if let Some(values) = portal.values.take() {
                    self.take_turn().await?;
                    portal.query = Some(self.session.start(plan, values));
                }
                if portal.query.is_some() {
                    // A query that has ended may have left rows, whose conversion takes memory too.
                    self.turn.take(&mut self.session).await?;
                    self.turn.state = State::Used;
                }
                return self.send_rows(portal, max_rows).await;
            }
            Action::Show(name) => {
                if let (Some(_), Some(schema), Some(columns)) =
                    (portal.values.take(), &prepared.columns, &portal.columns)
                {
                    let value = StringArray::from(vec![variables::show(&self.session, name)?]);
                    portal.rows = Some(columns.rows(&RecordBatch::try_new(schema.clone(), vec![Arc::new(value)])?)?);
                }
                return self.send_rows(portal, max_rows).await;
            }
            Action::Set(set) => variables::set(&mut self.session, set).map(|()| "SET")?,
            Action::Use(namespace) => self.session.use_namespace(namespace).map(|()| "SET")?,
            Action::Begin => {
                self.is_in_transaction = true;
                "BEGIN"
            }
            Action::End(tag) => {
                self.is_in_transaction = false;
                tag
            }
            Action::Deallocate(name) => {
                self.statements.retain(|kept, _| name.as_ref().is_some_and(|name| name != kept));
                if name.is_some() { "DEALLOCATE" } else { "DEALLOCATE ALL" }
            }
        };
        self.wire.send(Response::CommandComplete(CommandComplete::new(tag.to_owned()))).await
    }

    async fn send_rows(&mut self, portal: &mut Portal, max_rows: u32) -> Result<(), Ended> {
        let mut sent = 0_u64;
        while max_rows == 0 || sent < max_rows.into() {
            if let Some(row) = portal.rows.as_mut().and_then(RowEncoder::next_row) {
                self.wire.send(Response::DataRow(row?)).await?;
                sent += 1;
                continue;
            }
            let batch = match &mut portal.query {
                // A cancellation comes first, so that a stream of rows cannot hide it. No branch loses anything.
                Some(query) => tokio::select! {
                    biased;
                    () = self.turn.cancelled() => return Err(Refusal::cancelled().into()),
                    batch = query.next() => batch?,
                },
                None => None,
            };
            let (Some(batch), Some(columns)) = (batch, &portal.columns) else {
                (portal.query, portal.rows) = (None, None);
                if let Some(notice) = self.session.take_notice() {
                    self.wire.queue(Refusal::new("01000", notice).response("NOTICE"))?;
                }
                return self.wire.send(Response::CommandComplete(CommandComplete::new(format!("SELECT {sent}")))).await;
            };
            portal.rows = Some(columns.rows(&batch)?);
        }
        self.wire.send(Response::PortalSuspended(PortalSuspended::new())).await
    }
}

impl Portal {
    fn new(prepared: Arc<Prepared>, values: Vec<ScalarValue>, formats: &Formats) -> Result<Self, Refusal> {
        let columns = prepared.columns.as_ref().map(|columns| ResultColumns::new(columns, formats)).transpose()?;
        Ok(Portal { prepared, columns, values: Some(values), query: None, rows: None })
    }
}

fn no_portal(name: &str) -> Refusal {
    Refusal::new("34000", format!("portal \"{name}\" does not exist"))
}

/// Recognizes the statements that are about the connection and need no plan.
fn session_action(statement: &Statement) -> Option<Action> {
    if let Some(namespace) = Session::namespace_of_use(statement) {
        return Some(Action::Use(namespace.to_owned()));
    }
    let Statement::Statement(sql) = statement else { return None };
    Some(match &**sql {
        Sql::StartTransaction { statements, .. } if statements.is_empty() => Action::Begin,
        Sql::Commit { chain: false, .. } => Action::End("COMMIT"),
        Sql::Rollback { chain: false, savepoint: None } => Action::End("ROLLBACK"),
        Sql::Set(set) => Action::Set(Box::new(set.clone())),
        Sql::ShowVariable { variable } => {
            Action::Show(variable.iter().map(|word| word.value.to_ascii_lowercase()).collect::<Vec<_>>().join(" "))
        }
        Sql::Deallocate { name, .. } => {
            Action::Deallocate(Some(name.value.clone()).filter(|name| !name.eq_ignore_ascii_case("all")))
        }
        _ => return None,
    })
}
