//! A topic's part in the limits of its tenant: it notes its size, and stores only the copies that consuming needs while
//! the tenant's storage is full.

use std::sync::Arc;

use broker_types::{Fullness, LimitedResource, LiveSize};
use managed_ledger::{ManagedLedger, Position};
use pulsar_proto::TopicName;

use super::{ShardContext, State, Topic};
use crate::options::PublishOptions;

/// The shortest time between two rollovers of a full tenant's topic that still gets copies.
const ROLLOVER_INTERVAL_MS: u64 = 30_000;

/// Whether a producer stores copies of messages that are being consumed. Pulsar's clients have no option for that, but
/// they name the topics or the producers of their dead letters and retries by a rule.
pub(super) fn stores_copies(topic: &TopicName, producer_name: &str, options: PublishOptions) -> bool {
    let is_for_copies = |name: &str| name.ends_with("-DLQ") || name.ends_with("-RETRY");
    options.stores_copies || is_for_copies(producer_name) || is_for_copies(topic.partitioned_topic().local_name())
}

/// Notes a topic's size for the broker's report whenever it may have changed.
#[derive(Default)]
pub(super) struct SizeNotes {
    /// The ends of the log, the bytes of the compacted ledger and the number of the census, at the last note.
    noted: Option<(Position, Option<Position>, u64, u64)>,
    next_rollover_ms: u64,
}

impl SizeNotes {
    fn note(&mut self, topic: &TopicName, log: &ManagedLedger, compacted_bytes: u64, ctx: &ShardContext<'_>) {
        let limiters = &ctx.env.tenant_limiters;
        let now = (log.last_confirmed(), log.next_position(), compacted_bytes, limiters.census());
        if self.noted.replace(now) != Some(now) {
            // Without a ledger, the log starts before the lowest id that its next one can have.
            let last = log.ledgers().last().map(|last| (last.ledger.0, last.bytes));
            let (ledger, ledger_bytes) = last.unwrap_or((log.start().ledger.0 - 1, 0));
            limiters.note_size(topic, LiveSize { ledger, ledger_bytes, compacted_bytes });
        }
    }
}

impl Topic {
    /// Applies a change of the tenant's limits, and takes part in its storage limit.
    pub(super) fn follow_tenant_limits(&mut self, ctx: &mut ShardContext<'_>) {
        let current = ctx.env.tenant_limiters.of_topic(&self.name);
        if current.as_ref().map(Arc::as_ptr) != self.throttling.tenant().map(|(applied, _)| Arc::as_ptr(applied)) {
            self.apply_settings(ctx);
        }
        let (Some((tenant, notes)), Some(log)) = (self.throttling.tenant(), self.ledger.managed_mut()) else { return };
        if tenant.limit(LimitedResource::StorageBytes).is_none() {
            return;
        }
        notes.note(&self.name, log, self.followers.compaction.bytes(), ctx);
        let (fullness, producers) = (tenant.fullness(), &self.publishing.producers);
        if fullness == Fullness::Below || !matches!(self.state, State::Open) {
            return;
        }
        if !producers.values().all(|one| fullness.admits(stores_copies(&self.name, &one.name, one.options))) {
            self.state = State::DisconnectingProducers;
            self.after_publish(ctx);
        } else if producers.is_empty() || ctx.now.monotonic_ms >= notes.next_rollover_ms {
            // Only closed ledgers are deleted, so consuming would otherwise free nothing for hours.
            notes.next_rollover_ms = ctx.now.monotonic_ms + ROLLOVER_INTERVAL_MS;
            log.request_rollover(ctx.effects);
        }
    }
}
