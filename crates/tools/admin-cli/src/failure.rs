//! The errors of `hulse admin`.

use http_client::StatusCode;

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The command line is invalid.
    #[error("{0}")]
    Usage(String),
    /// The server rejected the request.
    #[error("{reason}")]
    Refused { status: StatusCode, reason: String },
    #[error(transparent)]
    Request(#[from] http_client::RequestError),
    #[error(transparent)]
    Conf(#[from] client::ConfError),
    #[error(transparent)]
    Cluster(#[from] cli_tools::connection_args::ClusterError),
    #[error(transparent)]
    Credentials(#[from] client::CredentialsError),
    /// The server's response does not have the expected format.
    #[error("cannot read the server's answer: {0}")]
    Answer(String),
    /// A server-side operation that the verb waited for has failed.
    #[error("{0}")]
    Failed(String),
    /// The async runtime cannot be created, or the answer to a confirmation prompt cannot be read.
    #[error("cannot start")]
    Start(#[source] std::io::Error),
}
