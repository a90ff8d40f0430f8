//! TLS for all listeners and outgoing connections: builds acceptors and connectors from settings and PEM files.
//!
//! The crate loads certificates and keys and reloads them when their files change, selects TLS versions and cipher
//! suites, and decides which certificates are trusted. It must not depend on sockets, application protocols or
//! configuration keys.
//!
//! Read [`ServerTls`] and [`ClientTls`] first. `tests/handshakes.rs` tests which certificates are accepted; the other
//! tests are in the modules.
//!
//! # Where to change what
//!
//! - TLS versions and cipher suites: `protocol_settings`.
//! - Loading PEM files: `files`; JKS and PKCS12: `key_store`; reloading them: `reload`.
//! - Noticing changed files, also those of token keys and passwords: [`Reloaded`].
//! - Certificate verification: `server` and `client`; its relaxed forms: `trust`; X.509 version 1 certificates:
//!   `x509_v1`; self-signed certificates: `pinned`.
//! - Reading the fields of certificates: `x509`; when those in use end: `expiry`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod client;
mod error;
mod expiry;
mod files;
#[doc(hidden)]
pub mod fuzz;
mod key_store;
mod large_reads;
mod pinned;
mod protocol_settings;
mod reload;
mod reloaded;
mod server;
mod trust;
mod x509;
mod x509_v1;

pub use self::client::{ClientSettings, ClientTls};
pub use self::error::TlsError;
pub use self::expiry::{Validity, certificates_in_use, keep_certificates};
pub use self::files::{Identity, pem_text};
pub use self::key_store::{KeyStoreError, read_store_password, set_store_password};
pub use self::large_reads::LargeReads;
pub use self::protocol_settings::{ProtocolSettings, crypto_provider};
pub use self::reloaded::Reloaded;
pub use self::server::{ClientAuth, ServerSettings, ServerTls};
pub use self::x509::common_name;

/// Returns whether a handshake failed because the peer sent plaintext instead of TLS.
pub fn is_plaintext(failure: &std::io::Error) -> bool {
    let inner = failure.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(inner, Some(rustls::Error::InvalidMessage(_)))
}

/// Re-exported because users of this crate's types need exactly these versions.
pub use {rustls, tokio_rustls};
