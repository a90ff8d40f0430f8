//! Errors as the PostgreSQL protocol reports them.

use std::io;

use datafusion::arrow::error::ArrowError;
use datafusion::common::DataFusionError;
use datafusion_postgres::pgwire::error::{ErrorInfo, PgWireError};
use datafusion_postgres::pgwire::messages::PgWireBackendMessage as Response;
use topic_tables::{ErrorKind, QueryError};

/// An error for the client.
#[derive(Debug)]
pub(super) struct Refusal {
    /// The SQLSTATE.
    code: &'static str,
    pub(super) message: String,
    /// The function in PostgreSQL by whose name drivers recognize the error.
    routine: Option<&'static str>,
}

/// Why a request or a connection did not come to its regular end.
#[derive(Debug)]
pub(super) enum Ended {
    Refused(Refusal),
    /// The client is gone, or does not read.
    Disconnected,
}

impl Refusal {
    pub(super) fn new(code: &'static str, message: impl Into<String>) -> Self {
        Refusal { code, message: message.into(), routine: None }
    }

    /// On this error, JDBC and other drivers prepare the statement again.
    pub(super) fn changed_columns() -> Self {
        let message =
            "cached plan must not change result type: the columns have changed, so prepare the statement again";
        Refusal { routine: Some("RevalidateCachedQuery"), ..Self::new("0A000", message) }
    }

    pub(super) fn cancelled() -> Self {
        Self::new("57014", "the query was cancelled")
    }

    pub(super) fn protocol(message: impl Into<String>) -> Self {
        Self::new("08P01", message)
    }

    pub(super) fn response(&self, severity: &str) -> Response {
        // A NUL would end the field early, and the rest would pass for other fields.
        let message: String = self.message.chars().filter(|letter| *letter != '\0').take(4000).collect();
        let mut info = ErrorInfo::new(severity.to_owned(), self.code.to_owned(), message);
        info.severity_nonlocalized = Some(severity.to_owned());
        info.routine = self.routine.map(str::to_owned);
        match severity {
            "NOTICE" => Response::NoticeResponse(info.into()),
            _ => Response::ErrorResponse(info.into()),
        }
    }
}

impl From<QueryError> for Refusal {
    fn from(error: QueryError) -> Self {
        let code = match error.kind {
            ErrorKind::Syntax => "42601",
            ErrorKind::UnknownTable => "42P01",
            ErrorKind::UnknownColumn => "42703",
            ErrorKind::Unauthenticated => "28P01",
            ErrorKind::Denied => "42501",
            ErrorKind::NotAllowed => "25006",
            ErrorKind::Limit => "53400",
            ErrorKind::Unreachable => "58000",
            ErrorKind::Other => "22000",
        };
        Refusal::new(code, error.message)
    }
}

impl From<DataFusionError> for Refusal {
    fn from(error: DataFusionError) -> Self {
        QueryError::from(error).into()
    }
}

impl From<ArrowError> for Refusal {
    fn from(error: ArrowError) -> Self {
        QueryError::from(error).into()
    }
}

impl From<PgWireError> for Refusal {
    fn from(_: PgWireError) -> Self {
        Refusal::new("0A000", "cannot send a value; cast it to text")
    }
}

impl<E: Into<Refusal>> From<E> for Ended {
    fn from(error: E) -> Self {
        Ended::Refused(error.into())
    }
}

impl Ended {
    pub(super) fn of_io(_: io::Error) -> Self {
        Ended::Disconnected
    }
}
