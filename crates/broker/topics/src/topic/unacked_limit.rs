//! The broker's limit on unacknowledged messages. Topics report at their ticks, so that dispatch shares no counter.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::{ShardContext, Topic};

/// The unacknowledged messages of all shards.
#[derive(Default)]
pub struct BrokerUnacked {
    total: AtomicU64,
    /// The total has reached the limit, and has not been below half of it since.
    is_blocked: AtomicBool,
}

/// One topic's part of the total.
pub(super) struct UnackedShare {
    broker: Arc<BrokerUnacked>,
    reported: u64,
    /// The limit for each subscription, while the broker is blocked.
    pub(super) limit: Option<u32>,
}

impl Drop for UnackedShare {
    fn drop(&mut self) {
        self.broker.total.fetch_sub(self.reported, Relaxed);
    }
}

impl Topic {
    pub(super) fn report_unacked(&mut self, ctx: &mut ShardContext<'_>) {
        let Some(max) = ctx.env.config.max_unacked_messages_per_broker else { return };
        let broker = &ctx.env.unacked;
        let unacked: u64 = self.consuming.subscriptions.values().map(|one| one.unacked()).sum();
        let new = || Box::new(UnackedShare { broker: broker.clone(), reported: 0, limit: None });
        let share = self.maintenance.unacked.get_or_insert_with(new);
        let change = unacked.wrapping_sub(std::mem::replace(&mut share.reported, unacked));
        let total = broker.total.fetch_add(change, Relaxed).wrapping_add(change);
        if total >= u64::from(max) && !broker.is_blocked.swap(true, Relaxed) {
            tracing::warn!(total, "maxUnackedMessagesPerBroker is reached: blocking the subscriptions that have many");
        } else if total * 2 < u64::from(max) && broker.is_blocked.swap(false, Relaxed) {
            tracing::info!(total, "below half of maxUnackedMessagesPerBroker: unblocking subscriptions");
        }
        let allowed = (f64::from(max) * ctx.env.config.unacked_share_when_blocked) as u32;
        let limit = broker.is_blocked.load(Relaxed).then_some(allowed.saturating_add(1));
        if std::mem::replace(&mut share.limit, limit) != limit {
            let limits = self.limits(ctx);
            for subscription in self.consuming.subscriptions.values_mut() {
                self.dirty |= subscription.set_limits(limits);
                subscription.block_if_over_limit();
            }
        }
    }
}
