//! Which of its two nodes a bookie has, and what it does next about them.

use metadata::{Session, SessionState};

/// The list that a bookie stands in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    Writable,
    ReadOnly,
}

impl Mode {
    fn other(self) -> Mode {
        match self {
            Mode::Writable => Mode::ReadOnly,
            Mode::ReadOnly => Mode::Writable,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    /// In no list, or not known to be: at the start, and after the session was lost.
    Unregistered,
    Registered(Mode),
    /// At the start another process stood in the list for longer than its session could have outlived it. The end.
    Refused,
}

impl Status {
    /// As the metric `bookie_SERVER_STATUS` says it.
    pub fn number(self) -> i8 {
        match self {
            Status::Unregistered | Status::Refused => -1,
            Status::Registered(Mode::ReadOnly) => 0,
            Status::Registered(Mode::Writable) => 1,
        }
    }

    pub(super) fn is_end(self) -> bool {
        self == Status::Refused
    }
}

/// What happened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegistrationEvent {
    /// The bookie takes writes from now on, or does not.
    Wanted(Mode),
    Session(Session),
    /// The end of [`Operation::Create`], begun in the session of this generation.
    Created {
        mode: Mode,
        generation: u64,
        creation: Creation,
    },
    /// The end of [`Operation::Delete`]: whether the node is gone.
    Deleted {
        mode: Mode,
        generation: u64,
        done: bool,
    },
    /// One of the nodes was deleted, by whomever.
    Vanished(Mode),
    /// Events were lost.
    Suspect,
    /// It is as late as was asked for.
    Tick,
}

/// How it ended to create a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Creation {
    /// It is there, and of our session.
    Ours,
    /// It is there, of another session.
    Occupied,
    /// It is not there, or that is not known.
    Failed,
}

/// What is to be done in the metadata store; one at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    Create(Mode),
    Delete(Mode),
}

impl Operation {
    pub(super) fn mode(self) -> Mode {
        match self {
            Operation::Create(mode) | Operation::Delete(mode) => mode,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    Start(Operation),
    /// Wants [`RegistrationEvent::Tick`] at this time; replaces earlier wishes.
    WakeAt(u64),
    /// It is something else from now on.
    Status(Status),
}

/// Looks after a bookie's place in the cluster's lists.
///
/// Invariant: while the session lasts, the bookie is in at least one list from its first registration on: it leaves a list only
/// when it stands in the other.
#[derive(Debug)]
pub struct Registration {
    wanted: Mode,
    session: Session,
    writable: Node,
    read_only: Node,
    work: Work,
    status: Status,
    /// An older registration that was there when we came, since when.
    occupied_since: Option<u64>,
    was_registered: bool,
    patience_ms: u64,
    failures: u32,
}

/// What is known of one of the nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Node {
    Unknown,
    Ours,
    Gone,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Work {
    Idle,
    /// Waits for the end of an operation.
    Running,
    /// Waits for this time.
    Until(u64),
}

/// Between looks at a node that is another session's, if its end is not noticed.
const LOOK_MS: u64 = 1000;
/// After a failure, doubling up to the second.
const FIRST_RETRY_MS: u64 = 100;
const LAST_RETRY_MS: u64 = 10_000;

impl Registration {
    /// `patience_ms`: how long another session's node is waited for before the first registration is refused.
    pub fn new(wanted: Mode, session: Session, patience_ms: u64) -> Self {
        Self {
            wanted,
            session,
            writable: Node::Unknown,
            read_only: Node::Unknown,
            work: Work::Idle,
            status: Status::Unregistered,
            occupied_since: None,
            was_registered: false,
            patience_ms,
            failures: 0,
        }
    }

    /// `now`: milliseconds that only grow.
    pub fn on_event(&mut self, now: u64, event: RegistrationEvent, out: &mut Vec<Effect>) {
        if self.status.is_end() {
            return;
        }
        match event {
            RegistrationEvent::Wanted(mode) => self.wanted = mode,
            RegistrationEvent::Session(session) => {
                if session.generation != self.session.generation || session.state == SessionState::Lost {
                    (self.writable, self.read_only) = (Node::Unknown, Node::Unknown);
                    self.retry_now();
                }
                self.session = session;
            }
            RegistrationEvent::Created { mode, generation, creation } => {
                self.work = Work::Idle;
                match creation {
                    Creation::Ours if generation == self.session.generation => {
                        *self.node(mode) = Node::Ours;
                        (self.failures, self.occupied_since) = (0, None);
                    }
                    // Of a session that is over: so is the node.
                    Creation::Ours => {}
                    Creation::Occupied => {
                        let since = *self.occupied_since.get_or_insert(now);
                        if !self.was_registered && now - since >= self.patience_ms {
                            self.set_status(Status::Refused, out);
                            return;
                        }
                        self.work = Work::Until(now + LOOK_MS);
                    }
                    Creation::Failed => self.back_off(now),
                }
            }
            RegistrationEvent::Deleted { mode, generation, done } => {
                self.work = Work::Idle;
                match done {
                    true if generation == self.session.generation => {
                        *self.node(mode) = Node::Gone;
                        self.failures = 0;
                    }
                    true => {}
                    false => self.back_off(now),
                }
            }
            RegistrationEvent::Vanished(mode) => {
                // Our own deletion is heard of, too; then it is known to be gone, or is about to be.
                if *self.node(mode) == Node::Ours && self.wanted == mode {
                    *self.node(mode) = Node::Unknown;
                }
                self.retry_now();
            }
            RegistrationEvent::Suspect => {
                (self.writable, self.read_only) = (Node::Unknown, Node::Unknown);
                self.retry_now();
            }
            RegistrationEvent::Tick => {
                if matches!(self.work, Work::Until(time) if time <= now) {
                    self.work = Work::Idle;
                }
            }
        }
        self.decide(out);
    }

    fn decide(&mut self, out: &mut Vec<Effect>) {
        match self.session.state {
            SessionState::Alive => {}
            // The nodes may still be ours; nothing can be done about them now.
            SessionState::Suspended => return,
            SessionState::Lost => return self.set_status(Status::Unregistered, out),
        }
        match self.work {
            Work::Running => return,
            Work::Until(time) => return out.push(Effect::WakeAt(time)),
            Work::Idle => {}
        }
        let (wanted, other) = (self.wanted, self.wanted.other());
        if *self.node(wanted) != Node::Ours {
            self.start(Operation::Create(wanted), out);
        } else if *self.node(other) != Node::Gone {
            // Also one that a former session left: while it is there, clients take the bookie for what it no longer is.
            self.start(Operation::Delete(other), out);
        } else {
            self.was_registered = true;
            self.set_status(Status::Registered(wanted), out);
        }
    }

    fn start(&mut self, operation: Operation, out: &mut Vec<Effect>) {
        self.work = Work::Running;
        out.push(Effect::Start(operation));
    }

    fn set_status(&mut self, status: Status, out: &mut Vec<Effect>) {
        if self.status != status {
            self.status = status;
            out.push(Effect::Status(status));
        }
    }

    fn back_off(&mut self, now: u64) {
        let wait = (FIRST_RETRY_MS << self.failures.min(16)).min(LAST_RETRY_MS);
        self.failures += 1;
        self.work = Work::Until(now + wait);
    }

    fn retry_now(&mut self) {
        if matches!(self.work, Work::Until(_)) {
            self.work = Work::Idle;
        }
    }

    fn node(&mut self, mode: Mode) -> &mut Node {
        match mode {
            Mode::Writable => &mut self.writable,
            Mode::ReadOnly => &mut self.read_only,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Events: `go` the start; `rw`, `ro` wanted; `ok`, `occupied`, `fail`: the end of the operation under way, `late` its success
    /// after the session was exchanged; `lost`, `back`, `pause`, `resume` the session; `gone-rw`, `gone-ro`, `resync`; `+5` so many
    /// ms later. Effects: `+rw` create, `-ro` delete, `@9` wake at, `=rw` status.
    #[track_caller]
    fn check(script: &str) {
        let mut session = Session { state: SessionState::Alive, generation: 1, timeout: std::time::Duration::MAX };
        let mut core = Registration::new(Mode::Writable, session, 10_000);
        let (mut now, mut running, mut began) = (0, None, 1);
        for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (event, expected) = line.split_once(": ").unwrap_or((line.trim_end_matches(':'), ""));
            let mut out = Vec::new();
            let ended = |running: Option<Operation>, generation, fine: Option<bool>| match (running, fine) {
                (Some(Operation::Create(mode)), fine) => {
                    let creation = match fine {
                        Some(true) => Creation::Ours,
                        Some(false) => Creation::Failed,
                        None => Creation::Occupied,
                    };
                    RegistrationEvent::Created { mode, generation, creation }
                }
                (Some(Operation::Delete(mode)), fine) => {
                    RegistrationEvent::Deleted { mode, generation, done: fine == Some(true) }
                }
                (None, _) => panic!("nothing is under way: {line}"),
            };
            let event = match event {
                "go" => RegistrationEvent::Tick,
                "rw" => RegistrationEvent::Wanted(Mode::Writable),
                "ro" => RegistrationEvent::Wanted(Mode::ReadOnly),
                "ok" | "late" => ended(running.take(), began, Some(true)),
                "fail" => ended(running.take(), began, Some(false)),
                "occupied" => ended(running.take(), began, None),
                "lost" | "back" | "pause" | "resume" => {
                    session = match event {
                        "lost" => Session { state: SessionState::Lost, ..session },
                        "back" => Session { state: SessionState::Alive, generation: session.generation + 1, ..session },
                        "pause" => Session { state: SessionState::Suspended, ..session },
                        _ => Session { state: SessionState::Alive, ..session },
                    };
                    RegistrationEvent::Session(session)
                }
                "gone-rw" => RegistrationEvent::Vanished(Mode::Writable),
                "gone-ro" => RegistrationEvent::Vanished(Mode::ReadOnly),
                "resync" => RegistrationEvent::Suspect,
                later => {
                    now += later.strip_prefix('+').unwrap().parse::<u64>().unwrap();
                    RegistrationEvent::Tick
                }
            };
            core.on_event(now, event, &mut out);
            let name = |mode| if mode == Mode::Writable { "rw" } else { "ro" };
            let found = out.iter().map(|effect| match effect {
                Effect::Start(operation) => {
                    assert!(running.replace(*operation).is_none(), "two at once: {line}");
                    began = session.generation;
                    match operation {
                        Operation::Create(mode) => format!("+{}", name(*mode)),
                        Operation::Delete(mode) => format!("-{}", name(*mode)),
                    }
                }
                Effect::WakeAt(time) => format!("@{time}"),
                Effect::Status(Status::Registered(mode)) => format!("={}", name(*mode)),
                Effect::Status(Status::Unregistered) => "=out".to_owned(),
                Effect::Status(Status::Refused) => "=refused".to_owned(),
            });
            assert_eq!(found.collect::<Vec<_>>().join(" "), expected, "{line}");
        }
    }

    #[test]
    fn a_life_without_trouble() {
        check(
            "go: +rw
             ok: -ro
             ok: =rw
             ro: +ro
             ok: -rw
             gone-rw:
             ok: =ro
             rw: +rw
             ok: -ro
             ok: =rw",
        );
    }

    #[test]
    fn it_stands_in_both_lists_rather_than_in_none() {
        check(
            "go: +rw
             ok: -ro
             ok: =rw
             ro: +ro
             rw:
             ok: -ro
             ro:
             ok: +ro
             ok: -rw
             rw:
             ok: +rw
             ok: -ro
             ok:",
        );
    }

    #[test]
    fn a_session_that_ends_and_another_one() {
        check(
            "go: +rw
             ok: -ro
             ok: =rw
             pause:
             ro:
             resume: +ro
             lost: =out
             fail:
             back: +ro
             late: -rw
             ok: =ro
             lost: =out
             back: +ro
             lost:
             back:
             late: +ro
             ok: -rw
             ok: =ro",
        );
    }

    #[test]
    fn failures_are_spaced() {
        check(
            "go: +rw
             fail: @100
             +99: @100
             +1: +rw
             fail: @300
             +200: +rw
             fail: @700
             pause:
             resume: @700
             lost:
             back: +rw
             ok: -ro
             fail: @400
             +100: -ro
             ok: =rw",
        );
    }

    #[test]
    fn an_older_registration_is_waited_for() {
        check(
            "go: +rw
             occupied: @1000
             +1000: +rw
             occupied: @2000
             gone-rw: +rw
             occupied: @2000
             +8000: +rw
             occupied: @10000
             +1000: +rw
             occupied: =refused
             rw:",
        );
        // Once registered it never gives up: what is there is the node of its own former session.
        check(
            "go: +rw
             ok: -ro
             ok: =rw
             lost: =out
             back: +rw
             occupied: @1000
             +60000: +rw
             occupied: @61000
             gone-rw: +rw
             ok: -ro
             ok: =rw",
        );
    }

    #[test]
    fn what_others_do_to_the_nodes() {
        check(
            "go: +rw
             ok: -ro
             ok: =rw
             gone-rw: +rw
             ok:
             resync: +rw
             ok: -ro
             ok:",
        );
    }

    #[test]
    fn the_metric() {
        let numbers = [Status::Unregistered, Status::Registered(Mode::ReadOnly), Status::Registered(Mode::Writable)];
        assert_eq!(numbers.map(Status::number), [-1, 0, 1]);
    }
}
