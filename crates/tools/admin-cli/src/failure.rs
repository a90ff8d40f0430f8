//! Why a verb did not do what it was asked for.

use http_client::StatusCode;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The command line does not say what to do.
    #[error("{0}")]
    Usage(String),
    /// The server says no, and why.
    #[error("{reason}")]
    Refused { status: StatusCode, reason: String },
    #[error(transparent)]
    Request(#[from] http_client::RequestError),
    #[error(transparent)]
    Conf(#[from] client::ConfError),
    #[error(transparent)]
    Credentials(#[from] client::CredentialsError),
    /// The server's answer is not what was asked for.
    #[error("cannot read the server's answer: {0}")]
    Answer(String),
    /// What was waited for went wrong at the server.
    #[error("{0}")]
    Failed(String),
    #[error("cannot start")]
    Start(#[source] std::io::Error),
}
