//! What the router has found for one connection, in the order of delivery. The router never waits for a client: one
//! that has fallen behind gets spans instead of entries, and reads them itself.

use std::collections::VecDeque;
use std::sync::Arc;

use broker::api::{Outbox, Position, TopicName, unpinned};
use bytes::Bytes;
use runtime::HashMap;

use super::backlog::{Backlog, Span};

/// A client has fallen behind when its connection holds this many bytes.
const MAX_BYTES: usize = 512 << 10;

/// The memory of a consumer. A topic's entries that take less are queued even then.
const CONSUMER_BYTES: usize = 4 << 10;

/// With this many spans of one topic, the last one also grows across a change of the rules or of the filters.
const MAX_SPANS: usize = 1024;

pub(crate) struct Inbox {
    /// The role list of the connection.
    pub(super) roles: Option<Arc<str>>,
    outbox: Arc<Outbox>,
    items: VecDeque<Item>,
    /// The number of items that have been taken.
    taken: usize,
    lags: HashMap<TopicName, Lag>,
    /// Whether a span waits or is being read. The entries behind it must leave the memory that its reading needs.
    has_spans: bool,
    /// The topics whose stored backlog reaches further than the router has read, and how far.
    ahead: HashMap<TopicName, Position>,
    /// The topics in which a span has begun, and where.
    pub(crate) fallen_behind: Vec<(TopicName, Position)>,
}

pub(crate) struct Item {
    pub(crate) topic: TopicName,
    pub(crate) span: Span,
    /// The only entry of the span, and its weight, which is charged to the outbox.
    pub(crate) entry: Option<(Bytes, usize)>,
}

/// An entry that is being handed to inboxes.
pub(super) struct SharedEntry<'a> {
    entry: &'a Bytes,
    weight: usize,
    /// Returns the number of inboxes that want the entry.
    receivers: &'a dyn Fn() -> usize,
    /// What the inboxes hold, once one has taken the entry. They may hold it for long, so it is outside its block.
    copy: Option<Bytes>,
}

/// What a topic has added since the client fell behind.
#[derive(Default)]
struct Lag {
    bytes: usize,
    spans: usize,
    /// The number of the item that has its last span.
    last: Option<usize>,
}

impl<'a> SharedEntry<'a> {
    pub(super) fn new(entry: &'a Bytes, weight: usize, receivers: &'a dyn Fn() -> usize) -> Self {
        SharedEntry { entry, weight, receivers, copy: None }
    }

    fn share(&mut self) -> Bytes {
        self.copy.get_or_insert_with(|| unpinned(self.entry.clone())).clone()
    }
}

impl Inbox {
    pub(super) fn new(roles: Option<Arc<str>>, outbox: Arc<Outbox>) -> Inbox {
        let (items, lags, ahead, fallen_behind) = Default::default();
        Inbox { roles, outbox, items, taken: 0, lags, has_spans: false, ahead, fallen_behind }
    }

    pub(super) fn push(&mut self, topic: &TopicName, span: Span, entry: &mut SharedEntry<'_>) {
        if self.ahead.get(topic).is_some_and(|through| span.last <= *through) {
            return;
        }
        self.outbox.set_tenant(topic.tenant());
        let (weight, held) = (entry.weight, self.outbox.bytes());
        // Each inbox is charged in full, but those that share their entries take less memory than consumers would.
        let is_shared = || !self.has_spans && (held + weight) / (entry.receivers)().max(1) <= CONSUMER_BYTES;
        let lacks_room = self.outbox.room(false) < weight && !is_shared();
        let is_contended = held > 0 && self.outbox.is_budget_contended() || lacks_room;
        let is_behind = is_contended || held > MAX_BYTES;
        let mut is_span = false;
        if is_behind || self.lags.contains_key(topic) {
            let lag = self.lags.entry(topic.clone()).or_default();
            let queued = lag.last.and_then(|number| self.items.get_mut(number.checked_sub(self.taken)?));
            lag.bytes += weight;
            match queued {
                Some(item) if item.span.stamp == span.stamp || lag.spans >= MAX_SPANS => {
                    return item.span = Span { after: item.span.after, ..span };
                }
                Some(_) => is_span = true,
                None => (is_span, lag.spans) = (is_contended || is_behind && lag.bytes > CONSUMER_BYTES, 0),
            }
            if is_span {
                (lag.last, lag.spans) = (Some(self.taken + self.items.len()), lag.spans + 1);
                self.fallen_behind.push((topic.clone(), span.after));
            }
        }
        self.has_spans |= is_span;
        if !is_span {
            self.outbox.charge(weight);
        }
        if is_span || self.items.is_empty() {
            self.outbox.wake();
        }
        self.items.reserve_exact(usize::from(self.items.is_empty()));
        self.items.push_back(Item { topic: topic.clone(), span, entry: (!is_span).then(|| (entry.share(), weight)) });
    }

    /// Takes the next item. The span of the previous one must have been read.
    pub(crate) fn pop(&mut self) -> Option<Item> {
        self.has_spans &= !self.items.is_empty();
        let item = self.items.pop_front()?;
        self.taken += 1;
        if self.items.is_empty() && !self.lags.is_empty() {
            (self.items, self.lags) = Default::default();
        }
        Some(item)
    }

    /// Frees unused memory, and returns whether entries wait.
    pub(crate) fn tick(&mut self) -> bool {
        self.items.shrink_to_fit();
        self.items.iter().any(|item| item.entry.is_some())
    }

    /// Puts backlogs first, in place of the items that they cover. `read` tells how far the router has read a topic.
    pub(super) fn prepend(
        &mut self,
        backlogs: &HashMap<TopicName, Backlog>,
        read: impl Fn(&TopicName) -> Option<Position>,
    ) {
        let mut items = Vec::new();
        for (topic, backlog) in backlogs {
            items.extend(backlog.spans.iter().map(|span| Item { topic: topic.clone(), span: *span, entry: None }));
            self.fallen_behind.extend(backlog.floor().map(|floor| (topic.clone(), floor)));
            if read(topic) < Some(backlog.through) {
                self.ahead.insert(topic.clone(), backlog.through);
            }
        }
        items.sort_by_key(|item| (item.span.stamp.epoch, item.span.last));
        for item in self.items.drain(..) {
            match item.span.beyond(backlogs.get(&item.topic).map_or(Position::EARLIEST, |backlog| backlog.through)) {
                Some(span) => items.push(Item { span, ..item }),
                None => self.outbox.written(item.entry.map_or(0, |(_, weight)| weight)),
            }
        }
        self.has_spans = items.iter().any(|item| item.entry.is_none());
        (self.items, self.lags) = (items.into(), HashMap::default());
    }
}
