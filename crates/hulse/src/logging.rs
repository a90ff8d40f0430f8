//! Structured logs on standard error.

mod changes;
mod escaping;
mod output;
mod recent;
mod repeats;

use clap::ValueEnum;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, reload};

use self::changes::ChangeableFilter;
use self::escaping::{JsonLines, text_fields};
use self::output::Output;
pub(crate) use self::output::{dropped_lines, finish};
use self::recent::KeepRecent;
use self::repeats::CountRepeats;

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable lines with time, level and fields
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

/// Whether the process serves the web console, for which it keeps its newest log lines in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Console {
    Served,
    Absent,
}

/// The filter that applies if `HULSE_LOG` is not set. The ZooKeeper client library warns about every reconnection
/// attempt, even while a session is being closed; the users of a session log the consequences of losing it themselves.
/// The library for object storage logs every retry; tiered storage logs the requests that fail in the end.
const DEFAULT_FILTER: &str = "info,zookeeper_client=error,object_store=error";

/// Log targets of released versions, each with the name that its crate has now. `HULSE_LOG` accepts both.
const RENAMED_TARGETS: [(&str, &str); 7] = [
    ("native", "pulsar_listener"),
    ("identity", "authentication"),
    ("http_port", "http_server"),
    ("hulse::config", "hulse_config"),
    ("metadata::etcd", "metadata_remote::etcd"),
    ("metadata::remote", "metadata_remote::remote"),
    ("metadata::zookeeper", "metadata_remote::zookeeper"),
];

/// Starts logging for a server. `HULSE_LOG` filters by level and crate (`info`, `warn,broker=debug`).
pub(crate) fn start(format: LogFormat, console: Console) {
    let initial = filter_or(DEFAULT_FILTER);
    let (filter, handle) = reload::Layer::new(EnvFilter::new(&initial));
    let filtered = tracing_subscriber::registry().with(filter);
    // If stderr is closed, there is nowhere to report that, and the process keeps running.
    let lines = tracing_subscriber::fmt::layer().log_internal_errors(false);
    match format {
        LogFormat::Text => {
            let ansi = std::io::IsTerminal::is_terminal(&std::io::stderr());
            let lines = lines.with_ansi(ansi).fmt_fields(text_fields()).with_writer(|| Output);
            let recent = KeepRecent::beside(&lines, console);
            filtered.with(lines).with(recent).with(CountRepeats::default()).init();
        }
        LogFormat::Json => {
            let lines = lines.json().flatten_event(true).with_writer(|| JsonLines(Output));
            let recent = KeepRecent::beside(&lines, console);
            filtered.with(lines).with(recent).with(CountRepeats::default()).init();
        }
    }
    telemetry::log_filter::install(ChangeableFilter::new(handle, initial));
}

/// Starts logging for a command-line tool: only warnings and errors, unless `HULSE_LOG` is set.
pub(crate) fn start_for_tool() {
    let filter = EnvFilter::new(filter_or("warn"));
    let ansi = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(ansi);
    builder.log_internal_errors(false).fmt_fields(text_fields()).init();
}

/// Returns the filter in `HULSE_LOG`, or `default` if the variable is unset or invalid.
fn filter_or(default: &str) -> String {
    let directives = std::env::var("HULSE_LOG").ok().map(|text| with_current_targets(&text));
    directives.filter(|text| EnvFilter::try_new(text).is_ok()).unwrap_or_else(|| default.to_owned())
}

/// Replaces the former names in [`RENAMED_TARGETS`] in a comma-separated list of filter directives.
fn with_current_targets(directives: &str) -> String {
    let translate = |directive: &str| {
        let renamed = RENAMED_TARGETS.iter().find_map(|(former, current)| {
            let rest = directive.strip_prefix(former)?;
            (rest.is_empty() || rest.starts_with(['=', ':', '['])).then(|| format!("{current}{rest}"))
        });
        renamed.unwrap_or_else(|| directive.to_owned())
    };
    directives.split(',').map(translate).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_written_for_released_versions_select_the_same_crates() {
        for (given, expected) in [
            ("warn,native=debug", "warn,pulsar_listener=debug"),
            ("identity,http_port::socket=trace", "authentication,http_server::socket=trace"),
            ("info,hulse::config=error", "info,hulse_config=error"),
            ("hulse::configuring=off,audit=off", "hulse::configuring=off,audit=off"),
            ("", ""),
        ] {
            assert_eq!(with_current_targets(given), expected);
        }
    }
}
