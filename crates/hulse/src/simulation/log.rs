//! The log of a history: printed if `SIM_LOG` has a filter, and recorded if a script asks for that.

use std::cell::RefCell;
use std::fmt::Write as _;

use runtime::clock;
use runtime::simulation::Process;
use tracing::field::Field;
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

thread_local! {
    static RECORDED: RefCell<Option<Vec<Line>>> = const { RefCell::new(None) };
}

/// What a server has logged at the level `INFO` or above.
#[derive(Clone)]
pub(super) struct Line {
    pub(super) level: Level,
    /// The time, the level, the message and its fields.
    pub(super) text: String,
}

struct Recorder;

pub(super) fn is_wanted() -> bool {
    std::env::var_os("SIM_LOG").is_some()
}

/// Takes the log of this thread until the result is dropped.
pub(super) fn start() -> DefaultGuard {
    let time: fn(&mut Writer<'_>) -> std::fmt::Result = |out| write!(out, "{:.3?}", clock::since_start());
    let filter = EnvFilter::new(std::env::var("SIM_LOG").unwrap_or_else(|_| "off".to_owned()));
    let printer = tracing_subscriber::fmt::layer().with_timer(time).with_ansi(false).with_writer(std::io::stderr);
    let recorder = Recorder.with_filter(
        filter_fn(|site| site.is_event() && *site.level() <= Level::INFO).with_max_level_hint(Level::INFO),
    );
    tracing::subscriber::set_default(tracing_subscriber::registry().with(printer.with_filter(filter)).with(recorder))
}

pub(super) fn begin_recording() {
    RECORDED.set(Some(Vec::new()));
}

pub(super) fn recorded() -> Vec<Line> {
    RECORDED.with_borrow(|lines| lines.clone().unwrap_or_default())
}

impl<S: Subscriber> Layer<S> for Recorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        // The clients are left out, and so are the destructors that run after a kill.
        if RECORDED.with_borrow(Option::is_none) || !Process::running().is_some_and(Process::is_alive) {
            return;
        }
        let level = *event.metadata().level();
        let mut text = format!("{:.3?} {level}", clock::since_start());
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| write!(text, " {field}={value:?}").unwrap());
        RECORDED.with_borrow_mut(|lines| lines.get_or_insert_default().push(Line { level, text }));
    }
}
