//! The router's task. It keeps one non-durable consumer on each source, and a consumer without permits on each holder.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Ack, AckId, BrokerError, BrokerErrorKind, InitialPosition, NO_TENANT, NewConsumer, OutgoingMessage, Passive,
    Position, SubscribeOptions, SubscriptionFlag, SubscriptionStart, SubscriptionType, TopicName,
};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use gateway::{Bounds, ConsumerId, LinkEvent, Links, new_consumer};
use pulsar_proto::EntryFacts;
use runtime::{HashMap, HashSet, random};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::debug;

use super::backlog::start_after;
use super::inbox::SharedEntry;
use super::reading::{for_each_path, own_links};
use super::table::{Audience, Link, Member, Permission, Table};
use super::{holder_name, may_any_keep};
use crate::connection::permits_among;
use crate::listener::Shared;
use crate::names::path_of;
use crate::rules::Rules;
use crate::subscription_names::is_incidental;

/// The number of consumers that are opened at once. One that takes longer than a tick no longer counts.
const CONCURRENT_OPENINGS: usize = 256;

/// The most events before other tasks get the thread.
const EVENTS_PER_TURN: usize = 256;

/// A target gets this many permits however many topics are read.
const TARGET_PERMITS: u32 = 500;

/// This keeps an acknowledgement for another broker far below the size of a frame.
const RANGES_PER_ACK: usize = 4096;

/// How often readers acknowledge, failed consumers are opened again, and unwanted ones are looked for.
const TICK: Duration = Duration::from_secs(1);

/// Asks for the bounds of one of the router's consumers.
pub(super) type Question = (ConsumerId, oneshot::Sender<BoxFuture<'static, Option<Bounds>>>);

struct Driver {
    shared: Arc<Shared>,
    links: Links<()>,
    consumers: HashMap<ConsumerId, Consumer>,
    opening: HashSet<ConsumerId>,
    /// The readers that have got entries since the last tick.
    busy: Vec<ConsumerId>,
    failed: Vec<(TopicName, Option<Audience>)>,
    steps: FuturesUnordered<BoxFuture<'static, (TopicName, Step)>>,
    /// The paths in the current entry, each before a NUL, and the members that want it.
    paths: String,
    matched: Vec<u64>,
}

struct Consumer {
    topic: TopicName,
    path: String,
    /// The audience of a holder. `None` for a reader.
    holds: Option<Audience>,
    permits: u32,
    used_permits: u32,
    unacknowledged: Option<Position>,
}

/// The outcome of a slow step.
enum Step {
    /// The number is that of the table's additions before the check.
    Checked(Audience, u64, Result<bool, BrokerError>),
    Located(ConsumerId, Option<Bounds>),
    HolderCreated(Audience, Result<(), BrokerError>),
    HolderDeleted(Audience, Result<(), BrokerError>),
}

/// Runs until the router is stopped.
pub(super) async fn run(shared: Arc<Shared>, mut questions: mpsc::UnboundedReceiver<Question>) {
    let (consumers, opening, busy, failed, steps, paths, matched) = Default::default();
    let links = own_links(&shared);
    let router = &shared.router;
    // The router reads for all tenants, so it must not wait for the share of one.
    links.outbox().set_tenant(NO_TENANT);
    let mut driver =
        Driver { shared: Arc::clone(&shared), links, consumers, opening, busy, failed, steps, paths, matched };
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // Each turn wakes all who wait, so it answers all questions.
        while let Ok((consumer, reply)) = questions.try_recv() {
            drop(reply.send(driver.links.bounds(consumer)));
        }
        driver.reconcile(&mut router.table.lock());
        router.progress.notify_waiters();
        // All branches are cancel-safe. None is preferred: there may always be an event, and those who wait for one
        // keep asking.
        runtime::select! {
            _ = tick.tick() => driver.on_tick(),
            question = questions.recv() => match question {
                Some((consumer, reply)) => drop(reply.send(driver.links.bounds(consumer))),
                None => return,
            },
            Some((topic, step)) = driver.steps.next() => driver.on_step(&mut router.table.lock(), topic, step),
            () = router.wake.notified() => {}
            event = driver.links.event() => {
                let mut rules = shared.rules();
                driver.on_event(event, &mut rules);
                for count in 1..=EVENTS_PER_TURN {
                    let Some(event) = driver.links.next_event() else { break };
                    driver.on_event(event, &mut rules);
                    if count == EVENTS_PER_TURN {
                        tokio::task::yield_now().await;
                    }
                }
            }
        }
        tokio::task::coop::consume_budget().await;
    }
}

fn link_of<'a>(table: &'a mut Table, topic: &TopicName, holds: Option<Audience>) -> Option<&'a mut Link> {
    match holds {
        Some(audience) => Some(&mut table.tap(topic, audience)?.kept.as_mut()?.holder),
        None => Some(&mut table.sources.get_mut(topic)?.reader),
    }
}

/// Returns whether the holder of an audience may be, or stay, an incidental subscription.
fn holds_incidentally(table: &mut Table, topic: &TopicName, audience: Audience) -> bool {
    let kept = table.tap(topic, audience).and_then(|tap| tap.kept.as_ref());
    kept.is_some_and(|kept| !kept.is_named && (kept.is_incidental || matches!(kept.holder, Link::Closed)))
        && is_incidental(&table.rules, topic, table.readers_of(topic, Some(audience)).flat_map(|one| &one.filters))
}

impl Driver {
    fn reconcile(&mut self, table: &mut Table) {
        loop {
            table.unused.drain(..).for_each(|consumer| self.close(consumer));
            let next = (self.opening.len() < CONCURRENT_OPENINGS).then(|| table.changed.pop_first());
            let Some(topic) = next.flatten() else { break };
            let taps = table.sources.get(&topic).into_iter().flat_map(|source| &source.taps);
            for audience in Vec::from_iter(taps.map(|tap| tap.audience)) {
                self.reconcile_tap(table, &topic, audience);
            }
            self.reconcile_reader(table, &topic);
        }
        // A topic asks this when another consumer wants a holder.
        self.links.outbox().take_probes().into_iter().for_each(|probe| _ = probe.send(()));
    }

    fn reconcile_tap(&mut self, table: &mut Table, topic: &TopicName, audience: Audience) -> Option<()> {
        let is_wanted = table.tap(topic, audience)?.unwanted_sweeps == 0
            || table.readers_of(topic, Some(audience)).next().is_some();
        let is_incidental = holds_incidentally(table, topic, audience);
        let (source, shared) = (table.sources.get_mut(topic)?, Arc::clone(&self.shared));
        let is_read = matches!(source.reader, Link::Open(_));
        let tap = source.tap(audience)?;
        if is_wanted {
            tap.unwanted_sweeps = 0;
        }
        let has_ended = tap.has_ended();
        if tap.permission == Permission::Unknown {
            tap.permission = Permission::Asked;
            let is_stored = audience != Audience::CONNECTIONS;
            let with_filters =
                |member: &Member| (table.actor_of(member), if is_stored { member.filters.clone() } else { Vec::new() });
            let sessions = Vec::from_iter(table.readers_of(topic, Some(audience)).map(with_filters));
            let (checked, additions) = (topic.clone(), table.additions);
            self.start(topic, async move {
                let verdict = may_any_keep(&shared, &sessions, &checked).await;
                if verdict.is_err() {
                    sleep(TICK).await;
                }
                Step::Checked(audience, additions, verdict)
            });
            return None;
        }
        let Some(kept) = &mut tap.kept else { return has_ended.then(|| table.remove_tap(topic, audience)) };
        let keeper = table.keepers.get(&audience).filter(|_| tap.permission == Permission::Granted)?;
        let (partition, name) = (keeper.partition, holder_name(keeper.partition));
        match (&kept.holder, kept.durable_floor, tap.through) {
            (Link::Busy | Link::Failed(_), ..) => {}
            _ if has_ended => {
                kept.holder.close().into_iter().for_each(|consumer| self.close(consumer));
                kept.holder = Link::Busy;
                let held = topic.clone();
                self.start(topic, async move {
                    Step::HolderDeleted(audience, delete_holder(&shared, partition, audience, &held).await)
                });
            }
            (_, None, Some(_)) => {
                keeper.hurry.notify_one();
                kept.note_change(topic, audience, &mut table.keepers);
            }
            (Link::Closed, Some(_), _) if is_read => {
                let mut subscription_properties = SubscriptionFlag::Private.to_properties();
                if is_incidental {
                    subscription_properties.extend(SubscriptionFlag::Incidental.to_properties());
                }
                kept.is_incidental = is_incidental;
                let request = NewConsumer { subscription_properties, ..self.request(topic, name) };
                kept.holder = self.open(request, Some(audience));
            }
            (Link::Open(_), ..) if kept.is_incidental && !is_incidental => {
                // The next consumer removes the flag.
                kept.holder.close().into_iter().for_each(|consumer| self.close(consumer));
                table.changed.insert(topic.clone());
            }
            (Link::Open(consumer), Some(durable), Some(through)) => {
                // A session that comes to the router can lower the floor.
                let position = durable.min(kept.floor(through));
                if position > kept.acknowledged {
                    self.links.ack(*consumer, Ack::Cumulative(AckId { position, ack_set: None }), None);
                    kept.acknowledged = position;
                }
                for ranges in kept.releases.take().chunks(RANGES_PER_ACK) {
                    self.links.ack(*consumer, Ack::Ranges(ranges.to_vec()), None);
                }
            }
            _ => {}
        }
        None
    }

    fn reconcile_reader(&mut self, table: &mut Table, topic: &TopicName) {
        let Some(source) = table.sources.get_mut(topic) else { return };
        let needed = source.needed();
        let has_passed = needed.is_some_and(|needed| source.read.is_none_or(|read| needed < read));
        if has_passed && !matches!(source.reader, Link::Failed(_)) {
            source.reader.close().into_iter().for_each(|consumer| self.close(consumer));
        }
        match source.reader {
            Link::Closed if source.taps.iter().any(|tap| tap.permission == Permission::Granted) => {
                let request = NewConsumer {
                    durable: false,
                    start_at: needed.map(start_after),
                    initial_position: needed.map_or(InitialPosition::Latest, |_| InitialPosition::Earliest),
                    force_topic_creation: source.creates,
                    subscription_properties: SubscriptionFlag::Incidental.to_properties(),
                    ..self.request(topic, format!("mqtt.wildcards-{:016x}", random::value::<u64>()))
                };
                (source.reader, source.read, source.may_exist) = (self.open(request, None), needed, false);
            }
            Link::Open(consumer) if !source.is_locating && source.taps.iter().any(|tap| tap.through.is_none()) => {
                source.is_locating = true;
                let bounds = self.links.bounds(consumer);
                self.start(topic, async move {
                    let bounds = bounds.await;
                    if bounds.is_none() {
                        sleep(TICK / 10).await;
                    }
                    Step::Located(consumer, bounds)
                });
            }
            Link::Open(_) if source.taps.iter().all(|tap| tap.is_ready()) => {
                (source.publishers, source.creates) = (Vec::new(), false);
            }
            _ => {}
        }
    }

    fn request(&self, topic: &TopicName, name: String) -> NewConsumer {
        NewConsumer {
            sub_type: SubscriptionType::Exclusive,
            initial_position: InitialPosition::Earliest,
            force_topic_creation: false,
            options: SubscribeOptions { passive: Some(Passive::Always), ..Default::default() },
            ..new_consumer(topic.clone(), name, self.links.outbox())
        }
    }

    fn open(&mut self, request: NewConsumer, holds: Option<Audience>) -> Link {
        let (path, topic) = (path_of(&request.topic).unwrap_or_default(), request.topic.clone());
        let id = self.links.subscribe(request);
        self.consumers.insert(id, Consumer { topic, path, holds, permits: 0, used_permits: 0, unacknowledged: None });
        self.opening.insert(id);
        Link::Opening(id)
    }

    fn close(&mut self, consumer: ConsumerId) {
        self.consumers.remove(&consumer);
        self.opening.remove(&consumer);
        self.links.close_consumer(consumer);
    }

    fn start(&mut self, topic: &TopicName, step: impl Future<Output = Step> + Send + 'static) {
        let topic = topic.clone();
        self.steps.push(Box::pin(async move { (topic, step.await) }));
    }

    fn on_step(&mut self, table: &mut Table, topic: TopicName, step: Step) {
        table.changed.insert(topic.clone());
        let Some(source) = table.sources.get_mut(&topic) else { return };
        match step {
            Step::Checked(audience, additions, verdict) => {
                let Some(tap) = source.tap(audience).filter(|tap| tap.permission == Permission::Asked) else { return };
                match verdict {
                    Ok(true) => tap.permission = Permission::Granted,
                    Ok(false) if additions == table.additions => table.remove_tap(&topic, audience),
                    Ok(false) | Err(_) => tap.permission = Permission::Unknown,
                }
            }
            Step::Located(consumer, bounds) => {
                source.is_locating = false;
                if let Some(bounds) = bounds.filter(|_| matches!(source.reader, Link::Open(id) if id == consumer)) {
                    let read = *source.read.get_or_insert(bounds.mark_delete);
                    source.locate(read.max(bounds.last));
                }
            }
            Step::HolderDeleted(audience, Ok(())) if source.tap(audience).is_some_and(|tap| tap.has_ended()) => {
                table.remove_tap(&topic, audience);
            }
            Step::HolderCreated(audience, outcome) | Step::HolderDeleted(audience, outcome) => {
                if let Some(link @ Link::Busy) = link_of(table, &topic, Some(audience)) {
                    *link = outcome.map_or_else(|error| Link::Failed(error.into()), |()| Link::Closed);
                    self.failed.push((topic, Some(audience)));
                }
            }
        }
    }

    fn on_event(&mut self, event: LinkEvent<()>, rules: &mut Rules) {
        match event {
            LinkEvent::Subscribed { consumer, .. } => _ = self.on_subscribed(consumer),
            LinkEvent::Entry { consumer, entry, weight } => {
                self.shared.rule_store.refresh(rules);
                self.on_entry(consumer, &entry, weight, rules);
                self.links.outbox().written(weight);
            }
            LinkEvent::ConsumerFailed { consumer, error } => _ = self.on_failed(consumer, error),
            LinkEvent::Published { .. } | LinkEvent::Acked { .. } => {}
        }
    }

    fn on_subscribed(&mut self, id: ConsumerId) -> Option<()> {
        self.opening.remove(&id);
        let (consumer, table) = (self.consumers.get_mut(&id)?, &mut *self.shared.router.table.lock());
        if table.unused.contains(&id) {
            return None;
        }
        *link_of(table, &consumer.topic, consumer.holds)? = Link::Open(id);
        table.changed.insert(consumer.topic.clone());
        if let Some(audience) = consumer.holds {
            table.tap(&consumer.topic, audience)?.kept.as_mut()?.acknowledged = Position::EARLIEST;
            table.restart_releases(audience, &consumer.topic);
        } else {
            let least = if table.rules.is_target(&consumer.topic) { TARGET_PERMITS } else { 0 };
            (consumer.permits, consumer.used_permits) = (permits_among(table.sources.len()).max(least), 0);
            self.links.flow(id, consumer.permits);
            table.sources.get_mut(&consumer.topic)?.may_exist = true;
        }
        None
    }

    fn on_entry(&mut self, id: ConsumerId, message: &OutgoingMessage, weight: usize, rules: &Rules) {
        let Some(consumer) = self.consumers.get_mut(&id) else { return };
        let (OutgoingMessage { position, entry, .. }, topic, table) =
            (message, &consumer.topic, &self.shared.router.table);
        consumer.used_permits = consumer.used_permits.saturating_add(EntryFacts::of(entry).messages);
        if consumer.used_permits >= consumer.permits / 2 {
            self.links.flow(id, std::mem::take(&mut consumer.used_permits));
        }
        if consumer.unacknowledged.replace(*position).is_none() {
            self.busy.push(id);
        }
        self.matched.clear();
        self.paths.clear();
        for_each_path(&self.shared, rules, (topic, &consumer.path), entry, |path| self.paths.extend([path, "\0"]));
        // No filter may be added between matching and routing, or its connection would take the entry for passed.
        let mut table = table.lock();
        for path in self.paths.split_terminator('\0') {
            table.find(topic, path, &mut self.matched);
            self.matched.sort();
            self.matched.dedup();
        }
        if !table.unused.contains(&id) {
            let mut entry = SharedEntry::new(entry, weight, self.shared.broker.memory());
            table.route(topic, *position, &mut entry, &self.matched);
        }
    }

    fn on_failed(&mut self, id: ConsumerId, error: BrokerError) -> Option<()> {
        self.opening.remove(&id);
        let Consumer { topic, holds, .. } = self.consumers.remove(&id)?;
        debug!(%topic, %error, is_holder = holds.is_some(), "cannot subscribe for MQTT's router, will try again");
        let (shared, kind) = (Arc::clone(&self.shared), error.kind);
        let (is_listed, table) = (shared.index.lists(&topic), &mut *shared.router.table.lock());
        if table.unused.contains(&id) {
            return None;
        }
        if let Some(audience) = holds.filter(|_| kind == BrokerErrorKind::SubscriptionNotFound) {
            // The namespace lets no client create a subscription.
            *link_of(table, &topic, holds)? = Link::Busy;
            let name = holder_name(table.keepers.get(&audience)?.partition);
            let (broker, held, properties) =
                (shared.broker.clone(), topic.clone(), SubscriptionFlag::Private.to_properties());
            let start = SubscriptionStart { position: Position::EARLIEST, properties };
            self.start(&topic, async move {
                Step::HolderCreated(audience, broker.create_subscription_with(&held, &name, start).await)
            });
            return None;
        }
        *link_of(table, &topic, holds)? = Link::Failed(error.into());
        self.failed.push((topic.clone(), holds));
        let source = table.sources.get_mut(&topic)?;
        if holds.is_none() && matches!(kind, BrokerErrorKind::TopicNotFound | BrokerErrorKind::NotFound) {
            source.locate(Position::EARLIEST);
            if source.may_exist {
                // It may have been created again meanwhile.
                source.reader = Link::Closed;
                table.changed.insert(topic);
                return None;
            }
            source.creates = false;
            let is_leased = source.taps.iter().any(|tap| Arc::strong_count(&tap.lease) > 1);
            if !is_listed && !is_leased {
                Vec::from_iter(source.taps.iter().map(|tap| tap.audience))
                    .into_iter()
                    .for_each(|of| table.remove_tap(&topic, of));
                return None;
            }
        }
        source.publishers = Vec::new();
        None
    }

    fn on_tick(&mut self) {
        self.opening.clear();
        (self.paths, self.matched) = Default::default();
        for id in self.busy.drain(..) {
            if let Some(position) = self.consumers.get_mut(&id).and_then(|consumer| consumer.unacknowledged.take()) {
                self.links.ack(id, Ack::Cumulative(AckId { position, ack_set: None }), None);
            }
        }
        let table = &mut *self.shared.router.table.lock();
        for (topic, holds) in self.failed.drain(..) {
            if let Some(link @ Link::Failed(_)) = link_of(table, &topic, holds) {
                *link = Link::Closed;
                table.changed.insert(topic);
            }
        }
        if table.must_sweep {
            table.sweep();
        }
        table.count_dropped(self.shared.broker.discards());
        let mut namespaces = self.shared.router.namespaces.lock();
        namespaces.retain(|name, watched| Arc::strong_count(watched) > 1 || table.tree.has_namespace(name.as_str()));
    }
}

/// A holder that the next owner of the partition has opened is not deleted.
async fn delete_holder(
    shared: &Shared,
    partition: u32,
    audience: Audience,
    topic: &TopicName,
) -> Result<(), BrokerError> {
    let holder = shared.broker.find().subscription(topic, &holder_name(partition)).await?;
    let owned = shared.partitions.all()[partition as usize].here().filter(|open| open.keeper.audience == audience);
    owned.ok_or_else(super::moved)?.check_tenure(shared).await?;
    use BrokerErrorKind::{NotFound, SubscriptionNotFound, TopicNotFound};
    match shared.broker.delete_subscription(&holder, false).await {
        Err(error) if matches!(error.kind, NotFound | SubscriptionNotFound | TopicNotFound) => Ok(()),
        outcome => outcome,
    }
}
