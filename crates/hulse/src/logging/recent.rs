//! Hands each log line to the web console, which keeps the newest ones.

use std::fmt::Debug;
use std::marker::PhantomData;

use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, fmt};

use super::Console;
use super::escaping::escaped;

/// `N` formats the fields of spans for standard error. Its text is reused, so that a connection costs no more memory.
pub(super) struct KeepRecent<N> {
    console: Console,
    span_format: PhantomData<fn(N)>,
}

struct Fields(Vec<(&'static str, String)>);

impl<N> KeepRecent<N> {
    pub(super) fn beside<S, E, W>(_: &fmt::Layer<S, N, E, W>, console: Console) -> Self {
        Self { console, span_format: PhantomData }
    }
}

impl<S: Subscriber + for<'span> LookupSpan<'span>, N: 'static> Layer<S> for KeepRecent<N> {
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        // The audit trail has its own records, which a bug report must not have.
        if self.console == Console::Absent || event.metadata().target().split("::").next() == Some("audit") {
            return;
        }
        let mut fields = Fields(Vec::new());
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(text) = span.extensions().get::<fmt::FormattedFields<N>>() {
                fields.0.push((span.name(), escaped(format_args!("{text}"))));
            }
        }
        event.record(&mut fields);
        crate::http_api::keep_log_line(*event.metadata().level(), event.metadata().target(), &fields.0);
    }
}

impl Fields {
    fn add(&mut self, field: &Field, value: std::fmt::Arguments<'_>) {
        self.0.push((field.name().trim_start_matches("r#"), escaped(value)));
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.add(field, format_args!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, format_args!("{value}"));
    }
}
