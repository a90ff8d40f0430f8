//! A routed session whose client is away has nothing to do until it expires, so it has no task.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use mqtt_proto::Publish;
use runtime::random;

use super::{Handle, Session, Share};
use crate::appending::Incoming;
use crate::flights::Flights;
use crate::listener::Shared;
use crate::names::Subscription;
use crate::partition::{DeletedNamespaces, Partition};
use crate::records::{Header, Reading, SessionKey};

pub(crate) struct Dormant {
    shared: Arc<Shared>,
    header: Header,
    /// When the session needs a task again, to expire or to follow the ACL. It is `u64::MAX` if it never does.
    pub(crate) due_ms: u64,
    subscriptions: Box<[Arc<Subscription>]>,
    /// The unfinished exchanges, if there are any, and the number of their changes.
    flights: Option<Box<(Flights<Incoming, Publish>, u64)>>,
    _share: Share,
}

impl Session {
    /// Whether the session needs no task once its will is published.
    pub(super) fn can_be_dormant(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.is_persistent && header.reading == Reading::Routed)
            && !self.has_shared_filter()
    }

    /// Takes the state out of a session that has nothing to do. Its task must then end.
    pub(super) fn take_if_idle(&mut self) -> Option<Box<Dormant>> {
        let is_idle =
            self.can_be_dormant() && !self.has_overdue_wills() && self.journal.is_idle() && self.inbox.is_empty();
        let due_ms = self.expires_ms().into_iter().chain(self.acl_due_ms()).min().unwrap_or(u64::MAX);
        let header =
            self.header.take_if(|header| is_idle && header.will.is_none() && header.disconnected_ms.is_some())?;
        let flights = std::mem::replace(&mut self.flights, Flights::new(false, 0));
        let has_flights = flights.items().next().is_some();
        self.shared.counters.sessions.fetch_add(1, Relaxed);
        let subscriptions: Box<[_]> =
            std::mem::take(&mut self.subscriptions).into_values().map(|one| one.subscription).collect();
        if let Some(partition) = &self.partition {
            partition.keeper.deduplicate(&self.key, &subscriptions);
        }
        Some(Box::new(Dormant {
            shared: Arc::clone(&self.shared),
            header,
            due_ms,
            subscriptions,
            flights: has_flights.then(|| Box::new((flights, self.journal.changes))),
            _share: self.share.take(),
        }))
    }
}

impl Dormant {
    pub(crate) fn is_concerned_by(&self, deleted: &DeletedNamespaces) -> bool {
        self.header.tenant.as_ref().is_some_and(|tenant| deleted.has_any_of(tenant))
            || self.subscriptions.iter().any(|one| deleted.contains(&one.filter.scope.namespace))
    }

    /// Starts the session's task on a shard's thread.
    pub(crate) fn wake(&mut self, partition: &Arc<Partition>, key: SessionKey, shard: usize) -> Handle {
        let mut session = Session::new(&self.shared, Some(Arc::clone(partition)), key);
        (session.header, session.is_logged, session.may_lack_subscriptions) = (Some(self.header.clone()), true, false);
        (session.flights, session.journal.changes) =
            self.flights.take().map_or_else(|| (Flights::new(true, random::value()), 0), |kept| *kept);
        self.subscriptions.iter().for_each(|subscription| session.insert(Arc::clone(subscription), None));
        session.recharge();
        let handle = session.handle.clone();
        session.run_on(shard % self.shared.broker.shards(), None);
        handle
    }
}

impl Drop for Dormant {
    fn drop(&mut self) {
        self.shared.counters.sessions.fetch_sub(1, Relaxed);
        self.shared.counters.subscriptions.fetch_sub(self.subscriptions.len() as u64, Relaxed);
    }
}
