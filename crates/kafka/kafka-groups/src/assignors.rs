//! The assignors of KIP-848, which give each subscribed partition to one subscriber.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{Assignment, ConsumerMember, TopicId};

/// The values of `group.remote.assignor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assignor {
    /// Spreads all partitions evenly, and moves as few as it can.
    Uniform,
    /// Cuts each topic into contiguous ranges, so that a member gets the same indexes of topics of equal size.
    Range,
}

impl Assignor {
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|assignor| assignor.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Returns the new target of each member.
    pub(crate) fn assign(self, members: &[&ConsumerMember]) -> Vec<Assignment> {
        let counts = partition_counts(members.iter().copied());
        let mut subscribers = BTreeMap::<TopicId, Vec<usize>>::new();
        for (index, member) in members.iter().enumerate() {
            member.topics.iter().for_each(|topic| subscribers.entry(topic.id).or_default().push(index));
        }
        match self {
            Self::Uniform => uniform(members, &counts, subscribers),
            Self::Range => range(members, &counts, subscribers),
        }
    }
}

/// Returns the number of partitions of each topic. Topics only grow, so the largest count is the most recent one.
pub(crate) fn partition_counts<'a>(members: impl Iterator<Item = &'a ConsumerMember>) -> BTreeMap<TopicId, i32> {
    let mut counts = BTreeMap::new();
    for topic in members.flat_map(|member| &member.topics) {
        let count = counts.entry(topic.id).or_insert(0);
        *count = i32::try_from(topic.partitions).unwrap_or(i32::MAX).max(*count);
    }
    counts
}

fn range(
    members: &[&ConsumerMember],
    counts: &BTreeMap<TopicId, i32>,
    subscribers: BTreeMap<TopicId, Vec<usize>>,
) -> Vec<Assignment> {
    let mut targets = vec![Assignment::new(); members.len()];
    for (topic, mut subscribers) in subscribers {
        // Static members are ordered by instance id, so that they keep their ranges when they restart.
        subscribers.sort_by_key(|member| &members[*member].identity.instance_id);
        let count = counts[&topic];
        let (each, extra) = (count as usize / subscribers.len(), count as usize % subscribers.len());
        let mut partitions = (0..count).map(|index| (topic, index));
        for (rank, member) in subscribers.into_iter().enumerate() {
            targets[member].extend(partitions.by_ref().take(each + usize::from(rank < extra)));
        }
    }
    targets
}

/// Keeps the old targets, gives each free partition to the subscriber that has fewest, and then moves partitions until
/// no member has one that a subscriber with two fewer could take.
fn uniform(
    members: &[&ConsumerMember],
    counts: &BTreeMap<TopicId, i32>,
    subscribers: BTreeMap<TopicId, Vec<usize>>,
) -> Vec<Assignment> {
    let mut by_subscribers = BTreeMap::<Vec<usize>, Vec<TopicId>>::new();
    subscribers.into_iter().for_each(|(topic, members)| by_subscribers.entry(members).or_default().push(topic));
    // Topics with few subscribers come first, because they leave the least choice.
    let mut pools: Vec<_> = by_subscribers.into_iter().collect();
    pools.sort_by_key(|(subscribers, _)| subscribers.len());

    let mut loads = Loads { counts: vec![0; members.len()], held: vec![BTreeMap::new(); members.len()], pools: vec![] };
    let mut pool_of = BTreeMap::new();
    for (pool, (subscribers, topics)) in pools.iter().enumerate() {
        loads.pools.push(subscribers.iter().map(|member| (0, *member)).collect());
        subscribers.iter().for_each(|member| drop(loads.held[*member].insert(pool, Vec::new())));
        pool_of.extend(topics.iter().map(|topic| (*topic, pool)));
    }
    let mut kept = Assignment::new();
    for (member, stored) in members.iter().enumerate() {
        for &(topic, index) in &stored.target {
            let held = pool_of.get(&topic).and_then(|pool| loads.held[member].get_mut(pool));
            if let Some(held) = held.filter(|_| (0..counts[&topic]).contains(&index) && kept.insert((topic, index))) {
                held.push((topic, index));
            }
        }
        loads.recount(member);
    }
    for (pool, (_, topics)) in pools.iter().enumerate() {
        let all = topics.iter().flat_map(|topic| (0..counts[topic]).map(|index| (*topic, index)));
        all.filter(|partition| !kept.contains(partition)).for_each(|partition| loads.give(pool, partition));
    }
    while loads.level() {}
    loads.held.into_iter().map(|pools| pools.into_values().flatten().collect()).collect()
}

/// The state of the uniform assignor. A pool is a set of topics that have the same subscribers; usually there is one.
struct Loads {
    /// The number of partitions of each member.
    counts: Vec<usize>,
    /// For each member, its partitions in each pool that it subscribes to.
    held: Vec<BTreeMap<usize, Vec<(TopicId, i32)>>>,
    /// For each pool, its subscribers ordered by their number of partitions.
    pools: Vec<BTreeSet<(usize, usize)>>,
}

impl Loads {
    fn recount(&mut self, member: usize) {
        let count = self.held[member].values().map(Vec::len).sum();
        let old = std::mem::replace(&mut self.counts[member], count);
        for pool in self.held[member].keys() {
            self.pools[*pool].remove(&(old, member));
            self.pools[*pool].insert((count, member));
        }
    }

    /// Returns the count and index of the pool's subscriber that has fewest partitions.
    fn lightest(&self, pool: usize) -> (usize, usize) {
        *self.pools[pool].first().expect("a pool has subscribers")
    }

    fn give(&mut self, pool: usize, partition: (TopicId, i32)) {
        let (_, member) = self.lightest(pool);
        self.held[member].entry(pool).or_default().push(partition);
        self.recount(member);
    }

    /// Lets the members give partitions away, always the one that has most first, and returns whether any has moved.
    /// Every move lowers the sum of the squared counts, so repeating this ends.
    fn level(&mut self) -> bool {
        let mut has_moved = false;
        let mut donors: BTreeSet<(usize, usize)> = self.counts.iter().copied().zip(0..).collect();
        while let Some((_, donor)) = donors.pop_last() {
            let pools = self.held[donor].iter().filter(|(_, partitions)| !partitions.is_empty());
            let best = pools.map(|(pool, _)| (self.lightest(*pool).0, *pool)).min();
            let Some((_, pool)) = best.filter(|(count, _)| count + 2 <= self.counts[donor]) else { continue };
            let partition = self.held[donor].entry(pool).or_default().pop().expect("the pool was chosen as not empty");
            self.give(pool, partition);
            self.recount(donor);
            donors.insert((self.counts[donor], donor));
            has_moved = true;
        }
        has_moved
    }
}
