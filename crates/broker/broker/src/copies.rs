//! Finds out at the start whether this broker belongs to a copy; see the crate `copy-status`.

use bookkeeper_proto::layout::INSTANCE_ID_PATH;
use broker_types::{BrokerError, BrokerErrorKind};
use copy_status::{CopyStatus, StatusError};
use ledger::ErrorChain;
use managed_ledger::Context;
use tenancy::metadata_error;

/// Reads the status, and makes tiered storage observe it. Call this before any topic opens.
pub(crate) async fn open(storage: &Context, cluster: &str) -> Result<CopyStatus, BrokerError> {
    let status = CopyStatus::open(storage.metadata.clone()).await.map_err(|error| status_error(&error))?;
    if let Some(tiered) = &storage.tiered {
        tiered.guard_writes(&status, &identity(storage, cluster).await?);
    }
    Ok(status)
}

pub fn status_error(error: &StatusError) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Metadata, ErrorChain(error).to_string())
}

/// Returns what a cluster has in common with its copies, and with no other cluster.
async fn identity(storage: &Context, cluster: &str) -> Result<Vec<u8>, BrokerError> {
    let failed = |error| metadata_error(INSTANCE_ID_PATH, error);
    if let Some(own) = storage.metadata.get(INSTANCE_ID_PATH).await.map_err(failed)? {
        return Ok(own.value.into());
    }
    // A BookKeeper with a store of its own may serve several clusters.
    let shared = storage.ledgers.store().get(INSTANCE_ID_PATH).await.map_err(failed)?;
    Ok([&shared.map(|node| node.value).unwrap_or_default()[..], cluster.as_bytes()].concat())
}
