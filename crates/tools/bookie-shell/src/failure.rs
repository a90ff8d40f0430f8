//! The shell's error type and exit codes.

use std::io;
use std::path::PathBuf;

use auto_recovery::{CatalogError, DecommissionError, NodeError, RepairError};
use bookkeeper_proto::{BookieError, BookieId, LedgerId};
use disk::OpenDiskError;
use ledger::remote::{ResolveError, TlsError};
use ledger::{AddError, LedgerError};
use metadata::{ConnectError, MetadataError};

use crate::BadSetting;

/// The reason why a shell command failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The command line is invalid. The text describes the expected usage.
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Setting(#[from] BadSetting),
    /// The command was rejected or its check failed, for the given reason.
    #[error("{0}")]
    Refused(String),
    #[error("cannot {doing} `{path}`")]
    Metadata { doing: &'static str, path: String, source: MetadataError },
    #[error("cannot parse `{path}`: {reason}")]
    BadNode { path: String, reason: String },
    #[error(transparent)]
    UnderReplication(#[from] NodeError),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Decommission(#[from] DecommissionError),
    #[error("ledger {ledger} cannot be recovered")]
    Repair { ledger: LedgerId, source: Box<RepairError> },
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error("cannot reach the metadata store")]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Resolve(#[from] ResolveError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("request to bookie {bookie} failed")]
    Bookie { bookie: BookieId, source: BookieError },
    #[error("writing ledger {ledger} failed")]
    Write { ledger: LedgerId, source: AddError },
    #[error(transparent)]
    Disk(#[from] OpenDiskError),
    #[error("there is no ledger {ledger}")]
    NoLedger { ledger: LedgerId },
    #[error("cannot {doing} {}", path.display())]
    File { doing: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot use the terminal")]
    Console { source: io::Error },
}

impl Failure {
    /// Returns the process exit code: 255 for an invalid command line (-1 in BookKeeper's shell), otherwise 1.
    pub fn exit_code(&self) -> u8 {
        match self {
            Failure::Usage(_) => 255,
            Failure::Setting(_)
            | Failure::Refused(_)
            | Failure::Metadata { .. }
            | Failure::BadNode { .. }
            | Failure::UnderReplication(_)
            | Failure::Catalog(_)
            | Failure::Decommission(_)
            | Failure::Repair { .. }
            | Failure::Ledger(_)
            | Failure::Connect(_)
            | Failure::Disk(_)
            | Failure::Resolve(_)
            | Failure::Tls(_)
            | Failure::Bookie { .. }
            | Failure::Write { .. }
            | Failure::NoLedger { .. }
            | Failure::File { .. }
            | Failure::Console { .. } => 1,
        }
    }
}

/// Returns a function for [`Result::map_err`] that adds the operation and the metadata path to the error.
pub(crate) fn metadata(doing: &'static str, path: &str) -> impl FnOnce(MetadataError) -> Failure {
    move |source| Failure::Metadata { doing, path: path.to_owned(), source }
}

/// Returns a function for [`Result::map_err`] that adds the operation and the file path to the error.
pub(crate) fn file(doing: &'static str, path: &str) -> impl FnOnce(io::Error) -> Failure {
    move |source| Failure::File { doing, path: path.into(), source }
}
