//! Formats server responses for output.

use std::collections::BTreeMap;

pub(crate) use cli_tools::aligned;
use cli_tools::escape_value;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::command_line::Invocation;
use crate::failure::Failure;
use crate::json::{Style, restyle};
use crate::message;
use crate::server::Reply;
use crate::table::Output;

/// The output format selected by `--output`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Format {
    /// The format of `pulsar-admin`.
    #[default]
    Text,
    Json,
    Table,
}

/// Appends the formatted response to `out`.
pub(crate) fn response(
    out: &mut String,
    invocation: &Invocation,
    is_get: bool,
    reply: &Reply,
    format: Format,
) -> Result<(), Failure> {
    let output = match invocation.verb.output {
        Output::Json if !is_get => Output::Nothing,
        Output::Text if !is_get && reply.text().is_empty() => Output::Nothing,
        output => output,
    };
    if let Output::Fixed(text) = output {
        let mut text = fill_placeholders(text, invocation);
        for notice in reply.headers.get_all("hulse-notice") {
            text += &format!("\n{}", escape_value(&String::from_utf8_lossy(notice.as_bytes())));
        }
        sentence(out, &text, format);
        return Ok(());
    }
    if output == Output::Nothing {
        return Ok(());
    }
    if output == Output::Message {
        return message::print(out, reply, format == Format::Json);
    }
    let text = reply.text();
    // An empty response means that no value is set.
    let text = if text.is_empty() { "null" } else { &text };
    match format {
        Format::Json | Format::Table => {
            out.push_str(&formatted(text, format));
            return Ok(());
        }
        Format::Text => {}
    }
    let unreadable = |error: serde_json::Error| Failure::Answer(error.to_string());
    let is_indented = invocation.flag("indent");
    match output {
        Output::Lines if text != "null" => {
            for item in serde_json::from_str::<Vec<&RawValue>>(text).map_err(unreadable)? {
                line(out, &list_item(item));
            }
        }
        Output::Map if text != "null" => {
            for (key, value) in serde_json::from_str::<BTreeMap<String, Value>>(text).map_err(unreadable)? {
                line(out, &escape_value(&format!("{key}    {}", java(&value))));
            }
        }
        Output::Each => {
            for item in serde_json::from_str::<Vec<&RawValue>>(text).map_err(unreadable)? {
                let style = if is_indented { Style::Tall(4) } else { Style::Dense };
                line(out, &json(item.get(), style));
                if is_indented {
                    out.push('\n');
                }
            }
        }
        Output::Audit => crate::audit::print(out, &serde_json::from_str(text).map_err(unreadable)?),
        Output::Load => crate::load::print(out, &serde_json::from_str(text).map_err(unreadable)?),
        Output::Text => line(out, &escape_value(&unquoted(text))),
        Output::Upper => line(out, &escape_value(&unquoted(text).to_uppercase())),
        Output::Gson => line(out, &json(text, Style::Tall(2))),
        Output::Compact if is_indented => line(out, &json(text, Style::Tall(4))),
        Output::Compact => line(out, &json(text, Style::Dense)),
        _ => line(out, &json(text, Style::Wide)),
    }
    Ok(())
}

/// Formats JSON for `--output json` or `--output table`.
pub(crate) fn formatted(text: &str, format: Format) -> String {
    match format {
        Format::Table => table(text),
        // Some responses are plain text, such as the broker's version.
        Format::Text | Format::Json => {
            restyle(text, Style::Wide).unwrap_or_else(|| Value::from(text).to_string()) + "\n"
        }
    }
}

/// Appends a sentence that reports the outcome of a verb. In JSON it is the field `message`.
pub(crate) fn sentence(out: &mut String, text: &str, format: Format) {
    match format {
        Format::Json => out.push_str(&formatted(&json!({ "message": text }).to_string(), format)),
        Format::Text | Format::Table => line(out, text),
    }
}

/// Ensures that the output of a verb is exactly one JSON document: `{}` if it has printed nothing, and a [`sentence`]
/// if it has printed text.
pub(crate) fn make_one_document(out: &mut String) {
    if out.is_empty() {
        line(out, "{ }");
    } else if serde_json::from_str::<&RawValue>(out).is_err() {
        let text = std::mem::take(out);
        sentence(out, text.trim_end(), Format::Json);
    }
}

pub(crate) fn line(out: &mut String, text: &str) {
    out.push_str(text);
    out.push('\n');
}

/// Reformats JSON and passes other text through, because some servers respond with plain text where others use JSON.
fn json(text: &str, style: Style) -> String {
    restyle(text, style).unwrap_or_else(|| text.to_owned())
}

/// Formats one list item: a string without quotes, and anything else as JSON.
fn list_item(item: &RawValue) -> String {
    match serde_json::from_str::<String>(item.get()) {
        Ok(text) => escape_value(&text).into_owned(),
        Err(_) => json(item.get(), Style::Wide),
    }
}

fn unquoted(text: &str) -> String {
    serde_json::from_str(text).unwrap_or_else(|_| text.to_owned())
}

/// Replaces the `{x}` placeholders in a verb's fixed output text.
fn fill_placeholders(text: &str, invocation: &Invocation) -> String {
    let mut text = text.replace("{package-name}", invocation.text("package"));
    for (name, value) in &invocation.values {
        if let Some(value) = value.as_str() {
            text = text.replace(&format!("{{{name}}}"), value);
        }
    }
    text
}

/// The Pulsar classes whose `toString` output scripts may parse. Each has its name and its fields in order, as (Java
/// name, JSON name).
const CLASSES: [(&str, &[(&str, &str)]); 4] = [
    (
        "BacklogQuotaImpl",
        &[("limit", "limit"), ("limitSize", "limitSize"), ("limitTime", "limitTime"), ("policy", "policy")],
    ),
    ("FailureDomainImpl", &[("brokers", "brokers")]),
    (
        "NamespaceIsolationDataImpl",
        &[
            ("namespaces", "namespaces"),
            ("primary", "primary"),
            ("secondary", "secondary"),
            ("autoFailoverPolicy", "auto_failover_policy"),
            ("unloadScope", "unload_scope"),
        ],
    ),
    ("AutoFailoverPolicyDataImpl", &[("policyType", "policy_type"), ("parameters", "parameters")]),
];

/// Formats a value as Java's `toString` does: `[a, b]`, `{a=1}`, `Class(a=1)`.
fn java(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(java).collect::<Vec<_>>().join(", ")),
        Value::Object(fields) => {
            // A class is recognized by one of its first two fields, because any optional fields come last.
            let class = CLASSES.iter().find(|(_, known)| {
                fields.contains_key(known[known.len().min(2) - 1].1)
                    && fields.keys().all(|key| known.iter().any(|(_, json)| json == key))
            });
            let shown = |name: &str, value: Option<&Value>| format!("{name}={}", value.map_or("null".to_owned(), java));
            match class {
                Some((class, known)) => {
                    let fields: Vec<String> = known.iter().map(|(name, json)| shown(name, fields.get(*json))).collect();
                    format!("{class}({})", fields.join(", "))
                }
                None => {
                    let fields: Vec<String> = fields.iter().map(|(name, value)| shown(name, Some(value))).collect();
                    format!("{{{}}}", fields.join(", "))
                }
            }
        }
        other => other.to_string(),
    }
}

/// Formats JSON as an aligned table, with one row per element of an array or per field of an object.
fn table(text: &str) -> String {
    let cell = |value: &Value| match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let rows: Vec<Vec<String>> = match serde_json::from_str::<Value>(text) {
        Ok(Value::Array(items)) if items.iter().all(Value::is_object) && !items.is_empty() => {
            let mut columns: Vec<&String> =
                items.iter().filter_map(Value::as_object).flat_map(|item| item.keys()).collect();
            columns.sort_unstable();
            columns.dedup();
            let head = columns.iter().map(|column| column.to_uppercase()).collect();
            let row =
                |item: &Value| columns.iter().map(|column| item.get(*column).map_or(String::new(), cell)).collect();
            std::iter::once(head).chain(items.iter().map(row)).collect()
        }
        Ok(Value::Array(items)) => items.iter().map(|item| vec![cell(item)]).collect(),
        Ok(Value::Object(fields)) => {
            flat("", &fields).into_iter().map(|(key, value)| vec![key, cell(&value)]).collect()
        }
        Ok(other) => vec![vec![cell(&other)]],
        Err(_) => vec![vec![text.to_owned()]],
    };
    aligned(&rows)
}

/// Flattens nested objects into keys of the form `a.b`.
fn flat(prefix: &str, fields: &serde_json::Map<String, Value>) -> Vec<(String, Value)> {
    let mut out = Vec::new();
    for (key, value) in fields {
        let key = format!("{prefix}{key}");
        match value {
            Value::Object(inner) if !inner.is_empty() => out.extend(flat(&format!("{key}."), inner)),
            _ => out.push((key, value.clone())),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{java, table};

    #[test]
    fn values_as_java_writes_them() {
        let check = |value, expected| assert_eq!(java(&value), expected);
        check(json!(["produce", "consume"]), "[produce, consume]");
        check(json!({"a": 1, "b": "x"}), "{a=1, b=x}");
        let quota = json!({"limitSize": 10, "limit": 10, "limitTime": -1, "policy": "producer_exception"});
        check(quota, "BacklogQuotaImpl(limit=10, limitSize=10, limitTime=-1, policy=producer_exception)");
        check(json!({"brokers": ["a"]}), "FailureDomainImpl(brokers=[a])");
        let policy = json!({"policy_type": "min_available", "parameters": {"min_limit": "1"}});
        let data = json!({"namespaces": ["a"], "primary": ["b"], "secondary": [], "auto_failover_policy": policy});
        check(
            data,
            "NamespaceIsolationDataImpl(namespaces=[a], primary=[b], secondary=[], \
             autoFailoverPolicy=AutoFailoverPolicyDataImpl(policyType=min_available, parameters={min_limit=1}), unloadScope=null)",
        );
    }

    #[test]
    fn tables() {
        assert_eq!(table(r#"[{"a":1,"b":"long"},{"b":"x"}]"#), "A  B\n1  long\n   x\n");
        assert_eq!(table(r#"{"a":{"b":1},"long":[]}"#), "a.b   1\nlong  []\n");
        assert_eq!(table(r#"["a","b"]"#), "a\nb\n");
        assert_eq!(table("null"), "null\n");
        assert_eq!(table(r#"{"\u001b[2J":"a\nb","c":1}"#), "\\u001b[2J  a\\nb\nc          1\n");
    }
}
