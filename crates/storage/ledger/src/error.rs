//! The error type of ledger operations.

use bookkeeper_proto::ledger_metadata::LedgerMetadataError;
use bookkeeper_proto::{BookieError, BookieId, EntryError, EntryId, LedgerId, Remedy};
use metadata::MetadataError;

use crate::RecoveryError;
use crate::bookies::NotEnoughBookies;

/// Why a ledger operation failed or has an unknown outcome. [`LedgerError::remedy`] says what the caller should do.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LedgerError {
    #[error("no ledger {ledger}")]
    NotFound { ledger: LedgerId },
    #[error("ledger {ledger} exists already")]
    Exists { ledger: LedgerId },
    #[error("cannot {doing} `{path}`")]
    Metadata { doing: &'static str, path: String, source: MetadataError },
    #[error("cannot parse the ledger metadata at `{path}`")]
    BadMetadata { path: String, source: LedgerMetadataError },
    #[error("password of ledger {ledger} is not the configured one (`managedLedgerPassword`)")]
    WrongPassword { ledger: LedgerId },
    #[error("ledger {ledger} is stored on bookie {bookie}, which cannot be reached from here")]
    UnknownBookie { ledger: LedgerId, bookie: BookieId },
    #[error("no ledger can be created now: the cluster is too small for it, or bookies are down or have a full disk")]
    NotEnoughBookies(#[from] NotEnoughBookies),
    #[error(
        "ledger {ledger} cannot have an ensemble of {ensemble}, a write quorum of {write} and an ack quorum of {ack}"
    )]
    Quorums { ledger: LedgerId, ensemble: u32, write: u32, ack: u32 },
    #[error("cannot {doing} ledger {ledger} on bookie {bookie}")]
    Bookie { doing: &'static str, ledger: LedgerId, bookie: BookieId, source: BookieError },
    #[error("bookie {bookie} returned a wrong entry of ledger {ledger}")]
    BadEntry { ledger: LedgerId, bookie: BookieId, source: EntryError },
    #[error("entry {entry} of ledger {ledger} was given up with `hulse node abandon`")]
    GivenUp { ledger: LedgerId, entry: EntryId },
    /// The bookie broke the contract of `BookieAccess::read`: it returned no entries, or more than `wanted`.
    #[error("bookie {bookie} returned {got} entries of ledger {ledger} when asked for {wanted}")]
    WrongCount { ledger: LedgerId, bookie: BookieId, got: usize, wanted: u64 },
    /// The ledger is fenced but stays open. Retry later.
    #[error("cannot recover ledger {ledger}")]
    Recovery { ledger: LedgerId, source: RecoveryError },
    /// Another client closed the ledger with a different end than the caller requested.
    #[error(
        "ledger {ledger} is closed at entry {found_last_entry} with {found_length} bytes, not at {last_entry} with {length}"
    )]
    ClosedElsewhere { ledger: LedgerId, last_entry: EntryId, length: u64, found_last_entry: EntryId, found_length: u64 },
    #[error("too many concurrent updates of `{path}`")]
    Contended { path: String },
    #[error("the last counter of ledger ids in `/ledgers/idgen-long` is used up")]
    IdsExhausted,
    #[error("`{path}` is not a valid ledger node, so the list of ledgers may be incomplete")]
    UnexpectedNode { path: String },
    #[error("`/ledgers` does not exist: this metadata store holds no cluster")]
    NotInitialized,
    #[error("`/ledgers/LAYOUT` says `{}`: expected `{}`", found.escape_debug(), expected.escape_debug())]
    OtherLayout { found: String, expected: &'static str },
}

impl LedgerError {
    /// Returns what the caller should do next: retry, retry elsewhere, give up, or treat the outcome as unknown.
    pub fn remedy(&self) -> Remedy {
        match self {
            LedgerError::Metadata { source, .. } if source.is_outcome_unknown() => Remedy::OutcomeUnknown,
            LedgerError::Metadata { source, .. } if source.is_retryable() => Remedy::RetryHere,
            LedgerError::Contended { .. } | LedgerError::Recovery { .. } => Remedy::RetryHere,
            LedgerError::NotEnoughBookies(_) | LedgerError::UnknownBookie { .. } => Remedy::RetryHere,
            LedgerError::Bookie { source, .. } => source.remedy(),
            LedgerError::ClosedElsewhere { .. } => Remedy::RetryElsewhere,
            LedgerError::Metadata { .. }
            | LedgerError::NotFound { .. }
            | LedgerError::Exists { .. }
            | LedgerError::BadMetadata { .. }
            | LedgerError::Quorums { .. }
            | LedgerError::WrongPassword { .. }
            | LedgerError::BadEntry { .. }
            | LedgerError::GivenUp { .. }
            | LedgerError::WrongCount { .. }
            | LedgerError::IdsExhausted
            | LedgerError::UnexpectedNode { .. }
            | LedgerError::NotInitialized
            | LedgerError::OtherLayout { .. } => Remedy::GiveUp,
        }
    }

    /// Whether the requested data existed and is permanently lost, as far as this one response shows.
    pub fn is_loss(&self) -> bool {
        match self {
            LedgerError::Bookie { source, .. } => {
                source.is_loss() || matches!(source, BookieError::UnknownLedgerState { .. })
            }
            LedgerError::BadEntry { .. } | LedgerError::GivenUp { .. } => true,
            _ => false,
        }
    }

    /// Whether the entry is damaged. Unlike a missing entry, that cannot be the result of trimming, or of a disk that has
    /// yet to be compared with the others. A read returns it only if all replicas have answered.
    pub fn is_corruption(&self) -> bool {
        match self {
            LedgerError::Bookie { source, .. } => source.is_loss(),
            other => matches!(other, LedgerError::BadEntry { .. }),
        }
    }

    /// Whether a bookie reported with certainty that it does not hold the requested data.
    pub fn proves_absence(&self) -> bool {
        matches!(self, LedgerError::Bookie { source, .. } if source.proves_absence())
    }
}
