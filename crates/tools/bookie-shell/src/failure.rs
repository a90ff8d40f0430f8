use std::io;
use std::path::PathBuf;

use auto_recovery::{CatalogError, DecommissionError, NodeError, RepairError};
use bookkeeper_proto::{BookieError, BookieId, LedgerId};
use disk::OpenDiskError;
use ledger::remote::{ResolveError, TlsError};
use ledger::{AddError, LedgerError};
use metadata::{ConnectError, MetadataError};

use crate::BadSetting;

/// Why a command did not do, or did not find, what it was asked for.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The command line makes no sense; the text says what would.
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Setting(#[from] BadSetting),
    /// The answer is no, for the reason given.
    #[error("{0}")]
    Refused(String),
    #[error("cannot {doing} `{path}`")]
    Metadata { doing: &'static str, path: String, source: MetadataError },
    #[error("cannot understand `{path}`: {reason}")]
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
    #[error("bookie {bookie} did not do it")]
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
    /// What the process exits with: 255 for a wrong command line, as the original (-1), else 1.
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

/// For [`Result::map_err`]: says what was tried on which node.
pub(crate) fn metadata(doing: &'static str, path: &str) -> impl FnOnce(MetadataError) -> Failure {
    move |source| Failure::Metadata { doing, path: path.to_owned(), source }
}

/// For [`Result::map_err`]: says what was tried on which file.
pub(crate) fn file(doing: &'static str, path: &str) -> impl FnOnce(io::Error) -> Failure {
    move |source| Failure::File { doing, path: path.into(), source }
}
