//! Keeps the text that callers choose, such as names, from forging log lines, controlling a terminal or filling the
//! disk. Every value is escaped and shortened here, so no call site has to.

use std::fmt::{self, Write as _};
use std::io;

use control_characters::escape_value;
use serde_json::Value;
use telemetry::{CUT, Escaped};
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::debug_fn;

/// The size at which a value is cut. The longest path of an audit line fits, unless `httpMaxRequestHeaderSize` is
/// raised.
const MAX_VALUE_BYTES: usize = 8192;

/// Formats the fields of events and spans in the text format.
pub(super) fn text_fields() -> impl for<'writer> FormatFields<'writer> + Send + Sync + 'static {
    debug_fn(|out, field, value| {
        if field.name() != "message" {
            write!(out, "{}=", field.name().trim_start_matches("r#"))?;
        }
        write!(Escaped::new(out, MAX_VALUE_BYTES), "{value:?}")
    })
    .delimited(" ")
}

/// Returns one value as the text format writes it.
pub(super) fn escaped(value: fmt::Arguments<'_>) -> String {
    telemetry::escaped(value, MAX_VALUE_BYTES)
}

/// Writes lines of the JSON format, each of which must arrive in one call. JSON itself escapes only the ASCII control
/// characters below the space.
pub(super) struct JsonLines<W>(pub(super) W);

impl<W: io::Write> io::Write for JsonLines<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let shortened = (line.len() > MAX_VALUE_BYTES).then(|| serde_json::from_str(&text).ok()).flatten();
        let shortened = shortened.map(|mut event: Value| {
            shorten(&mut event);
            event.to_string()
        });
        let safe = escape_value(shortened.as_deref().unwrap_or(&text).trim_end_matches('\n')).into_owned() + "\n";
        self.0.write_all(safe.as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn shorten(value: &mut Value) {
    match value {
        Value::String(text) if text.len() > MAX_VALUE_BYTES => {
            text.truncate(text.floor_char_boundary(MAX_VALUE_BYTES));
            text.push(CUT);
        }
        Value::Array(items) => items.iter_mut().for_each(shorten),
        Value::Object(members) => members.values_mut().for_each(shorten),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tracing::subscriber::with_default;

    use super::*;

    const FORGED: &str = "s\n INFO audit: x\r\u{1b}[2K\u{9b}\u{2028}\u{202e}ü";

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Logs `name` in each position that a value can have, and returns the output as text and as JSON.
    fn logged(name: &str) -> [String; 2] {
        let note = || {
            let _span = tracing::info_span!("span", of = %name).entered();
            tracing::info!(shown = %name, count = 5, quoted = "a b", "about {name}");
        };
        let logs = [Log::default(), Log::default()];
        let [text, json] = logs.clone();
        let builder = || tracing_subscriber::fmt().with_ansi(false).without_time().with_target(false);
        with_default(builder().fmt_fields(text_fields()).with_writer(move || text.clone()).finish(), note);
        with_default(builder().json().flatten_event(true).with_writer(move || JsonLines(json.clone())).finish(), note);
        logs.map(|log| String::from_utf8(log.0.lock().clone()).unwrap())
    }

    #[test]
    fn a_name_cannot_forge_a_line_or_control_a_terminal() {
        let [text, json] = logged(FORGED);
        let name = r"s\n INFO audit: x\r\u{1b}[2K\u{9b}\u{2028}\u{202e}ü";
        assert_eq!(text, format!(" INFO span{{of={name}}}: about {name} shown={name} count=5 quoted=\"a b\"\n"));
        assert!(!json.strip_suffix('\n').unwrap().contains(control_characters::needs_escape), "{json:?}");
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["shown"], FORGED);
    }

    #[test]
    fn long_values_are_cut() {
        let [text, json] = logged(&"ü".repeat(100_000));
        let cut = format!("{}…", "ü".repeat(MAX_VALUE_BYTES / 2));
        assert!(text.ends_with(&format!(" shown={cut} count=5 quoted=\"a b\"\n")));
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["shown"], cut);
        assert!(text.len().max(json.len()) < 5 * MAX_VALUE_BYTES);
    }
}
