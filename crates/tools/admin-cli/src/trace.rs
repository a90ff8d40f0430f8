//! `hulse trace`: prints the trace of one message as a tree, or lists the newest traces of a topic.

use std::process::ExitCode;

use serde_json::Value;

use crate::command_line::{GLOBAL_OPTIONS, GlobalOptions};
use crate::failure::Failure;
use crate::print::{self, Format};
use crate::request::Request;
use crate::server::{Server, now_ms};
use crate::values;

const HELP: &str = "\
Show the way of one message through broker and bookies to its consumers, gathered from all nodes, with the slowest step
marked. Without a message id, list the newest traces of the topic. Needs the permission to read the topic's statistics.

Quiet topics are traced fully, busy ones by sampling, and slow and failed messages always.

Usage: hulse trace [OPTIONS] TOPIC [LEDGER:ENTRY]

Examples:
  hulse trace orders 12:345
  hulse trace --admin-url http://broker:8080 --slow persistent://public/default/orders

Exit codes:
  0  The trace or the list was printed
  1  There is no such trace or topic, or the request failed
  2  The command line is wrong

Options:
  --slow                              List only slow and failed messages
";

/// The attributes that are shown beside a span, each with the words before and after its value.
const DETAILS: [(&str, &str, &str); 11] = [
    ("hulse.producer.name", "producer ", ""),
    ("messaging.batch.message_count", "", " messages"),
    ("hulse.entry.bytes", "", " bytes"),
    ("hulse.commit.entries", "group of ", ""),
    ("hulse.commit.fsync_us", "fsync ", " µs"),
    ("hulse.consumer.name", "consumer ", ""),
    ("hulse.dispatch.read_from", "from ", ""),
    ("hulse.dispatch.redelivery_count", "redelivery ", ""),
    ("hulse.redelivery.cause", "", ""),
    ("hulse.transaction", "transaction ", ""),
    ("hulse.clock_shift_us", "clock corrected by ", " µs"),
];

/// Runs the command with the arguments after `hulse trace`, and returns its exit code.
pub fn trace(arguments: &[String]) -> ExitCode {
    match run(arguments) {
        Ok(text) => {
            cli_tools::print_line(text.trim_end());
            ExitCode::SUCCESS
        }
        Err(failure) => {
            let (code, hint) =
                if let Failure::Usage(_) = failure { (2, "\nsee `hulse trace --help`") } else { (1, "") };
            cli_tools::print_error(&format!("hulse trace: {}{hint}", cli_tools::chain(&failure)));
            ExitCode::from(code)
        }
    }
}

fn run(arguments: &[String]) -> Result<String, Failure> {
    let (mut options, mut operands, mut only_slow) = (GlobalOptions::default(), Vec::new(), false);
    let mut words = arguments.iter().map(String::as_str);
    while let Some(word) = words.next() {
        if ["-h", "--help"].contains(&word) {
            let options = GLOBAL_OPTIONS.map(|(name, takes_value, help)| {
                format!("  {:<36}{help}", format!("{name}{}", if takes_value { " TEXT" } else { "" }))
            });
            return Ok(format!("{HELP}{}", options.join("\n")));
        } else if word == "--slow" {
            only_slow = true;
        } else if !word.starts_with('-') || message_id(word).is_some() {
            operands.push(word);
        } else if !options.read(word, &mut words)? {
            return Err(Failure::Usage(format!("unknown option `{}`", word.split('=').next().unwrap_or(word))));
        }
    }
    let (typed, rest) = match operands[..] {
        [topic] => (topic, format!("?notable={only_slow}")),
        [topic, id] if !only_slow => {
            let invalid =
                || Failure::Usage(format!("`{id}` is not a message id: expected LEDGER:ENTRY, such as 12:345"));
            let (ledger, entry) = message_id(id).ok_or_else(invalid)?;
            (topic, format!("/{ledger}/{entry}"))
        }
        _ => return Err(Failure::Usage("expected a topic, and either a message id or --slow or neither".to_owned())),
    };
    values::topic(typed).map_err(Failure::Usage)?;
    let (format, mut server) = (options.format()?, options.server()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::Start)?;
    let home =
        if cli_tools::is_short_name(typed) { runtime.block_on(crate::home::of_caller(&mut server))? } else { None };
    let topic = cli_tools::topic_in_home(typed, home.as_ref()).map_err(|error| Failure::Usage(error.to_string()))?;
    let root = if topic.cluster().is_some() { "/admin" } else { "/admin/v2" };
    let reply = runtime.block_on(server.request(Request::get(format!("{root}/{}/traces{rest}", topic.rest_path()))))?;
    if format == Format::Json {
        return Ok(print::formatted(&reply.text(), format));
    }
    let answer = reply.json()?;
    let text = if operands.len() == 1 { list(&answer, now_ms()) } else { tree(&answer) };
    let missing = |one: &Value| {
        vec![format!("Incomplete: {} did not answer: {}", text_of(&one["node"]), text_of(&one["reason"]))]
    };
    Ok(text + &print::aligned(&items(&answer["unanswered"]).map(missing).collect::<Vec<_>>()))
}

/// Reads `ledger:entry` and what clients print, which may have a partition and a batch index: `1:2:-1:0`, `(1,2,-1,0)`.
fn message_id(text: &str) -> Option<(i64, i64)> {
    let numbers = text.trim_matches(['(', ')']).split([':', ',']).map(|part| part.trim().parse().ok());
    match numbers.collect::<Option<Vec<i64>>>()?[..] {
        [ledger, entry] | [ledger, entry, _] | [ledger, entry, _, _] => Some((ledger, entry)),
        _ => None,
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| if value.is_null() { String::new() } else { value.to_string() }, str::to_owned)
}

fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

fn duration(us: i64) -> String {
    if us < 10_000_000 { format!("{:.2} ms", us as f64 / 1e3) } else { format!("{:.1} s", us as f64 / 1e6) }
}

fn tree(trace: &Value) -> String {
    let (spans, slowest) = (|| items(&trace["spans"]), &trace["slowest"]);
    let first_us = spans().map(|span| number(&span["startUs"])).min().unwrap_or(0);
    let row = |span: &Value| {
        let attributes = &span["attributes"];
        let details = DETAILS.iter().filter(|(name, ..)| !text_of(&attributes[name]).is_empty());
        let details = details.map(|(name, before, after)| format!("{before}{}{after}", text_of(&attributes[name])));
        let remarks = [
            (span["spanId"] == slowest["spanId"]).then(|| "<-- SLOWEST".to_owned()),
            span["error"].as_str().map(|error| format!("FAILED: {error}")),
            (attributes["hulse.bookie.after_quorum"] == true).then(|| "after the quorum".to_owned()),
        ];
        let indent = "  ".repeat(number(&span["depth"]).clamp(0, 20) as usize);
        vec![
            format!("{:>11}", duration(number(&span["startUs"]) - first_us)),
            format!("{:>11}", duration(number(&span["durationUs"]))),
            format!("{indent}{} {}", text_of(&span["name"]), text_of(&span["about"])),
            remarks.into_iter().flatten().chain(details).collect::<Vec<_>>().join(", "),
        ]
    };
    let head = vec![format!("{:>11}", "START"), format!("{:>11}", "DURATION"), "STEP".to_owned()];
    let first = &trace["spans"][0];
    let [id, topic, node] = ["messageId", "topic", "node"].map(|field| text_of(&first[field]));
    let title = format!("Message {id} of {topic} on {node}, trace {}", text_of(&trace["traceId"]));
    let end = format!("Slowest step: {} spent {}.", duration(number(&slowest["ownUs"])), text_of(&slowest["cause"]));
    let table: Vec<_> = [head].into_iter().chain(spans().map(row)).collect();
    // `aligned` also escapes the control characters in names.
    [vec![vec![title]], table, vec![vec![end]]].map(|rows| print::aligned(&rows)).join("\n")
}

fn list(answer: &Value, now_ms: i64) -> String {
    let row = |span: &Value| {
        vec![
            text_of(&span["messageId"]),
            format!("{} s", (now_ms - number(&span["startUs"]) / 1000).max(0) / 1000),
            duration(number(&span["durationUs"])),
            text_of(&span["attributes"]["hulse.producer.name"]),
            text_of(&span["traceId"]),
            text_of(&span["error"]),
        ]
    };
    let head = ["MESSAGE", "AGE", "PUBLISH", "PRODUCER", "TRACE", "ERROR"].map(str::to_owned).to_vec();
    match &[head].into_iter().chain(items(&answer["traces"]).map(row)).collect::<Vec<_>>()[..] {
        [_] => "No node has such a trace of this topic. Traces are kept in memory, from the start of a broker.\n"
            .to_owned(),
        rows => print::aligned(rows),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_ids_are_read_as_clients_print_them() {
        for text in ["12:345", "12:345:-1", "12:345:0:7", "(12,345,-1,-1)"] {
            assert_eq!(message_id(text), Some((12, 345)), "{text}");
        }
        assert_eq!(message_id("-1:5"), Some((-1, 5)));
        for text in ["12", "12:x", "1:2:3:4:5", "--slow", ""] {
            assert_eq!(message_id(text), None, "{text}");
        }
    }
}
