//! Every order of events on three brokers: broker 0 asks, and the others make changes.
//!
//! Each step is atomic and may wait for ever, which covers pauses of any length, stopped clocks, and partitions in either
//! direction. Changes are the bits of a number.

use std::collections::BTreeSet;

use runtime::HashSet;

use crate::{Change, Prover, Question, Request};

const ASKER: u8 = 0;
const WRITERS: [u8; 2] = [1, 2];

/// What may still happen.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Budget {
    /// By writer.
    changes: [u8; 2],
    requests: u8,
    restarts: u8,
    /// Whether broker 2 may stop for good and leave the list.
    may_leave: bool,
    /// Whether broker 2 may lose its registration and go on.
    may_lose_session: bool,
    /// Whether broker 2 confirms changes although it is not on the roster.
    ignores_roster: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    budget: Budget,
    stored: u8,
    confirmed: u8,
    /// Whether broker 2 is registered. The others always are, and are on the roster.
    is_listed: bool,
    roster: Roster,
    has_left: bool,
    asker: Asker,
    writers: [Writer; 2],
}

/// What has happened to broker 2 on the roster.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Roster {
    NotAdded,
    Added,
    Removed,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Asker {
    prover: Prover<u8, u8>,
    /// Counts its restarts.
    process: u8,
    copy: u8,
    /// The requests that wait, each with what was confirmed when it arrived.
    requests: Vec<(Request, u8)>,
    /// A question to the members, with those that have said yes.
    poll: Option<(Question<u8>, BTreeSet<u8>)>,
    /// A question to the store, with what the store had when it was asked.
    sync: Option<(Question<u8>, u8)>,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Writer {
    prover: Prover<u8, u8>,
    /// A change that is stored and not confirmed, with the process that has been told.
    unconfirmed: Option<(u8, Option<u8>)>,
    /// A call that makes a process catch up, and whether that has synced.
    catch_up: Option<(u8, Change, bool)>,
}

impl World {
    /// The writers begin by knowing that the asker has missed nothing.
    fn new(budget: Budget, is_listed: bool) -> World {
        let (asker, writers) = Default::default();
        let roster = if is_listed { Roster::Added } else { Roster::NotAdded };
        let mut world = World { budget, stored: 0, confirmed: 0, is_listed, roster, has_left: false, asker, writers };
        for broker in 0..3 {
            world.read_list(broker);
        }
        for writer in &mut world.writers {
            let through = writer.prover.begin_catch_up(&0).unwrap();
            writer.prover.on_caught_up(&0, through);
        }
        world
    }

    fn read_list(&mut self, broker: u8) {
        let others = BTreeSet::from_iter(
            (0..2 + u8::from(self.is_listed || self.roster == Roster::Added)).filter(|other| *other != broker),
        );
        match broker {
            ASKER => self.asker.prover.on_listed(others),
            _ => self.writers[usize::from(broker) - 1].prover.on_listed(others),
        }
    }

    /// Returns the worlds that one step leads to.
    fn next(&self) -> Vec<World> {
        let mut worlds = Vec::new();
        let mut step = |change: &dyn Fn(&mut World) -> Option<()>| {
            let mut world = self.clone();
            worlds.extend(change(&mut world).map(|()| world));
        };
        step(&World::request);
        step(&World::poll);
        step(&World::end_poll);
        step(&World::sync);
        step(&World::restart_asker);
        step(&World::join_or_leave);
        step(&|world| {
            let prover = &mut world.writers[0].prover;
            prover.on_synced(&prover.question());
            Some(())
        });
        for broker in [ASKER, 1] {
            step(&|world| {
                world.read_list(broker);
                Some(())
            });
            step(&|world| world.update_roster(broker));
        }
        let is_running = self.is_listed || self.has_left && self.budget.may_lose_session;
        for writer in WRITERS.into_iter().filter(|writer| *writer == 1 || is_running) {
            for of_writer in [World::write, World::tell, World::confirm, World::catch_up, World::agree, World::restart]
            {
                step(&|world| of_writer(world, usize::from(writer) - 1));
            }
        }
        worlds
    }

    fn request(&mut self) -> Option<()> {
        self.budget.requests = self.budget.requests.checked_sub(1)?;
        self.asker.requests.push((self.asker.prover.on_request(), self.confirmed));
        Some(())
    }

    /// A new question replaces one that has timed out.
    fn poll(&mut self) -> Option<()> {
        self.asker.prover.has_waiting_requests().then_some(())?;
        self.asker.poll = Some((self.asker.prover.question(), BTreeSet::new()));
        Some(())
    }

    fn agree(&mut self, index: usize) -> Option<()> {
        let (question, agreeing) = self.asker.poll.as_mut()?;
        let is_asked = question.members.contains(&WRITERS[index]);
        (is_asked && self.writers[index].prover.agrees(&ASKER, &self.asker.process, &question.members)).then_some(())?;
        agreeing.insert(WRITERS[index]);
        Some(())
    }

    fn end_poll(&mut self) -> Option<()> {
        let (question, agreeing) = self.asker.poll.take()?;
        self.asker.prover.on_agreed(&question, &agreeing).then_some(())
    }

    fn sync(&mut self) -> Option<()> {
        match self.asker.sync.take() {
            None => self.asker.sync = Some((self.asker.prover.question(), self.stored)),
            Some((question, stored)) => {
                self.asker.copy |= stored;
                self.asker.prover.on_synced(&question);
            }
        }
        Some(())
    }

    fn restart_asker(&mut self) -> Option<()> {
        self.budget.restarts = self.budget.restarts.checked_sub(1)?;
        // The new process has loaded nothing yet.
        self.asker = Asker { process: self.asker.process + 1, ..Asker::default() };
        Some(())
    }

    fn join_or_leave(&mut self) -> Option<()> {
        (!self.has_left && (!self.is_listed || self.budget.may_leave)).then_some(())?;
        self.has_left = self.is_listed;
        self.is_listed = !self.is_listed;
        Some(())
    }

    /// A broker adds what its last reading has listed. Broker 2 may have left since then.
    fn update_roster(&mut self, broker: u8) -> Option<()> {
        let prover = if broker == ASKER { &self.asker.prover } else { &self.writers[0].prover };
        self.roster = match self.roster {
            Roster::NotAdded if prover.listed.contains(&2) => Roster::Added,
            Roster::Added if !self.is_listed => Roster::Removed,
            Roster::NotAdded | Roster::Added | Roster::Removed => return None,
        };
        Some(())
    }

    fn write(&mut self, index: usize) -> Option<()> {
        self.writers[index].unconfirmed.is_none().then_some(())?;
        self.budget.changes[index] = self.budget.changes[index].checked_sub(1)?;
        let change = 1 << (4 * index as u8 + self.budget.changes[index]);
        self.stored |= change;
        self.writers[index].unconfirmed = Some((change, None));
        Some(())
    }

    fn tell(&mut self, index: usize) -> Option<()> {
        let (change, told) = self.writers[index].unconfirmed.as_mut()?;
        self.asker.copy |= *change;
        *told = Some(self.asker.process);
        Some(())
    }

    fn confirm(&mut self, index: usize) -> Option<()> {
        (index == 0 || self.roster == Roster::Added || self.budget.ignores_roster).then_some(())?;
        let (change, told) = self.writers[index].unconfirmed.take()?;
        self.writers[index].prover.on_change(|process| Some(*process) == told);
        self.confirmed |= change;
        Some(())
    }

    fn catch_up(&mut self, index: usize) -> Option<()> {
        let (Writer { prover, catch_up, .. }, asker) = (&mut self.writers[index], &mut self.asker);
        match catch_up.take() {
            None => *catch_up = Some((asker.process, prover.begin_catch_up(&asker.process)?, false)),
            Some((process, through, false)) if process == asker.process => {
                asker.copy |= self.stored;
                *catch_up = Some((process, through, true));
            }
            Some((_, _, false)) => {}
            Some((process, through, true)) => prover.on_caught_up(&process, through),
        }
        Some(())
    }

    fn restart(&mut self, index: usize) -> Option<()> {
        self.budget.restarts = self.budget.restarts.checked_sub(1)?;
        self.writers[index] = Writer::default();
        self.read_list(WRITERS[index]);
        Some(())
    }
}

/// What the final answers of all interleavings amount to.
#[derive(Debug, Default, PartialEq)]
struct Findings {
    has_wrong_answer: bool,
    /// Whether a request was answered after a change, while no question to the store was under way.
    has_answer_after_change: bool,
}

const SAFE: Findings = Findings { has_wrong_answer: false, has_answer_after_change: true };

fn explore(start: World) -> Findings {
    let mut findings = Findings::default();
    let mut seen = HashSet::from_iter([start.clone()]);
    let mut unexplored = vec![start];
    while let Some(world) = unexplored.pop() {
        for mut next in world.next() {
            let Asker { prover, copy, requests, .. } = &mut next.asker;
            for (_, confirmed) in requests.extract_if(.., |(request, _)| prover.is_proven(*request)) {
                findings.has_wrong_answer |= confirmed & !*copy != 0;
                findings.has_answer_after_change |= confirmed != 0 && world.asker.sync.is_none();
            }
            let has_questions_left = next.budget.requests > 0 || !next.asker.requests.is_empty();
            if has_questions_left && seen.insert(next.clone()) {
                unexplored.push(next);
            }
        }
    }
    findings
}

#[test]
fn no_answer_lacks_a_confirmed_change() {
    for (changes, requests) in [([2, 0], 1), ([1, 1], 1), ([1, 0], 2)] {
        assert_eq!(explore(World::new(Budget { changes, requests, ..Budget::default() }, true)), SAFE);
    }
}

#[test]
fn no_answer_lacks_a_change_across_a_restart() {
    let budget = Budget { changes: [1, 0], requests: 1, restarts: 1, ..Budget::default() };
    assert_eq!(explore(World::new(budget, true)), SAFE);
}

#[test]
fn no_answer_lacks_the_change_of_a_broker_that_joins_and_leaves() {
    for may_lose_session in [false, true] {
        let budget = Budget { changes: [0, 1], requests: 1, may_leave: true, may_lose_session, ..Budget::default() };
        assert_eq!(explore(World::new(budget, false)), SAFE);
    }
}

/// This also shows that the search finds a wrong answer.
#[test]
fn without_the_roster_an_answer_can_lack_the_change_of_a_new_broker() {
    let budget = Budget { changes: [0, 1], requests: 1, ignores_roster: true, ..Budget::default() };
    assert!(explore(World::new(budget, false)).has_wrong_answer);
}
