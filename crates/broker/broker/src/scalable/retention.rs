//! Applies the retention policy across the segments of a topic. Each segment also applies all of it to its own ledgers.

use std::collections::BTreeSet;
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use broker_types::BrokerError;
use managed_ledger::{Retention, RetentionSize, RetentionTime, TrimKeeps};
use policies::Effective;
use pulsar_proto::TopicName;
use runtime::clock::agreed_ms;
use scalable::retention::{StoredLedger, StoredSegment, retained_since_ms};
use scalable::{Layout, Segment, SegmentId};
use topics::TopicRequest;
use tracing::debug;

use super::ScalableTopics;
use super::segments::COUNTS_ONLY;
use crate::catalog::Creation;
use crate::peer_brokers::ForwardedRequest;

impl ScalableTopics {
    /// Trims the consumed ledgers beyond the topic's retention size, and returns the sealed segments that need not be
    /// kept once they are drained.
    pub async fn apply_retention(
        &self,
        topic: &TopicName,
        layout: &Layout,
    ) -> Result<BTreeSet<SegmentId>, BrokerError> {
        let policies = self.followed.effective_policies(topic).await?;
        // A hold is a subscription of each segment, whose backlog keeps it.
        // Kafka's rules for a migrated topic keep messages without a subscription.
        if policies.is_in_doubt || policies.log.is_some() {
            return Ok(BTreeSet::new());
        }
        let retention = match &policies.retention {
            Some(own) => Retention::from_policy(own.retention_time_in_minutes, own.retention_size_in_mb),
            None => self.storage.config.retention,
        };
        let mut least = self.config.scalable.survey_interval;
        if policies.deduplication {
            // Only this segment can tell a classic producer what it has stored there.
            least = least.max(self.config.deduplication.forget_producers_after);
        }
        let surplus: BTreeSet<SegmentId> = match retention.size {
            RetentionSize::Bytes(0) => layout.segments.keys().copied().collect(),
            RetentionSize::Bytes(limit) if layout.segments.len() > 1 => {
                self.trim_to_size(topic, layout, limit, &policies).await
            }
            RetentionSize::Bytes(_) | RetentionSize::Unlimited => BTreeSet::new(),
        };
        let is_released = |segment: &Segment, sealed_ms: u64| {
            let age = Duration::from_millis(agreed_ms().saturating_sub(sealed_ms));
            let has_expired = matches!(retention.time, RetentionTime::For(time) if age >= time);
            !segment.is_active() && age >= least && (surplus.contains(&segment.id) || has_expired)
        };
        let mut released = BTreeSet::new();
        for segment in layout.segments.values() {
            // The first check saves reading the ledgers of most segments.
            if is_released(segment, segment.sealed_at_ms as u64)
                && let Ok(ledgers) = self.listed_ledgers(&segment.topic(topic)).await
                && is_released(segment, StoredSegment { segment, ledgers }.sealed_ms())
            {
                released.insert(segment.id);
            }
        }
        if !released.is_empty() && self.followed.confirm(topic, &policies).await.is_err() {
            released.clear();
        }
        Ok(released)
    }

    /// Deletes the consumed ledgers of a segment before this one, unless its owner knows of no retention size.
    pub async fn trim_before(&self, segment: &TopicName, ledger: i64) -> Result<(), BrokerError> {
        let ask = |reply| TopicRequest::Trim { kept: TrimKeeps::RetainedFrom(LedgerId(ledger)), reply };
        let here = || self.router.ask_topic(segment, Creation::Never, ask);
        self.peers.at_owner(segment, here, || ForwardedRequest::TrimBefore { ledger }).await
    }

    /// Returns the segments that are surplus as a whole. What cannot be read counts as empty, which keeps older messages.
    async fn trim_to_size(
        &self,
        topic: &TopicName,
        layout: &Layout,
        limit_bytes: u64,
        policies: &Effective,
    ) -> BTreeSet<SegmentId> {
        let mut all = Vec::new();
        for segment in layout.segments.values() {
            let ledgers = self.listed_ledgers(&segment.topic(topic)).await;
            all.extend(ledgers.ok().map(|ledgers| StoredSegment { segment, ledgers }));
        }
        if all.iter().all(|one| one.segment.is_active() && one.ledgers.len() <= 1) {
            return BTreeSet::new();
        }
        // Only the owner knows the size of an open ledger.
        for StoredSegment { segment, ledgers } in &mut all {
            if let Some((open, closed)) = ledgers.split_last_mut()
                && segment.is_active()
                && open.closed_ms.is_none()
                && let Ok(stats) = self.host.stats(&segment.topic(topic), COUNTS_ONLY).await
            {
                open.bytes = stats.storage_size.saturating_sub(closed.iter().map(|ledger| ledger.bytes).sum());
            }
        }
        let Some(since_ms) = retained_since_ms(&all, limit_bytes) else { return BTreeSet::new() };
        if self.followed.confirm(topic, policies).await.is_err() {
            return BTreeSet::new();
        }
        for one in &all {
            if let Some(ledger) = one.first_retained(since_ms)
                && let Err(error) = self.trim_before(&one.segment.topic(topic), ledger).await
            {
                debug!(%topic, segment = one.segment.id, %error, "cannot trim a segment; the next survey tries again");
            }
        }
        all.iter().filter(|one| one.is_surplus(&all, since_ms, limit_bytes)).map(|one| one.segment.id).collect()
    }

    async fn listed_ledgers(&self, segment: &TopicName) -> Result<Vec<StoredLedger>, BrokerError> {
        let listed = self.tenancy.stored_info(segment).await?.and_then(|info| info.ledgers).unwrap_or_default();
        let positive = |number: Option<i64>| u64::try_from(number?).ok().filter(|number| *number > 0);
        let ledgers = listed.iter().map(|ledger| StoredLedger {
            id: ledger.ledger_id,
            bytes: positive(ledger.size).unwrap_or(0),
            closed_ms: positive(ledger.timestamp),
        });
        Ok(ledgers.collect())
    }
}
