//! The relay of a consumer. It subscribes on every segment, and passes entries on as its [`Barriers`] allow.
//!
//! Key_Shared goes by entry bucket, because a batch holds any keys of one. Shared and Key_Shared consumers get the real
//! positions, and the others a [`Numbering`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Ack, AckId, AckIds, AckReceipt, BrokerError, BrokerErrorKind, Closer, CoarseCharge, Command, Consumer,
    ConsumerCommand, HashRange, InitialPosition, KeySharedMode, NewConsumer, Outgoing, OutgoingMessage, Position,
    Purpose, Redeliver, Session, SubscriptionType, unpinned,
};
use broker::scalable::{Layout, LayoutWatch, Segment, SegmentId};
use broker::stats::Progress;
use futures_util::future::{BoxFuture, OptionFuture, join_all};
use pulsar_proto::EntryFacts;
use pulsar_proto::hash::murmur3;
use runtime::{TaskKind, random};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::numbering::Numbering;
use super::sources::{Barriers, Held, Source, is_sealed};
use super::subscription::Subscription;
use super::{ClientEnd, current, refusal};
use crate::{ConsumerId, Gateway, LinkEvent, Links};

/// What the permits of all segments may bring by the size of the latest messages, and what may wait for the socket.
const WINDOW_BYTES: usize = 1 << 20;

/// The consumer is closed if this much waits beyond one message, which takes messages that suddenly are much larger.
const MAX_HELD_BYTES: usize = 32 << 20;

/// The consumer is closed if it takes nothing for this long, while it holds more than its tenant has left.
const MAX_STALL: Duration = Duration::from_secs(10);

/// The unit in which held entries are charged to their tenant.
const MEMORY_STEP_BYTES: usize = 64 << 10;

/// How often a full socket is looked at: at first, and when it stays full.
const DRAIN_CHECK: Duration = Duration::from_millis(2);
const SLOWEST_DRAIN_CHECK: Duration = Duration::from_millis(100);

/// The most acknowledgements that wait for a receipt, or for a segment that is unavailable.
const MAX_WAITING_ACKS: usize = 1 << 16;

/// The pauses between the questions for the progress of sealed segments. The first leaves time for acknowledgements,
/// after which a crash cannot repeat a parent's messages. The shortest is for a client that has not used that time.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const SHORTEST_PAUSE: Duration = Duration::from_millis(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// The pauses before a busy subscription is tried again. Another broker learns a little later that a consumer has left,
/// and two that come at once can each get some of the segments.
const BUSY_PAUSES_MS: [u64; 3] = [20, 60, 180];

struct Relay {
    links: Links<()>,
    client: ClientEnd,
    /// Accounts for the entries that the sources hold.
    memory: CoarseCharge,
    /// The weight of the entries that were passed on beyond the window, so that the client's transport can spill them.
    /// They count against the relay's outbox until the client has caught up.
    excess_bytes: usize,
    request: NewConsumer,
    subscription: Subscription,
    layouts: LayoutWatch,
    layout: Arc<Layout>,
    sources: BTreeMap<ConsumerId, Source>,
    /// The segments that have, or have had, a source.
    joined: BTreeSet<SegmentId>,
    /// The source of each ledger from which an entry has come.
    ledgers: BTreeMap<i64, ConsumerId>,
    numbering: Option<Numbering<ConsumerId>>,
    /// What a Failover consumer has been told.
    is_active: Option<bool>,
    progress_pause: Duration,
    /// When an entry was last delivered, or nothing waited.
    last_delivery: Instant,
    permits: i64,
    /// The size of recent messages. It follows larger ones at once.
    message_bytes: usize,
    /// The client's requests for receipts, each with the sources that have not answered.
    receipts: BTreeMap<u64, (AckReceipt, Vec<ConsumerId>)>,
    next_receipt: u64,
    unsent_acks: usize,
    has_acknowledged: bool,
}

/// The request that has ended a relay. It is answered when the consumer has left the segments.
enum LastRequest {
    Close(Option<oneshot::Sender<()>>),
    SeekOrUnsubscribe(oneshot::Sender<Result<(), BrokerError>>, Result<(), BrokerError>),
}

pub(super) async fn start(
    gateway: &Gateway,
    session: &Session,
    request: NewConsumer,
    layouts: LayoutWatch,
) -> Result<Consumer, BrokerError> {
    check(&request).map_err(|why| refusal(&request.topic, why))?;
    let mut pauses = BUSY_PAUSES_MS.into_iter();
    let mut relay = loop {
        let pause_ms = match (Relay::open(gateway, session, request.clone(), layouts.clone()).await, pauses.next()) {
            (Err(error), Some(pause_ms)) if error.kind == BrokerErrorKind::ConsumerBusy => pause_ms,
            (outcome, _) => break outcome?,
        };
        sleep(Duration::from_millis(pause_ms + random::value::<u64>() % pause_ms)).await;
    };
    let (consumer, closer) = session.relayed_consumer(&relay.request, relay.client.mailbox.clone());
    relay.client.closer = Some(closer);
    runtime::spawn(TaskKind::Job("relay of a consumer"), async move {
        let last = relay.run().await;
        drop(relay);
        match last {
            Ok(LastRequest::Close(reply)) => drop(reply),
            Ok(LastRequest::SeekOrUnsubscribe(reply, outcome)) => drop(reply.send(outcome)),
            Err(error) => tracing::debug!(%error, "closing a classic consumer of a scalable topic"),
        }
    });
    Ok(consumer)
}

pub(super) fn check(request: &NewConsumer) -> Result<(), &'static str> {
    if !request.durable {
        return Err("one message id cannot tell a reader's place in all segments, so use a durable subscription");
    }
    let goes_by_key = matches!(request.sub_type, SubscriptionType::KeyShared | SubscriptionType::Exclusive);
    if goes_by_key && request.key_shared.mode != KeySharedMode::AutoSplit {
        return Err("its keys are assigned by entry bucket, so use AUTO_SPLIT instead of hash ranges");
    }
    Ok(())
}

impl Relay {
    async fn open(
        gateway: &Gateway,
        session: &Session,
        request: NewConsumer,
        mut layouts: LayoutWatch,
    ) -> Result<Relay, BrokerError> {
        let (broker, layout) = (gateway.broker(), current(&mut layouts)?);
        let (scalable, topics) = (broker.scalable(), layout.topics(&request.topic));
        if request.read_compacted && scalable.is_compacted(&topics).await? {
            return Err(refusal(
                &request.topic,
                "a compacted segment forgets the deletion of a key that its parents have",
            ));
        }
        let client = ClientEnd::new(gateway, &request.outbox);
        // The segments dispatch by what the tenant holds, wherever the relay has put their messages.
        for outbox in [&client.own, &request.outbox] {
            outbox.set_tenant(request.topic.tenant());
        }
        let account = broker.memory().account(request.topic.tenant(), Purpose::Deliveries);
        let mut relay = Relay {
            links: Links::new(gateway, session.clone(), request.peer.clone(), client.own.clone()),
            client,
            memory: CoarseCharge::new(&account, MEMORY_STEP_BYTES),
            excess_bytes: 0,
            subscription: Subscription::new(broker, &request),
            request,
            layouts,
            layout: layout.clone(),
            sources: BTreeMap::new(),
            joined: BTreeSet::new(),
            ledgers: BTreeMap::new(),
            numbering: None,
            is_active: None,
            progress_pause: FIRST_PAUSE,
            last_delivery: Instant::now(),
            permits: 0,
            message_bytes: WINDOW_BYTES,
            receipts: BTreeMap::new(),
            next_receipt: 0,
            unsent_acks: 0,
            has_acknowledged: false,
        };
        // The oldest segment gets the subscription last. If it has it, one that lacks it is newer than the subscription.
        let segments: Vec<_> = layout.segments.values().collect();
        let (oldest, others) = segments.split_at(1);
        let backlog = scalable.segment_backlog(&topics[0], &relay.request.subscription).await?;
        let position = if backlog.is_some() { InitialPosition::Earliest } else { relay.request.initial_position };
        for group in [others, oldest] {
            group.iter().for_each(|segment| relay.join(segment, position));
            while relay.sources.keys().any(|link| relay.links.is_opening(*link)) {
                relay.links.outbox().ready().await;
                relay.take_events()?;
                relay.client.pass_probes(&relay.links);
            }
        }
        if matches!(relay.request.sub_type, SubscriptionType::Exclusive | SubscriptionType::Failover) {
            relay.numbering = Some(Numbering::new(scalable.unused_ledger_id().await?));
        }
        Ok(relay)
    }

    /// Serves the client until one of its requests closes the consumer.
    async fn run(&mut self) -> Result<LastRequest, BrokerError> {
        let (mut commands, mut closing, mut asking) = (Vec::new(), None, None);
        loop {
            self.client.mailbox.take(&mut commands);
            for command in commands.drain(..) {
                let Command::Consumer { command, .. } = command else { continue };
                if matches!(
                    command,
                    ConsumerCommand::Seek { .. } | ConsumerCommand::Unsubscribe { .. } | ConsumerCommand::Stats { .. }
                ) {
                    // The questions are not polled during this request. If one were searching for a segment's owner, the
                    // request and all other lookups of that bundle would wait for it for ever.
                    asking = None;
                }
                match self.on_command(command).await {
                    Some(LastRequest::Close(reply)) => {
                        closing = Some(reply);
                        self.permits = 0;
                    }
                    Some(last) => return Ok(last),
                    None => {}
                }
            }
            if self.held() == 0 && self.excess_bytes == 0 {
                self.last_delivery = Instant::now();
            }
            self.take_events()?;
            if let Some(reply) = closing.take_if(|reply| reply.is_none() || self.receipts.is_empty()) {
                return Ok(LastRequest::Close(reply));
            }
            self.leave_drained();
            self.follow_failover();
            self.deliver()?;
            let barriers = self.barriers();
            let has_deliverable = self.sources.values().any(|source| barriers.may_deliver(source));
            let awaits_socket = self.excess_bytes > 0 || self.permits > 0 && has_deliverable;
            if self.permits > 0 && !awaits_socket {
                self.grant_permits(&barriers);
            }
            asking = asking.or_else(|| self.ask_for_progress(&barriers));
            self.client.pass_probes(&self.links);
            let pause = match awaits_socket {
                true => (self.last_delivery.elapsed() / 8).clamp(DRAIN_CHECK, SLOWEST_DRAIN_CHECK),
                false => MAX_STALL,
            };
            // Each branch is cancel-safe, and the loop looks at everything.
            runtime::select! {
                () = self.client.mailbox.posted() => {}
                () = self.links.outbox().ready() => {}
                () = sleep(pause), if awaits_socket || self.held() > 0 => {}
                Some(reports) = OptionFuture::from(asking.as_mut()) => {
                    asking = None;
                    self.on_progress(reports);
                }
                changed = self.layouts.changed() => {
                    changed.map_err(|_| BrokerError::stopping())?;
                    (self.layout, self.progress_pause) = (current(&mut self.layouts)?, FIRST_PAUSE);
                    self.joined.retain(|id| self.layout.segments.contains_key(id));
                    self.layout.clone().segments.values().for_each(|one| self.join(one, InitialPosition::Earliest));
                }
            }
        }
    }

    fn held(&self) -> usize {
        self.sources.values().map(|source| source.held.len()).sum()
    }

    fn is_ordered(&self) -> bool {
        match self.request.sub_type {
            SubscriptionType::Exclusive | SubscriptionType::Failover => true,
            SubscriptionType::KeyShared => !self.request.key_shared.allow_out_of_order_delivery,
            SubscriptionType::Shared => false,
        }
    }

    fn barriers(&self) -> Barriers {
        if self.is_ordered() { Barriers::new(&self.layout, self.sources.values()) } else { Barriers::default() }
    }

    /// Returns a future that asks the sealed segments which are being read, after a pause.
    fn ask_for_progress(&self, barriers: &Barriers) -> Option<BoxFuture<'static, Vec<(ConsumerId, Progress)>>> {
        let mut questions = Vec::new();
        for (&link, source) in self.sources.iter().filter(|_| self.is_ordered()) {
            if is_sealed(&self.layout, source) && source.is_awaited() && barriers.may_read(source) {
                let (subscription, segment) =
                    (self.subscription.clone(), self.layout.segments[&source.segment].topic(&self.request.topic));
                questions.push(async move { Some((link, subscription.progress(&segment).await?)) });
            }
        }
        if questions.is_empty() {
            return None;
        }
        let pause = self.progress_pause;
        Some(Box::pin(async move {
            sleep(pause).await;
            join_all(questions).await.into_iter().flatten().collect()
        }))
    }

    fn on_progress(&mut self, reports: Vec<(ConsumerId, Progress)>) {
        self.progress_pause = LONGEST_PAUSE.min(2 * self.progress_pause);
        for (link, progress) in reports {
            if self.sources.get_mut(&link).is_some_and(|source| source.on_progress(progress)) {
                self.progress_pause = SHORTEST_PAUSE;
            }
        }
    }

    fn join(&mut self, segment: &Segment, initial_position: InitialPosition) {
        if !self.joined.insert(segment.id) {
            return;
        }
        let topic = segment.topic(&self.request.topic);
        let mut request = NewConsumer {
            topic,
            initial_position,
            force_topic_creation: false,
            consumer_epoch: Some(0),
            ..self.request.clone()
        };
        request.options.relay = Some(self.subscription.relay);
        if request.topic.is_classic() {
            // Otherwise its owner would start another relay.
            request.options.follows_layout = true;
        }
        if self.is_ordered() && request.sub_type == SubscriptionType::KeyShared {
            let buckets = segment.bucket_ranges().into_iter();
            request.key_shared.mode = KeySharedMode::Buckets;
            request.key_shared.ranges =
                buckets.map(|one| HashRange { first: one.start.into(), last: one.end.into() }).collect();
            // A segment deals its buckets by name. Without a rank, the first consumer would get all segments that
            // have one bucket. Neighbours rank the consumers in opposite orders.
            let (start, end) = (u32::from(segment.hash_range.start), u32::from(segment.hash_range.end));
            let place = start / (end - start + 1);
            let rank = murmur3(&(self.subscription.relay as u32 ^ (place / 2)).to_le_bytes()) as u16;
            request.options.classic_name = Some(request.name.clone());
            request.name = format!("{:04x}-{}", if place.is_multiple_of(2) { rank } else { !rank }, request.name);
        }
        self.sources.insert(self.links.subscribe(request), Source::new(segment.id));
    }

    async fn on_command(&mut self, command: ConsumerCommand) -> Option<LastRequest> {
        let topic = &self.request.topic;
        match command {
            ConsumerCommand::Flow(permits) => self.permits = self.permits.saturating_add(permits.into()),
            ConsumerCommand::Ack(ack, receipt) => self.ack(&ack, receipt),
            ConsumerCommand::AckCorrupt(position) => {
                tracing::warn!(%topic, %position, "a consumer acknowledged a message that it found to be corrupt");
                self.ack(&Ack::Individual(AckIds::One(AckId { position, ack_set: None })), None);
            }
            ConsumerCommand::AckInTransaction(_, receipt) => {
                let error = refusal(topic, "transactions need the V5 client");
                self.answer(receipt, Err(error));
            }
            ConsumerCommand::Redeliver(Redeliver::Some(positions) | Redeliver::Notice(_, positions), _)
                if self.numbering.is_none() =>
            {
                for (link, positions) in self.by_source(&positions, |position| *position) {
                    self.links.redeliver(link, Redeliver::Some(positions));
                }
            }
            ConsumerCommand::Redeliver(_, epoch) => {
                self.request.consumer_epoch = self.request.consumer_epoch.max(epoch);
                self.rewind();
            }
            ConsumerCommand::Seek { to, reply } => match Box::pin(self.subscription.seek(to)).await {
                Err(error) if error.kind == BrokerErrorKind::NotAllowed => drop(reply.send(Err(error))),
                outcome => return Some(LastRequest::SeekOrUnsubscribe(reply, outcome)),
            },
            ConsumerCommand::Unsubscribe { force, reply } => match Box::pin(self.subscription.delete(force)).await {
                Ok(()) => {
                    self.client.closer.iter().for_each(Closer::dismiss);
                    return Some(LastRequest::SeekOrUnsubscribe(reply, Ok(())));
                }
                refused => drop(reply.send(refused)),
            },
            ConsumerCommand::Stats { reply } => drop(reply.send(Box::pin(self.subscription.snapshot()).await)),
            ConsumerCommand::LastMessageId { reply } => {
                drop(reply.send(Err(refusal(topic, "each of its segments has a last message of its own"))));
            }
            // Only share groups send these, and they read no topic through a relay.
            ConsumerCommand::SetFailedRecords(_) | ConsumerCommand::FailedRecords { .. } => {}
            ConsumerCommand::Close { reply } => return Some(LastRequest::Close(reply)),
        }
        None
    }

    /// Has everything that is unacknowledged delivered again, parents first.
    fn rewind(&mut self) {
        self.numbering.iter_mut().for_each(Numbering::rewind);
        for (link, source) in &mut self.sources {
            source.discard_held(&self.client.own);
            // A link that is opening has sent nothing yet, or ends the relay when it is open.
            if !self.links.is_opening(*link) {
                source.rewind();
                self.links.redeliver_in(*link, Redeliver::All, Some(source.epoch));
            }
        }
    }

    /// Tells a Failover consumer whether it is the active one. The segments agree once all consumers have joined them.
    fn follow_failover(&mut self) {
        if self.request.sub_type != SubscriptionType::Failover {
            return;
        }
        if self.links.take_deposed() {
            self.rewind();
        }
        if let Some(is_active) = self.sources.keys().filter_map(|link| self.links.is_active(*link)).min()
            && self.is_active.replace(is_active) != Some(is_active)
        {
            self.client
                .unsent
                .push(Outgoing::ActiveConsumerChange { consumer_id: self.request.consumer_id, is_active });
        }
    }

    /// Leaves out what is drained, and what an earlier relay of the client has delivered, which comes again.
    fn by_source<T: Clone>(&self, items: &[T], position: impl Fn(&T) -> Position) -> BTreeMap<ConsumerId, Vec<T>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for item in items {
            if let Some(link) =
                self.ledgers.get(&position(item).ledger.0).filter(|link| self.sources.contains_key(link))
            {
                groups.entry(*link).or_default().push(item.clone());
            }
        }
        groups
    }

    fn ack(&mut self, ack: &Ack, receipt: Option<AckReceipt>) {
        let individually = |(link, ids)| (link, Ack::Individual(AckIds::Many(ids)));
        let (is_known, acks): (bool, Vec<_>) = match (ack, &mut self.numbering) {
            (Ack::Cumulative(id), Some(numbering)) => {
                let acks = numbering.cumulative(id).into_iter().map(|(link, id)| (link, Ack::Cumulative(id)));
                (numbering.has_given(id.position), acks.collect())
            }
            (Ack::Ranges(_), _) => (false, Vec::new()),
            (Ack::Cumulative(_), None) => {
                let error = refusal(&self.request.topic, "cumulative acknowledgements need Exclusive or Failover");
                return self.answer(receipt, Err(error));
            }
            (Ack::Individual(ids) | Ack::ByIndex(ids), Some(numbering)) => {
                let is_known = ids.as_slice().iter().all(|id| numbering.has_given(id.position));
                let real = Vec::from_iter(ids.as_slice().iter().filter_map(|id| Some(numbering.individual(id)?.1)));
                (is_known, self.by_source(&real, |id| id.position).into_iter().map(individually).collect())
            }
            (Ack::Individual(ids) | Ack::ByIndex(ids), None) => {
                let is_known = ids.as_slice().iter().all(|id| self.ledgers.contains_key(&id.position.ledger.0));
                (is_known, self.by_source(ids.as_slice(), |id| id.position).into_iter().map(individually).collect())
            }
        };
        // A receipt that is dropped tells the client that the message may come again.
        let receipt = receipt.filter(|_| is_known);
        self.next_receipt += 1;
        let mut asked = Vec::new();
        for (link, ack) in acks.into_iter().filter(|(link, _)| self.sources.contains_key(link)) {
            if self.links.is_opening(link) {
                self.unsent_acks += if let Ack::Individual(ids) = &ack { ids.as_slice().len() } else { 1 };
            }
            self.links.ack(link, ack, receipt.is_some().then_some(self.next_receipt));
            asked.push(link);
            self.has_acknowledged = true;
        }
        match receipt {
            Some(receipt) if !asked.is_empty() => drop(self.receipts.insert(self.next_receipt, (receipt, asked))),
            receipt => self.answer(receipt, Ok(())),
        }
    }

    fn answer(&mut self, receipt: Option<AckReceipt>, result: Result<(), BrokerError>) {
        let error = result.err().map(|error| (error.kind, error.message.into()));
        self.client.unsent.extend(receipt.and_then(|receipt| receipt.answer(error)).map(|(_, answer)| answer));
    }

    fn take_events(&mut self) -> Result<(), BrokerError> {
        while let Some(event) = self.links.next_event() {
            match event {
                // The client must empty its queue, because its keys may now go to another consumer. A seek also fills
                // the drained segments again.
                LinkEvent::Subscribed { is_again: true, .. } => {
                    return Err(interrupted("a segment has been opened again"));
                }
                LinkEvent::Subscribed { consumer, .. } => {
                    _ = self.sources.entry(consumer).and_modify(|one| one.permits = 0)
                }
                LinkEvent::Entry { consumer, entry, weight } => self.on_entry(consumer, entry, weight),
                LinkEvent::Acked { consumer, request_id, result } => {
                    let Some((receipt, mut asked)) = self.receipts.remove(&request_id) else { continue };
                    if let Some(index) = asked.iter().position(|link| *link == consumer) {
                        asked.swap_remove(index);
                    }
                    if asked.is_empty() || result.is_err() {
                        self.answer(Some(receipt), result);
                    } else {
                        self.receipts.insert(request_id, (receipt, asked));
                    }
                }
                // A sealed segment is removed when it is drained.
                LinkEvent::ConsumerFailed { consumer, error } if error.kind == BrokerErrorKind::TopicNotFound => {
                    let Some(mut source) = self.sources.remove(&consumer) else { continue };
                    source.discard_held(&self.client.own);
                    if self.layout.segments.get(&source.segment).is_some_and(Segment::is_active) {
                        return Err(interrupted("a segment has been deleted"));
                    }
                    self.receipts.retain(|_, (_, asked)| !asked.contains(&consumer));
                }
                LinkEvent::ConsumerFailed { error, .. } => return Err(error),
                LinkEvent::Published { .. } => {}
            }
        }
        Ok(())
    }

    fn on_entry(&mut self, link: ConsumerId, mut entry: OutgoingMessage, weight: usize) {
        let Some(source) = self.sources.get_mut(&link) else { return self.client.own.written(weight) };
        let facts = EntryFacts::of(&entry.entry);
        // Owners and clients differ in whether the acknowledged part of a batch costs permits. Neither may run out.
        let all = facts.messages.max(1);
        let messages =
            entry.ack_set.as_ref().map_or(all, |set| set.iter().map(|word| word.count_ones()).sum::<u32>().min(all));
        (source.permits, source.received) = (source.permits - i64::from(all), source.received + 1);
        if entry.consumer_epoch.take().is_some_and(|epoch| epoch < source.epoch) {
            return self.client.own.written(weight);
        }
        self.ledgers.insert(entry.position.ledger.0, link);
        self.message_bytes = weight.div_ceil(all as usize).max(self.message_bytes - self.message_bytes / 4);
        if !self.has_acknowledged {
            // Otherwise the same large messages could close the consumer each time before it gets anywhere.
            self.message_bytes = self.message_bytes.max(WINDOW_BYTES / 4);
        }
        // The entry may wait for long.
        (entry.consumer_id, entry.partition, entry.entry) = (self.request.consumer_id, -1, unpinned(entry.entry));
        let ends_messages = facts.chunk.is_none_or(|chunk| chunk.is_last);
        source.held.push_back(Held { entry, messages: messages.into(), ends_messages, weight, is_parked: false });
        source.held_bytes += weight;
        self.client.own.spilled(weight);
    }

    /// Closes the sources that have reached their end, except those that still owe a receipt.
    fn leave_drained(&mut self) {
        self.sources.retain(|link, source| {
            let is_done =
                self.links.has_reached_end(*link) && !self.receipts.values().any(|(_, asked)| asked.contains(link));
            if is_done {
                self.links.close_consumer(*link);
                source.discard_held(&self.client.own);
            }
            !is_done
        });
    }

    fn deliver(&mut self) -> Result<(), BrokerError> {
        let (own, barriers) = (&self.client.own, self.barriers());
        let (queued, mut delivered) = (self.client.outbox.bytes(), 0);
        let mut released = if queued < WINDOW_BYTES { std::mem::take(&mut self.excess_bytes) } else { 0 };
        for (link, source) in &mut self.sources {
            while self.permits > 0
                && barriers.may_deliver(source)
                && let fits = queued + delivered < WINDOW_BYTES
                && let Some(mut held) = source.held.pop_front_if(|held| fits || !held.is_parked)
            {
                (self.permits, delivered) = (self.permits - held.messages, delivered + held.weight);
                if let Some(numbering) = &mut self.numbering {
                    held.entry.position = numbering.add(*link, held.entry.position, held.ends_messages);
                    held.entry.consumer_epoch = self.request.consumer_epoch;
                }
                source.held_bytes -= held.weight;
                match (held.is_parked, fits) {
                    (true, _) => {}
                    (false, true) => released += held.weight,
                    (false, false) => self.excess_bytes += held.weight,
                }
                self.client.unsent.push(Outgoing::Message(held.entry));
            }
            if !barriers.may_deliver(source) {
                source.park(own);
            }
        }
        self.client.flush();
        self.client.own.written_from_spill(released);
        let bytes: usize = self.sources.values().map(|source| source.held_bytes).sum();
        let is_excessive = !self.memory.update(bytes);
        if delivered > 0 {
            self.last_delivery = Instant::now();
        }
        let is_stalled = self.held() > 0 && self.last_delivery + MAX_STALL <= Instant::now();
        // Each source may have one permit, whatever the size of its messages.
        let is_flooded = bytes > MAX_HELD_BYTES && self.held() > self.sources.len() + 1;
        if is_flooded || is_stalled && is_excessive || self.receipts.len() + self.unsent_acks > MAX_WAITING_ACKS {
            return Err(interrupted("too much waits for the consumer or for a segment"));
        }
        Ok(())
    }

    /// Divides the client's permits among the sources that may deliver.
    fn grant_permits(&mut self, barriers: &Barriers) {
        let ready = self.sources.iter_mut().filter(|(_, source)| source.held.is_empty() && barriers.may_read(source));
        let ready: Vec<_> = ready.collect();
        let share = (self.permits.min((WINDOW_BYTES / self.message_bytes) as i64) / ready.len().max(1) as i64).max(1);
        for (link, source) in ready.into_iter().filter(|(_, source)| source.permits <= share / 2) {
            self.links.flow(*link, (share - source.permits) as u32);
            source.permits = share;
        }
    }
}

fn interrupted(why: &str) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, why)
}
