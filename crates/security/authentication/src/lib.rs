//! Who somebody is: what a client presents becomes a role, or is refused.
//!
//! Both doors ask the same [`Authenticator`], with what came over the wire ([`Presented`]), and are told an [`Identity`].
//!
//! Lives here: the ways to prove who one is, by the names that the original's classes have, how their keys are read, and how
//! tokens are made. Must never know: policies and rights, frames of protocols, HTTP.
//!
//! Read first: [`Authenticator`], then `token` (most clients) and `passwords`. Tests: tables beside each way, with what the
//! original's own library has signed and hashed.

mod authenticator;
mod certificate;
mod hashes;
mod keys;
mod open_id;
mod passwords;
mod proxies;
pub mod signing;
mod source;
mod token;

use std::sync::Arc;
use std::time::SystemTime;

pub use authenticator::{Authenticator, Settings, Verdicts};
pub use open_id::{OpenIdSettings, Upkeep};
pub use proxies::{OwnName, ProxySettings};
pub use source::BadSource;
pub use token::TokenSettings;

/// More bytes than any credentials have that somebody uses.
const MAX_CREDENTIALS: usize = 64 * 1024;

/// What a client shows to prove who it is.
#[derive(Clone, Copy)]
pub struct Presented<'a> {
    /// The way that the client has chosen: `token`, `basic`, `tls`; empty or `none` without credentials.
    pub method: &'a str,
    /// The credentials as they come in `CONNECT`: a token without `Bearer`, `user:password`.
    pub data: &'a [u8],
    /// DER of the client's certificate, which TLS has verified.
    pub certificate: Option<&'a [u8]>,
}

/// Who somebody has proved to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Never empty.
    pub role: Arc<str>,
    /// From then on the credentials prove nothing.
    pub expires: Option<SystemTime>,
}

impl Identity {
    fn lasting(role: &str) -> Self {
        Self { role: role.into(), expires: None }
    }
}

/// Why somebody is refused: for the server's log, never for the answer. Holds nothing of the credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refused(String);

impl Refused {
    fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }

    /// Somebody has shown nothing at all.
    pub fn no_credentials() -> Self {
        Self::new("there are no credentials")
    }
}

/// Settings with which nobody could prove anything. Its text is for whoever starts the process.
#[derive(Debug, thiserror::Error)]
pub enum BadSettings {
    #[error("authentication is on, but no way to prove who one is: set authenticationProviders, or anonymousUserRole")]
    NoProvider,
    #[error("authenticationProviders names {0}: {1}")]
    Provider(String, &'static str),
    #[error("{key} is needed by {provider}")]
    Missing { key: &'static str, provider: &'static str },
    #[error("cannot read {key}")]
    Source { key: &'static str, source: BadSource },
    #[error("{key}: {why}")]
    Value { key: &'static str, why: String },
}
