//! Lets the messages that other brokers forward pass a full publish budget.
//!
//! A forwarded message stays charged to its sender's budget until it is answered. Two brokers whose budgets are full of
//! messages for each other would therefore never read again. So a service that receives such messages has an
//! *overdraft*: it goes on reading while it holds little itself, whatever others hold. Each service has its own, because
//! what one has received may be forwarded again to another.
//!
//! A tenant whose topics are held can make a service hold much. So a tenant of which the service holds nothing is read
//! too, until the budget is exceeded by the limit of an overdraft.

use std::sync::Arc;

use tenant_budget::{BufferShare, Level, TenantBuffer};

use crate::input::SMALL_FRAME;

/// The services that store messages for other brokers: those of Pulsar, MQTT and RocketMQ.
const SERVICES: usize = 3;

/// The limit of an overdraft is this fraction of the budget.
const BUDGET_DIVISOR: usize = 16;

/// What one service holds for each tenant. It exceeds the budget by at most the limit and one frame.
pub(crate) struct Overdraft {
    buffer_bytes: usize,
    held: TenantBuffer,
}

/// Decides when a service may exceed the budget for one tenant.
///
/// It wakes nobody. Ask it after the budget has registered the waker, and release it before the budget.
pub(crate) struct TenantOverdraft {
    limit_bytes: usize,
    /// The bytes in the budget from which even a tenant that holds nothing is not read.
    ceiling_bytes: usize,
    /// The bytes of unanswered messages, whether or not the budget had room for them, and of overdrawn frames. Other
    /// half-read frames do not count, because they would wait for each other.
    pub(crate) held: Arc<BufferShare>,
}

/// Returns by how much the messages from other brokers may exceed a publish buffer of this size.
pub fn max_overdraft_bytes(buffer_bytes: usize, max_message_bytes: usize) -> usize {
    SERVICES * (buffer_bytes / BUDGET_DIVISOR + max_message_bytes + SMALL_FRAME)
}

impl Overdraft {
    pub(crate) fn new(buffer_bytes: usize) -> Self {
        Self { buffer_bytes, held: TenantBuffer::new(usize::MAX) }
    }

    pub(crate) fn of(&self, tenant: &str) -> TenantOverdraft {
        let limit_bytes = self.buffer_bytes / BUDGET_DIVISOR;
        let ceiling_bytes = self.buffer_bytes.saturating_add(limit_bytes);
        TenantOverdraft { limit_bytes, ceiling_bytes, held: self.held.share(tenant) }
    }
}

impl TenantOverdraft {
    /// Whether small frames may be read. `share` is the tenant's share of the budget.
    pub(crate) fn is_open(&self, share: &BufferShare) -> bool {
        self.is_below_limit(self.held.level()) || self.admits_first(share.level())
    }

    /// Takes all that a large frame lacks, from both `share` and the overdraft, and returns whether it has.
    pub(crate) fn try_take(&self, bytes: usize, share: &BufferShare) -> bool {
        if self.held.try_charge(bytes, |held| self.is_below_limit(held)) {
            share.charge(bytes);
        } else if share.try_charge(bytes, |budget| self.admits_first(budget)) {
            self.held.charge(bytes);
        } else {
            return false;
        }
        true
    }

    fn is_below_limit(&self, held: Level) -> bool {
        held.total() < self.limit_bytes
    }

    fn admits_first(&self, budget: Level) -> bool {
        self.held.level().own == 0 && budget.total() < self.ceiling_bytes
    }
}
