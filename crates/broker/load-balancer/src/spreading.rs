//! Spreads the partitions of a new topic over brokers and zones.
//!
//! The hash of its name decides the bundle of a partition, so bundles are cut until each broker can have its share. A
//! part changes its owner only if it has no existing topic, so no client notices.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use broker_types::{Bundle, Bundles, LoadBalancing, PlacementStrategy};

use crate::balancer::Balancer;

/// No bundle is cut for a new topic once the average broker has this many. Each takes space in every load report.
const MAX_BUNDLES_PER_BROKER: usize = 200;

/// A broker may have this share of the average more or less. It is below what shedding by traffic tolerates.
const TOLERANCE: f64 = 0.1;

/// New partitions, and the namespace in which they will be.
#[derive(Clone, Copy, Debug)]
pub struct SpreadRequest<'a> {
    pub namespace: &'a str,
    pub bundles: &'a Bundles,
    /// The id of the owner of each bundle, in the order of the bundles.
    pub owners: &'a [Option<String>],
    /// The hashes of the new partitions.
    pub partitions: &'a [u32],
    /// The hashes of the existing topics.
    pub topics: &'a [u32],
    /// The brokers that may get partitions, the least loaded first. There must be one.
    pub brokers: &'a [ZonedBroker],
    /// See [`Balancer::cuts_left`].
    pub max_cuts: usize,
}

#[derive(Clone, Debug)]
pub struct ZonedBroker {
    pub id: String,
    /// Brokers without a zone count as one zone.
    pub zone: Option<String>,
}

/// What to do with one bundle: split it at `cuts`, if there are any, and give the `parts` to their brokers. The other
/// parts keep the bundle's owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Division {
    pub bundle: Bundle,
    pub owner: Option<String>,
    pub cuts: Vec<u32>,
    pub parts: Vec<Part>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub bundle: Bundle,
    /// The index in [`SpreadRequest::partitions`] of a partition in it.
    pub partition: usize,
    pub broker: String,
}

/// A new partition or an existing topic. A bundle is cut between neighbours that have different brokers.
struct Point {
    hash: u32,
    /// `None` for an existing topic.
    partition: Option<usize>,
    bundle: usize,
    /// An index of the request's brokers. The index after the last stands for any other owner, and for none.
    broker: usize,
}

/// The numbers of partitions that a broker has, and that it should have.
#[derive(Clone, Default)]
struct Share {
    count: usize,
    quota: usize,
}

impl Balancer {
    /// Returns how many bundles may be added for a new topic to a namespace that has `bundles`. With 0, its partitions
    /// are not spread. The last quarter of the namespace's limit is left to the leader's splits.
    pub fn cuts_left(&self, bundles: usize, config: &LoadBalancing) -> usize {
        let is_wanted = config.splitting.is_enabled
            && config.placement.distributes_evenly
            && config.placement.strategy == PlacementStrategy::LeastLongTermMessageRate;
        let brokers = self.brokers.len();
        if !is_wanted || brokers < 2 || !self.reports().all(|(_, report)| report.splits_in_place()) {
            return 0;
        }
        let in_cluster = self.reports().map(|(_, report)| report.num_bundles as usize).sum();
        let in_namespace = (config.splitting.max_bundles_on(brokers) * 3 / 4).saturating_sub(bundles);
        in_namespace.min((MAX_BUNDLES_PER_BROKER * brokers).saturating_sub(in_cluster))
    }
}

/// Returns what must change so that each broker has its share of the partitions, as far as the cuts allow.
pub fn spread(request: SpreadRequest<'_>) -> Vec<Division> {
    let mut points = points(request);
    let mut shares = shares(request, &points);
    // Existing topics matter only as the neighbours of partitions.
    let is_new = |index: usize| points.get(index).is_some_and(|point| point.partition.is_some());
    let matters =
        Vec::from_iter((0..points.len()).map(|at| is_new(at.wrapping_sub(1)) || is_new(at) || is_new(at + 1)));
    let mut matters = matters.into_iter();
    points.retain(|_| matters.next() == Some(true));

    let is_unowned = |bundle: &&mut [Point]| request.owners[bundle[0].bundle].is_none();
    let mut unowned = Vec::from_iter(points.chunk_by_mut(|one, next| one.bundle == next.bundle).filter(is_unowned));
    unowned.sort_by_key(|bundle| Reverse(partitions_in(bundle)));
    for bundle in unowned {
        let to = neediest(&shares);
        give(bundle, to, &mut shares);
    }

    let average = partitions_in(&points) as f64 / request.brokers.len() as f64;
    let tolerated = ((1.0 - TOLERANCE) * average).ceil() as usize..=((1.0 + TOLERANCE) * average) as usize;
    let mut cuts_left = request.max_cuts;
    while !is_even(&shares, &tolerated) {
        let to = neediest(&shares);
        let from = (0..shares.len()).max_by_key(|broker| shares[*broker].excess()).expect("there is a broker");
        let wanted = shares[from].excess().min(-shares[to].excess()).unsigned_abs();
        let (run, cuts) = best_run(&points, from, wanted);
        let Some(left) = cuts_left.checked_sub(cuts) else { break };
        cuts_left = left;
        give(&mut points[run], to, &mut shares);
    }
    divisions(request, &points)
}

impl Share {
    fn excess(&self) -> isize {
        self.count as isize - self.quota as isize
    }
}

/// Returns the topics and partitions in the order of their hashes, each with the owner of its bundle.
fn points(request: SpreadRequest<'_>) -> Vec<Point> {
    let index_of = |owner: &Option<String>| request.brokers.iter().position(|it| Some(&it.id) == owner.as_ref());
    let owners = Vec::from_iter(request.owners.iter().map(|owner| index_of(owner).unwrap_or(request.brokers.len())));
    let point = |hash: u32, partition| {
        let bundle = request.bundles.index_of(hash);
        Point { hash, partition, bundle, broker: owners[bundle] }
    };
    let mut points = Vec::from_iter(request.topics.iter().map(|hash| point(*hash, None)));
    points.extend(request.partitions.iter().zip(0..).map(|(hash, index)| point(*hash, Some(index))));
    // A partition with the hash of an existing topic cannot be parted from it.
    points.sort_unstable_by_key(|point| (point.hash, point.partition));
    points.dedup_by_key(|point| point.hash);
    points
}

/// Gives all brokers the same quota. The remainder goes to the zones in turn, and within a zone to the brokers with the
/// fewest topics of the namespace. One that has a partition to spare keeps it unless it has clearly more topics.
fn shares(request: SpreadRequest<'_>, points: &[Point]) -> Vec<Share> {
    let brokers = request.brokers.len();
    let mut shares = vec![Share::default(); brokers + 1];
    let mut topics = vec![0; brokers + 1];
    for point in points {
        match point.partition {
            Some(_) => shares[point.broker].count += 1,
            None => topics[point.broker] += 1,
        }
    }
    let partitions = partitions_in(points);
    let each = partitions / brokers;
    let margin = 1 + request.topics.len() / brokers / 5;
    let mut order = Vec::from_iter(0..brokers);
    order.sort_by_key(|broker| topics[*broker] + if shares[*broker].count > each { 0 } else { margin });
    let mut in_zone = BTreeMap::new();
    let turn = |broker: usize| {
        (*in_zone.entry(&request.brokers[broker].zone).and_modify(|turn| *turn += 1).or_insert(0usize), broker)
    };
    let mut turns = Vec::from_iter(order.into_iter().map(turn));
    turns.sort_by_key(|(turn, _)| *turn);
    for (rank, (_, broker)) in turns.into_iter().enumerate() {
        shares[broker].quota = each + usize::from(rank < partitions % brokers);
    }
    shares
}

fn is_even(shares: &[Share], tolerated: &RangeInclusive<usize>) -> bool {
    shares.iter().all(|share| share.count == share.quota || share.quota > 0 && tolerated.contains(&share.count))
}

fn neediest(shares: &[Share]) -> usize {
    (0..shares.len() - 1).min_by_key(|broker| shares[*broker].excess()).expect("there is a broker")
}

fn partitions_in(points: &[Point]) -> usize {
    points.iter().filter(|point| point.partition.is_some()).count()
}

fn give(points: &mut [Point], to: usize, shares: &mut [Share]) {
    let count = partitions_in(points);
    shares[points[0].broker].count -= count;
    shares[to].count += count;
    points.iter_mut().for_each(|point| point.broker = to);
}

fn is_same_part(one: &Point, next: &Point) -> bool {
    one.bundle == next.bundle && one.broker == next.broker
}

/// Returns the most neighbouring partitions of a broker, up to `wanted`, and the number of cuts that part them from the rest.
fn best_run(points: &[Point], broker: usize, wanted: usize) -> (Range<usize>, usize) {
    let needs_cut = |at: usize| at > 0 && at < points.len() && is_same_part(&points[at - 1], &points[at]);
    let with_cuts = |run: Range<usize>| {
        let cuts = usize::from(needs_cut(run.start)) + usize::from(needs_cut(run.end));
        (run, cuts)
    };
    let mut runs = Vec::new();
    let mut end = 0;
    for run in points.chunk_by(|one, next| is_same_part(one, next) && one.partition.and(next.partition).is_some()) {
        let start = end;
        end += run.len();
        if run[0].broker == broker && run[0].partition.is_some() {
            let length = run.len().min(wanted);
            runs.extend([start..start + length, end - length..end].map(with_cuts));
        }
    }
    runs.into_iter().min_by_key(|(run, cuts)| (Reverse(run.len()), *cuts)).expect("the broker has too many partitions")
}

fn divisions(request: SpreadRequest<'_>, points: &[Point]) -> Vec<Division> {
    let mut divisions = Vec::new();
    for points in points.chunk_by(|one, next| one.bundle == next.bundle) {
        let bundle = request.bundles.of(request.namespace, points[0].hash);
        let owner = request.owners[points[0].bundle].clone();
        let neighbours = points.windows(2).filter(|pair| pair[0].broker != pair[1].broker);
        let cuts = Vec::from_iter(neighbours.map(|pair| pair[0].hash.midpoint(pair[1].hash) + 1));
        let part = |(bundle, points): (Bundle, &[Point])| {
            let broker = request.brokers.get(points[0].broker).filter(|broker| Some(&broker.id) != owner.as_ref())?;
            Some(Part {
                bundle,
                partition: points.iter().find_map(|point| point.partition)?,
                broker: broker.id.clone(),
            })
        };
        let ranges = bundle.parts(cuts.clone()).into_iter();
        let parts = Vec::from_iter(ranges.zip(points.chunk_by(is_same_part)).filter_map(part));
        if !parts.is_empty() {
            divisions.push(Division { bundle, owner, cuts, parts });
        }
    }
    divisions
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A namespace on brokers that are named by their index, and that are in three zones.
    struct Namespace {
        bundles: Bundles,
        owners: Vec<Option<String>>,
        topics: Vec<u32>,
        brokers: Vec<ZonedBroker>,
    }

    impl Namespace {
        fn new(bundles: u32, brokers: usize) -> Self {
            let broker =
                |index: usize| ZonedBroker { id: index.to_string(), zone: Some((index * 3 / brokers).to_string()) };
            let brokers = (0..brokers).map(broker).collect();
            Self { bundles: Bundles::even(bundles), owners: vec![None; bundles as usize], topics: Vec::new(), brokers }
        }

        fn owners_of(&self, hashes: &[u32]) -> Vec<usize> {
            hashes
                .iter()
                .map(|hash| self.owners[self.bundles.index_of(*hash)].as_ref().unwrap().parse().unwrap())
                .collect()
        }

        /// Creates a topic, and returns how many of its partitions each broker has. No existing topic may move.
        fn create(&mut self, name: &str, count: usize, max_cuts: usize) -> Vec<usize> {
            let hash = |index| crc32c::crc32c(format!("{name}-partition-{index}").as_bytes());
            let partitions = Vec::from_iter((0..count).map(hash));
            let (before, bundles_before) = (self.owners_of(&self.topics), self.owners.len());
            let Self { bundles, owners, topics, brokers } = &*self;
            let request =
                SpreadRequest { namespace: "t/n", bundles, owners, partitions: &partitions, topics, brokers, max_cuts };
            for Division { bundle, owner, cuts, parts } in spread(request) {
                let at = self.bundles.all("t/n").position(|other| other == bundle).unwrap();
                self.owners.splice(at..at, vec![owner; cuts.len()]);
                self.bundles = self.bundles.clone().with_split(&bundle.parts(cuts));
                for part in parts {
                    assert_eq!(self.bundles.of("t/n", partitions[part.partition]), part.bundle);
                    self.owners[self.bundles.index_of(partitions[part.partition])] = Some(part.broker);
                }
            }
            assert_eq!(self.owners_of(&self.topics), before);
            assert!(self.owners.len() <= bundles_before + max_cuts);
            self.topics.extend(&partitions);
            let owners = self.owners_of(&partitions);
            (0..self.brokers.len()).map(|broker| owners.iter().filter(|owner| **owner == broker).count()).collect()
        }
    }

    #[test]
    fn each_new_topic_is_even_and_no_existing_one_moves() {
        for (bundles, brokers) in [(1, 3), (4, 12), (16, 12), (16, 99)] {
            let mut namespace = Namespace::new(bundles, brokers);
            for (number, partitions) in [120, 120, 12, 3, 2, 50, 1000, 6].into_iter().enumerate() {
                let counts = namespace.create(&format!("t{number}"), partitions, 1000);
                let average = partitions as f64 / brokers as f64;
                let is_near = |count: &usize| (*count as f64 - average).abs() <= (0.101 * average).max(0.999);
                assert!(counts.iter().all(is_near), "{partitions} on {brokers}: {counts:?}");
                if partitions <= brokers {
                    let zones = Vec::from_iter(counts.chunks(brokers / 3).map(|zone| zone.iter().sum::<usize>()));
                    assert!(
                        zones.iter().all(|zone| (partitions / 3..=partitions.div_ceil(3)).contains(zone)),
                        "{zones:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn small_topics_reach_all_brokers() {
        let mut namespace = Namespace::new(4, 12);
        (0..20).for_each(|number| drop(namespace.create(&format!("t{number}"), 3, 100)));
        let owners = namespace.owners_of(&namespace.topics);
        let counts = Vec::from_iter((0..12).map(|broker| owners.iter().filter(|owner| **owner == broker).count()));
        assert!(counts.iter().all(|count| (4..=6).contains(count)), "{counts:?}");
    }

    #[test]
    fn few_cuts_are_made_and_none_beyond_the_limit() {
        let mut namespace = Namespace::new(4, 12);
        namespace.create("first", 120, 1000);
        assert!(namespace.owners.len() <= 24, "{} bundles", namespace.owners.len());
        let counts = Namespace::new(4, 12).create("first", 120, 3);
        assert_eq!(counts.iter().filter(|count| **count > 0).count(), 7, "{counts:?}");
    }

    #[test]
    fn an_owner_that_may_get_no_partitions_gives_up_the_new_ones() {
        let mut namespace = Namespace::new(4, 4);
        namespace.create("first", 8, 100);
        namespace.brokers.pop();
        assert_eq!(namespace.create("second", 12, 100), [4, 4, 4]);
    }
}
