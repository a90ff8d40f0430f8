//! Recovers a transaction coordinator when it starts, by replaying the unacknowledged records of its log.
//!
//! Pulsar may have written several records in one entry. In that case the state is written again, with one record per
//! entry.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use ledger::{ErrorChain, Ledgers};
use managed_ledger::Position;
use topics::{Outbox, TopicRequest, Unacked, from_txn_position, to_txn_position};
use transactions::Coordinator;
use transactions::coordinator::Record;
use transactions::formats::transaction_log;

use super::log_topic;
use super::record_log::{OpenedLog, RecordLog};
use crate::catalog::Creation;
use crate::routing::TopicRouter;

/// Returns the log, the recovered coordinator, and the entries that are no longer needed. On return each needed record
/// has an entry of its own, because entries can only be acknowledged whole.
pub(super) async fn recover(
    router: &TopicRouter,
    ledgers: &Ledgers,
    outbox: Arc<Outbox>,
    id: u64,
    max_active: Option<usize>,
) -> Result<(RecordLog, Coordinator, Vec<Position>), BrokerError> {
    let topic = log_topic(id);
    let OpenedLog { mut log, needed, last } = RecordLog::open(router, outbox, &topic, transaction_log::CURSOR).await?;
    let read = |entry: &[u8], at: &dyn std::fmt::Display| {
        transaction_log::read(entry).map_err(|error| {
            let message = format!("cannot decode record {at} of {topic}: {}", ErrorChain(&error));
            BrokerError::new(BrokerErrorKind::Metadata, message)
        })
    };
    let newest = match &last {
        Some(entry) => read(entry, &"at the end")?.iter().map(|record| record.newest).max(),
        None => {
            let properties = router.ask_topic(&topic, Creation::Never, |reply| TopicRequest::Properties { reply });
            properties.await?.get(transaction_log::NEWEST_PROPERTY).and_then(|newest| newest.parse().ok())
        }
    };
    let unused_id = ledgers.allocate_id().await;
    let unused_id =
        unused_id.map_err(|error| BrokerError::new(BrokerErrorKind::Metadata, ErrorChain(&error).to_string()))?;
    let newest = newest.max(bound_of_lost_sequences(unused_id.0));
    let (mut records, mut is_batched) = (Vec::new(), false);
    for Unacked { entry, remaining } in &needed {
        let mut of_entry = read(&entry.payload(), &entry.position)?;
        is_batched |= of_entry.len() > 1;
        if let Some(remaining) = remaining {
            of_entry = transaction_log::needed(of_entry, remaining).collect();
        }
        records.extend(of_entry.into_iter().map(|record| (entry.position, record)));
    }
    let (mut state_machine, mut forgotten) = replay_records(Coordinator::new(id, max_active, newest), &records);
    if is_batched {
        let rewritten = state_machine.snapshot_records();
        tracing::info!(
            coordinator = id,
            records = rewritten.len(),
            "rewriting batched transaction log records as one entry each"
        );
        rewritten.iter().for_each(|record| log.write(transaction_log::write(record)));
        let mut records = Vec::new();
        for record in rewritten {
            records.push((log.next().await?, record));
        }
        (state_machine, forgotten) = replay_records(Coordinator::new(id, max_active, state_machine.newest()), &records);
        forgotten.splice(..0, needed.iter().map(|old| old.entry.position));
    }
    Ok((log, state_machine, forgotten))
}

/// A restore of the metadata loses the newest sequence of a trimmed log, and topics would take new transactions for ended
/// ones. Each restore begins a later counter of ledger ids, their upper half, so each counter gets sequences of its own.
fn bound_of_lost_sequences(ledger: i64) -> Option<u64> {
    u16::try_from(ledger >> 32).ok().filter(|counter| *counter > 0).map(|counter| u64::from(counter) << 44)
}

/// Replays records into a coordinator. Returns it with the positions of the records that it does not need.
fn replay_records(mut coordinator: Coordinator, records: &[(Position, Record)]) -> (Coordinator, Vec<Position>) {
    let forgotten =
        records.iter().flat_map(|(position, record)| coordinator.replay(record.clone(), to_txn_position(*position)));
    let forgotten = forgotten.map(from_txn_position).collect();
    (coordinator, forgotten)
}
