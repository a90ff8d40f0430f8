//! Generates the alert rules for Prometheus and the page of runbooks from the list, and checks the list itself.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::condition::fill;
use crate::findings::{MAX_CASES, MAX_CASES_PER_TENANT};
use crate::metrics::{CONDITION, LABELS};
use crate::{Condition, Evaluation, Origin, Severity, Threshold, Unit, list};

const RUNBOOKS: &str = "docs/operating/runbooks.md";

const RULES_HEAD: &str = "\
# Prometheus alert rules for Hulse, generated from the crate `conditions`. docs/operating/operations.md shows how to load them.
#
# A figure with two thresholds has two rules of the same name, which differ in `severity`. A percentile counts only
# with at least 100 samples a minute, because that of fewer samples is just the slowest one.
groups:
";

/// The series that the alert of [`list::SERVER_DOWN`] needs. They come first in its group, whose rules run in order.
const SERVER_RECORDS: &str = r#"      # The series `up` of brokers and bookies. It reads itself, so that a target stays known however long it is down.
      - record: hulse:server_up
        expr: >-
          (up == 1 and on (job, instance) (pulsar_version_info or bookie_SERVER_STATUS))
          or (up == 0 and on (job, instance) (last_over_time(hulse:server_up[1d])
          or last_over_time(pulsar_version_info[1d]) or last_over_time(bookie_SERVER_STATUS[1d])))

      # The servers that are no longer targets. Each is remembered for a day, and for as long as it has an alert.
      - record: hulse:server_vanished
        expr: >-
          group without (alertname, alertstate, severity)
          (last_over_time(hulse:server_up[1d]) or last_over_time(ALERTS{alertname="HulseServerDown"}[1d]))
          unless on (job, instance) hulse:server_up
"#;

#[test]
fn the_alert_rules_are_current() {
    let mut text = RULES_HEAD.to_owned();
    for group in list::GROUPS {
        let rules =
            group.conditions.iter().flat_map(|condition| Severity::ALL.map(|severity| rule(condition, severity)));
        let has = |wanted: &Condition| group.conditions.iter().any(|condition| condition.name == wanted.name);
        let records =
            [has(&list::SERVER_DOWN).then(|| SERVER_RECORDS.to_owned()), has(list::SYMPTOMS[0]).then(cause_record)];
        let rules = Vec::from_iter(records.into_iter().chain(rules).flatten());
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
`hulse health` and the console show a condition at once. Its alert fires, and the log tells of it, when it has lasted for the time that its runbook gives.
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
                let is_known = ["value", "namespace"].contains(&label) || LABELS.iter().any(|(key, _)| *key == label);
                assert!(is_known, "the metric lacks `{label}`");
                String::new()
            });
        }
    }
}

#[test]
fn each_runbook_names_its_limit_and_has_no_placeholders() {
    for condition @ Condition { name, description, .. } in list::all() {
        let has_limit = condition.warning.or(condition.critical).is_some_and(|first| first.limit != 0.0);
        assert!(description.ends_with('.') && description.contains("{limit}") == has_limit, "{name}");
        let text = runbook(condition);
        let outside_code = text.split('`').step_by(2);
        for word in outside_code.flat_map(|prose| prose.split(|one: char| !one.is_alphanumeric())) {
            let is_in_capitals = !word.is_empty() && word.chars().all(|one| one.is_ascii_uppercase());
            assert!(!is_in_capitals || ["A", "CPU", "GB", "MB", "NTP", "TLS", "TTL", "URL"].contains(&word), "{text}");
        }
    }
}

#[test]
fn the_timing_of_an_alert_is_told_in_sentences() {
    let warning = "The alert fires as a warning when this has lasted for";
    for (condition, expected) in [
        (list::JOB_FAILING, format!("{warning} a minute.")),
        (list::POSSIBLE_LOSS, "The alert is critical, and fires at once.".to_owned()),
        (list::SERVER_DOWN, "The alert is critical, and fires when this has lasted for 5 minutes.".to_owned()),
        (list::UNDER_REPLICATED, format!("{warning} 5 minutes. It becomes critical after 6 hours.")),
        (
            list::BACKLOG,
            format!("{warning} an hour. It becomes critical when the number has been above 100,000 for an hour."),
        ),
        (
            list::DISK_FULL_SOON,
            format!("{warning} 6 hours. It becomes critical when the time left has been below a day for 30 minutes."),
        ),
    ] {
        assert_eq!(timing(&condition), expected);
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

/// Returns the rule for the series that keeps explained symptoms from alerting.
fn cause_record() -> String {
    let down = list::SERVER_DOWN.name;
    let names = list::CLUSTER_CAUSES.iter().map(|cause| cause.name).filter(|name| *name != down);
    format!(
        r#"      # The clusters in which a cause that stops clients is pending or firing. Their symptoms raise no second alert.
      - record: hulse:cause_open
        expr: >-
          group by (cluster) (ALERTS{{alertname=~"{}"}}
          or (last_over_time(hulse_open_conditions[1d]) and on (job, instance) ALERTS{{alertname="{down}"}}))
"#,
        Vec::from_iter(names).join("|")
    )
}

/// A refusal by a limit never alerts, because the condition of that limit does.
fn symptom_query(name: &str) -> String {
    let series = |origin: Origin| format!("{CONDITION}{{condition=\"{name}\", origin=\"{}\"}}", origin.label().1);
    format!(
        "max without (condition, origin) ({}\nor ({} unless on (cluster) hulse:cause_open)) > LIMIT",
        series(Origin::Topic),
        series(Origin::Cluster)
    )
}

fn query(condition: &Condition) -> Option<String> {
    if list::SYMPTOMS.iter().any(|symptom| symptom.name == condition.name) {
        return Some(symptom_query(condition.name));
    }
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
    let first = condition.warning.or(condition.critical).unwrap();
    let description = fill(condition.description, |_| amount(condition.unit, first.limit));
    let shown = match condition.evaluation {
        Evaluation::Always => timing(condition),
        Evaluation::OnRequest => timing(condition) + " A broker evaluates this on request, so it is not in the log.",
        Evaluation::NodeStatus => "This warning has no alert. Only `hulse node status` shows it.".to_owned(),
    };
    let details = condition.details.map_or_else(String::new, |page| format!(" See the [details](../{page})."));
    let Condition { name, effect, cure, .. } = condition;
    format!("\n### {name}\n\n{description} {effect}\n\n**Cure:** {cure}{details}\n\n{shown}\n")
}

/// Says when the alert fires. The description before it has named the first limit.
fn timing(condition: &Condition) -> String {
    let when = |threshold: Threshold| match threshold.duration {
        Duration::ZERO => "at once".to_owned(),
        duration => format!("when this has lasted for {}", spelled(duration)),
    };
    let Some(warning) = condition.warning else {
        return format!("The alert is critical, and fires {}.", when(condition.critical.unwrap()));
    };
    let escalation = condition.critical.map_or_else(String::new, |Threshold { limit, duration }| {
        if limit == warning.limit {
            return format!(" It becomes critical after {}.", spelled(duration));
        }
        let figure = match condition.unit {
            Unit::Count => "the number has been above",
            Unit::Bytes => "the size has been above",
            Unit::Milliseconds | Unit::Seconds => "the time has been above",
            Unit::SecondsLeft => "the time left has been below",
            Unit::Share | Unit::Percent => "the share has been above",
        };
        format!(" It becomes critical when {figure} {} for {}.", amount(condition.unit, limit), spelled(duration))
    });
    format!("The alert fires as a warning {}.{escalation}", when(warning))
}

/// Words a limit. Unlike a measured figure, it is a round number.
fn amount(unit: Unit, limit: f64) -> String {
    const GIB: f64 = (1u64 << 30) as f64;
    match unit {
        Unit::Count if limit >= 1000.0 => format!("{},{:03}", limit as u64 / 1000, limit as u64 % 1000),
        Unit::Bytes if limit >= GIB => format!("{} GB", limit / GIB),
        Unit::Seconds | Unit::SecondsLeft if limit.abs() >= 1.0 => spelled(Duration::from_secs_f64(limit.abs())),
        unit => unit.words(limit),
    }
}

/// Returns a duration in the largest unit that divides it.
fn spelled(duration: Duration) -> String {
    let units = [(86_400, "a", "day"), (3600, "an", "hour"), (60, "a", "minute"), (1, "a", "second")];
    let (seconds, article, unit) = units.into_iter().find(|unit| duration.as_secs().is_multiple_of(unit.0)).unwrap();
    match duration.as_secs() / seconds {
        1 => format!("{article} {unit}"),
        count => format!("{count} {unit}s"),
    }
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
