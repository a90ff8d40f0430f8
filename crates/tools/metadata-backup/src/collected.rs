//! Ledgers that were deleted after the backup, and that the garbage collection of only some bookies has reached.
//!
//! A restore brings them back, but a bookie takes no entry of a ledger that it has deleted. If the metadata named such a
//! bookie, the ledger would lack a replica that nothing can repair.

use std::collections::BTreeSet;

use bookkeeper_proto::ledger_path::ledger_path;
use bookkeeper_proto::{EntryId, LedgerId, LedgerMetadata, LedgerState, MasterKey, Segment};

use crate::backup::Nodes;
use crate::survey::{failed, members};
use crate::{Error, Progress, Survey, for_each};

/// Takes each bookie out of the ledgers that it has deleted. A bookie that has merely missed a ledger stays.
pub(crate) async fn drop_deleted_replicas(
    nodes: &mut Nodes,
    survey: &Survey,
    progress: Progress<'_>,
) -> Result<(), Error> {
    // A bookie also deletes a replica that has moved. If it is now on a lost bookie, it must still count as missing.
    if !survey.left_out.is_empty() {
        return Ok(());
    }
    for (bookie, (access, held)) in &survey.bookies {
        let ledgers = survey.ledgers.iter().map(|(ledger, found)| (LedgerId(*ledger), &found.metadata));
        let absent = Vec::from_iter(ledgers.filter(|(ledger, metadata)| {
            let has_entries = matches!(metadata.state, LedgerState::Closed { last_entry, .. } if !last_entry.is_none());
            let is_member = members(metadata).any(|member| member == bookie);
            has_entries && is_member && !held.contains(ledger) && nodes.contains_key(&ledger_path(*ledger))
        }));
        // A fence creates a ledger on the bookie, unless that has deleted it.
        let fence = async |(ledger, metadata): (LedgerId, &LedgerMetadata)| {
            let key = MasterKey::from_password(&metadata.password.clone().unwrap_or_default());
            Ok(access.fence(ledger, key).await.is_ok().then_some(ledger))
        };
        let fenced = for_each((progress, "looking for deleted replicas"), absent, fence).await?;
        let held = access.ledgers().await.map_err(failed(bookie))?;
        for path in fenced.into_iter().flatten().filter(|ledger| !held.contains(ledger)).map(ledger_path) {
            let mut metadata = LedgerMetadata::decode(&nodes[&path]).map_err(|_| Error::Node(path.clone()))?;
            let others = BTreeSet::from_iter(members(&metadata).filter(|member| *member != bookie).cloned());
            let count @ 1.. = others.len() as u32 else { continue };
            // In one write quorum, a reader finds every entry, however they were striped.
            metadata.segments = vec![Segment { first_entry: EntryId(0), bookies: Vec::from_iter(others) }];
            (metadata.ensemble_size, metadata.write_quorum) = (count, count);
            metadata.ack_quorum = metadata.ack_quorum.min(count);
            ledger::set_wanted_replicas(&mut metadata, 0);
            let value = metadata.encode_with(&LedgerMetadata::unknown_fields(&nodes[&path]));
            nodes.insert(path, value);
        }
    }
    Ok(())
}
