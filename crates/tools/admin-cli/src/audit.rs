//! Prints the records of `hulse admin audit`.

use cli_tools::escape_value;
use serde_json::Value;

use crate::print::line;

/// The fields in the order in which they are printed. The JSON output has all of them.
const FIELDS: [&str; 14] = [
    "role", "original", "protocol", "method", "path", "change", "topic", "messages", "right", "object", "reason",
    "error", "count", "from",
];

pub(crate) fn print(out: &mut String, answer: &Value) {
    for record in answer["lines"].as_array().into_iter().flatten() {
        let time = cli_tools::time::text(record["time"].as_u64().unwrap_or_default());
        let [result, message] = ["result", "message"].map(|name| record[name].as_str().unwrap_or(""));
        // Only superusers are told the broker.
        let broker = record["broker"].as_str().map(|broker| format!(" broker={broker}")).unwrap_or_default();
        let fields =
            FIELDS.iter().filter_map(|name| Some(format!(" {name}={}", quoted(record["fields"][name].as_str()?))));
        line(out, &escape_value(&format!("{time} {result} {message}:{}{broker}", String::from_iter(fields))));
    }
    if let Some(next) = answer["next"].as_u64() {
        line(out, &format!("For older records, add --before {next}"));
    }
    for (source, why) in answer["unanswered"].as_object().into_iter().flatten() {
        line(out, &escape_value(&format!("Records may be missing. {source}: {}", why.as_str().unwrap_or(""))));
    }
}

/// Keeps a client's text from looking like several fields.
fn quoted(value: &str) -> String {
    if value.starts_with('"') || value.contains(char::is_whitespace) { format!("{value:?}") } else { value.to_owned() }
}
