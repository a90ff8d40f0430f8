//! The driver. All steps of a kind share one cluster, and each has a name of its own.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;

use futures_util::FutureExt as _;
use metadata::Expected;
use tokio::time::timeout;

use super::deletions::{Deletion, End};
use super::freezing::{Delayed, Freezer, Knowledge, StepId};
use super::things::Thing;
use crate::simulation::node::report_session_timeout;
use crate::simulation::script::*;
use crate::simulation::steps::Step;

const SETTINGS: &str =
    "forceDeleteNamespaceAllowed=true forceDeleteTenantAllowed=true loadBalancerSheddingEnabled=false";

/// What nodes log when one of them is frozen, and when a deletion is overtaken.
const EXPECTED_WARNINGS: &[&str] = &[
    "ownership node of the bundle was deleted or taken over",
    "topic closed without storing its final state",
    "topic fenced",
    "managed ledger fenced",
    "write failed, recovering",
    "cannot open topic",
    "connection lost",
    "cannot compact the topic",
    "changed policies are stored, but not yet in effect",
    "cannot delete the policies of a deleted topic",
];

/// The contents of the two things of one name.
const PREDECESSOR: &str = "predecessor";
const SUCCESSOR: &str = "successor";

/// No session expires, because that would refuse the late write. The nodes are told a timeout that no freeze reaches.
const SESSION_TIMEOUT: Duration = Duration::from_secs(300);

/// After a shorter freeze, the other nodes would wait longer before the next takeover.
const SHORTEST_FREEZE: Duration = Duration::from_secs(11);

/// The time from the end of a node's registration until all other nodes take its bundles.
const TAKEOVER: Duration = Duration::from_millis(2500);

/// The limit for each phase, such as the creation of the successor.
const PHASE_LIMIT: Duration = Duration::from_secs(60);

/// The time for which the steps after the end of a deletion still count, such as the removal of its ledgers.
const AFTERMATH: Duration = Duration::from_secs(2);

/// A node that has taken no step with the name for this long is done with it.
const QUIET: Duration = Duration::from_secs(5);

/// The time for which a thing may look different, or be unavailable, while caches and bundles settle.
const SETTLING: Duration = Duration::from_secs(15);

/// The steps depend on which node owns what. A sweep ends when this many deletions in a row have had no new step.
const MISSES: usize = 3;

/// The number of steps that are drawn for each role. More are drawn while none has led to a successor.
const DRAWN_STEPS: usize = 3;
const MOST_DRAWN_STEPS: usize = 20;

#[derive(Clone, Copy)]
pub(super) struct Kind {
    pub(super) thing: &'static dyn Thing,
    pub(super) deletion: Deletion,
    pub(super) roles: &'static [Role],
    pub(super) settings: &'static str,
}

/// The node that is frozen. The owner is that of the thing's [home](Thing::home).
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Role {
    /// The owner, which also gets the request.
    Owner,
    /// Another node, which gets the request.
    Caller,
    /// The owner, while another node gets the request.
    Callee,
}

struct Sweep {
    kind: Kind,
    nodes: [Server; 3],
    names: usize,
    /// The roles in which a successor was created during a freeze.
    proven: Vec<Role>,
    failures: Vec<String>,
}

/// One deletion.
struct Case<'a> {
    thing: &'static dyn Thing,
    name: &'a str,
    frozen: &'a Server,
    /// The node that finishes the deletion and creates the successor.
    other: &'a Server,
    /// What the successor must look like.
    expected: Value,
    freezer: Freezer,
    end: &'a Cell<Option<End>>,
}

enum Outcome {
    /// The successor has stayed as it was.
    Spared,
    /// The step proves nothing for this reason, such as that the other nodes could not create a successor.
    LeftOut(String),
    Harmed(String),
}

impl Kind {
    /// Delays the first step of one deletion, the second of the next, and so on until each has been delayed.
    /// `SIM_STEPS=TEXT` chooses the steps whose [shape](StepId::shape) contains that text.
    pub(super) fn check_every_step(self) {
        script(async move || {
            let mut sweep = Sweep::start(self).await;
            let chosen: &'static str = std::env::var("SIM_STEPS").unwrap_or_default().leak();
            for &role in self.roles {
                let mut covered = BTreeSet::new();
                let mut misses = 0;
                while misses < MISSES {
                    let known = covered.clone();
                    let delayed = sweep.play(role, move |id| id.shape.contains(chosen) && !known.contains(id)).await;
                    misses = if delayed.is_some() { 0 } else { misses + 1 };
                    covered.extend(delayed);
                }
            }
            // A role may have none of the chosen steps.
            sweep.judge(if chosen.is_empty() { self.roles } else { &[] });
        });
    }

    /// In each role, counts the steps of one deletion, and then delays some that the seed draws.
    pub(super) fn check_drawn_steps(self) {
        script(async move || {
            let mut sweep = Sweep::start(self).await;
            for &role in self.roles {
                let seen = Rc::new(RefCell::new(Vec::new()));
                let noted = seen.clone();
                let note = move |id: &StepId| {
                    noted.borrow_mut().push(id.clone());
                    false
                };
                sweep.play(role, note).await;
                let steps = seen.take();
                assert!(!steps.is_empty(), "{role:?}: the deletion has no step");
                for draw in 0..MOST_DRAWN_STEPS {
                    if draw >= DRAWN_STEPS && !sweep.proven.is_empty() {
                        break;
                    }
                    let drawn = steps[runtime::random::value::<u32>() as usize % steps.len()].clone();
                    sweep.play(role, move |id| *id == drawn).await;
                }
            }
            sweep.judge(&[]);
        });
    }

    /// For each of the texts, delays the first step whose [shape](StepId::shape) contains it.
    pub(super) fn check_steps(self, role: Role, shapes: &'static [&'static str]) {
        script(async move || {
            let mut sweep = Sweep::start(self).await;
            for shape in shapes {
                let delayed = sweep.play(role, move |id| id.shape.contains(shape)).await;
                assert!(delayed.is_some(), "the deletion has no step like `{shape}`");
            }
            sweep.judge(&[role]);
        });
    }
}

impl Sweep {
    async fn start(kind: Kind) -> Sweep {
        EXPECTED_WARNINGS.iter().copied().for_each(announce);
        report_session_timeout(SESSION_TIMEOUT);
        runtime::simulation::speed_up_network();
        let nodes = nodes(&format!("{SETTINGS} {}", kind.settings)).await;
        Sweep { kind, nodes, names: 0, proven: Vec::new(), failures: Vec::new() }
    }

    /// Delays the first step of a new deletion that is wanted, and returns it.
    async fn play(&mut self, role: Role, is_wanted: impl Fn(&StepId) -> bool + 'static) -> Option<StepId> {
        self.names += 1;
        let name = format!("late{:04}", self.names);
        let played = self.delay(&name, role, is_wanted).await;
        // The name is not used again. This only keeps the cluster small.
        drop(attempt(self.kind.thing.discard(&self.nodes[0], &name)).await);
        Server::close_pulsar_clients().await;

        let (Delayed { id, number, step, .. }, outcome) = played?;
        let line = format!("{role:?}, step {number} ({step}): {outcome}");
        eprintln!("{line}");
        if !matches!(outcome, Outcome::LeftOut(_)) {
            self.proven.push(role);
        }
        if matches!(outcome, Outcome::Harmed(_)) {
            self.failures.push(line);
        }
        Some(id)
    }

    async fn delay(
        &self,
        name: &str,
        role: Role,
        is_wanted: impl Fn(&StepId) -> bool + 'static,
    ) -> Option<(Delayed, Outcome)> {
        let Kind { thing, deletion, .. } = self.kind;
        let creator = &self.nodes[self.names % 3];
        thing.create(creator, name, PREDECESSOR).await;
        let owner = self.owner_of(&thing.home(name)).await;
        let [owner, second, third] = [0, 1, 2].map(|distance| &self.nodes[(owner + distance) % 3]);
        let (asked, frozen) = match role {
            Role::Owner => (owner, owner),
            Role::Caller => (second, second),
            Role::Callee => (second, owner),
        };
        // This also fills the caches of the nodes.
        thing.describe(third, name).await;
        let before = thing.describe(asked, name).await;
        assert!(before.to_string().contains(PREDECESSOR), "{name} is not filled: {before}");
        let expected = serde_json::from_str(&before.to_string().replace(PREDECESSOR, SUCCESSOR)).unwrap();

        let deleting = deletion.prepare(thing, asked, name).await;
        let knowledge = match (role, deletion.knowledge(thing, name)) {
            // The caller has looked at the name.
            (Role::Callee, Knowledge::AfterReads(_)) | (Role::Owner | Role::Callee, Knowledge::AfterCall) => {
                Knowledge::InMemory
            }
            (_, knowledge) => knowledge,
        };
        let end = &Cell::new(None);
        let freezer = Freezer::watch(frozen, name, knowledge, is_wanted);
        let case = Case { thing, name, frozen, other: third, expected, freezer, end };
        let client = async {
            let ended = catch(timeout(2 * PHASE_LIMIT, deleting)).await;
            end.set(Some(ended.ok().and_then(Result::ok).unwrap_or(End::Any)));
            pending().await
        };
        // Only the second branch ends, and it waits for the client.
        runtime::select! {
            never = client => never,
            played = case.play() => played,
        }
    }

    /// Returns the index of the node that owns a topic.
    async fn owner_of(&self, path: &str) -> usize {
        let found = self.nodes[0].get(&format!("/lookup/v2/topic/{path}")).await;
        self.nodes.iter().position(|node| found["brokerUrl"] == format!("pulsar://{}:6650", node.host())).unwrap()
    }

    fn judge(self, roles: &[Role]) {
        announce_the_final_stop();
        let Sweep { failures, proven, .. } = self;
        let figures = format!("{} of {} successors were harmed", failures.len(), proven.len());
        assert!(failures.is_empty(), "{figures}:\n{}", failures.join("\n"));
        eprintln!("{figures}");
        assert!(!proven.is_empty(), "no successor was created while a node was frozen");
        for role in roles {
            assert!(proven.contains(role), "{role:?}: no successor was created while the node was frozen");
        }
    }
}

impl Case<'_> {
    async fn play(&self) -> Option<(Delayed, Outcome)> {
        let delayed = self.until_frozen().await?;
        let target = self.target_of(&delayed.step).await;
        let replaced = self.replace().await;
        if let (Ok(()), Some((path, version))) = (&replaced, target) {
            self.raise_version(path, version).await;
        }
        tokio::time::sleep_until(delayed.since + SHORTEST_FREEZE).await;
        self.frozen.node().process().resume();
        self.until_quiet().await;
        let is_slow = matches!(self.end.get(), Some(End::Accepted(at)) if at >= delayed.since + SHORTEST_FREEZE);
        let outcome = match replaced {
            Ok(()) if is_slow => Outcome::LeftOut("the request was accepted after the freeze".to_owned()),
            Ok(()) => self.check_successor().await.map_or_else(Outcome::Harmed, |()| Outcome::Spared),
            Err(outcome) => outcome,
        };
        Some((delayed, outcome))
    }

    /// Returns the step that is delayed, unless the deletion ends first.
    async fn until_frozen(&self) -> Option<Delayed> {
        let is_frozen = || self.freezer.delayed().is_some();
        poll(2 * PHASE_LIMIT, async || is_frozen() || self.end.get().is_some()).await;
        poll(AFTERMATH, async || is_frozen()).await;
        self.freezer.cancel();
        self.freezer.delayed()
    }

    async fn replace(&self) -> Result<(), Outcome> {
        // A request that went to the frozen node would itself be late.
        assert!(poll(PHASE_LIMIT, async || !self.is_registered().await).await, "the frozen node is not replaced");
        wait(TAKEOVER).await;
        let removed = attempt(self.thing.remove(self.other, self.name)).await;
        removed.map_err(|why| Outcome::LeftOut(format!("the deletion failed: {why}")))?;
        // From here on the successor can inherit something, or lose it to the clean-up of a node that is not frozen.
        match catch(timeout(PHASE_LIMIT, self.thing.create(self.other, self.name, SUCCESSOR))).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(Outcome::LeftOut("the creation does not end".to_owned())),
            Err(why) => return Err(Outcome::Harmed(format!("during the freeze, the creation failed: {why}"))),
        }
        self.compare(self.other).await.map_err(|found| Outcome::Harmed(format!("during the freeze, {found}")))
    }

    /// Returns the record of the thing that a step is about to write, with its version.
    async fn target_of<'a>(&self, step: &'a Step) -> Option<(&'a str, i64)> {
        match step {
            Step::Write { path, .. } if path.contains(self.name) => {
                Some((path, self.other.record(path).await?.stat.version))
            }
            Step::Write { .. } | Step::Read { .. } | Step::Call { .. } => None,
        }
    }

    /// The deletion itself may have raised the version of a record. This lets the successor's record catch up, as it
    /// would after some more writes.
    async fn raise_version(&self, path: &str, version: i64) {
        let lagging = async || self.other.record(path).await.filter(|record| record.stat.version < version);
        // An open topic would notice the writes, and open its ledger again.
        if lagging().await.is_none() || attempt(self.thing.unload(self.other, self.name)).await.is_err() {
            return;
        }
        let store = self.other.store();
        while let Some(record) = lagging().await {
            store.put(path, record.value, Expected::Any).await.unwrap();
        }
    }

    async fn until_quiet(&self) {
        let is_back = poll(PHASE_LIMIT, async || self.is_registered().await).await;
        assert!(is_back, "the node that was frozen does not register again");
        poll(PHASE_LIMIT, async || self.end.get().is_some()).await;
        wait(QUIET).await;
        poll(PHASE_LIMIT, async || self.freezer.last_named_at().elapsed() >= QUIET).await;
    }

    async fn is_registered(&self) -> bool {
        self.other.record(&format!("/loadbalance/brokers/{}:8080", self.frozen.host())).await.is_some()
    }

    async fn check_successor(&self) -> Result<(), String> {
        self.compare(self.frozen).await.map_err(|found| format!("afterwards, {found}"))?;
        attempt(self.thing.unload(self.other, self.name)).await.map_err(|why| format!("the unload failed: {why}"))?;
        self.compare(self.other).await.map_err(|found| format!("after an unload, {found}"))
    }

    /// Fails with the parts of the successor that differ, as this node shows them.
    async fn compare(&self, node: &Server) -> Result<(), String> {
        let expected = &self.expected;
        let began = Instant::now();
        loop {
            let found = attempt(self.thing.describe(node, self.name)).await;
            if found.as_ref() == Ok(expected) {
                return Ok(());
            }
            if began.elapsed() > SETTLING {
                let found = found?;
                let parts = expected.as_object().unwrap().iter().filter(|(part, value)| found[part] != **value);
                return Err(Vec::from_iter(parts.map(|(part, _)| format!("{part} = {}", found[part]))).join(", "));
            }
            wait(SETTLING / 5).await;
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Spared => write!(out, "spared"),
            Outcome::LeftOut(reason) => write!(out, "left out: {reason}"),
            Outcome::Harmed(harm) => write!(out, "HARMED: {harm}"),
        }
    }
}

/// Returns whether the condition has held within the limit.
async fn poll(limit: Duration, mut holds: impl AsyncFnMut() -> bool) -> bool {
    let began = Instant::now();
    while !holds().await {
        if began.elapsed() >= limit {
            return false;
        }
        wait(100 * MILLISECOND).await;
    }
    true
}

/// Runs one phase. The calls of a script panic if they fail, and a sweep must go on after that.
async fn attempt<T>(phase: impl Future<Output = T>) -> Result<T, String> {
    catch(timeout(PHASE_LIMIT, phase)).await?.map_err(|_| format!("nothing has answered for {PHASE_LIMIT:?}"))
}

async fn catch<T>(calls: impl Future<Output = T>) -> Result<T, String> {
    let caught = AssertUnwindSafe(calls).catch_unwind().await;
    caught.map_err(|panic| panic.downcast_ref::<String>().map_or("a panic".to_owned(), |text| text.replace('\n', " ")))
}
