//! Generates the alert rules for Prometheus and the page of runbooks from the list, and checks the list itself.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::condition::fill;
use crate::findings::{MAX_CASES, MAX_CASES_PER_TENANT};
use crate::metrics::{CONDITION, LABELS};
use crate::{Condition, Evaluation, Severity, Threshold, Unit, list};

const RUNBOOKS: &str = "docs/operating/runbooks.md";

const RULES_HEAD: &str = "\
# Prometheus alert rules for Hulse, generated from the crate `conditions`. docs/operating/operations.md shows how to load them.
#
# A figure with two thresholds has two rules of the same name, which differ in `severity`. A percentile counts only
# with at least 100 samples a minute, because that of fewer samples is just the slowest one.
groups:
";

#[test]
fn the_alert_rules_are_current() {
    let mut text = RULES_HEAD.to_owned();
    for group in list::GROUPS {
        let rules =
            group.conditions.iter().flat_map(|condition| Severity::ALL.map(|severity| rule(condition, severity)));
        let rules = Vec::from_iter(rules.flatten());
        if !rules.is_empty() {
            text += &format!("  - name: {}\n    rules:\n{}", group.name, rules.join("\n"));
        }
    }
    compare("packaging/helm/monitoring/alerts.yaml", &text);
}

#[test]
fn the_runbooks_are_current() {
    let mut text = format!(
        "# Runbooks

This page has each [condition](operations.md#conditions) with its effect and its cure. It is generated from the source code.
The times say how long a condition must last until its alert fires and the log tells of it. `hulse health` and the console show it at once.
A server lists the {MAX_CASES} worst subjects of a condition, and at most {MAX_CASES_PER_TENANT} of one tenant.
"
    );
    for group in list::GROUPS {
        text += &format!("\n## {}\n", group.title);
        text.extend(group.conditions.iter().copied().map(runbook));
    }
    compare(RUNBOOKS, &text);
}

#[test]
fn each_condition_is_complete() {
    assert_eq!(BTreeSet::from_iter(list::all().map(|condition| condition.name)).len(), list::all().count());
    for condition @ Condition { name, .. } in list::all() {
        assert!(name.starts_with("Hulse") && condition.warning.or(condition.critical).is_some(), "{name}");
        assert!(condition.effect.ends_with('.') && condition.cure.ends_with('.'), "{name}");
        assert!(condition.evaluation == Evaluation::NodeStatus || query(condition).is_some(), "{name} has no alert");
        if let Some((warning, critical)) = condition.warning.zip(condition.critical) {
            let has_limit = query(condition).is_none_or(|query| query.contains("LIMIT"));
            assert!(warning.limit == critical.limit || warning.limit < critical.limit && has_limit, "{name}");
        }
        if condition.evaluation == Evaluation::Always {
            fill(condition.summary, |label| {
                assert!(label == "value" || LABELS.iter().any(|(key, _)| *key == label), "the metric lacks `{label}`");
                String::new()
            });
        }
    }
}

#[test]
fn a_test_causes_and_cures_each_condition() {
    let arguments = |text: String, call: &str, end: char| {
        let lists = text.split(call).skip(1).filter_map(|rest| rest.split(end).next());
        BTreeSet::from_iter(lists.flat_map(|list| list.split(',')).map(str::to_owned))
    };
    let scripted = arguments(sources("../../hulse/src/simulation".as_ref(), "rs"), ".cures(&[", ']');
    let end_to_end = arguments(sources("../../../tests/e2e".as_ref(), "py"), "curing(", ')');
    let definitions = sources("src/list".as_ref(), "rs");
    let is_tested = |name: &&str| {
        let (before, _) = definitions.split_once(&format!("=Condition{{name:\"{name}\"")).unwrap();
        let constant = before.rsplit([';', '{']).next().unwrap();
        scripted.contains(&format!("list::{constant}")) || end_to_end.contains(&format!("\"{name}\""))
    };
    let untested = Vec::from_iter(list::all().map(|condition| condition.name).filter(|name| !is_tested(name)));
    assert!(untested.is_empty(), "no script calls `cures`, and no end-to-end test `curing`, for {untested:?}");
}

/// Returns the text of the source files at or below `path`, without comment lines and white space.
fn sources(path: &std::path::Path, extension: &str) -> String {
    if path.is_dir() {
        return path.read_dir().unwrap().map(|entry| sources(&entry.unwrap().path(), extension)).collect();
    }
    if path.extension().is_none_or(|found| found != extension) {
        return String::new();
    }
    let text = std::fs::read_to_string(path).unwrap();
    text.lines().filter(|line| !line.trim_start().starts_with(['/', '#'])).flat_map(str::split_whitespace).collect()
}

fn compare(file: &str, text: &str) {
    // Tests run in the directory of their crate.
    let path = format!("../../../{file}");
    if std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(&path, text).unwrap();
    }
    assert!(std::fs::read_to_string(path).unwrap() == text, "{file} is not current: run this test with WRITE_DOCS=1");
}

fn query(condition: &Condition) -> Option<String> {
    let figure = format!("max without (condition) ({CONDITION}{{condition=\"{}\"}})", condition.name);
    let own =
        if condition.unit == Unit::SecondsLeft { format!("-{figure} < LIMIT") } else { format!("{figure} > LIMIT") };
    condition.query.map(str::to_owned).or((condition.evaluation == Evaluation::Always).then_some(own))
}

fn rule(condition: &Condition, severity: Severity) -> Option<String> {
    let Threshold { limit, duration } = condition.threshold(severity)?;
    let query = query(condition)?.replace("LIMIT", &limit.abs().to_string());
    let summary = fill(condition.query_summary.unwrap_or(condition.summary), |name| match name {
        "value" => value_template(condition.unit).to_owned(),
        // Only `hulse_condition` has these labels.
        "bookie" | "broker" | "server" if condition.query.is_some() => "{{ $labels.instance }}".to_owned(),
        key => format!("{{{{ $labels.{} }}}}", LABELS.iter().find(|names| names.0 == key).map_or(key, |names| names.1)),
    });
    let quoted = |text: &str| format!("'{}'", text.replace('\'', "''"));
    Some(format!(
        "      - alert: {name}
        expr: >-
          {query}
        for: {duration}
        labels: {{ severity: {severity} }}
        annotations:
          summary: {summary}
          description: {description}
          runbook_url: {RUNBOOKS}#{anchor}
",
        name = condition.name,
        query = Vec::from_iter(query.lines().map(str::trim)).join("\n          "),
        duration = short(duration),
        severity = severity.name(),
        summary = quoted(&sentence(&summary)),
        description = quoted(&format!("{} {}", condition.effect, condition.cure)),
        anchor = condition.name.to_lowercase(),
    ))
}

fn value_template(unit: Unit) -> &'static str {
    match unit {
        Unit::Count => "{{ $value | humanize }}",
        Unit::Bytes => "{{ $value | humanize1024 }}B",
        Unit::Milliseconds => r#"{{ $value | printf "%.0f" }} ms"#,
        Unit::Seconds | Unit::SecondsLeft => "{{ $value | humanizeDuration }}",
        Unit::Share => "{{ $value | humanizePercentage }}",
        Unit::Percent => r#"{{ $value | printf "%.0f" }} %"#,
    }
}

fn runbook(condition: &Condition) -> String {
    let summary = fill(&condition.summary.replace("}{bookie", ""), |name| match name {
        "value" => "N".to_owned(),
        "remoteCluster" => "CLUSTER".to_owned(),
        "broker" | "bookie" => "SERVER".to_owned(),
        "authMethod" => "METHOD".to_owned(),
        "fqfn" => "NAME".to_owned(),
        label => label.to_uppercase(),
    });
    let when = |severity: Severity| {
        let Threshold { limit, duration } = condition.threshold(severity)?;
        let side = if limit < 0.0 { "below" } else { "above" };
        let figure = if limit == 0.0 { String::new() } else { format!(" {side} {}", condition.unit.words(limit)) };
        let time = if duration.is_zero() { String::new() } else { format!(" after {}", short(duration)) };
        Some(format!("{}{figure}{time}", severity.name()))
    };
    let levels = sentence(&Vec::from_iter(Severity::ALL.into_iter().filter_map(when)).join(", and "));
    let shown = match condition.evaluation {
        Evaluation::Always => "",
        Evaluation::OnRequest => " A broker evaluates it on request, so it is not in the log.",
        Evaluation::NodeStatus => " Only `hulse node status` shows it.",
    };
    let details = condition.details.map_or_else(String::new, |page| format!(" See the [details](../{page})."));
    let Condition { name, effect, cure, .. } = condition;
    format!("\n### {name}\n\n*{}* {effect}\n\n**Cure:** {cure}{details}\n\n{levels}{shown}\n", sentence(&summary))
}

/// Returns a duration as Prometheus writes it.
fn short(duration: Duration) -> String {
    match duration.as_secs() / 60 {
        minutes @ ..60 => format!("{minutes}m"),
        minutes => format!("{}h", minutes / 60),
    }
}

fn sentence(text: &str) -> String {
    let (first, rest) = text.split_at(usize::from(!text.starts_with("etcd")));
    format!("{}{rest}.", first.to_uppercase())
}
