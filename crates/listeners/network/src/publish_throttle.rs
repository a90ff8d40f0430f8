//! Back-pressure on a connection that has too many publishes waiting to become durable.
//!
//! The publish buffer bounds their bytes. Their number needs a bound too: a thread handles publishes in the order of
//! arrival, and a tiny one takes it as long as one of several KiB. So the other tenants wait for all that one has unanswered.

use tenant_budget::{Pool, Share};

/// A tenant may have this many unanswered publishes for each shard. It keeps a shard busy while commits take 25 ms.
const TENANT_PUBLISHES_PER_SHARD: usize = 10_000;

/// Publishes are counted for their tenant in steps of this many, so a connection may always have that many.
const STEP: usize = 16;

/// Creates the count of each tenant's unanswered publishes. Each tenant has the whole limit for itself, so that blocked
/// ones slow down nobody else.
pub(crate) fn tenant_counts(shards: usize) -> Pool {
    Pool::new(shards * TENANT_PUBLISHES_PER_SHARD)
}

/// Stops reading at `limit` unanswered publishes, or when the tenant has too many. It resumes when half of them are
/// answered, so that reading does not toggle with every publish.
#[derive(Debug)]
pub struct PublishThrottle {
    limit: usize,
    pending: usize,
    /// The number of pending publishes when reading stopped, or 0.
    stopped_at: usize,
    /// It holds the whole steps of `pending`. A connection that serves several tenants keeps the first.
    tenant: Option<Share>,
}

impl PublishThrottle {
    /// A `limit` of 0 is treated as 1.
    pub fn new(limit: usize) -> Self {
        Self { limit: limit.max(1), pending: 0, stopped_at: 0, tenant: None }
    }

    /// Records that `count` publishes have been handed to their topics and await answers. `tenant` returns
    /// [`Transport::unanswered_share`](crate::Transport::unanswered_share), or `None` if the connection is not counted.
    #[inline]
    pub fn published(&mut self, count: usize, tenant: impl FnOnce() -> Option<Share>) {
        let (had_steps, steps) = (self.pending / STEP, (self.pending + count) / STEP);
        self.pending += count;
        if self.pending >= self.limit {
            self.stopped_at = self.limit;
        }
        if steps == had_steps {
            return;
        }
        if had_steps == 0 && self.tenant.is_none() {
            self.tenant = tenant();
        }
        if let Some(tenant) = &self.tenant {
            tenant.charge((steps - had_steps) * STEP);
            if tenant.held() >= tenant.pool().limit() && !self.is_stopped() {
                self.stopped_at = self.pending;
            }
        }
    }

    /// Records that `count` publishes have been answered, or never will be.
    #[inline]
    pub fn answered(&mut self, count: usize) {
        assert!(count <= self.pending, "{count} publishes answered, but only {} pending", self.pending);
        let steps = self.pending / STEP - (self.pending - count) / STEP;
        if steps > 0
            && let Some(tenant) = &self.tenant
        {
            tenant.release(steps * STEP);
        }
        self.pending -= count;
        if self.pending <= self.stopped_at / 2 {
            self.stopped_at = 0;
        }
    }

    /// Records the number of unanswered publishes, for a connection that counts them itself.
    #[inline]
    pub fn set_pending(&mut self, pending: usize, tenant: impl FnOnce() -> Share) {
        match pending.checked_sub(self.pending) {
            Some(count) => self.published(count, || Some(tenant())),
            None => self.answered(self.pending - pending),
        }
    }

    #[inline]
    pub fn is_stopped(&self) -> bool {
        self.stopped_at > 0
    }
}

impl Default for PublishThrottle {
    /// Has only the limit of the tenant.
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl Drop for PublishThrottle {
    fn drop(&mut self) {
        self.answered(self.pending);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stops_at_the_limit_and_goes_on_at_half() {
        let mut throttle = PublishThrottle::new(4);
        let mut trace = String::new();
        for step in "++++-+--+-".chars() {
            match step {
                '+' => throttle.published(1, || None),
                _ => throttle.answered(1),
            }
            trace.push(if throttle.is_stopped() { 'S' } else { '.' });
        }
        assert_eq!(trace, "...SSSS...");
        let mut narrow = PublishThrottle::new(1);
        narrow.published(1, || None);
        assert!(narrow.is_stopped());
        narrow.answered(1);
        assert!(!narrow.is_stopped());
    }

    #[test]
    fn the_connections_of_a_tenant_share_a_limit_that_others_do_not_feel() {
        let counts = tenant_counts(2);
        let fill = |throttle: &mut PublishThrottle, tenant: &str| {
            while !throttle.is_stopped() {
                throttle.published(1, || Some(counts.share(tenant)));
            }
            throttle.pending
        };
        let mut busy = Vec::from_iter((0..300).map(|_| PublishThrottle::new(1000)));
        let pending = Vec::from_iter(busy.iter_mut().map(|throttle| fill(throttle, "busy")));
        assert_eq!((pending[19], pending[20], pending[21], pending.iter().sum::<usize>()), (1000, 160, 16, 24_624));
        assert_eq!(fill(&mut PublishThrottle::new(1000), "other"), 1000);

        busy.iter_mut().for_each(|throttle| throttle.answered(throttle.pending / 2));
        assert!(busy.iter().all(|throttle| !throttle.is_stopped()));
        assert_eq!(fill(&mut busy[299], "busy"), 1000);
        drop(busy);
        assert_eq!(counts.used(), 0);
    }

    #[test]
    fn a_connection_that_counts_for_itself_stops_at_the_limit_of_its_tenant() {
        let (counts, mut throttle) = (tenant_counts(1), PublishThrottle::default());
        let trace = [15, 9_999, 10_000, 5_001, 5_000, 0].map(|pending| {
            throttle.set_pending(pending, || counts.share("busy"));
            (counts.used(), throttle.is_stopped())
        });
        assert_eq!(trace, [(0, false), (9_984, false), (10_000, true), (4_992, true), (4_992, false), (0, false)]);
    }
}
