//! Structured logs on standard error.

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;

/// Form of a log line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// For people: time, level, fields.
    #[default]
    Text,
    /// For machines: one JSON object a line.
    Json,
}

/// Without `HULSE_LOG`. The library that talks to ZooKeeper warns of every attempt to reconnect, also while a session is being closed;
/// what a lost one means is told by those who had it.
const DEFAULT_FILTER: &str = "info,zookeeper_client=error";

/// Log targets of released versions, each with the name that its crate has now. `HULSE_LOG` accepts both.
const RENAMED_TARGETS: [(&str, &str); 4] = [
    ("native", "pulsar_listener"),
    ("identity", "authentication"),
    ("http_port", "http_server"),
    ("hulse::config", "hulse_config"),
];

/// Starts logging for a server. `HULSE_LOG` filters by level and crate (`info`, `warn,broker=debug`).
pub(crate) fn start(format: LogFormat) {
    let filter = filter_or(DEFAULT_FILTER);
    // Without a reader of the log there is nobody to tell, and the process goes on.
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).log_internal_errors(false);
    match format {
        LogFormat::Text => builder.with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr())).init(),
        LogFormat::Json => builder.json().flatten_event(true).init(),
    }
}

/// The same for a tool that talks to a server: only what went wrong, unless `HULSE_LOG` says otherwise.
pub(crate) fn start_for_tool() {
    let filter = filter_or("warn");
    let ansi = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(ansi);
    builder.log_internal_errors(false).init();
}

/// Returns the filter in `HULSE_LOG`, or `default` if the variable is unset or invalid.
fn filter_or(default: &str) -> EnvFilter {
    let directives = std::env::var("HULSE_LOG").ok().map(|text| with_current_targets(&text));
    directives.and_then(|text| EnvFilter::try_new(text).ok()).unwrap_or_else(|| EnvFilter::new(default))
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
