//! Freezes a process just before one of its steps: an operation of the metadata store, or a write to a connection that
//! it has opened to another machine. The step is performed when the process resumes.

use std::cell::RefCell;
use std::fmt;
use std::future::poll_fn;
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};

use runtime::simulation::{self, Process};

use super::node::Node;

/// The simulated network gives the connecting side a port from here on.
const FIRST_FREE_PORT: u16 = 32_768;

/// The number of characters of a call that a step shows.
const SHOWN_CHARACTERS: usize = 160;

thread_local! {
    static WATCH: RefCell<Option<Watch>> = const { RefCell::new(None) };
}

#[derive(Clone)]
pub(super) enum Step {
    /// `operation` is the name of a method of the store.
    Read {
        operation: &'static str,
        path: String,
    },
    Write {
        operation: &'static str,
        path: String,
    },
    /// `text` has the printable bytes.
    Call {
        to: SocketAddr,
        text: String,
    },
}

/// What becomes of a step.
pub(super) enum Decision {
    Perform,
    Freeze,
}

struct Watch {
    process: Process,
    host: IpAddr,
    decide: Box<dyn FnMut(Step) -> Decision>,
}

/// Asks `decide` before each step of the node's process, until the next call. It replaces any earlier watch.
pub(super) fn watch(node: &Node, decide: impl FnMut(Step) -> Decision + 'static) {
    simulation::observe_writes(before_write);
    WATCH.set(Some(Watch { process: node.process(), host: node.host, decide: Box::new(decide) }));
}

/// Returns when the running process may perform an operation of the store.
pub(super) async fn before_operation(step: impl FnOnce() -> Step) {
    before(|_| Some(step()));
    poll_fn(simulation::poll_unfrozen).await;
}

fn before_write(to: SocketAddr, pieces: &[IoSlice<'_>]) {
    before(|host| {
        let words = pieces.iter().flat_map(|piece| piece.split(|byte| !byte.is_ascii_graphic()));
        let words = words.filter(|word| word.len() > 2).map(String::from_utf8_lossy);
        let is_call = to.port() < FIRST_FREE_PORT && to.ip() != host;
        is_call.then(|| Step::Call { to, text: Vec::from_iter(words).join(" ") })
    });
}

fn before(step: impl FnOnce(IpAddr) -> Option<Step>) {
    WATCH.with_borrow_mut(|watch| {
        if let Some(watch) = watch.as_mut().filter(|watch| Process::running() == Some(watch.process))
            && let Some(step) = step(watch.host)
            && let Decision::Freeze = (watch.decide)(step)
        {
            watch.process.freeze();
        }
    });
}

impl Step {
    /// Returns the path of an operation, or the text of a call.
    pub(super) fn text(&self) -> &str {
        match self {
            Step::Read { path, .. } | Step::Write { path, .. } => path,
            Step::Call { text, .. } => text,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Read { operation, path } | Step::Write { operation, path } => write!(out, "{operation} {path}"),
            Step::Call { to, text } => write!(out, "call to {to}: {text:.SHOWN_CHARACTERS$}"),
        }
    }
}
