//! The connection of a routed session: it takes entries from its inbox, reads spans, and reports its progress.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use authorization::Caller;
use broker::api::{Ack, AckId, BrokerError, BrokerErrorKind, Position, TopicName};
use futures_util::future::BoxFuture;
use gateway::ConsumerId;
use mqtt_proto::Reason;
use parking_lot::Mutex;
use runtime::{Backoff, HashMap};
use tokio::time::{Instant, sleep};
use tracing::debug;

use super::Connection;
use super::feeds::REVOKED;
use crate::calls::KeepStep;
use crate::flights::{Event, Feed};
use crate::listener::Shared;
use crate::names::{Filter, Subscription};
use crate::records::SessionKey;
use crate::router::{self, Backlogs, Item, Lease, Membership, Scan};
use crate::session::Session;

/// For how long progress waits if it needs a record, and the delay before permissions are checked again.
const DELAY: Duration = Duration::from_secs(1);

/// With more verdicts than this, a connection forgets them at its next tick.
const MAX_VERDICTS: usize = 1024;

/// Whether the client may consume each topic.
type Verdicts = Arc<Mutex<HashMap<TopicName, bool>>>;

pub(super) struct Routed {
    pub(super) membership: Membership,
    /// What delivery waits for.
    step: Option<BoxFuture<'static, Step>>,
    backlog: StoredBacklog,
    /// The item that has waited for its verdict, or for the rules.
    head: Option<Item>,
    scan: Option<Box<Scan>>,
    /// With authorization, the verdicts and a future that ends when a permission is revoked.
    permissions: Option<(Verdicts, BoxFuture<'static, ()>)>,
    /// The consumers without permits for which topics keep the spans of a session that is not stored.
    holders: HashMap<TopicName, ConsumerId>,
    /// The topics with progress, and the acknowledgements that wait for its record.
    unreported: Vec<TopicName>,
    requests: Vec<(Feed, u64)>,
    pub(super) report_at: Option<Instant>,
}

/// Whether the inbox has what the keeper has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoredBacklog {
    Needed(KeepStep),
    Asked(KeepStep),
    Present,
}

enum Step {
    Resumed(Result<(Backlogs, HashMap<TopicName, Position>), BrokerError>),
    Checked(Result<(), BrokerError>),
    Read(Box<Scan>),
}

impl Routed {
    pub(super) fn has_backlog(&self) -> bool {
        self.backlog == StoredBacklog::Present
    }

    /// Whether entries of a span have been read, and wait.
    #[inline]
    pub(super) fn has_page(&self) -> bool {
        self.scan.as_ref().is_some_and(|scan| !scan.page.is_empty())
    }

    /// Notes the topics that a new filter was authorized for. Other grants apply from now on too.
    pub(super) fn permit(&self, topics: &[TopicName]) {
        if let Some((verdicts, _)) = &self.permissions {
            verdicts.lock().retain(|_, is_permitted| *is_permitted);
            verdicts.lock().extend(topics.iter().map(|topic| (topic.clone(), true)));
        }
    }
}

impl Connection {
    /// Adds the filters of a routed session to the router.
    pub(super) fn join_router(&mut self, session: &Session, lease: Option<&Lease>) {
        let membership = self.shared.router.join(session.actor(), self.transport.outbox());
        session.routable().for_each(|subscription| membership.add(subscription, lease));
        let permissions = self.shared.broker.is_authorization_enabled().then(|| {
            let (verdicts, caller) = (Verdicts::default(), self.client.principal.caller.clone());
            (Arc::clone(&verdicts), revocation(Arc::clone(&self.shared), caller, session.key.clone(), verdicts))
        });
        let (step, head, scan, holders, unreported, requests, report_at) = Default::default();
        let backlog = StoredBacklog::Present;
        let routed =
            Routed { membership, step, backlog, head, scan, permissions, holders, unreported, requests, report_at };
        self.routed = Some(Box::new(routed));
        self.ask_for_backlog(session, KeepStep::Resume);
    }

    /// Stops delivering until the keeper has told what waits. That includes what was being read.
    pub(super) fn ask_for_backlog(&mut self, session: &Session, step: KeepStep) {
        let is_kept = session.is_persistent() && session.routable().next().is_some();
        let Some(routed) = self.routed.as_mut().filter(|_| is_kept) else { return };
        let must_hold =
            matches!(routed.backlog, StoredBacklog::Needed(KeepStep::Hold) | StoredBacklog::Asked(KeepStep::Hold));
        (routed.backlog, routed.step) = (StoredBacklog::Needed(if must_hold { KeepStep::Hold } else { step }), None);
        let dropped = routed.scan.take().into_iter().flat_map(|scan| scan.page).chain(routed.head.take());
        self.transport.outbox().written(dropped.map(|item| weight_of(&item)).sum());
    }

    /// Drops the entries of a span that have been read. They are read again when the client has room.
    pub(super) fn drop_page(&mut self) {
        if let Some(scan) = self.routed.as_mut().and_then(|routed| routed.scan.as_mut()) {
            self.transport.outbox().written(scan.page.iter().map(weight_of).sum());
            scan.drop_page();
        }
    }

    /// Returns whether a step has ended.
    pub(super) fn poll_routed(&mut self, session: &Session, cx: &mut Context<'_>) -> bool {
        let Some(routed) = self.routed.as_mut().filter(|_| self.ending.as_ref().is_none_or(|of| of.handles_input))
        else {
            return false;
        };
        if routed.permissions.as_mut().is_some_and(|(_, revoked)| revoked.as_mut().poll(cx).is_ready()) {
            self.refuse(Reason::NOT_AUTHORIZED, REVOKED);
            return true;
        }
        // The keeper must have had the session's filters and progress.
        if let StoredBacklog::Needed(step) = routed.backlog
            && session.journal.has_told_keeper()
        {
            let (shared, key, all) =
                (Arc::clone(&self.shared), session.key.clone(), session.routable().cloned().collect());
            routed.step = Some(Box::pin(async move { Step::Resumed(resume(&shared, &key, step, all).await) }));
            routed.backlog = StoredBacklog::Asked(step);
        }
        let Some(Poll::Ready(step)) = routed.step.as_mut().map(|step| step.as_mut().poll(cx)) else { return false };
        routed.step = None;
        match step {
            Step::Resumed(Ok((backlogs, positions))) => {
                routed.membership.prepend(backlogs, &positions);
                routed.backlog = StoredBacklog::Present;
            }
            Step::Checked(Ok(())) => {}
            Step::Resumed(Err(error)) | Step::Checked(Err(error)) => self.give_up(&error),
            Step::Read(scan) => {
                self.transport.outbox().charge(scan.page.iter().map(weight_of).sum());
                routed.scan = Some(scan);
            }
        }
        true
    }

    /// Takes a step towards the next entry of the inbox. Returns false if there is none, or it must be waited for.
    pub(super) fn take_routed(&mut self, session: &mut Session) -> bool {
        let Some(routed) = self.routed.as_mut().filter(|routed| routed.step.is_none() && routed.has_backlog()) else {
            return false;
        };
        if self.transport.is_backlogged() {
            return false;
        }
        if let Some(scan) = routed.scan.take_if(|scan| scan.page.is_empty()) {
            self.continue_scan(session, scan);
            return true;
        }
        let mut next = routed.head.take().or_else(|| routed.scan.as_mut()?.page.pop_front());
        if next.is_none() {
            let mut inbox = routed.membership.inbox.lock();
            if inbox.next_weight().is_some_and(|weight| !self.spilling.take_memory(self.transport.outbox(), weight)) {
                return false;
            }
            next = inbox.pop();
        }
        let Some(item) = next else {
            routed.holders.drain().for_each(|(_, consumer)| self.links.close_consumer(consumer));
            self.forget_idle_topics(session);
            return false;
        };
        if self.shared.rule_store.is_newer_than(&self.rules) {
            // Only the new rules may know the name of this entry.
            routed.head = Some(item);
            self.transport.outbox().wake();
            return false;
        }
        let mut is_permitted = true;
        if let Some((verdicts, _)) = &routed.permissions {
            let Some(verdict) = verdicts.lock().get(&item.topic).copied() else {
                let (shared, key, verdicts) = (Arc::clone(&self.shared), session.key.clone(), Arc::clone(verdicts));
                let caller = self.client.principal.caller.clone();
                let topic = routed.head.insert(item).topic.clone();
                routed.step = Some(Box::pin(async move {
                    let verdict =
                        crate::calls::persist(30 * DELAY, || router::may_consume(&shared, &caller, &key, &topic)).await;
                    Step::Checked(verdict.map(|verdict| _ = verdicts.lock().insert(topic, verdict)))
                }));
                return false;
            };
            is_permitted = verdict;
        }
        let (weight, feed) = (weight_of(&item), Feed { topic: item.topic, group: None });
        let reader = is_permitted.then(|| self.feeds.routed_reader(&feed, session, &self.rules)).flatten();
        let span = reader.as_ref().and_then(|reader| item.span.beyond(reader.last_entry.unwrap_or(Position::EARLIEST)));
        match (reader.zip(span), item.entry) {
            (None, _) => self.transport.outbox().written(weight),
            (Some((_, span)), None) => {
                let key = session.is_persistent().then(|| session.key.clone());
                routed.scan = Some(Scan::new(feed.topic, span, session.subscription_name(), key));
            }
            (Some((reader, span)), Some((entry, _))) => {
                reader.note_entry(span.last, session.is_persistent().then_some(span.stamp.generation));
                self.delivering.push_routed(feed, span, entry, weight);
            }
        }
        true
    }

    fn continue_scan(&mut self, session: &Session, mut scan: Box<Scan>) {
        let (feed, position) = (Feed { topic: scan.topic.clone(), group: None }, scan.rest.after);
        let Some((routed, reader)) = self.routed.as_mut().zip(self.feeds.routed_reader(&feed, session, &self.rules))
        else {
            return;
        };
        reader.last_entry = reader.last_entry.max(Some(position));
        if let Some(holder) = routed.holders.get(&feed.topic).filter(|_| position > Position::EARLIEST) {
            self.links.ack(*holder, Ack::Cumulative(AckId { position, ack_set: None }), None);
        }
        if position < scan.rest.last {
            let (shared, filters) = (Arc::clone(&self.shared), reader.subscriptions.clone());
            routed.step = Some(Box::pin(async move {
                let mut backoff = Backoff::from_millis(10, 1000);
                while let Err(error) = scan.read(&shared, &filters).await {
                    debug!(topic = %scan.topic, %error, "cannot read the backlog of an MQTT session");
                    if error.kind == BrokerErrorKind::TopicNotFound {
                        scan.rest.after = scan.rest.last;
                        break;
                    }
                    backoff.wait().await;
                }
                Step::Read(scan)
            }));
        }
        self.note_progress(&feed, None);
    }

    /// Notes that a feed has got further. With a `request`, the flights are told when the journal has that.
    pub(super) fn note_progress(&mut self, feed: &Feed, request: Option<u64>) {
        let Some((routed, reader)) = self.routed.as_mut().zip(self.feeds.reader(feed)) else { return };
        routed.requests.extend(request.map(|request| (feed.clone(), request)));
        reader.is_unrecorded = true;
        if !std::mem::replace(&mut reader.is_unreported, true) {
            routed.unreported.push(feed.topic.clone());
        }
    }

    /// Makes sure that topics keep what the client has not had, and no more.
    pub(super) fn report_progress(&mut self, session: &mut Session) {
        let Some(routed) = &mut self.routed else { return };
        let fallen_behind = std::mem::take(&mut routed.membership.inbox.lock().fallen_behind);
        if !session.is_persistent() {
            for (topic, after) in fallen_behind {
                let request =
                    router::reader_request(&topic, &session.subscription_name(), after, self.transport.outbox());
                routed.holders.entry(topic).or_insert_with(|| self.links.subscribe(request));
            }
            routed.unreported.clear();
            return self.forget_idle_topics(session);
        }
        if routed.unreported.is_empty() {
            return;
        }
        // Progress without a record must not overtake progress with one.
        let is_direct =
            routed.requests.is_empty() && session.journal.has_told_keeper() && session.open_partition().is_some();
        let is_due = routed.report_at.is_some_and(|at| at <= Instant::now()) || !routed.requests.is_empty();
        if !is_direct && !is_due {
            routed.report_at.get_or_insert_with(|| Instant::now() + DELAY);
            return;
        }
        routed.report_at = None;
        for feed in routed.unreported.drain(..).map(|topic| Feed { topic, group: None }) {
            let Some(reader) = self.feeds.reader(&feed) else { continue };
            reader.is_unreported = false;
            match session.open_partition().filter(|_| is_direct) {
                Some(partition) => partition.keeper.note_progress(&session.key, &feed.topic, reader.progress()),
                None => reader.record_progress(&feed, session),
            }
        }
        // The records that follow from this come after those of the progress.
        for (feed, request) in std::mem::take(&mut routed.requests) {
            self.apply(session, Event::AckDurable { feed, request });
        }
    }

    /// Frees memory.
    pub(super) fn tick_routed(&mut self, session: &Session) {
        let Some(routed) = &mut self.routed else { return };
        routed.membership.inbox.lock().tick();
        if let Some((verdicts, _)) = routed.permissions.as_ref().filter(|(all, _)| all.lock().len() > MAX_VERDICTS)
            && routed.scan.is_none()
            && routed.step.is_none()
        {
            *verdicts.lock() = HashMap::default();
            // A topic that was denied must not be continued in the middle.
            self.ask_for_backlog(session, KeepStep::Resume);
        }
    }
}

fn weight_of(item: &Item) -> usize {
    item.entry.as_ref().map_or(0, |(_, weight)| *weight)
}

/// Returns the backlogs of a session whose filters are in the router, and the positions at which its inbox is complete.
async fn resume(
    shared: &Arc<Shared>,
    key: &SessionKey,
    step: KeepStep,
    all: Vec<Arc<Subscription>>,
) -> Result<(Backlogs, HashMap<TopicName, Position>), BrokerError> {
    let filters: Vec<&Filter> = all.iter().map(|one| &one.filter).collect();
    let lease = Lease::of(shared, &filters).await?;
    let positions = router::positions_of(&shared.router, &lease.topics);
    let topics = Vec::from_iter(lease.topics.iter().cloned());
    Ok((router::ask_keeper(shared, key, step, &filters, &topics).await?, positions))
}

fn revocation(shared: Arc<Shared>, caller: Caller, key: SessionKey, verdicts: Verdicts) -> BoxFuture<'static, ()> {
    let mut changes = shared.broker.watch_permission_changes();
    Box::pin(async move {
        while changes.changed().await.is_ok() {
            sleep(DELAY).await;
            changes.mark_unchanged();
            let known = verdicts.lock().clone();
            for (topic, was_permitted) in known {
                match router::may_consume(&shared, &caller, &key, &topic).await {
                    Ok(false) if was_permitted => return,
                    Ok(_) => {}
                    Err(_) => changes.mark_changed(),
                }
            }
        }
        std::future::pending().await
    })
}
