//! Client authentication: the data that is sent with `CONNECT` and again whenever the server issues a challenge.

mod oauth2;
mod plugin;

use std::fmt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use thiserror::Error;
use tokio::process::Command;
use tokio::time::timeout;

use self::oauth2::OAuth2;
pub use self::plugin::PluginError;

/// The credentials of a client. They are cheap to clone, and all clones share fetched tokens. The default is no
/// credentials (an anonymous client).
///
/// The `Debug` output shows only the authentication method.
#[derive(Clone, Default)]
pub struct Credentials {
    auth_method: Arc<AuthMethod>,
}

#[derive(Default)]
enum AuthMethod {
    #[default]
    Nothing,
    Token(TokenSource),
    Basic {
        user: String,
        password: String,
    },
    /// The client certificate of the TLS connection (mTLS).
    Certificate(tls::Identity),
    OAuth2(Box<OAuth2>),
}

/// The source of a token. It is read again for each connection, because tokens are rotated while a client runs.
enum TokenSource {
    Text(String),
    File(PathBuf),
    /// The name of an environment variable.
    Variable(String),
    /// A program and its arguments. Its standard output is the token.
    Program(Vec<String>),
    Supplier(Box<dyn Fn() -> String + Send + Sync>),
}

/// An error from obtaining credentials. It never contains a secret.
#[derive(Debug, Clone, Error)]
pub enum CredentialsError {
    #[error("cannot read the file {}", path.display())]
    File { path: PathBuf, source: Arc<std::io::Error> },
    #[error("{from} holds no token")]
    Empty { from: String },
    #[error("cannot run `{program}` for a token")]
    Program { program: String, source: Arc<std::io::Error> },
    #[error("`{program}` gave no token: {reason}")]
    NoToken { program: String, reason: String },
    #[error("{from} is not an OAuth2 client key file: expected JSON with client_id and client_secret")]
    Key { from: String },
    #[error("cannot get a token from the OAuth2 issuer {issuer}")]
    Issuer { issuer: String, source: Arc<http_client::RequestError> },
    #[error("the OAuth2 issuer {issuer} gave no token: {reason}")]
    Refused { issuer: String, reason: String },
}

/// The timeout for a program that prints a token.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(30);

impl Credentials {
    /// Creates credentials from a literal token.
    pub fn token(token: impl Into<String>) -> Self {
        AuthMethod::Token(TokenSource::Text(token.into())).into()
    }

    /// Creates credentials that call `supplier` for each connection, and whenever the server asks for a new token.
    pub fn token_supplier(supplier: impl Fn() -> String + Send + Sync + 'static) -> Self {
        AuthMethod::Token(TokenSource::Supplier(Box::new(supplier))).into()
    }

    /// Returns the client certificate for mTLS authentication, to be used in [`tls::ClientSettings`].
    pub fn certificate(&self) -> Option<&tls::Identity> {
        match &*self.auth_method {
            AuthMethod::Certificate(identity) => Some(identity),
            _ => None,
        }
    }

    /// Returns the value of the HTTP `Authorization` header, or `None` if the method does not use that header.
    ///
    /// # Errors
    /// [`CredentialsError`] if the token cannot be obtained.
    pub async fn authorization(&self) -> Result<Option<String>, CredentialsError> {
        let auth_data = self.auth_data(None).await?;
        Ok(match &*self.auth_method {
            AuthMethod::Token(_) | AuthMethod::OAuth2(_) => {
                Some(format!("Bearer {}", String::from_utf8_lossy(&auth_data)))
            }
            AuthMethod::Basic { .. } => Some(format!("Basic {}", BASE64_STANDARD.encode(auth_data))),
            AuthMethod::Nothing | AuthMethod::Certificate(_) => None,
        })
    }

    /// Returns the authentication method name, by which the server selects its authentication provider.
    pub fn method(&self) -> &'static str {
        match &*self.auth_method {
            AuthMethod::Nothing => "none",
            AuthMethod::Token(_) | AuthMethod::OAuth2(_) => "token",
            AuthMethod::Basic { .. } => "basic",
            AuthMethod::Certificate(_) => "tls",
        }
    }

    /// Returns the authentication data to send. `rejected` is the data sent earlier that the server no longer accepts.
    ///
    /// # Errors
    /// [`CredentialsError`] if the token cannot be obtained.
    pub async fn auth_data(&self, rejected: Option<&[u8]>) -> Result<Bytes, CredentialsError> {
        let token = match &*self.auth_method {
            AuthMethod::Nothing | AuthMethod::Certificate(_) => return Ok(Bytes::new()),
            AuthMethod::Basic { user, password } => format!("{user}:{password}"),
            AuthMethod::Token(source) => source.read().await?,
            AuthMethod::OAuth2(issuer) => issuer.token(rejected).await?,
        };
        Ok(token.into())
    }
}

impl From<AuthMethod> for Credentials {
    fn from(auth_method: AuthMethod) -> Self {
        Credentials { auth_method: Arc::new(auth_method) }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({})", self.method())
    }
}

impl TokenSource {
    async fn read(&self) -> Result<String, CredentialsError> {
        let (token, from) = match self {
            TokenSource::Text(token) => (token.clone(), "the given text".to_owned()),
            TokenSource::Supplier(supplier) => (supplier(), "the result of the supplier".to_owned()),
            TokenSource::File(path) => {
                let failed = |source| CredentialsError::File { path: path.clone(), source: Arc::new(source) };
                let text = std::fs::read(path).and_then(|bytes| java_properties::whole_text(&bytes));
                (text.map_err(failed)?, path.display().to_string())
            }
            TokenSource::Variable(name) => (std::env::var(name).unwrap_or_default(), format!("the variable {name}")),
            TokenSource::Program(command) => (output_of(command).await?, format!("the output of `{}`", command[0])),
        };
        // Editors and `echo` add a trailing newline.
        match token.trim() {
            "" => Err(CredentialsError::Empty { from }),
            token => Ok(token.to_owned()),
        }
    }
}

async fn output_of(command: &[String]) -> Result<String, CredentialsError> {
    let [program, arguments @ ..] = command else { return Ok(String::new()) };
    let no_token = |reason: String| CredentialsError::NoToken { program: program.clone(), reason };
    let mut running = Command::new(program);
    // The program's error output goes to our stderr, where the user can see it.
    running.args(arguments).stdin(Stdio::null()).stderr(Stdio::inherit()).kill_on_drop(true);
    let done = timeout(PROGRAM_TIMEOUT, running.output()).await;
    let done = done.map_err(|_| no_token(format!("timed out after {PROGRAM_TIMEOUT:?}")))?;
    let done =
        done.map_err(|source| CredentialsError::Program { program: program.clone(), source: Arc::new(source) })?;
    match done.status.success() {
        true => Ok(String::from_utf8_lossy(&done.stdout).into_owned()),
        false => Err(no_token(done.status.to_string())),
    }
}

#[cfg(test)]
mod tests;
