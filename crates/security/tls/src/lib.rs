//! TLS as all doors offer it and all that dial use it: settings and files in, acceptors and connectors out.
//!
//! Lives here: certificates and keys from files, which are read again when they change; which versions and ciphers are spoken; whose
//! certificates are believed. Must never know: sockets, protocols, configuration keys.
//! Read first: [`ServerTls`], [`ClientTls`].
//! Tests: `tests/handshakes.rs` (who gets in with which certificate), beside the modules for the rest.

mod client;
pub mod der;
mod error;
mod files;
mod large_reads;
mod old;
mod server;
mod speaking;
mod trust;
mod upkeep;

pub use self::client::{ClientSettings, ClientTls};
pub use self::error::TlsError;
pub use self::files::Identity;
pub use self::large_reads::LargeReads;
pub use self::server::{Clients, ServerSettings, ServerTls};
pub use self::speaking::Speaking;

/// Whether a handshake failed because the other side does not speak TLS at all.
pub fn is_clear_text(failure: &std::io::Error) -> bool {
    let inner = failure.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(inner, Some(rustls::Error::InvalidMessage(_)))
}

/// Those who use the types of this crate need exactly these versions.
pub use {rustls, tokio_rustls};
