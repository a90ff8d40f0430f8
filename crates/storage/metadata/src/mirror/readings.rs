//! The state machine of a [`Mirror`](super::Mirror).
//!
//! **Invariant:** when the reading that a caller awaits is finished, the copy has every change that was noted before the
//! caller came. A reading that fails or is cancelled loses nothing.

use std::collections::BTreeSet;

/// What has changed in the store, and is not in the copy yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Unread<K> {
    /// Whether changes may have been missed.
    pub is_everything: bool,
    pub keys: BTreeSet<K>,
}

/// Readings are numbered from 1, and one runs at a time.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Readings<K> {
    /// What the next reading gets.
    unread: Unread<K>,
    begun: u64,
    /// The last reading that has succeeded.
    finished: u64,
}

impl<K> Default for Unread<K> {
    fn default() -> Self {
        Unread { is_everything: false, keys: BTreeSet::new() }
    }
}

impl<K> Default for Readings<K> {
    fn default() -> Self {
        Readings { unread: Unread::default(), begun: 0, finished: 0 }
    }
}

impl<K: Ord> Readings<K> {
    pub(super) fn note(&mut self, key: K) {
        self.unread.keys.insert(key);
    }

    pub(super) fn note_everything(&mut self) {
        self.unread.is_everything = true;
    }

    /// Returns the reading after which the copy has all that has been noted, unless it has that now.
    pub(super) fn awaited(&self) -> Option<u64> {
        let has_unread = self.unread.is_everything || !self.unread.keys.is_empty();
        Some(self.begun + u64::from(has_unread)).filter(|awaited| *awaited > self.finished)
    }

    pub(super) fn is_current(&self) -> bool {
        self.awaited().is_none()
    }

    pub(super) fn finished(&self) -> u64 {
        self.finished
    }

    /// Returns what a new reading must read. No other one may be running.
    pub(super) fn begin_unless_finished(&mut self, awaited: u64) -> Option<Unread<K>> {
        if self.finished >= awaited {
            return None;
        }
        self.begun += 1;
        Some(std::mem::take(&mut self.unread))
    }

    pub(super) fn finish(&mut self) {
        self.finished = self.begun;
    }

    /// Takes back what the running reading has not read.
    pub(super) fn give_back(&mut self, mut rest: Unread<K>) {
        self.unread.is_everything |= rest.is_everything;
        self.unread.keys.append(&mut rest.keys);
    }
}

#[cfg(test)]
mod tests {
    use runtime::HashSet;

    use super::*;

    /// Two nodes, each with the number of its last write. Two callers come at any time, and a reading may be given up at any step.
    #[derive(Clone, Default, PartialEq, Eq, Hash)]
    struct World {
        readings: Readings<usize>,
        stored: [u8; 2],
        noted: [u8; 2],
        copy: [u8; 2],
        /// The reading that a caller awaits, and what was noted when it came.
        callers: Vec<(u64, [u8; 2])>,
        arrivals: u8,
        cancellations: u8,
        /// What the running reading has left to read.
        running: Option<Unread<usize>>,
        /// A key and its value, which the store has sent to that reading.
        on_its_way: Option<(usize, u8)>,
    }

    const STEPS: [fn(&mut World) -> Option<()>; 9] = [
        |world| world.write(0),
        |world| world.write(1),
        |world| world.report(0),
        |world| world.report(1),
        World::lose_events,
        World::arrive,
        World::begin,
        World::read,
        World::cancel,
    ];

    impl World {
        fn write(&mut self, key: usize) -> Option<()> {
            (self.stored.iter().sum::<u8>() < 3).then(|| self.stored[key] += 1)
        }

        fn report(&mut self, key: usize) -> Option<()> {
            (self.noted[key] < self.stored[key]).then_some(())?;
            self.noted[key] += 1;
            self.readings.note(key);
            Some(())
        }

        fn lose_events(&mut self) -> Option<()> {
            (self.noted != self.stored).then_some(())?;
            self.noted = self.stored;
            self.readings.note_everything();
            Some(())
        }

        fn arrive(&mut self) -> Option<()> {
            (self.arrivals < 2).then(|| self.arrivals += 1)?;
            self.callers.push((self.readings.awaited().unwrap_or(0), self.noted));
            Some(())
        }

        fn begin(&mut self) -> Option<()> {
            let (awaited, _) = self.callers.first().filter(|_| self.running.is_none())?;
            let mut unread = self.readings.begin_unless_finished(*awaited)?;
            if std::mem::take(&mut unread.is_everything) {
                unread.keys.extend([0, 1]);
            }
            self.running = Some(unread);
            Some(())
        }

        fn read(&mut self) -> Option<()> {
            let unread = self.running.as_mut()?;
            match (self.on_its_way.take(), unread.keys.first().copied()) {
                (Some((key, value)), _) => {
                    assert!(value >= self.copy[key], "the copy goes back");
                    self.copy[key] = value;
                    unread.keys.remove(&key);
                }
                (None, Some(key)) => self.on_its_way = Some((key, self.stored[key])),
                (None, None) => {
                    self.readings.finish();
                    self.running = None;
                }
            }
            Some(())
        }

        fn cancel(&mut self) -> Option<()> {
            (self.cancellations < 2).then(|| self.cancellations += 1)?;
            self.readings.give_back(self.running.take()?);
            self.on_its_way = None;
            Some(())
        }
    }

    #[test]
    fn in_every_interleaving_a_caller_gets_what_was_noted_before_it_came() {
        let mut seen = HashSet::default();
        let mut unexplored = vec![World::default()];
        let mut answers_after_changes = 0;
        while let Some(world) = unexplored.pop() {
            for step in STEPS {
                let mut next = world.clone();
                if step(&mut next).is_none() {
                    continue;
                }
                let finished = next.readings.finished();
                for (_, noted) in next.callers.extract_if(.., |(awaited, _)| *awaited <= finished) {
                    assert!((0..2).all(|key| next.copy[key] >= noted[key]), "{:?} lacks {noted:?}", next.copy);
                    answers_after_changes += usize::from(noted != [0, 0]);
                }
                if seen.insert(next.clone()) {
                    unexplored.push(next);
                }
            }
        }
        assert!(answers_after_changes > 0);
    }
}
