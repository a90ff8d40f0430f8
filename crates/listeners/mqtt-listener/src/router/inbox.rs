//! What the router has found for one connection, in the order of delivery. The router never waits for a client: one
//! that has fallen behind gets spans instead of entries, and reads them itself.
//!
//! An entry is charged to its tenant once, however many inboxes have it. A connection needs memory for consumers only when
//! it takes the entry out.

use std::collections::VecDeque;
use std::sync::Arc;

use broker::api::{Account, Charge, Outbox, Position, Purpose, TenantBudget, TopicName, unpinned};
use bytes::Bytes;
use runtime::HashMap;

use super::backlog::{Backlog, Span};

/// A client has fallen behind when its connection holds this many bytes.
const MAX_BYTES: usize = 512 << 10;

/// The memory of a consumer. A topic's entries that take less are queued even then, and so much is not charged.
const CONSUMER_BYTES: usize = 4 << 10;

/// With this many spans of one topic, the last one also grows across a change of the rules or of the filters.
const MAX_SPANS: usize = 1024;

pub(crate) struct Inbox {
    /// The role list of the connection.
    pub(super) roles: Option<Arc<str>>,
    outbox: Arc<Outbox>,
    /// The account of the tenant whose entry was the first to be charged.
    account: Option<Account>,
    items: VecDeque<Item>,
    /// The weight of the entries in `items`.
    bytes: usize,
    /// The number of items that have been taken.
    taken: usize,
    lags: HashMap<TopicName, Lag>,
    /// The topics whose stored backlog reaches further than the router has read, and how far.
    ahead: HashMap<TopicName, Position>,
    /// The topics in which a span has begun, and where.
    pub(crate) fallen_behind: Vec<(TopicName, Position)>,
}

pub(crate) struct Item {
    pub(crate) topic: TopicName,
    pub(crate) span: Span,
    /// The only entry of the span, and its weight.
    pub(crate) entry: Option<(Bytes, usize)>,
    pub(super) _memory: Option<Arc<Charge>>,
}

/// An entry that is being handed to inboxes.
pub(super) struct SharedEntry<'a> {
    entry: &'a Bytes,
    weight: usize,
    budget: &'a TenantBudget,
    memory: Option<Arc<Charge>>,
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
    pub(super) fn new(entry: &'a Bytes, weight: usize, budget: &'a TenantBudget) -> Self {
        SharedEntry { entry, weight, budget, memory: None, copy: None }
    }

    /// Returns whether the entry is charged now.
    fn charge(&mut self, account: &mut Option<Account>, topic: &TopicName) -> bool {
        if self.memory.is_none() {
            let account = account.get_or_insert_with(|| self.budget.account(topic.tenant(), Purpose::Deliveries));
            self.memory = account.try_charge(self.weight).ok().map(Arc::new);
        }
        self.memory.is_some()
    }

    fn share(&mut self) -> Bytes {
        self.copy.get_or_insert_with(|| unpinned(self.entry.clone())).clone()
    }
}

impl Inbox {
    pub(super) fn new(roles: Option<Arc<str>>, outbox: Arc<Outbox>) -> Inbox {
        let (items, lags, ahead, fallen_behind) = Default::default();
        Inbox { roles, outbox, account: None, items, bytes: 0, taken: 0, lags, ahead, fallen_behind }
    }

    pub(super) fn push(&mut self, topic: &TopicName, span: Span, entry: &mut SharedEntry<'_>) {
        if self.ahead.get(topic).is_some_and(|through| span.last <= *through) {
            return;
        }
        self.outbox.set_tenant(topic.tenant());
        let weight = entry.weight;
        let lacks_memory = self.bytes + weight > CONSUMER_BYTES && !entry.charge(&mut self.account, topic);
        let is_behind = lacks_memory || self.outbox.bytes() + self.bytes > MAX_BYTES;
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
                None => (is_span, lag.spans) = (lacks_memory || is_behind && lag.bytes > CONSUMER_BYTES, 0),
            }
            if is_span {
                (lag.last, lag.spans) = (Some(self.taken + self.items.len()), lag.spans + 1);
                self.fallen_behind.push((topic.clone(), span.after));
            }
        }
        if is_span || self.items.is_empty() {
            self.outbox.wake();
        }
        self.items.reserve_exact(usize::from(self.items.is_empty()));
        let (entry, _memory) =
            if is_span { (None, None) } else { (Some((entry.share(), weight)), entry.memory.clone()) };
        self.bytes += if is_span { 0 } else { weight };
        self.items.push_back(Item { topic: topic.clone(), span, entry, _memory });
    }

    /// Returns the weight of the next item, if that is an entry.
    #[inline]
    pub(crate) fn next_weight(&self) -> Option<usize> {
        self.items.front()?.entry.as_ref().map(|(_, weight)| *weight)
    }

    /// Takes the next item.
    pub(crate) fn pop(&mut self) -> Option<Item> {
        self.bytes -= self.next_weight().unwrap_or(0);
        let item = self.items.pop_front()?;
        self.taken += 1;
        if self.items.is_empty() && !self.lags.is_empty() {
            (self.items, self.lags) = Default::default();
        }
        Some(item)
    }

    /// Frees unused memory.
    pub(crate) fn tick(&mut self) {
        self.items.shrink_to_fit();
    }

    /// Puts backlogs first, in place of the items that they cover. `read` tells how far the router has read a topic.
    pub(super) fn prepend(
        &mut self,
        backlogs: &HashMap<TopicName, Backlog>,
        read: impl Fn(&TopicName) -> Option<Position>,
    ) {
        let mut items = Vec::new();
        for (topic, backlog) in backlogs {
            let item = |span: &Span| Item { topic: topic.clone(), span: *span, entry: None, _memory: None };
            items.extend(backlog.spans.iter().map(item));
            self.fallen_behind.extend(backlog.floor().map(|floor| (topic.clone(), floor)));
            if read(topic) < Some(backlog.through) {
                self.ahead.insert(topic.clone(), backlog.through);
            }
        }
        items.sort_by_key(|item| (item.span.stamp.epoch, item.span.last));
        for item in self.items.drain(..) {
            match item.span.beyond(backlogs.get(&item.topic).map_or(Position::EARLIEST, |backlog| backlog.through)) {
                Some(span) => items.push(Item { span, ..item }),
                None => self.bytes -= item.entry.map_or(0, |(_, weight)| weight),
            }
        }
        (self.items, self.lags) = (items.into(), HashMap::default());
    }
}
