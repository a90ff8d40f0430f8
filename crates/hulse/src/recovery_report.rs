//! Logs the result of opening a bookie's log: corruption, a torn last commit, and a summary.

use bookie::Recovered;
use tracing::{error, info, warn};

/// Logs `recovered`. `consequence` describes the effect of corruption in this kind of process.
pub(crate) fn report(recovered: &Recovered, consequence: &str) {
    for corruption in &recovered.corruption {
        error!(
            file = %corruption.path.display(),
            offset = corruption.offset,
            bytes = corruption.len,
            "corruption in the log: the affected entries are not served, and {consequence} unless started with --accept-log-loss"
        );
    }
    if let Some(torn) = &recovered.torn {
        warn!(
            file = %torn.path.display(),
            offset = torn.offset,
            bytes = torn.len,
            "the last commit of the log is incomplete and was dropped: a crash interrupted it before it was acknowledged, unless the file was corrupted later"
        );
    }
    info!(
        segments = recovered.segments,
        sorted_segments = recovered.sorted_segments,
        scanned = recovered.scanned_segments,
        ledgers = recovered.ledgers,
        "log opened"
    );
}
