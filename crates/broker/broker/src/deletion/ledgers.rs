//! Deletes the ledgers that an interrupted deletion of a topic has left.
//!
//! A topic's nodes go before its ledgers, so the ledgers are first listed in nodes below [`ROOT`]. Such a record
//! deletes nothing while its topic exists.

use std::future::ready;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use broker_types::{BrokerError, BrokerErrorKind};
use futures_util::StreamExt as _;
use ledger::ErrorChain;
use managed_ledger::{Context, ManagedLedger, SHADOW_SOURCE, has_deletions, node_created_ms, stored_list};
use metadata::{Event, Expected};
use pulsar_proto::TopicName;
use runtime::BackgroundJob;
use serde::{Deserialize, Serialize};
use topics::ClosedTopic;
use tracing::debug;

use super::{opened_elsewhere, store_failed};
use crate::registration::REGISTRATIONS;

/// The name has the version of the format.
const ROOT: &str = "/hulse/ledger-deletions-1";

/// How often a broker looks for what another one has left.
const INTERVAL: Duration = Duration::from_secs(300);

/// The number of ledgers in one record, which keeps it to a few kilobytes.
const LEDGERS_PER_RECORD: usize = 500;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    managed_ledger: String,
    /// Tells the topic from a later one of its name.
    created_ms: u64,
    ledgers: Vec<i64>,
}

/// Records the ledgers of a topic, and returns the paths of the records. Fails if another broker has
/// opened the topic since its close, because a former owner must delete nothing.
pub(super) async fn record(
    storage: &Context,
    topic: &TopicName,
    closed: &ClosedTopic,
) -> Result<Vec<String>, BrokerError> {
    let Some(revision) = closed.revision else { return Ok(Vec::new()) };
    let managed_ledger = topic.managed_ledger_name();
    let created_ms = created_ms(storage, &managed_ledger).await?;
    let stored = ManagedLedger::stored(&*storage.metadata, &managed_ledger).await.map_err(|error| failed(&error))?;
    let Some((stored, created_ms)) = stored.zip(created_ms) else { return Ok(Vec::new()) };
    if stored.stat.revision() != revision {
        return Err(opened_elsewhere(topic));
    }
    // A shadow topic may list the ledgers of its source.
    let is_shadow = stored.info.properties.iter().any(|property| property.key == SHADOW_SOURCE);
    let mut ledgers: Vec<i64> = closed.other_ledgers.iter().map(|ledger| ledger.0).collect();
    ledgers.extend(stored.info.ledger_info.iter().filter(|_| !is_shadow).map(|ledger| ledger.stored_in()));
    ledgers.extend(stored.cursors.iter().map(|cursor| cursor.info.cursors_ledger_id).filter(|id| *id >= 0));
    let mut paths = Vec::new();
    for ledgers in ledgers.chunks(LEDGERS_PER_RECORD) {
        let path = format!("{ROOT}/{}", ledgers.iter().max().expect("a chunk is not empty"));
        let record = Record { managed_ledger: managed_ledger.clone(), created_ms, ledgers: ledgers.to_vec() };
        let value = serde_json::to_vec(&record).expect("numbers and text encode");
        storage.metadata.put(&path, value.into(), Expected::Any).await.map_err(store_failed)?;
        paths.push(path);
    }
    Ok(paths)
}

/// Deletes a record whose ledgers are gone.
pub(super) async fn forget(storage: &Context, path: &str) {
    if let Err(error) = storage.metadata.delete(path, Expected::Any).await {
        debug!(path, %error, "the record of a finished deletion is not removed");
    }
}

/// Finishes the recorded deletions of ledgers and of offloaded objects: now, when a broker leaves, and periodically.
pub(crate) async fn delete_leftover_ledgers(storage: Context) {
    let brokers = storage.metadata.watch(REGISTRATIONS).into_stream();
    let departures = brokers.filter(|event| ready(matches!(event, Event::Deleted { .. } | Event::Resync)));
    let finish = || async {
        if let Some(tiered) = &storage.tiered
            && has_deletions(&storage).await.unwrap_or(false)
        {
            tiered.retry_deletions(&storage);
        }
        finish_recorded_deletions(&storage).await
    };
    BackgroundJob::new("delete the ledgers of deleted topics").every_or(INTERVAL, departures, finish).await;
}

/// Deletes the recorded ledgers whose topics are gone. Tries all records, and returns the first error.
pub(crate) async fn finish_recorded_deletions(storage: &Context) -> Result<(), BrokerError> {
    let mut outcome = Ok(());
    for name in storage.metadata.children(ROOT).await.map_err(store_failed)? {
        outcome = outcome.and(finish(storage, &format!("{ROOT}/{name}")).await);
    }
    outcome
}

#[expect(clippy::disallowed_methods, reason = "the deletion is recorded, and the node is gone or another topic's")]
async fn finish(storage: &Context, path: &str) -> Result<(), BrokerError> {
    let Some(node) = storage.metadata.get(path).await.map_err(store_failed)? else { return Ok(()) };
    let record: Record = serde_json::from_slice(&node.value).map_err(|error| failed(&error))?;
    // A time that is unknown proves nothing.
    let may_be_same = |found_ms| found_ms == record.created_ms || found_ms == 0 || record.created_ms == 0;
    if created_ms(storage, &record.managed_ledger).await?.is_some_and(may_be_same) {
        return Ok(());
    }
    stored_list::delete_leftover_pages(&*storage.metadata, &record.managed_ledger).await.map_err(store_failed)?;
    for ledger in record.ledgers {
        storage.ledgers.delete(LedgerId(ledger)).await.map_err(|error| failed(&error))?;
    }
    forget(storage, path).await;
    Ok(())
}

/// Returns the time that the node itself records, because that of the store changes when metadata is migrated.
async fn created_ms(storage: &Context, managed_ledger: &str) -> Result<Option<u64>, BrokerError> {
    let node = storage.metadata.get(&format!("/managed-ledgers/{managed_ledger}")).await.map_err(store_failed)?;
    Ok(node.map(|mut node| {
        node.stat.created_ms = 0;
        node_created_ms(&node)
    }))
}

fn failed(error: &dyn std::error::Error) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Metadata, format!("cannot delete a topic: {}", ErrorChain(error)))
}
