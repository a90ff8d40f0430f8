//! Decides when the copies of a due message are written, and when the message is settled. No I/O.
//!
//! Each destination has a *lane*, which writes one batch at a time. One more lane *postpones* copies: it writes them to
//! the schedule again. All copies whose content is in memory share one window.
//!
//! Invariants:
//!
//! - No copy is written before it is due.
//! - A message is acknowledged only when each of its copies is durable, in its destination or again in the schedule.
//! - A destination gets its copies in the order in which they become due, except those that are postponed or redirected.
//! - A copy is postponed only if its destination refuses it, or is slow while more than half of the window is taken.
//!   A slow destination then takes nothing of the window, and has only one batch in memory.
//! - A copy whose content is not in memory takes nothing of the window, so it delays no other destination.
//! - A destination that keeps storing its batches is not slow, however far it is behind.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash;

use runtime::HashMap;

const WINDOW: Load = Load { copies: 1024, bytes: 8 << 20 };

const CROWDED: Load = Load { copies: WINDOW.copies / 2, bytes: WINDOW.bytes / 2 };

/// A batch ends with the copy that reaches one of these.
const BATCH: Load = Load { copies: 256, bytes: 1 << 20 };

/// A destination is slow when one batch has taken longer than the patience, and stays so for this multiple of that time.
const SLOW_FACTOR: u64 = 2;

/// A message with a copy that the schedule has refused too is returned after this time. If that happened at once, the
/// message would come again before all later ones.
const RETURN_DELAY_MS: u64 = 10_000;

/// With this many such messages, later ones wait.
const MAX_REFUSED: usize = 16_384;

/// A returned message that has not come again after this time has been removed, or released by another broker.
const RETURN_PATIENCE_MS: u64 = 3_600_000;

/// The copy of the message `I` for the destination `D`.
pub struct Due<I, D, C> {
    pub id: I,
    pub destination: D,
    /// It is not written before this Unix time.
    pub due_ms: u64,
    /// The memory that its content needs.
    pub bytes: usize,
    /// If not, the listener reads the content from the schedule again to write it, and bounds the number of such copies.
    pub is_in_memory: bool,
    pub content: C,
}

/// What the consumer of the schedule must do with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settlement {
    Acknowledge,
    /// Have it delivered again, because some of its copies are stored nowhere.
    Return,
}

/// The lane `None` is that of the schedule.
pub(super) enum Event<I, D, C> {
    /// All copies of a message. It has no effects.
    Arrived(Vec<Due<I, D, C>>),
    /// The batch of a lane, with whether each copy is durable.
    Written(Option<D>, Vec<(Due<I, D, C>, bool)>),
    Tick,
}

pub(super) enum Effect<I, D, C> {
    Write(Option<D>, Vec<Due<I, D, C>>),
    Settle(I, Settlement),
}

pub(super) struct Lanes<I, D, C> {
    patience_ms: u64,
    /// By their due time, and then in the order of their arrival.
    early: BTreeMap<(u64, u64), Due<I, D, C>>,
    arrivals: u64,
    /// The destinations that have copies, or are slow.
    destinations: HashMap<D, Lane<I, D, C>>,
    postponing: Lane<I, D, C>,
    /// What the window holds.
    load: Load,
    /// For each message, the number of its copies in memory, and the destinations of those that are stored nowhere.
    open: BTreeMap<I, (usize, Vec<D>)>,
    /// The messages with such destinations, each with the time at which it is returned, or has been.
    refused: VecDeque<(u64, I, Vec<D>)>,
    returned: BTreeMap<I, (u64, Vec<D>)>,
    next_sweep_ms: u64,
}

struct Lane<I, D, C> {
    queue: VecDeque<Due<I, D, C>>,
    /// When the batch in flight has begun, and what it takes of the window.
    writing: Option<(u64, Load)>,
    slow_until_ms: u64,
}

#[derive(Clone, Copy, Default)]
struct Load {
    copies: usize,
    bytes: usize,
}

impl<I: Copy + Ord, D: Clone + Eq + Hash, C> Lanes<I, D, C> {
    pub(super) fn new(patience_ms: u64) -> Self {
        let (early, arrivals, destinations, load, open, refused, returned, next_sweep_ms) = Default::default();
        let postponing = Lane::new();
        Lanes { patience_ms, early, arrivals, destinations, postponing, load, open, refused, returned, next_sweep_ms }
    }

    pub(super) fn has_room(&self) -> bool {
        self.load.is_below(WINDOW) && self.refused.len() < MAX_REFUSED
    }

    pub(super) fn stays_uncrowded_with(&self, bytes: usize) -> bool {
        Load { copies: self.load.copies + 1, bytes: self.load.bytes + bytes }.is_below(CROWDED)
    }

    pub(super) fn is_writing(&self) -> bool {
        self.destinations.values().chain([&self.postponing]).any(|lane| lane.writing.is_some())
    }

    /// Whether the batch in flight to a destination has begun at or before `begun_ms`.
    pub(super) fn is_stalled(&self, destination: &D, begun_ms: u64) -> bool {
        let writing = self.destinations.get(destination).and_then(|lane| lane.writing);
        writing.is_some_and(|(since_ms, _)| since_ms <= begun_ms)
    }

    /// The moved copies join the lane of `to` with the next [`Event::Tick`], which is due at once.
    pub(super) fn redirect_stalled(&mut self, begun_ms: u64, to: &D, is_moved: impl Fn(&C) -> bool) {
        for (_, lane) in self.destinations.iter_mut().filter(|(name, _)| *name != to) {
            let Some((_, load)) = lane.writing.as_mut().filter(|(since_ms, _)| *since_ms <= begun_ms) else { continue };
            self.load.subtract(std::mem::take(load));
            for copy in std::mem::take(&mut lane.queue) {
                if is_moved(&copy.content) {
                    self.arrivals += 1;
                    self.early.insert((copy.due_ms, self.arrivals), Due { destination: to.clone(), ..copy });
                } else {
                    lane.queue.push_back(copy);
                }
            }
        }
    }

    pub(super) fn missing(&self, id: I) -> Option<&[D]> {
        self.returned.get(&id).map(|(_, destinations)| &destinations[..])
    }

    /// Returns when [`Event::Tick`] is needed.
    pub(super) fn next_tick_ms(&self, now_ms: u64) -> Option<u64> {
        let watched = self.destinations.values().take_while(|_| self.is_crowded());
        let stalls =
            watched.filter(|lane| lane.slow_until_ms <= now_ms).filter_map(|lane| lane.stall_ms(self.patience_ms));
        let due = self.early.first_key_value().map(|((due_ms, _), _)| *due_ms);
        stalls.chain(due).chain(self.refused.front().map(|(at_ms, ..)| *at_ms)).min()
    }

    pub(super) fn on_event(&mut self, now_ms: u64, event: Event<I, D, C>, out: &mut Vec<Effect<I, D, C>>) {
        match event {
            Event::Arrived(copies) => {
                for copy in copies {
                    self.returned.remove(&copy.id);
                    self.open.entry(copy.id).or_default().0 += 1;
                    self.load.add_if_in_memory(&copy);
                    self.arrivals += 1;
                    self.early.insert((copy.due_ms, self.arrivals), copy);
                }
                return;
            }
            Event::Written(name, batch) => {
                let lane = match &name {
                    Some(name) => self.destinations.get_mut(name).expect("a lane stays while it has a batch"),
                    None => &mut self.postponing,
                };
                self.load.subtract(lane.writing.take().unwrap_or_default().1);
                for (copy, is_durable) in batch {
                    match (is_durable, &name) {
                        (true, _) => self.finish(now_ms, copy.id, None, out),
                        (false, Some(_)) => {
                            self.load.add_if_in_memory(&copy);
                            self.postponing.queue.push_back(copy);
                        }
                        (false, None) => self.finish(now_ms, copy.id, Some(copy.destination), out),
                    }
                }
            }
            Event::Tick => {}
        }
        self.return_refused(now_ms, out);
        self.start_batches(now_ms, out);
    }

    fn is_crowded(&self) -> bool {
        !self.load.is_below(CROWDED)
    }

    /// Notes that a copy has left the memory. Its destination is `missing` if it is stored nowhere.
    fn finish(&mut self, now_ms: u64, id: I, missing: Option<D>, out: &mut Vec<Effect<I, D, C>>) {
        let (copies, mut destinations) = self.open.remove(&id).expect("a message is open while it has a copy");
        destinations.extend(missing);
        if copies > 1 {
            self.open.insert(id, (copies - 1, destinations));
        } else if destinations.is_empty() {
            out.push(Effect::Settle(id, Settlement::Acknowledge));
        } else {
            self.refused.push_back((now_ms + RETURN_DELAY_MS, id, destinations));
        }
    }

    fn return_refused(&mut self, now_ms: u64, out: &mut Vec<Effect<I, D, C>>) {
        if self.next_sweep_ms <= now_ms {
            self.returned.retain(|_, (at_ms, _)| now_ms < *at_ms + RETURN_PATIENCE_MS);
            self.next_sweep_ms = now_ms + RETURN_PATIENCE_MS;
        }
        while let Some((_, id, destinations)) = self.refused.pop_front_if(|(at_ms, ..)| *at_ms <= now_ms) {
            self.returned.insert(id, (now_ms, destinations));
            out.push(Effect::Settle(id, Settlement::Return));
        }
    }

    fn start_batches(&mut self, now_ms: u64, out: &mut Vec<Effect<I, D, C>>) {
        while let Some(first) = self.early.first_entry().filter(|first| first.key().0 <= now_ms) {
            let copy = first.remove();
            self.destinations.entry(copy.destination.clone()).or_insert_with(Lane::new).queue.push_back(copy);
        }
        let is_crowded = self.is_crowded();
        self.destinations.retain(|name, lane| {
            out.extend(lane.next_batch(now_ms).map(|batch| Effect::Write(Some(name.clone()), batch)));
            if is_crowded && lane.stall_ms(self.patience_ms).is_some_and(|at_ms| at_ms <= now_ms) {
                lane.slow_until_ms = now_ms + SLOW_FACTOR * self.patience_ms;
            }
            let is_slow = now_ms < lane.slow_until_ms;
            if let Some((_, load)) = lane.writing.as_mut().filter(|_| is_crowded && is_slow) {
                self.load.subtract(std::mem::take(load));
                self.postponing.queue.append(&mut lane.queue);
            }
            is_slow || lane.writing.is_some()
        });
        out.extend(self.postponing.next_batch(now_ms).map(|batch| Effect::Write(None, batch)));
    }
}

impl<I, D, C> Lane<I, D, C> {
    fn new() -> Self {
        Lane { queue: VecDeque::new(), writing: None, slow_until_ms: 0 }
    }

    /// Returns when the batch in flight makes its destination slow.
    fn stall_ms(&self, patience_ms: u64) -> Option<u64> {
        self.writing.map(|(since_ms, _)| since_ms + patience_ms)
    }

    fn next_batch(&mut self, now_ms: u64) -> Option<Vec<Due<I, D, C>>> {
        if self.queue.is_empty() || self.writing.is_some() {
            return None;
        }
        let (mut batch, mut size, mut load) = (Vec::new(), Load::default(), Load::default());
        while let Some(copy) = self.queue.pop_front_if(|_| size.is_below(BATCH)) {
            size.add(copy.bytes);
            load.add_if_in_memory(&copy);
            batch.push(copy);
        }
        self.writing = Some((now_ms, load));
        Some(batch)
    }
}

impl Load {
    fn is_below(self, limit: Load) -> bool {
        self.copies < limit.copies && self.bytes < limit.bytes
    }

    fn add(&mut self, bytes: usize) {
        *self = Load { copies: self.copies + 1, bytes: self.bytes + bytes };
    }

    fn add_if_in_memory<I, D, C>(&mut self, copy: &Due<I, D, C>) {
        if copy.is_in_memory {
            self.add(copy.bytes);
        }
    }

    fn subtract(&mut self, part: Load) {
        *self = Load { copies: self.copies - part.copies, bytes: self.bytes - part.bytes };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// The content of a copy is the number of its message.
    type Batch = Vec<Due<usize, usize, u32>>;

    impl Default for Lanes<usize, usize, u32> {
        fn default() -> Self {
            Lanes::new(1000)
        }
    }

    /// An entry of the schedule. It is delivered 100 ms before it is due.
    #[derive(Clone)]
    struct Stored {
        destinations: Vec<usize>,
        due_ms: u64,
        number: u32,
    }

    /// The schedule, the destinations and the driver. Only destination 0 answers before `stalled_until_ms`.
    #[derive(Default)]
    struct World {
        now_ms: u64,
        schedule: Vec<Stored>,
        /// The entries that are neither acknowledged nor delivered, and those that are delivered.
        waiting: BTreeSet<usize>,
        delivered: BTreeSet<usize>,
        lanes: Lanes<usize, usize, u32>,
        in_flight: Vec<(Option<usize>, Batch)>,
        stored: BTreeMap<usize, Vec<u32>>,
        stalled_until_ms: u64,
        returns: usize,
        /// Whether contents are left in the schedule instead of crowding the window.
        leaves_contents: bool,
    }

    impl World {
        /// Each message is given with its destinations. One is due in each millisecond.
        fn new(messages: impl IntoIterator<Item = Vec<usize>>) -> World {
            let stored = |(number, destinations)| Stored { destinations, due_ms: u64::from(number), number };
            let schedule = Vec::from_iter((0u32..).zip(messages).map(stored));
            World { waiting: (0..schedule.len()).collect(), schedule, ..World::default() }
        }

        fn feed(&mut self, event: Event<usize, usize, u32>) {
            let mut effects = Vec::new();
            self.lanes.on_event(self.now_ms, event, &mut effects);
            for effect in effects {
                match effect {
                    Effect::Settle(id, settlement) => {
                        assert!(self.delivered.remove(&id), "a message is settled twice");
                        self.waiting.extend((settlement == Settlement::Return).then_some(id));
                        self.returns += usize::from(settlement == Settlement::Return);
                    }
                    Effect::Write(lane, batch) => {
                        assert!(batch.iter().all(|copy| copy.due_ms <= self.now_ms), "a copy is early");
                        self.in_flight.push((lane, batch));
                    }
                }
            }
        }

        /// Lets 20 ms pass. A write fails with the probability `refusals`, and a batch ends in a crash with `crashes`.
        fn step(&mut self, random: &mut StdRng, refusals: f64, crashes: f64) {
            self.now_ms += 20;
            let ready = self.waiting.iter().copied().filter(|id| self.schedule[*id].due_ms <= self.now_ms + 100);
            for id in Vec::from_iter(ready) {
                if !self.lanes.has_room() {
                    break;
                }
                let Stored { destinations, due_ms, number } = self.schedule[id].clone();
                let is_in_memory = !self.leaves_contents || self.lanes.stays_uncrowded_with(1);
                let copy = |destination: &usize| Due {
                    id,
                    destination: *destination,
                    due_ms,
                    bytes: 1,
                    is_in_memory,
                    content: number,
                };
                let copies = self.lanes.missing(id).unwrap_or(&destinations).iter().map(copy).collect();
                self.delivered.extend(self.waiting.take(&id));
                self.feed(Event::Arrived(copies));
            }
            if self.lanes.next_tick_ms(self.now_ms).is_some_and(|at_ms| at_ms <= self.now_ms) {
                self.feed(Event::Tick);
            }
            for (lane, batch) in std::mem::take(&mut self.in_flight) {
                if lane > Some(0) && self.now_ms < self.stalled_until_ms {
                    self.in_flight.push((lane, batch));
                    continue;
                }
                let outcomes = Vec::from_iter(batch.into_iter().map(|copy| (copy, !random.random_bool(refusals))));
                for (Due { destination, content: number, .. }, _) in
                    outcomes.iter().filter(|(_, is_durable)| *is_durable)
                {
                    if lane.is_some() {
                        self.stored.entry(*destination).or_default().push(*number);
                    } else {
                        self.waiting.insert(self.schedule.len());
                        let (destinations, due_ms) = (vec![*destination], self.now_ms + 10_000);
                        self.schedule.push(Stored { destinations, due_ms, number: *number });
                    }
                }
                if random.random_bool(crashes) {
                    self.waiting.append(&mut self.delivered);
                    (self.lanes, self.in_flight) = Default::default();
                    return;
                }
                self.feed(Event::Written(lane, outcomes));
            }
        }

        fn finish(&mut self, random: &mut StdRng) {
            while !self.waiting.is_empty() || !self.delivered.is_empty() {
                assert!(self.now_ms < 100_000, "messages are left over");
                self.step(random, 0.0, 0.0);
            }
            assert_eq!((self.lanes.load.copies, self.lanes.load.bytes, self.lanes.open.len()), (0, 0, 0));
        }
    }

    #[test]
    fn only_the_selected_copies_of_a_stalled_destination_are_redirected() {
        let (random, mut world) = (&mut StdRng::seed_from_u64(0), World::new(vec![vec![1]; 1100]));
        world.stalled_until_ms = 1000;
        while world.lanes.has_room() {
            world.step(random, 0.0, 0.0);
        }
        // The first batch has begun at 20 ms.
        assert!(!world.lanes.is_stalled(&1, 19) && world.lanes.is_stalled(&1, 20));
        world.lanes.redirect_stalled(19, &0, |_| true);
        assert!(!world.lanes.has_room());
        world.lanes.redirect_stalled(20, &0, |number| (100..900).contains(number));
        world.finish(random);
        assert_eq!(world.stored[&0], Vec::from_iter(100..900));
        assert_eq!(world.stored[&1], Vec::from_iter((0..100).chain(900..1100)));
    }

    #[test]
    fn no_refusal_loses_or_repeats_a_copy_and_a_crash_only_repeats() {
        for (seed, crashes) in (0..10).zip([0.0, 0.02].into_iter().cycle()) {
            let random = &mut StdRng::seed_from_u64(seed);
            let mut world = World::new(vec![vec![0, 1]; 300]);
            (0..700).for_each(|_| world.step(random, 0.3, crashes));
            world.finish(random);
            assert!(world.returns > 0 || crashes > 0.0, "seed {seed} proves nothing");
            for destination in 0..2 {
                let mut numbers = world.stored[&destination].clone();
                numbers.sort_unstable();
                numbers.dedup_by(|one, other| crashes > 0.0 && one == other);
                assert_eq!(numbers, Vec::from_iter(0..300), "seed {seed}");
            }
        }
    }

    #[test]
    fn a_destination_that_stores_each_batch_within_the_patience_keeps_its_order() {
        let (random, mut world) = (&mut StdRng::seed_from_u64(0), World::new(vec![vec![1]; 5000]));
        while world.stored.get(&1).is_none_or(|numbers| numbers.len() < 5000) {
            assert_eq!(world.schedule.len(), 5000, "a copy is postponed at {} ms", world.now_ms);
            world.stalled_until_ms = (world.now_ms / 900 + 1) * 900;
            world.step(random, 0.0, 0.0);
        }
        assert_eq!(world.stored[&1], Vec::from_iter(0..5000));
        assert!(world.now_ms > 15_000, "it was never far behind");
    }

    #[test]
    fn stalled_destinations_whose_contents_are_left_in_the_schedule_keep_their_order_and_delay_no_other() {
        let random = &mut StdRng::seed_from_u64(0);
        let world = World::new((0..8000).map(|number| vec![number % 8]));
        let mut world = World { leaves_contents: true, stalled_until_ms: 9000, ..world };
        while world.now_ms < 8000 {
            world.step(random, 0.0, 0.0);
            assert!(world.stored[&0].len() as u64 >= world.now_ms / 8, "late at {} ms", world.now_ms);
        }
        world.finish(random);
        assert_eq!(world.schedule.len(), 8000, "a copy is postponed");
        for (destination, numbers) in &world.stored {
            assert_eq!(*numbers, Vec::from_iter((*destination as u32..8000).step_by(8)));
        }
    }

    #[test]
    fn stalled_destinations_keep_their_order_while_there_is_room_and_delay_no_other_when_there_is_none() {
        for (messages, stalled, keeps_order) in [(200, 2, true), (3000, 1, false), (1500, 16, false)] {
            let random = &mut StdRng::seed_from_u64(0);
            let mut world = World::new(vec![Vec::from_iter(0..=stalled); messages as usize]);
            world.stalled_until_ms = 5000;
            // The schedule takes 256 copies in a step, so it needs two seconds for those of 16 destinations.
            while world.now_ms < 4000 {
                world.step(random, 0.0, 0.0);
            }
            assert_eq!(world.stored, BTreeMap::from([(0, Vec::from_iter(0..messages))]), "{messages} {stalled}");
            world.finish(random);
            assert_eq!(world.schedule.len() == messages as usize, keeps_order, "{messages} {stalled}");
            for numbers in world.stored.values_mut() {
                assert!(numbers.is_sorted() || !keeps_order);
                numbers.sort_unstable();
                assert_eq!(*numbers, Vec::from_iter(0..messages), "{messages} {stalled}");
            }
        }
    }
}
