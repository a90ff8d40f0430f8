//! Keeps features out of `Broker`, `Topic` and `ManagedLedger`, and the released forms of options in one module.

use xtask::run::{self, Failed};

const BROKER: &str = "crates/broker/broker/src/";
const TOPICS: &str = "crates/broker/topics/src/";
const MANAGED_LEDGER: &str = "crates/storage/managed-ledger/src/";
const FORMATS: &str = "crates/broker/topics/src/formats/";

const MAX_BROKER_FILES: usize = 20;
const MAX_TOPIC_METHODS: usize = 197;
const MAX_MANAGED_LEDGER_METHODS: usize = 125;
const MAX_MANAGED_LEDGER_FIELDS: usize = 13;

const ADVICE: &str = "give the feature a part with its own state, as ARCHITECTURE.md describes";

pub(super) fn check() -> Result<(), Failed> {
    let arguments = ["ls-files", "--cached", "--others", "--exclude-standard", BROKER, TOPICS, MANAGED_LEDGER];
    let listed = run::output("git", &arguments)?;
    let listed = String::from_utf8_lossy(&listed);
    let mut files = Vec::new();
    // A file that was just deleted is still listed.
    for path in listed.lines().filter(|path| path.ends_with(".rs") && std::path::Path::new(path).exists()) {
        files.push((path, std::fs::read_to_string(path).map_err(run::failed)?));
    }
    let problems = problems(&files);
    if problems.is_empty() { Ok(()) } else { Err(Failed(problems.join("\n"))) }
}

fn problems(files: &[(&str, String)]) -> Vec<String> {
    let below = |directory: &'static str| files.iter().filter(move |(path, _)| path.starts_with(directory));
    let broker_files = below(BROKER).filter(|(_, text)| methods(text, "Broker") > 0).count();
    let topic_methods = below(TOPICS).map(|(_, text)| methods(text, "Topic")).sum();
    let ledger_methods = below(MANAGED_LEDGER).map(|(_, text)| methods(text, "ManagedLedger")).sum();
    let ledger_fields = below(MANAGED_LEDGER).map(|(_, text)| fields(text, "ManagedLedger")).sum();
    let mut problems = Vec::new();
    for (count, max, what) in [
        (broker_files, MAX_BROKER_FILES, "files with `impl Broker`"),
        (topic_methods, MAX_TOPIC_METHODS, "methods of `Topic`"),
        (ledger_methods, MAX_MANAGED_LEDGER_METHODS, "methods of `ManagedLedger`"),
        (ledger_fields, MAX_MANAGED_LEDGER_FIELDS, "fields of `ManagedLedger`"),
    ] {
        if count == 0 {
            problems.push(format!("found no {what}: update {}", file!()));
        } else if count > max {
            problems.push(format!("there are {count} {what}, and the limit is {max}: {ADVICE}"));
        }
    }
    for (path, text) in below(TOPICS).filter(|(path, _)| !path.starts_with(FORMATS) && !path.contains("/tests")) {
        if text.split("\nmod tests {").next().is_some_and(|code| code.contains("\"hulse.")) {
            problems.push(format!("{path} has a `hulse.` name: use a type, and put its form into {FORMATS}"));
        }
    }
    problems
}

/// Counts the functions in the inherent `impl` blocks of a type. The text must have been formatted by `rustfmt`.
fn methods(text: &str, of: &str) -> usize {
    let (mut count, mut is_inside) = (0, false);
    for line in text.lines() {
        if let Some(target) = line.strip_prefix("impl ").and_then(|rest| rest.strip_suffix(" {")) {
            is_inside = !target.contains(' ') && target.rsplit("::").next() == Some(of);
        } else if line == "}" {
            is_inside = false;
        } else if let Some(item) = line.strip_prefix("    ").filter(|item| is_inside && !item.starts_with([' ', '/'])) {
            count += usize::from(item.split(' ').any(|word| word == "fn"));
        }
    }
    count
}

/// Counts the fields of a struct. The text must have been formatted by `rustfmt`.
fn fields(text: &str, of: &str) -> usize {
    let head = format!("struct {of} {{");
    let body = text.lines().skip_while(|line| !line.ends_with(&head)).take_while(|line| *line != "}");
    let items = body.filter_map(|line| line.strip_prefix("    "));
    items.filter(|item| item.starts_with(char::is_alphabetic)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_functions_of_inherent_blocks_count() {
        let body =
            "    /// A fn here.\n    pub(in crate::a) async fn a() {\n        fn inner() {}\n    }\n    fn b() {}\n}\n";
        for (head, expected) in [("Topic", 2), ("super::Topic", 2), ("ClosedTopic", 0), ("Drop for super::Topic", 0)] {
            let text = format!("impl {head} {{\n{body}trait Other {{\n{body}");
            assert_eq!(methods(&text, "Topic"), expected, "{head}");
        }
    }

    #[test]
    fn each_rule_is_enforced() {
        for (broker_files, topic_methods, path, text, expected) in [
            (20, 197, FORMATS, "\"hulse.a\"", 0),
            (20, 197, TOPICS, "\nmod tests {\"hulse.a\"", 0),
            (20, 197, TOPICS, "\"hulse.a\"", 1),
            (21, 197, TOPICS, "", 1),
            (20, 198, TOPICS, "", 1),
            (0, 0, TOPICS, "", 2),
        ] {
            let mut files = vec![(BROKER, block("Broker", 2)); broker_files];
            files.extend([(TOPICS, block("Topic", topic_methods)), (path, text.to_owned())]);
            files.push((MANAGED_LEDGER, managed_ledger(125, 13)));
            assert_eq!(problems(&files).len(), expected, "{:?}", problems(&files));
        }
        for (methods, fields, expected) in [(126, 13, 1), (125, 14, 1), (0, 0, 2)] {
            let files = [
                (BROKER, block("Broker", 1)),
                (TOPICS, block("Topic", 1)),
                (MANAGED_LEDGER, managed_ledger(methods, fields)),
            ];
            assert_eq!(problems(&files).len(), expected, "{:?}", problems(&files));
        }
    }

    fn block(name: &str, methods: usize) -> String {
        format!("impl {name} {{\n{}}}\n", "    fn a() {}\n".repeat(methods))
    }

    fn managed_ledger(methods: usize, fields: usize) -> String {
        let fields = "    /// A field.\n    pub a: Map<\n        u8,\n    >,\n".repeat(fields);
        format!("pub struct ManagedLedger {{\n{fields}}}\n{}", block("ManagedLedger", methods))
    }
}
