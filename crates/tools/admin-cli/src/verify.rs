//! `hulse verify`: asks a broker to read every ledger of a topic or namespace, and to list orphans.
//!
//! The broker checks a bounded part of one ledger per request, so this command shows the progress, and the check ends
//! when the command does.

mod repair;

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write};
use std::process::ExitCode;

use pulsar_proto::{NamespaceName, TopicName};
use serde_json::{Value, json};

use self::repair::{Plan, Repair};
use crate::command_line::{GLOBAL_OPTIONS, GlobalOptions};
use crate::failure::Failure;
use crate::print::Format;
use crate::request::Request;
use crate::server::{Server, now_ms};
use crate::values;

const HELP: &str = "\
Check that every ledger of a topic or namespace is complete and has right checksums, on bookies and in tiered storage,
and list the ledgers and objects that no topic names. Only --repair --yes changes anything. Needs a super-user role.

Usage: hulse verify [OPTIONS] TOPIC | TENANT/NAMESPACE

Examples:
  hulse verify persistent://public/default/orders
  hulse verify --admin-url http://broker:8080 public/default
  hulse verify --replicas --repair public/default

Exit codes:
  0  Everything is intact, and there is no orphan
  1  A ledger or a replica is missing, incomplete or corrupt
  2  Something could not be checked, or the command line is wrong
  3  Everything is intact, but there are orphans or detached ledgers

Options:
  --replicas                          Read every replica on bookies, not just one
  --repair                            Print a plan to rewrite bad replicas and to remove orphans
  --yes                               Carry out that plan
  --attach                            Also give topics their detached ledgers back, and rewind their subscriptions to them
  --exclusive-storage                 No other cluster uses the buckets, or a separate BookKeeper: remove orphans there too
";

/// What is checked.
enum Target {
    Topic(TopicName),
    Namespace(NamespaceName),
}

/// The totals and findings so far.
#[derive(Default)]
struct Report {
    reads_replicas: bool,
    topics: u64,
    ledgers: u64,
    bookie_bytes: u64,
    object_bytes: u64,
    damage: Vec<String>,
    unchecked: Vec<String>,
    orphans: Vec<String>,
    detached: Vec<String>,
    notes: Vec<String>,
    plan: Plan,
    /// When progress was last printed, in Unix milliseconds.
    shown_ms: i64,
}

/// Runs the command with the arguments after `hulse verify`, and returns its exit code.
pub fn verify(arguments: &[String]) -> ExitCode {
    run(arguments).unwrap_or_else(|failure| {
        let hint = if matches!(failure, Failure::Usage(_)) { "\nsee `hulse verify --help`" } else { "" };
        cli_tools::print_error(&format!("hulse verify: {}{hint}", cli_tools::chain(&failure)));
        ExitCode::from(2)
    })
}

fn run(arguments: &[String]) -> Result<ExitCode, Failure> {
    let (mut options, mut targets) = (GlobalOptions::default(), Vec::new());
    let (mut reads_replicas, mut repairs, mut is_confirmed, mut is_exclusive) = (false, false, false, false);
    let mut plan = Plan::default();
    let mut words = arguments.iter().map(String::as_str);
    while let Some(word) = words.next() {
        if ["-h", "--help"].contains(&word) {
            let options = GLOBAL_OPTIONS.map(|(name, _, help)| format!("  {name:<36}{help}"));
            cli_tools::print_line(&format!("{HELP}{}", options.join("\n")));
            return Ok(ExitCode::SUCCESS);
        } else if !word.starts_with('-') {
            targets.push(word);
        } else if word == "--replicas" {
            reads_replicas = true;
        } else if word == "--repair" {
            repairs = true;
        } else if word == "--yes" {
            is_confirmed = true;
        } else if word == "--attach" {
            plan.attaches = true;
        } else if word == "--exclusive-storage" {
            is_exclusive = true;
        } else if !options.read(word, &mut words)? {
            return Err(Failure::Usage(format!("unknown option `{}`", word.split('=').next().unwrap_or(word))));
        }
    }
    if !repairs && (is_confirmed || is_exclusive || plan.attaches) {
        return Err(Failure::Usage("--attach, --yes and --exclusive-storage need --repair".to_owned()));
    }
    let target = match targets[..] {
        [name] if name.matches('/').count() == 1 => {
            Target::Namespace(NamespaceName::parse(name).map_err(|error| Failure::Usage(error.to_string()))?)
        }
        [name] => Target::Topic(values::topic(name).map_err(Failure::Usage)?),
        _ => return Err(Failure::Usage("expected one topic or namespace".to_owned())),
    };
    let (format, mut server) = (options.format()?, options.server()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::Start)?;
    let mut report = Report { reads_replicas, plan, shown_ms: now_ms(), ..Report::default() };
    let checked = runtime.block_on(report.check(&mut server, &target));
    clear_progress();
    match checked {
        // What was found so far is still worth printing.
        Err(failure) if report.ledgers > 0 => report.unchecked.push(cli_tools::chain(&failure)),
        checked => checked?,
    }
    let is_json = matches!(format, Format::Json);
    if !is_json {
        cli_tools::print_line(&report.to_text());
        if repairs {
            cli_tools::print_line(&report.plan.to_text(is_confirmed, is_exclusive));
        }
    }
    let mut outcome = repair::Outcome::default();
    if is_confirmed {
        let namespace = match &target {
            Target::Topic(topic) => topic.namespace(),
            Target::Namespace(namespace) => namespace.clone(),
        };
        runtime.block_on(outcome.repair(&mut server, &mut report, &namespace, is_exclusive));
    }
    if is_json {
        let mut json = report.to_json();
        if repairs {
            json["repair"] = outcome.to_json(&report.plan);
        }
        cli_tools::print_line(&json.to_string());
    } else if is_confirmed {
        cli_tools::print_line(&outcome.to_text());
    }
    let codes = [(&report.damage, 1), (&report.unchecked, 2), (&report.orphans, 3), (&report.detached, 3)];
    Ok(ExitCode::from(codes.iter().find(|(findings, _)| !findings.is_empty()).map_or(0, |(_, code)| *code)))
}

async fn get(server: &mut impl Server, path: String) -> Result<Value, Failure> {
    server.request(Request::get(format!("/admin/v2/{path}"))).await?.json()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the segments or partitions of a topic, or the topic itself. A scalable topic has a classic name too.
async fn parts_of(server: &mut impl Server, topic: &TopicName) -> Result<Vec<String>, Failure> {
    if !topic.is_partition() && !topic.is_segment() && topic.cluster().is_none() {
        let path = format!("{}/stats", topic.rest_path().replacen(topic.domain().as_str(), "scalable", 1));
        match get(server, path).await {
            Ok(stats) => {
                let segments = stats["layout"]["segments"].as_object().into_iter().flatten();
                return Ok(segments.filter_map(|(_, one)| one["name"].as_str().map(str::to_owned)).collect());
            }
            Err(Failure::Refused { .. }) if !topic.is_scalable() => {}
            Err(failure) => return Err(failure),
        }
    }
    let info = get(server, format!("{}/internal-info", topic.rest_path())).await?;
    let partitions = info["partitions"].as_object().map(|partitions| partitions.keys().cloned().collect());
    Ok(partitions.unwrap_or_else(|| vec![topic.to_string()]))
}

/// Returns the ledgers that a topic's metadata names: those of its messages, cursors, compaction and schemas. The
/// second value says why that of compaction is missing, if the topic cannot be opened.
async fn ledgers_of(server: &mut impl Server, topic: &TopicName) -> Result<(BTreeSet<i64>, Option<String>), Failure> {
    // Opening the topic replaces ledgers, so it comes first.
    let (stats, problem) = match get(server, format!("{}/internalStats", topic.rest_path())).await {
        Ok(stats) => (stats, None),
        Err(failure @ Failure::Refused { .. }) => (Value::Null, Some(failure.to_string())),
        Err(failure) => return Err(failure),
    };
    let info = get(server, format!("{}/internal-info", topic.rest_path())).await?;
    let schema = match get(server, format!("schemas/{}/metadata", topic.schema_id())).await {
        Err(Failure::Refused { status, .. }) if status == 404 => Value::Null,
        schema => schema?,
    };
    let cursors = info["cursors"].as_object().into_iter().flat_map(|cursors| cursors.values());
    let ledgers = items(&info["ledgers"]).chain(items(&schema["index"])).chain([&stats["compactedLedger"]]);
    let ids = ledgers.map(|ledger| &ledger["ledgerId"]).chain(cursors.map(|cursor| &cursor["cursorsLedgerId"]));
    Ok((ids.filter_map(Value::as_i64).filter(|id| *id >= 0).collect(), problem))
}

impl Report {
    async fn check(&mut self, server: &mut impl Server, target: &Target) -> Result<(), Failure> {
        let (namespace, names) = match target {
            Target::Namespace(namespace) => {
                let path = format!("persistent/{}?includeSystemTopic=true&includeSegments=true", namespace.as_str());
                let names = get(server, path).await?;
                (namespace.clone(), items(&names).filter_map(Value::as_str).map(str::to_owned).collect())
            }
            Target::Topic(topic) => (topic.namespace(), parts_of(server, topic).await?),
        };
        for (done, name) in names.iter().enumerate() {
            let topic = values::topic(name).map_err(Failure::Answer)?;
            match self.check_topic(server, &topic, (done, names.len())).await {
                // The topic was deleted after the namespace was listed.
                Err(Failure::Refused { reason, .. })
                    if matches!(target, Target::Namespace(_)) && reason == format!("Topic {topic} not found") => {}
                checked => checked?,
            }
        }
        let orphans = get(server, format!("namespaces/{}/orphans", namespace.as_str())).await?;
        let is_ours = |orphan: &&Value| match target {
            Target::Namespace(_) => true,
            Target::Topic(topic) => {
                names.iter().any(|name| orphan["topic"] == *name) || orphan["schema"] == topic.schema_id()
            }
        };
        let owner = |orphan: &Value| match orphan["schema"].as_str() {
            Some(id) => format!("the schema {id}"),
            None => orphan["topic"].as_str().unwrap_or("an unknown topic").to_owned(),
        };
        for orphan in items(&orphans["ledgers"]).filter(is_ours) {
            let finding = format!("ledger {} on bookies, created for {}", orphan["ledgerId"], owner(orphan));
            self.plan.add(Repair::RemoveLedger(orphan["ledgerId"].clone()), &finding);
            self.orphans.push(finding);
        }
        for orphan in items(&orphans["objects"]).filter(is_ours) {
            let kind = if orphan["unfinishedUpload"] == true { "unfinished upload" } else { "object" };
            let url = orphan["uri"].as_str().unwrap_or_default();
            let finding = format!("{kind} {url}, written for {}", owner(orphan));
            self.plan.add(Repair::RemoveObject(orphan["uri"].clone()), &finding);
            self.orphans.push(finding);
        }
        for ledger in items(&orphans["detached"]).filter(is_ours) {
            let place = ledger["uri"].as_str().map_or("on bookies".to_owned(), |url| format!("in {url}"));
            let finding = format!("ledger {} {place} has messages that {} lacks", ledger["ledgerId"], owner(ledger));
            self.plan.add(Repair::Attach(ledger["ledgerId"].clone()), &finding);
            self.detached.push(finding);
        }
        Ok(())
    }

    async fn check_topic(
        &mut self,
        server: &mut impl Server,
        topic: &TopicName,
        (topics_done, topics): (usize, usize),
    ) -> Result<(), Failure> {
        let (ledgers, problem) = ledgers_of(server, topic).await?;
        self.unchecked.extend(problem.map(|problem| format!("{topic}: {problem}")));
        for (done, ledger) in ledgers.iter().enumerate() {
            let (mut next, mut damage, mut replicas) = (Some(0), Vec::new(), Vec::new());
            while let Some(from) = next {
                let path = format!("{}/verifyLedger?ledgerId={ledger}&fromEntry={from}", topic.rest_path());
                let check = get(server, format!("{path}&replicas={}", self.reads_replicas)).await?;
                if self.reads_replicas && check["badReplicas"].is_null() {
                    return Err(Failure::Answer("the broker is too old to check replicas".to_owned()));
                }
                self.bookie_bytes += check["bookieBytes"].as_u64().unwrap_or(0);
                self.object_bytes += check["objectBytes"].as_u64().unwrap_or(0);
                let finding = |text: &Value| format!("{topic}, ledger {ledger}: {}", text.as_str().unwrap_or_default());
                damage.extend(items(&check["damage"]).map(finding));
                replicas.extend(items(&check["badReplicas"]).map(|text| (path.clone(), finding(text))));
                self.unchecked.extend(items(&check["unchecked"]).map(finding));
                self.notes.extend(items(&check["notes"]).map(finding));
                next = check["nextEntry"].as_u64();
                self.show_progress(&format!(
                    "topic {} of {topics}, ledger {} of {}",
                    topics_done + 1,
                    done + 1,
                    ledgers.len()
                ));
            }
            damage.dedup();
            self.unchecked.dedup();
            // A ledger may have been deleted since it was listed.
            if damage.len() + replicas.len() > 0 && ledgers_of(server, topic).await?.0.contains(ledger) {
                self.damage.extend(damage);
                for (path, finding) in replicas {
                    self.plan.add(Repair::Rewrite { path }, &finding);
                    self.damage.push(finding);
                }
            }
            self.ledgers += 1;
        }
        self.topics += 1;
        Ok(())
    }

    fn show_progress(&mut self, place: &str) {
        let is_terminal = std::io::stderr().is_terminal();
        if now_ms() - self.shown_ms >= if is_terminal { 200 } else { 10_000 } {
            self.shown_ms = now_ms();
            let (start, end) = if is_terminal { ("\r\x1b[K", "") } else { ("", "\n") };
            // A closed stderr is not a reason to stop.
            let _ = write!(
                std::io::stderr(),
                "{start}{place}, {} read{end}",
                megabytes(self.bookie_bytes + self.object_bytes)
            );
        }
    }

    fn to_text(&self) -> String {
        let mut lines = Vec::new();
        for (label, findings) in [
            ("DAMAGED", &self.damage),
            ("UNCHECKED", &self.unchecked),
            ("ORPHAN", &self.orphans),
            ("DETACHED", &self.detached),
            ("NOTE", &self.notes),
        ] {
            lines.extend(findings.iter().map(|finding| format!("{label:<10}{}", cli_tools::escape_value(finding))));
        }
        lines.push(format!(
            "checked {} ledgers of {} topics: {} on bookies, {} in tiered storage; {} damaged, {} unchecked, {} orphans{}",
            self.ledgers,
            self.topics,
            megabytes(self.bookie_bytes),
            megabytes(self.object_bytes),
            self.damage.len(),
            self.unchecked.len(),
            self.orphans.len(),
            if self.detached.is_empty() { String::new() } else { format!(", {} detached", self.detached.len()) }
        ));
        lines.join("\n")
    }

    fn to_json(&self) -> Value {
        json!({
            "topics": self.topics,
            "ledgers": self.ledgers,
            "bookieBytes": self.bookie_bytes,
            "objectBytes": self.object_bytes,
            "damaged": self.damage,
            "unchecked": self.unchecked,
            "orphans": self.orphans,
            "detached": self.detached,
            "notes": self.notes,
        })
    }
}

fn clear_progress() {
    if std::io::stderr().is_terminal() {
        let _ = write!(std::io::stderr(), "\r\x1b[K");
    }
}

pub(crate) fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / f64::from(1 << 20))
}
