//! The interface of scripted tests. `docs/contributing/simulation.md` shows how to write one.
//!
//! A script starts a [`standalone`], some [`nodes`] or the [`reference()`] deployment, and then acts on each [`Server`] as a client, as an operator or as
//! a fault. Every call panics if it fails or if nothing answers.

mod pulsar;
mod reference;
mod server;
pub(super) mod warnings;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, Location, resume_unwind};
pub(super) use std::time::Duration;

use authentication::signing::SigningKey;
pub(super) use conditions::list;
pub(super) use disk::simulated::Speed;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
pub(super) use futures_util::future::join_all;
pub(super) use runtime::clock::unix_ms;
pub(super) use runtime::simulation::heal;
pub(super) use serde_json::{Value, json};
pub(super) use tokio::time::{Instant, sleep as wait};
use tracing::Level;

pub(super) use self::pulsar::{Receiving as _, Sending as _, message};
pub(super) use self::reference::reference;
pub(super) use self::server::{Server, nodes, standalone};
use super::isolation::History;
use super::{PATIENCE, log};

pub(super) const MILLISECOND: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const MINUTE: Duration = Duration::from_secs(60);
pub(super) const HOUR: Duration = Duration::from_secs(60 * 60);
pub(super) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The setting that makes a server ask for a [`token`]. The operator's role is the superuser `admin`.
pub(super) const TOKENS: &str = "authenticationEnabled=true authorizationEnabled=true superUserRoles=admin
    authenticationProviders=org.apache.pulsar.broker.authentication.AuthenticationProviderToken
    tokenSecretKey=data:;base64,YSBzZWNyZXQgb2YgdGhpcnR5LXR3byBieXRlcywgb2s=";

/// With default settings, the periodic checks of a broker come at least every five minutes.
const ALL_CHECKS: Duration = Duration::from_secs(5 * 60 + 10);

/// What becomes due during a [`skip`] happens at most this part of the skipped time late.
const SKIP_STEPS: u32 = 24;

/// A script that runs for longer than this is taken to hang. Skipped time does not count.
const LONGEST_SCRIPT: Duration = Duration::from_secs(6 * 60 * 60);

/// The number of lines of the servers' log that a failing script prints.
const LOG_TAIL: usize = 30;

/// Nodes stop one after the other at the end of a script. Depending on the seed, the last ones have time to say so.
const WARNINGS_AT_THE_END: [&str; 2] = ["cannot re-replicate a ledger", "connection lost"];

/// What all warnings, and all errors, have in common after their time.
const BLANK_LINES: [&str; 2] = ["s WARN message=", "s ERROR message="];

/// The warnings that may appear from a line of the log on.
struct AnnouncedFault {
    first_line: usize,
    warnings: &'static [&'static str],
}

thread_local! {
    static FAULTS: RefCell<Vec<AnnouncedFault>> = const { RefCell::new(Vec::new()) };
    static LINES_BEFORE_THE_END: Cell<usize> = const { Cell::new(usize::MAX) };
    static ANNOUNCED: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
}

/// Plays a script with seed 0, or with those of `SIM_SEEDS`. Afterwards the servers must stop cleanly, and must have
/// logged no warning and no error that was not [announced](announce).
pub(super) fn script(steps: impl AsyncFnOnce() + Send + 'static) {
    script_with_seeds(0..1, steps);
}

/// Like [`script`], for one that draws what it does.
pub(super) fn script_with_seeds(seeds: impl IntoIterator<Item = u64>, steps: impl AsyncFnOnce() + Send + 'static) {
    check(Vec::from_iter(seeds), Box::new(move || async move { steps().await }.boxed_local()));
}

fn check(seeds: Vec<u64>, steps: Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>) {
    let history = History::new(async move |_| {
        log::begin_recording();
        let played = async {
            tokio::time::timeout(LONGEST_SCRIPT, steps()).await.expect("the script hangs");
            LINES_BEFORE_THE_END.set(log::recorded().len());
            server::stop_all().await;
        };
        if let Err(panic) = AssertUnwindSafe(played).catch_unwind().await {
            let lines = log::recorded();
            lines[lines.len().saturating_sub(LOG_TAIL)..].iter().for_each(|line| eprintln!("{}", line.text));
            resume_unwind(panic);
        }
        check_log().map(|()| BTreeSet::new())
    });
    history.check(seeds);
}

fn check_log() -> Result<(), String> {
    let is_expected = |number: usize, line: &log::Line| {
        let has = |text: &&str| line.text.contains(text);
        let is_of_fault = |fault: &AnnouncedFault| number >= fault.first_line && fault.warnings.iter().any(has);
        ANNOUNCED.with_borrow(|texts| texts.iter().any(has))
            || line.level == Level::WARN && FAULTS.with_borrow(|faults| faults.iter().any(is_of_fault))
            || number >= LINES_BEFORE_THE_END.get() && WARNINGS_AT_THE_END.iter().any(has)
    };
    let lines = log::recorded().into_iter().enumerate();
    let unexpected = lines.filter(|(number, line)| line.level <= Level::WARN && !is_expected(*number, line));
    let unexpected = Vec::from_iter(unexpected.map(|(_, line)| line.text).take(LOG_TAIL));
    if unexpected.is_empty() { Ok(()) } else { Err(format!("this was not announced: {}", unexpected.join(" | "))) }
}

/// Allows the warnings of the final stop, as the last step of a script. Nodes stop one after the other, so the last ones
/// lose their bookies, possibly in the middle of a write.
pub(super) fn announce_the_final_stop() {
    announce_fault(warnings::ABSENT_NODE);
}

/// Allows the warnings and errors that contain this text. It panics if the text is empty or names only a level.
#[track_caller]
pub(super) fn announce(text: &'static str) {
    require_specific(text);
    ANNOUNCED.with_borrow_mut(|parts| parts.push(text));
}

/// Allows one of the lists in [`warnings`] from now on. It allows no error.
#[track_caller]
pub(super) fn announce_fault(warnings: &'static [&'static str]) {
    for text in warnings {
        require_specific(text);
    }
    FAULTS.with_borrow_mut(|faults| faults.push(AnnouncedFault { first_line: log::recorded().len(), warnings }));
}

#[track_caller]
fn require_specific(text: &str) {
    let is_general = BLANK_LINES.iter().any(|line| line.contains(text));
    assert!(!is_general, "`{text}` would allow any message: name the one that the test expects");
}

/// Returns whether a server has logged a line that contains this text.
pub(super) fn is_logged(text: &str) -> bool {
    log::recorded().iter().any(|line| line.text.contains(text))
}

/// Lets days or months pass, at the cost of six minutes. The time [leaps](leap) in equal steps, so that one thing can
/// follow from another, such as the retention from the closing of a ledger. Then every periodic check runs once.
pub(super) async fn skip(time: Duration) {
    let skipped = time.saturating_sub(ALL_CHECKS);
    for _ in 0..SKIP_STEPS {
        leap(skipped / SKIP_STEPS).await;
    }
    wait(time - skipped / SKIP_STEPS * SKIP_STEPS).await;
}

/// Lets time pass in one step, at the cost of three seconds. Dates, ages and long schedules count all of it. Timeouts,
/// keep-alives, sessions and most checks that come every few minutes count only those seconds.
pub(super) async fn leap(time: Duration) {
    // A write that is in flight during a leap is taken to be stuck.
    wait(time.min(SECOND)).await;
    runtime::simulation::leap(time.saturating_sub(3 * SECOND));
    wait(time.saturating_sub(SECOND).min(2 * SECOND)).await;
}

/// Lets time pass until the condition holds.
#[track_caller]
pub(super) fn until(holds: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    until_equal(holds, true)
}

/// Lets time pass until `probe` returns the expected value. It asks less and less often, so that long waits are cheap.
#[track_caller]
pub(super) fn until_equal<T: PartialEq<E> + Debug, E: Debug>(
    mut probe: impl AsyncFnMut() -> T,
    expected: E,
) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move {
        let began = Instant::now();
        loop {
            let found = probe().await;
            if found == expected {
                return;
            }
            assert!(began.elapsed() < ALL_CHECKS + PATIENCE, "{caller}: {found:?} does not become {expected:?}");
            wait((began.elapsed() / 4).max(10 * MILLISECOND)).await;
        }
    }
}

/// Returns the admin API's path of a topic in `public/default`, or of something below it, such as `t/stats`.
pub(super) fn topic(name: &str) -> String {
    format!("persistent/public/default/{name}")
}

/// Returns the numbers of a range as texts.
pub(super) fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

/// Returns a token of this role for a server with [`TOKENS`].
pub(super) fn token(role: &str) -> String {
    expiring_token(role, 1000 * DAY)
}

pub(super) fn expiring_token(role: &str, lifetime: Duration) -> String {
    let key = SigningKey::secret(TOKENS.split_once("tokenSecretKey=").unwrap().1).unwrap();
    key.sign(role, Some(runtime::clock::wall() + lifetime), &[]).unwrap()
}

#[test]
fn a_text_that_allows_any_message_cannot_be_announced() {
    for text in ["", " ", "WARN", "ERROR", "message="] {
        assert!(std::panic::catch_unwind(|| announce(text)).is_err(), "`{text}` is accepted");
    }
}
