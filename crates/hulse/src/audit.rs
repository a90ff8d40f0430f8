//! Decides whether and when a broker stores its audit records.

use std::sync::Arc;
use std::time::Duration;

use audit_trail::{AuditTrail, Writer};
use cluster_version::Feature;
use hulse_config::{ListenerAuthentication, ServingKeys};
use ledger::Ledgers;

/// Without authentication no record names anybody, so none is stored unless the operator asks for that.
pub(crate) fn retention(keys: &ServingKeys, authentication: &ListenerAuthentication) -> Option<Duration> {
    match keys.audit_retention_days.0 {
        None => authentication.is_some().then_some(audit_trail::DEFAULT_RETENTION),
        Some(0) => None,
        Some(days) => Some(Duration::from_secs(u64::from(days) * 24 * 60 * 60)),
    }
}

pub(crate) fn start_writer(trail: Arc<AuditTrail>, ledgers: Arc<Ledgers>, is_standalone: bool) -> Option<Writer> {
    let may_store = move || {
        // The room that a full disk keeps for the embedded metadata store is for the deletions that free the disk.
        let is_disk_full = is_standalone && ledgers.check_writable(ledgers.quorums()).is_err();
        ledgers.compatibility().in_force().allows(Feature::StoredAuditTrail) && !is_disk_full
    };
    Writer::start(trail, Arc::new(may_store))
}
