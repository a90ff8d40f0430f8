//! One round-robin order for the members of a group that has a subscription on each of many topics.
//!
//! The order of a subscription begins with the same member on every topic, so with one message on each, that member would
//! get them all. Instead, the consumers of a member share the number of its last turn, and the lowest number is next.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use pulsar_proto::TopicName;
use runtime::HashMap;

/// A larger group takes turns on each topic by itself, because a choice looks at all members.
pub(super) const MAX_MEMBERS: usize = 256;

/// The members of a broker's groups, by namespace, subscription and consumer name. Only a consumer that joins locks it.
#[derive(Default)]
pub struct Rotations(Mutex<HashMap<[String; 3], Weak<AtomicU64>>>);

/// The number of a member's last turn on any topic of this broker.
pub(crate) struct LastTurn(Arc<AtomicU64>);

impl Rotations {
    pub(crate) fn join(&self, topic: &TopicName, subscription: &str, consumer: &str) -> LastTurn {
        let mut members = self.0.lock();
        if members.len() == members.capacity() {
            members.retain(|_, turn| turn.strong_count() > 0);
            let alive = members.len();
            members.reserve(alive);
        }
        let known = members.entry([topic.namespace_str(), subscription, consumer].map(str::to_owned)).or_default();
        let turn = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&turn);
        LastTurn(turn)
    }
}

/// Gives the turn to the member that has waited longest, among those that are able to take it.
pub(super) fn choose<'a, T>(
    members: impl Iterator<Item = (T, &'a LastTurn)> + Clone,
    mut is_able: impl FnMut(&T) -> bool,
) -> Option<T> {
    loop {
        let (mut oldest, mut newest) = (None::<(T, &LastTurn, u64)>, 0);
        for (member, last) in members.clone() {
            let turn = last.0.load(Relaxed);
            newest = newest.max(turn);
            if oldest.as_ref().is_none_or(|(.., lowest)| turn < *lowest) && is_able(&member) {
                oldest = Some((member, last, turn));
            }
        }
        let (member, last, turn) = oldest?;
        // The topic of another shard may have chosen it meanwhile.
        if last.0.compare_exchange(turn, newest + 1, Relaxed, Relaxed).is_ok() {
            return Some(member);
        }
    }
}
