//! Why a call or a stream fails. Each message names the cause and, for a misconfiguration, the way out.

use std::io;
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind};
use metadata::MetadataError;

/// A failed call. It may succeed if it is repeated, and its outcome is unknown.
#[derive(Debug, thiserror::Error)]
#[error("cannot call the service `{service}` of the broker at {broker}: {problem}")]
pub struct PeerError {
    pub service: &'static str,
    pub broker: String,
    pub problem: Problem,
}

/// What has gone wrong between two brokers.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error("the registry of brokers cannot be read: {0}")]
    Registry(#[from] MetadataError),
    #[error("it is not registered: it is starting or stopping, runs Pulsar, or must be upgraded")]
    NotRegistered,
    #[error("it does not offer the service: set {key} on every broker")]
    NotOffered { key: &'static str },
    #[error("it has only TLS ports: set brokerClientTlsEnabled=true")]
    NeedsTls,
    #[error("it has no TLS port, and brokerClientTlsEnabled asks for one: open a TLS port there, or unset the key")]
    NoTlsPort,
    #[error("cannot connect to {address}: {error}")]
    Connect { address: String, error: io::Error },
    #[error("the connection has failed: {0}")]
    Io(#[from] io::Error),
    #[error("there was no answer within {0:?}")]
    TimedOut(Duration),
    #[error("a frame of {bytes} bytes exceeds the limit of {max_bytes} bytes")]
    TooLarge { bytes: usize, max_bytes: usize },
    #[error("a frame is malformed")]
    Malformed,
    #[error("the caller speaks version {caller} of {what}, and the callee version {callee}: finish the upgrade")]
    Version { what: String, caller: u32, callee: u32 },
    #[error("the callee does not offer the service")]
    UnknownService,
    #[error("the key is not that of a registered broker of this cluster")]
    WrongKey,
    /// The text is the other broker's.
    #[error("it has refused: {0}")]
    Refused(String),
}

impl From<PeerError> for BrokerError {
    fn from(error: PeerError) -> BrokerError {
        BrokerError::of_peer(BrokerErrorKind::ServiceNotReady, error.to_string())
    }
}
