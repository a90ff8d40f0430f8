//! Authentication: turns the credentials that a client presents into a role, or rejects them.
//!
//! The Pulsar listener and the HTTP listener call the same [`Authenticator`] with the credentials from the wire
//! ([`PresentedCredentials`]) and get an [`Identity`]. The providers are configured by Pulsar's class names: JWT, basic
//! authentication, mTLS and OpenID Connect. This crate must not depend on policies, permissions, protocol frames or the
//! HTTP server.
//!
//! Read [`Authenticator`] first, then `token`, which most clients use, and `passwords`. The tests are tables next to
//! each provider, with tokens and hashes that Pulsar's own libraries produced (`token/original.tsv`).
//! `tests/e2e/test_authentication.py` tests the binary.
//!
//! **Invariant:** no login of a client reads the metadata store.
//!
//! # Where to change what
//!
//! - Which providers exist and which one is asked: `authenticator`.
//! - One provider: `token`, `passwords` or `open_id`. The role of a client certificate is [`tls::common_name`].
//! - Stored users and revoked tokens: `users`. Their passwords are hashed by [`scram`].
//! - When each password was last used: `users::uses`.
//! - When an open connection loses its login: `authenticator::revoking` and `validity`.
//! - How keys and password files are located and parsed: `source`, `keys` and `hashes`.
//! - The rules for proxies that act on behalf of clients: `proxies`.
//! - The keys and tokens that `hulse tokens` creates: [`signing`].

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod anonymizer;
mod authenticator;
#[doc(hidden)]
pub mod fuzz;
mod hash_queue;
mod hashes;
mod internal;
mod keys;
mod open_id;
mod passwords;
mod proxies;
pub mod scram;
pub mod signing;
mod source;
mod token;
mod users;
mod validity;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use metadata::{Incarnation, Mirrored as _};

pub use anonymizer::RoleAnonymizer;
pub use authenticator::{Authenticator, ProviderStats, Settings};
pub use internal::{INTERNAL_ROLE_PREFIX, InternalKey, InternalKeySource};
pub use open_id::client::{Grant, Granted, OpenIdClient, OpenIdClientSettings, SignInError};
pub use open_id::{KeyCacheSettings, OpenIdSettings};
pub use proxies::{ProxySettings, SelfAsPrincipal};
pub use source::BadSource;
pub use tls::Reloaded;
pub use token::{IssueError, TokenSettings, own_tokens};
pub use users::revocations::Revocations;
pub use users::user::{Credential, User, check_user_name, new_password};
pub use users::uses::Uses;
pub use users::{FoundUser, USERS, UserError, UserStore};
pub use validity::Validity;

use crate::validity::Proof;

/// The maximum size of credentials in bytes, well above that of any real ones.
const MAX_CREDENTIALS: usize = 64 * 1024;

/// The credentials that a client presents.
#[derive(Clone, Copy)]
pub struct PresentedCredentials<'a> {
    /// The authentication method that the client chose: `token`, `basic` or `tls`. Empty or `none` if it has no
    /// credentials.
    pub method: &'a str,
    /// The credentials as they are sent in `CONNECT`: a token without `Bearer`, or `user:password`.
    pub data: &'a [u8],
    /// The client's certificate in DER, already verified by TLS.
    pub certificate: Option<&'a [u8]>,
    pub origin: Origin,
}

/// Where a login comes from.
#[derive(Clone, Copy, Debug, Default)]
pub struct Origin {
    pub protocol: &'static str,
    pub peer: Option<SocketAddr>,
}

impl Origin {
    pub const HTTP: &str = "HTTP";

    pub fn new(protocol: &'static str, peer: SocketAddr) -> Self {
        Self { protocol, peer: Some(peer) }
    }

    fn audit(self, method: &str, outcome: Result<&str, &str>) {
        telemetry::audit_login(self.protocol, self.peer, method, outcome);
    }
}

/// An authenticated principal.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The client's role, which is never empty.
    pub role: Arc<str>,
    /// The further roles in [`Settings::roles_claim`], sorted.
    pub other_roles: Vec<String>,
    /// The time at which the credentials expire, if they do.
    pub expires: Option<SystemTime>,
    /// Whoever keeps a connection open must close it when this is revoked.
    pub validity: Validity,
    proof: Proof,
    /// The stored user whose password is the proof.
    user: Option<Incarnation>,
}

impl Identity {
    /// Returns the path and the incarnation of the node of the stored user that has logged in.
    pub fn user_node(&self) -> Option<(String, u64)> {
        self.user.map(|incarnation| (User::path(&self.role), incarnation.0))
    }

    /// Creates an identity whose credentials never expire.
    fn without_expiry(role: &str) -> Self {
        Self::proven(role, Proof::Irrevocable)
    }

    fn proven(role: &str, proof: Proof) -> Self {
        let validity = Validity::default();
        Self { role: role.into(), other_roles: Vec::new(), expires: None, validity, proof, user: None }
    }
}

/// The reason why authentication failed. It is for the server's log and must never be sent to the client. It contains
/// no part of the credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AuthenticationError(String);

impl AuthenticationError {
    fn new(reason: impl Into<String>) -> Self {
        Self(reason.into())
    }

    /// Creates the error for a client that presented no credentials.
    pub fn no_credentials() -> Self {
        Self::new("there are no credentials")
    }
}

/// Invalid authentication settings. The message is meant for the operator who starts the process.
#[derive(Debug, thiserror::Error)]
pub enum BadSettings {
    #[error(
        "authentication is enabled, but no provider is configured: set authenticationProviders, or anonymousUserRole"
    )]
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
