//! Follows the steps of one deletion, and freezes the node before one of them.
//!
//! A request that is delayed before the server has looked at its name is only slow, and rightly applies to the successor.
//! So a deletion begins when the node [knows](Knowledge) what it deletes. From then on all steps of the node belong to it,
//! except for the node's periodic work.
//!
//! Caches and background tasks shift the numbers of the steps from one deletion to the next, so a sweep by number would
//! skip some. A step is therefore known by its [`StepId`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::simulation::script::{Instant, Server};
use crate::simulation::steps::{self, Decision, Step};

/// The paths that a node reads and writes periodically.
const PERIODIC_PATHS: [&str; 5] =
    ["/loadbalance", "/hulse/nodes-1", "/ledgers/underreplication", "/ledgers/available", "/ledgers/INSTANCEID"];

const BOOKIE_PORT: u16 = 3181;

/// From when a node knows what it deletes.
pub(super) enum Knowledge {
    /// The deletion begins with the first step that has the name.
    InMemory,
    /// The deletion begins after the node has read these paths. If a write or a call with the name comes first, the node has
    /// decided without those reads, and the deletion begins there.
    AfterReads(Vec<String>),
    /// The first call with the name only passes the request on. The deletion begins after it.
    AfterCall,
}

/// Names the same step in different deletions of one kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StepId {
    /// The step without names, ids and addresses, such as `delete /schemas/public/default/NAME`.
    pub(super) shape: String,
    /// Counts the steps of that shape in one deletion, from 1.
    occurrence: usize,
}

/// The step before which a node was frozen.
#[derive(Clone)]
pub(super) struct Delayed {
    pub(super) id: StepId,
    /// Counts all steps of the deletion, from 1.
    pub(super) number: usize,
    pub(super) step: Step,
    pub(super) since: Instant,
}

/// Freezes a node at most once.
pub(super) struct Freezer(Rc<RefCell<State>>);

struct State {
    name: String,
    /// `None` once the deletion has begun.
    awaited: Option<Knowledge>,
    is_wanted: Box<dyn Fn(&StepId) -> bool>,
    occurrences: BTreeMap<String, usize>,
    delayed: Option<Delayed>,
    last_named_at: Instant,
}

impl Freezer {
    /// Freezes the node before the first step of the deletion that is wanted.
    pub(super) fn watch(
        node: &Server,
        name: &str,
        knowledge: Knowledge,
        is_wanted: impl Fn(&StepId) -> bool + 'static,
    ) -> Freezer {
        let state = Rc::new(RefCell::new(State {
            name: name.to_owned(),
            awaited: Some(knowledge),
            is_wanted: Box::new(is_wanted),
            occurrences: BTreeMap::new(),
            delayed: None,
            last_named_at: Instant::now(),
        }));
        let freezer = Freezer(state.clone());
        steps::watch(&node.node(), move |step| state.borrow_mut().decide(step));
        freezer
    }

    /// Lets all further steps pass.
    pub(super) fn cancel(&self) {
        self.0.borrow_mut().is_wanted = Box::new(|_| false);
    }

    pub(super) fn delayed(&self) -> Option<Delayed> {
        self.0.borrow().delayed.clone()
    }

    /// Returns when the node has last taken a step with the name, also after the freeze.
    pub(super) fn last_named_at(&self) -> Instant {
        self.0.borrow().last_named_at
    }
}

impl State {
    fn decide(&mut self, step: Step) -> Decision {
        if is_periodic(&step) {
            return Decision::Perform;
        }
        tracing::debug!(%step, "the watched node takes a step");
        if has_name(&step, &self.name) {
            self.last_named_at = Instant::now();
        }
        if self.delayed.is_some() || !self.belongs_to_deletion(&step) {
            return Decision::Perform;
        }
        let shape = shape_of(&step, &self.name);
        let occurrences = self.occurrences.entry(shape.clone()).or_default();
        *occurrences += 1;
        let id = StepId { shape, occurrence: *occurrences };
        if !(self.is_wanted)(&id) {
            return Decision::Perform;
        }
        self.delayed = Some(Delayed { id, number: self.occurrences.values().sum(), step, since: Instant::now() });
        Decision::Freeze
    }

    fn belongs_to_deletion(&mut self, step: &Step) -> bool {
        let Some(awaited) = &mut self.awaited else { return true };
        if !has_name(step, &self.name) {
            return false;
        }
        let (is_included, has_begun) = match (awaited, step) {
            (Knowledge::AfterReads(unread), Step::Read { operation, path }) => {
                unread.retain(|record| *operation != "get" || record != path);
                (false, unread.is_empty())
            }
            (Knowledge::AfterCall, _) => (false, matches!(step, Step::Call { .. })),
            (Knowledge::InMemory | Knowledge::AfterReads(_), _) => (true, true),
        };
        if has_begun {
            self.awaited = None;
        }
        is_included
    }
}

fn is_periodic(step: &Step) -> bool {
    match step {
        // A ping has no text, and an entry has at least the name of its producer.
        Step::Call { to, text } => to.port() == BOOKIE_PORT && text.is_empty(),
        Step::Read { operation: "children" | "exists", path } if path == "/" || path.starts_with("/ledgers") => true,
        Step::Read { path, .. } | Step::Write { path, .. } => PERIODIC_PATHS.iter().any(|it| path.starts_with(it)),
    }
}

/// The keys of system logs are in Base64, which has three alignments. Each has six of the name's eight bytes intact.
fn has_name(step: &Step, name: &str) -> bool {
    let text = step.text();
    text.contains(name) || name.as_bytes().windows(6).any(|part| text.contains(&STANDARD.encode(part)))
}

fn shape_of(step: &Step, name: &str) -> String {
    match step {
        Step::Read { operation, path } | Step::Write { operation, path } => {
            let path = path.replace(name, "NAME");
            let is_id = |part: &str| {
                !part.contains("NAME") && !part.contains('%') && part.contains(|it: char| it.is_ascii_digit())
            };
            // The first two parts say what kind of record it is, and may have the version of a format.
            let is_kept = |index, part| index < 2 || index == 2 && path.starts_with("/hulse/") || !is_id(part);
            let parts = path.split('/').enumerate().map(|(index, part)| if is_kept(index, part) { part } else { "ID" });
            format!("{operation} {}", Vec::from_iter(parts).join("/"))
        }
        Step::Call { to, text } if text.starts_with("DELETE ") && has_name(step, name) => {
            format!("DELETE at port {} with NAME", to.port())
        }
        Step::Call { to, .. } if has_name(step, name) => format!("call to port {} with NAME", to.port()),
        Step::Call { to, .. } => format!("call to port {}", to.port()),
    }
}
