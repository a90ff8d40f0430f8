//! The state machine of a bookie's registration: tracks its writable and read-only nodes and decides the next
//! operation.
//!
//! The nodes are ephemeral nodes in the metadata store, one in the list of writable bookies and one in the list of
//! read-only bookies. They disappear when the metadata session ends; each new session has a new *generation* number.

use metadata::{Session, SessionState};
use runtime::Backoff;

/// Whether a bookie is registered as writable or as read-only.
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

/// The state of a bookie's registration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    /// The bookie is not known to be registered: at startup, and after the session was lost.
    Unregistered,
    Registered(Mode),
    /// At startup, another process held the registration for longer than the session timeout. This state is final.
    Refused,
}

impl Status {
    /// The value of the metric `bookie_SERVER_STATUS`.
    pub fn number(self) -> i8 {
        match self {
            Status::Unregistered | Status::Refused => -1,
            Status::Registered(Mode::ReadOnly) => 0,
            Status::Registered(Mode::Writable) => 1,
        }
    }

    pub(super) fn is_final(self) -> bool {
        self == Status::Refused
    }
}

/// An input of the registration state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegistrationEvent {
    /// The bookie should be registered in this mode from now on.
    ModeRequested(Mode),
    Session(Session),
    /// The result of an [`Operation::Create`] that started in the session with this generation.
    Created {
        mode: Mode,
        generation: u64,
        creation: Creation,
    },
    /// The result of an [`Operation::Delete`]. `done` says whether the node is gone.
    Deleted {
        mode: Mode,
        generation: u64,
        done: bool,
    },
    /// One of the nodes was deleted, by this bookie or by another client.
    Vanished(Mode),
    /// Watch events were lost, so the state of both nodes is unknown.
    Resync,
    /// The time requested by [`Effect::WakeAt`] has come.
    Tick,
}

/// The result of creating a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Creation {
    /// The node exists and belongs to this session.
    Ours,
    /// The node exists and belongs to another session.
    Occupied,
    /// The node does not exist, or its state is unknown.
    Failed,
}

/// An operation on the metadata store. Only one runs at a time.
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

/// An action that the driver of a [`Registration`] must perform.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    Start(Operation),
    /// Send [`RegistrationEvent::Tick`] at this time, in milliseconds. Replaces any earlier request.
    WakeAt(u64),
    /// Publish the new status.
    Status(Status),
}

/// Keeps a bookie registered in the requested mode.
///
/// Invariant: from the first registration until the session ends, the bookie is in at least one list, because it leaves
/// a list only after it has joined the other.
#[derive(Debug)]
pub struct Registration {
    wanted: Mode,
    session: Session,
    writable: Node,
    read_only: Node,
    work: Work,
    status: Status,
    /// The time at which another session's node was first found in the way.
    occupied_since: Option<u64>,
    /// Whether the bookie has been registered at any time since startup.
    was_registered: bool,
    session_timeout_ms: u64,
    /// Number of consecutive failed operations, for the backoff.
    failures: u32,
}

/// The known state of one of the two nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Node {
    Unknown,
    Ours,
    Gone,
}

/// Whether the next operation may start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Work {
    Idle,
    /// An operation is in progress.
    Running,
    /// Waiting until this time, in milliseconds, before the next attempt.
    WaitingUntil(u64),
}

/// Interval for rechecking another session's node, in case its deletion is not reported.
const RECHECK_MS: u64 = 1000;
/// The backoff after a failure, which doubles up to `LAST_RETRY_MS`.
const FIRST_RETRY_MS: u64 = 100;
const LAST_RETRY_MS: u64 = 10_000;

impl Registration {
    /// `session_timeout_ms` is how long to wait for another session's node to disappear before the first registration
    /// is refused.
    pub fn new(wanted: Mode, session: Session, session_timeout_ms: u64) -> Self {
        Self {
            wanted,
            session,
            writable: Node::Unknown,
            read_only: Node::Unknown,
            work: Work::Idle,
            status: Status::Unregistered,
            occupied_since: None,
            was_registered: false,
            session_timeout_ms,
            failures: 0,
        }
    }

    /// Applies an event and appends the resulting effects to `out`. `now` is a monotonic time in milliseconds.
    pub fn on_event(&mut self, now: u64, event: RegistrationEvent, out: &mut Vec<Effect>) {
        if self.status.is_final() {
            return;
        }
        match event {
            RegistrationEvent::ModeRequested(mode) => self.wanted = mode,
            RegistrationEvent::Session(session) => {
                if session.generation != self.session.generation || session.state == SessionState::Lost {
                    // The node that is in the way from now on may be that of the lost session.
                    self.occupied_since = None;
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
                    // The node was created in a session that has ended, so it is gone too.
                    Creation::Ours => {}
                    Creation::Occupied => {
                        let since = *self.occupied_since.get_or_insert(now);
                        if !self.was_registered && now - since >= self.session_timeout_ms {
                            self.set_status(Status::Refused, out);
                            return;
                        }
                        self.work = Work::WaitingUntil(now + RECHECK_MS);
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
                // This bookie's own deletions are reported too; that node is known to be gone, or soon will be.
                if *self.node(mode) == Node::Ours && self.wanted == mode {
                    *self.node(mode) = Node::Unknown;
                }
                self.retry_now();
            }
            RegistrationEvent::Resync => {
                (self.writable, self.read_only) = (Node::Unknown, Node::Unknown);
                self.retry_now();
            }
            RegistrationEvent::Tick => {
                if matches!(self.work, Work::WaitingUntil(time) if time <= now) {
                    self.work = Work::Idle;
                }
            }
        }
        self.decide(out);
    }

    fn decide(&mut self, out: &mut Vec<Effect>) {
        match self.session.state {
            SessionState::Alive => {}
            // The nodes may still exist, but nothing can be done until the session resumes.
            SessionState::Suspended => return,
            SessionState::Lost => return self.set_status(Status::Unregistered, out),
        }
        match self.work {
            Work::Running => return,
            Work::WaitingUntil(time) => return out.push(Effect::WakeAt(time)),
            Work::Idle => {}
        }
        let (wanted, other) = (self.wanted, self.wanted.other());
        if *self.node(wanted) != Node::Ours {
            self.start(Operation::Create(wanted), out);
        } else if *self.node(other) != Node::Gone {
            // This also deletes a node left by an earlier session, which would show clients the wrong mode.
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
        let wait = Backoff::from_millis(FIRST_RETRY_MS, LAST_RETRY_MS).delay(self.failures).as_millis() as u64;
        self.failures += 1;
        self.work = Work::WaitingUntil(now + wait);
    }

    fn retry_now(&mut self) {
        if matches!(self.work, Work::WaitingUntil(_)) {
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

    /// Runs a script of `event: expected effects` lines.
    ///
    /// Events: `go` starts; `rw` and `ro` request a mode; `ok`, `occupied` and `fail` end the running operation, and
    /// `late` is its success after the session was replaced; `lost`, `back`, `pause` and `resume` change the session;
    /// `gone-rw`, `gone-ro` and `resync` are watch events; `+5` advances the time by 5 ms. Effects: `+rw` create, `-ro`
    /// delete, `@9` wake at, `=rw` status.
    #[track_caller]
    fn check(script: &str) {
        let mut session = Session { state: SessionState::Alive, generation: 1, timeout: std::time::Duration::MAX };
        let mut machine = Registration::new(Mode::Writable, session, 10_000);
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
                "rw" => RegistrationEvent::ModeRequested(Mode::Writable),
                "ro" => RegistrationEvent::ModeRequested(Mode::ReadOnly),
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
                "resync" => RegistrationEvent::Resync,
                later => {
                    now += later.strip_prefix('+').unwrap().parse::<u64>().unwrap();
                    RegistrationEvent::Tick
                }
            };
            machine.on_event(now, event, &mut out);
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
    fn registers_and_switches_modes() {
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
    fn a_bookie_is_in_both_lists_rather_than_in_none() {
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
    fn registers_again_in_a_new_session() {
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
    fn failures_are_retried_with_backoff() {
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
        // After its first registration the bookie never gives up, because the node in the way is from its own earlier
        // session.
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
    fn nodes_are_restored_after_a_deletion_or_resync() {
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
    fn status_maps_to_the_metric_value() {
        let numbers = [Status::Unregistered, Status::Registered(Mode::ReadOnly), Status::Registered(Mode::Writable)];
        assert_eq!(numbers.map(Status::number), [-1, 0, 1]);
    }
}
