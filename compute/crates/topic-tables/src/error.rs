//! The error of a statement, with a message for its author.

use cli_common::chain;
use client::{ConnectError, OpenError, ReceiveError, RequestError, ScanError};
use datafusion::arrow::error::ArrowError;
use datafusion::common::{DataFusionError, SchemaError};
use pulsar_proto::proto::ServerError;
use thiserror::Error;

use crate::wording::plain;

/// Why a statement failed.
#[derive(Debug, Clone, Error)]
#[error("{message}")]
pub struct QueryError {
    pub kind: ErrorKind,
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    Syntax,
    UnknownTable,
    UnknownColumn,
    /// The broker does not accept the credentials.
    Unauthenticated,
    /// The broker denies a permission.
    Denied,
    /// This session does not run statements of this kind.
    NotAllowed,
    /// The message names the limit.
    Limit,
    Unreachable,
    Other,
}

impl QueryError {
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        QueryError { kind, message: message.into() }
    }

    pub fn out_of_memory() -> Self {
        Self::limit("memory", "--max-query-memory")
    }

    pub(crate) fn limit(what: &str, option: &str) -> Self {
        Self::new(ErrorKind::Limit, format!("the query exceeded its limit of {what} ({option})"))
    }
}

/// Returns a clause that names the candidate that is most similar to `name`, or nothing if there is no candidate.
pub(crate) fn nearest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    let name: String = name.to_lowercase().chars().take(256).collect();
    let distance = |candidate: &&str| strsim::damerau_levenshtein(&name, &candidate.to_lowercase());
    let found = candidates.into_iter().min_by_key(distance);
    found.map(|found| format!("; the nearest name is \"{found}\"")).unwrap_or_default()
}

/// Rewords a message of DataFusion, and adds the way out of common mistakes.
fn with_hint(message: String) -> String {
    const HINTS: [(&str, &str); 6] = [
        (
            "Arguments must be literals",
            "a series needs valid constants, and after 2099 a timestamp without summer time",
        ),
        ("Cannot cast to Decimal128(38", "on the PostgreSQL port, a cast to plain numeric allows more digits"),
        ("Struct(\"numeric", "cast the numbers to one type, such as float8 or numeric(38, 10)"),
        ("found: - at", "a name with a hyphen needs double quotes, as in \"my-topic\""),
        (
            "Error parsing timestamp",
            "write it with seconds, as in '2026-01-31 08:00:00' or '2026-01-31 08:00:00+02:00'",
        ),
        ("Dot access not supported", "after an index, name a field in brackets, as in items[1]['price']"),
    ];
    match HINTS.iter().find(|(sign, _)| message.contains(sign)) {
        Some((_, hint)) => format!("{}; {hint}", plain(&message)),
        None => plain(&message),
    }
}

impl From<RequestError> for QueryError {
    fn from(error: RequestError) -> Self {
        QueryError::new(kind_of(&error), chain(&error))
    }
}

impl From<OpenError> for QueryError {
    fn from(error: OpenError) -> Self {
        let kind = if let OpenError::Request { source, .. } = &error { kind_of(source) } else { ErrorKind::Other };
        QueryError::new(kind, chain(&error))
    }
}

impl From<ScanError> for QueryError {
    fn from(error: ScanError) -> Self {
        match error {
            ScanError::Receive(ReceiveError::Ended(why)) => OpenError::clone(&why).into(),
            other => QueryError::new(ErrorKind::Unreachable, chain(&other)),
        }
    }
}

fn kind_of(error: &RequestError) -> ErrorKind {
    match error {
        RequestError::Refused { code, .. } | RequestError::Connect(ConnectError::Refused { code, .. }) => match code {
            ServerError::AuthenticationError => ErrorKind::Unauthenticated,
            ServerError::AuthorizationError => ErrorKind::Denied,
            ServerError::TopicNotFound | ServerError::InvalidTopicName => ErrorKind::UnknownTable,
            _ => ErrorKind::Other,
        },
        _ => ErrorKind::Unreachable,
    }
}

impl From<DataFusionError> for QueryError {
    fn from(error: DataFusionError) -> Self {
        let root = error.find_root();
        match root {
            DataFusionError::External(inner) if let Some(own) = inner.downcast_ref::<QueryError>() => own.clone(),
            DataFusionError::SQL(inner, _) => {
                let text = inner.to_string().replace("sql parser error: ", "");
                QueryError::new(ErrorKind::Syntax, with_hint(format!("syntax error: {text}")))
            }
            DataFusionError::SchemaError(inner, _)
                if let SchemaError::FieldNotFound { field, valid_fields } = &**inner =>
            {
                let names = valid_fields.iter().map(|column| column.name.as_str());
                let nearest = nearest(&field.name, names.filter(|name| crate::postgres::shown(name) == *name));
                let message = format!("column \"{}\" does not exist{nearest}", field.flat_name());
                QueryError::new(ErrorKind::UnknownColumn, message)
            }
            DataFusionError::ResourcesExhausted(_) => QueryError::out_of_memory(),
            _ => QueryError::new(ErrorKind::Other, with_hint(root.message().into_owned())),
        }
    }
}

impl From<ArrowError> for QueryError {
    fn from(error: ArrowError) -> Self {
        QueryError::new(ErrorKind::Other, plain(&error.to_string()))
    }
}

impl From<QueryError> for DataFusionError {
    fn from(error: QueryError) -> Self {
        DataFusionError::External(Box::new(error))
    }
}
