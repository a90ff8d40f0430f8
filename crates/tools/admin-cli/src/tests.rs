//! Compares the requests of every verb with those that Pulsar's admin client makes, and tests parsing and help.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::command_line::{ParsedCommand, next_words, parse};
use crate::failure::Failure;
use crate::print::Format;
use crate::request::Request;
use crate::server::{Reply, Server};
use crate::table::groups;
use crate::{execute, help};

/// The recorded cases: the command line, the equivalent call of Pulsar's admin client, and the requests that it made.
const REQUESTS: &str = include_str!("../tests/requests.tsv");

/// Records requests and responds like the server against which Pulsar's requests were recorded.
#[derive(Default)]
struct Recorder {
    requests: Vec<String>,
}

impl Server for Recorder {
    async fn request(&mut self, request: Request) -> Result<Reply, Failure> {
        let body = request.body.as_ref().map_or(String::new(), |body| format!(" {}", String::from_utf8_lossy(body)));
        let body = if request.content_type.starts_with("multipart/form-data") { " form" } else { &body };
        self.requests.push(format!("{} {}{body}", request.method, request.path));
        let answer = match (request.method, request.path.as_str()) {
            ("GET", "/admin/v2/clusters") => r#"["standalone"]"#,
            ("GET", "/admin/v2/tenants/mine") => r#"{"adminRoles":["boss"],"allowedClusters":["standalone"]}"#,
            ("GET", "/admin/v2/persistent/t/n/two/partitions") => r#"{"partitions":2}"#,
            ("GET", path) if path.starts_with("/lookup/") => r#"{"brokerUrl":"pulsar://a:6650"}"#,
            _ => "",
        };
        Ok(Reply { body: answer.into(), ..Reply::default() })
    }

    async fn pause(&mut self) {}
}

/// A fixed time, ten thousand seconds after the Unix epoch.
const NOW_MS: i64 = 10_000_000;

/// Splits a line into words. Double quotes enclose words that are empty or contain spaces.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (at, part) in line.split('"').enumerate() {
        match at % 2 {
            0 => words.extend(part.split_whitespace().map(str::to_owned)),
            _ => words.push(part.to_owned()),
        }
    }
    words
}

/// Returns the requests that a command line sends, or its usage error.
fn requests(line: &str) -> String {
    let order = match parse(&words(line), NOW_MS) {
        Ok(ParsedCommand::Run(_, order)) => order,
        Ok(other) => return format!("{other:?}"),
        Err(failure) => return format!("! {failure}"),
    };
    let mut server = Recorder::default();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let done = runtime.block_on(execute(&order, &mut server, &mut String::new(), Format::Text));
    // Errors caused by the recorder's empty responses are irrelevant here.
    match done {
        Err(Failure::Usage(reason)) => format!("! {reason}"),
        _ => server.requests.join(" ; "),
    }
}

/// Query parameters that only restate a default and are ignored in the comparison.
const DEFAULT_PARAMETERS: [&str; 5] = ["", "isGlobal=false", "applied=false", "messageTTL=0", "deleteSchema=true"];

/// Splits a request into method with path, query parameters (unordered) and body.
fn parts(request: &str) -> (String, BTreeSet<&str>, Value) {
    let mut parts = request.splitn(3, ' ');
    let (method, url) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let body = parts.next().map_or(Value::Null, |body| serde_json::from_str(body).unwrap_or(body.into()));
    let query = query.split('&').filter(|part| !DEFAULT_PARAMETERS.contains(part)).collect();
    // A colon need not be escaped in a path.
    (format!("{method} {}", path.replace("%3A", ":")), query, body)
}

/// Compares two bodies. A field with its default value may be missing on one side, because Pulsar's client always sends
/// all fields.
fn is_same_body(ours: &Value, pulsars: &Value) -> bool {
    match (ours, pulsars) {
        (Value::Object(ours), Value::Object(pulsars)) => {
            let names: BTreeSet<&String> = ours.keys().chain(pulsars.keys()).collect();
            names.into_iter().all(|name| match (ours.get(name), pulsars.get(name)) {
                (Some(ours), Some(pulsars)) => is_same_body(ours, pulsars),
                (one, other) => one.or(other).is_some_and(|value| is_default(name, value)),
            })
        }
        (Value::Number(ours), Value::Number(pulsars)) => ours.as_f64() == pulsars.as_f64(),
        _ => ours == pulsars,
    }
}

fn is_default(name: &str, value: &Value) -> bool {
    let text = value.to_string();
    // Ignore settings of other storage types, values derived from the driver, and names of classes that Hulse does not
    // have.
    let of_others =
        ["Driver", "InBytes", "Threads", "Rounds", "offloadersDirectory", "SessionName", "SslFactoryPlugin"];
    let plain = ["false", "0", "-1", "{}", "[]", "\"None\"", "\"UNDEFINED\"", "\"JKS\""];
    plain.contains(&text.as_str())
        || of_others.iter().any(|part| name.ends_with(part))
        || (name == "auth_policies" && !text.contains('['))
}

#[test]
fn a_subscription_is_encoded_as_often_as_its_route_decodes_it() {
    for (command, path) in [
        ("topics clear-backlog t/n/x -s a+b", "/x/subscription/a%252Bb/skip_all"),
        ("topicPolicies get-subscription-dispatch-rate t/n/x -s a+b", "/x/a%2Bb/dispatchRate"),
        ("namespaces unsubscribe t/n -s a+b", "/n/unsubscribe/a%2Bb"),
    ] {
        assert!(requests(command).contains(path), "{}", requests(command));
    }
}

#[test]
fn verbs_send_the_same_requests_as_pulsars_client() {
    let mut wrong = Vec::new();
    for line in REQUESTS.lines().filter(|line| !line.starts_with('#')) {
        let columns: Vec<&str> = line.split('\t').collect();
        let (command, pulsars) = (columns[0], columns[2]);
        // This client sends `+` for a space where servers read it as `+`. Later ones send `%20`.
        let pulsars = pulsars.replace("/a+b%2Fc", "/a%20b%2Fc");
        let ours = requests(command);
        // Concurrent requests may be recorded in any order.
        let mut left: Vec<_> = pulsars.split(" ; ").map(parts).collect();
        let mut right: Vec<_> = ours.split(" ; ").map(parts).collect();
        left.sort_by(|a, b| a.0.cmp(&b.0));
        right.sort_by(|a, b| a.0.cmp(&b.0));
        let same = left.len() == right.len()
            && left.iter().zip(&right).all(|(a, b)| a.0 == b.0 && a.1 == b.1 && is_same_body(&b.2, &a.2));
        if !same {
            wrong.push(format!("{command}\n  original: {pulsars}\n  ours:     {ours}"));
        }
    }
    assert!(wrong.is_empty(), "{}\n{} differ", wrong.join("\n"), wrong.len());
}

/// Every verb needs a recorded case, because otherwise its request is unchecked.
#[test]
fn every_verb_is_compared() {
    let compared: BTreeSet<Vec<&str>> =
        REQUESTS.lines().map(|line| line.split([' ', '\t']).take(2).collect()).collect();
    let mut missing = Vec::new();
    for group in groups() {
        for verb in group.verbs() {
            let names = verb.names.iter().map(String::as_str);
            let is_compared =
                names.clone().any(|name| group.names.iter().any(|group| compared.contains(&vec![*group, name])));
            if !is_compared {
                missing.push(format!("{} {}", group.names[0], verb.names[0]));
            }
        }
    }
    // Extracting a schema needs a JVM, and Pulsar's client computes the offload position itself.
    // Pulsar does not have `brokers load`.
    // The verbs of functions that send forms run against a worker in `tests/e2e/functions/test_functions.py`.
    let forms =
        ["create", "update", "localrun", "trigger", "putstate", "upload", "download", "reload", "available-functions"];
    missing.retain(|verb| !verb.strip_prefix("functions ").is_some_and(|verb| forms.contains(&verb)));
    // Those of connectors do in `tests/e2e/connectors/test_connector_api.py`.
    missing
        .retain(|verb| !matches!(verb.split_once(' '), Some(("sinks" | "sources", "create" | "update" | "localrun"))));
    // Pulsar does not have these groups. They run in `tests/e2e/console/test_console_protocols.py`.
    missing.retain(|verb| !matches!(verb.split_once(' '), Some(("messages" | "kafka" | "mqtt" | "amqp", _))));
    // These run in `tests/e2e/protocols/test_homes_and_rights.py`.
    missing.retain(|verb| !matches!(verb.split_once(' '), Some(("roles" | "rights", _))));
    // These run in `tests/e2e/operations/test_users.py`.
    missing.retain(|verb| !matches!(verb.split_once(' '), Some(("users" | "revocations", _) | ("brokers", "ping"))));
    // This group runs in `tests/e2e/operations/test_cluster_version.py`.
    missing.retain(|verb| !verb.starts_with("cluster-version "));
    // This group runs in `tests/e2e/clusters/test_copies.py`.
    missing.retain(|verb| !verb.starts_with("copy "));
    // This one runs in `tests/e2e/protocols/test_protocol_audit.py`.
    missing.retain(|verb| !verb.starts_with("audit "));
    // Nor has it these verbs, which the next tests check.
    missing
        .retain(|verb| !verb.strip_prefix("tenants ").is_some_and(|verb| verb.ends_with("-limits") || verb == "usage"));
    missing.retain(|verb| !verb.ends_with("-write-cache") && !verb.ends_with("-carry-remainders"));
    // The recorded client is that of Pulsar 4.0. `test_pulsar_5.py` runs the verbs of later versions.
    let is_newer = |verb: &str| {
        let of_topic =
            verb.starts_with("topicPolicies") && (verb.ends_with("expiration-time") || verb.ends_with(" delete"));
        of_topic
            || verb.contains("scalable-topic")
            || ["-by-index", "-for-metrics", "metadata-migration status"].iter().any(|end| verb.ends_with(end))
    };
    let missing: Vec<_> = missing.into_iter().filter(|verb| !is_newer(verb)).collect();
    assert_eq!(missing, ["topics offload", "brokers load", "schemas extract"]);
}

#[test]
fn the_limits_of_a_tenant_are_set_with_one_request() {
    let all = requests("tenants set-limits a --storage 1G -mp 200 -bp 1M -md 400 -bd -1 --connections 50 --topics 9");
    let (request, _, body) = parts(&all);
    assert_eq!(request, "POST /admin/v2/tenants/a/limits");
    let expected = serde_json::json!({
        "storageBytes": 1 << 30, "publishRateInMsgs": 200, "publishRateInBytes": 1 << 20, "dispatchRateInMsgs": 400,
        "dispatchRateInBytes": -1, "connections": 50, "topics": 9,
    });
    assert_eq!(body, expected);
    assert_eq!(requests("tenants set-limits a -t 1"), r#"POST /admin/v2/tenants/a/limits {"topics":1}"#);
    assert_eq!(requests("tenants get-limits a"), "GET /admin/v2/tenants/a/limits");
    assert_eq!(requests("tenants remove-limits a"), "DELETE /admin/v2/tenants/a/limits");
    assert_eq!(requests("tenants usage a"), "GET /admin/v2/tenants/a/usage");
}

#[test]
fn the_write_cache_is_set_for_a_namespace_or_a_topic() {
    let of_topic = requests("topicPolicies set-write-cache persistent://t/n/x -t 0");
    assert!(
        of_topic.starts_with("POST /admin/v2/persistent/t/n/x/writeCache") && of_topic.ends_with(" 0"),
        "{of_topic}"
    );
    let of_namespace = requests("namespaces set-write-cache t/n --sync-within-ms 20");
    assert_eq!(of_namespace, "POST /admin/v2/namespaces/t/n/writeCache 20");
    assert_eq!(requests("namespaces remove-write-cache t/n"), "DELETE /admin/v2/namespaces/t/n/writeCache");
}

#[test]
fn remainders_are_carried_for_a_namespace() {
    for (verb, method, body) in [
        ("set-carry-remainders --enable", "POST", " true"),
        ("set-carry-remainders --disable", "POST", " false"),
        ("remove-carry-remainders", "DELETE", ""),
    ] {
        let expected = format!("{method} /admin/v2/namespaces/t/n/carryRemainders{body}");
        assert_eq!(requests(&format!("namespaces {verb} t/n")), expected);
    }
}

#[test]
fn usage_errors_suggest_a_fix() {
    let check = |line: &str, expected: &str| assert_eq!(requests(line), format!("! {expected}"), "{line}");
    check("topcs list t/n", "unknown group `topcs`: did you mean `topics`?");
    check("stats t", "`stats` belongs to a group: did you mean `topics stats`?");
    check("topics lst t/n", "`topics` has no verb `lst`: did you mean `list`?");
    check("topics skip t --cuont 3", "`skip` has no option `--cuont`: did you mean `--count`?");
    check("topics skip t -s s", "skip needs `-n`");
    check("topics skip t -s", "`-s` needs a value");
    check("topics skip t -s s -n many", "invalid value in `-n many`: expected a whole number");
    check("topics skip t -s s -n 1 -n 2", "`-n` is given more than once");
    check("topics stats", "stats needs a topic");
    check("topics stats a b", "stats does not take `b`");
    check(
        "topics stats a//b",
        "invalid argument `a//b`: cannot parse `a//b`: `` must be of letters, digits and `-=:._`, and not empty",
    );
    check("topics set-deduplication t", "set-deduplication needs `--enable` or `--disable`");
    check("topics set-deduplication t -e -d", "give either `--enable` or `--disable`");
    check("topics expire-messages t -s s", "give --expireTime or --position");
    check(
        "topics reset-cursor non-persistent://a/b/c -s s -m latest",
        "invalid argument `non-persistent://a/b/c`: expected a persistent topic",
    );
    check("namespaces unload t/n -d a:1", "--destinationBroker needs --bundle");
    check("namespaces set-backlog-quota t/n -p producer_exception", "--type destination_storage needs --limit");
    check(
        "namespaces set-retention t/n -t 3q -s 1M",
        "invalid value in `-t 3q`: expected a time like 30, 100m, 3h, 2d or 5w",
    );
    check(
        "namespaces set-retention t/n -t 30 -s 100M",
        "invalid value in `-t 30`: the time is stored in whole minutes and would become 0; a plain number is seconds, \
         so add a unit, as in 30m, 3h or 2d",
    );
    check(
        "topicPolicies set-retention t -t 30m -s 100",
        "invalid value in `-s 100`: the size is stored in whole megabytes and would become 0; a plain number is bytes, \
         so add a unit, as in 100M or 16G",
    );
    check("clusters create c --auth-params=secret", "`--auth-params` must come before the group name");
    check("resource-quotas get -n t/n", "give --namespace and --bundle together");
    check("--admin-ulr x topics list t/n", "unknown option `--admin-ulr`: did you mean `--admin-url`?");
}

#[test]
fn options_are_parsed_like_pulsar_admin() {
    let same = |a: &str, b: &str| assert_eq!(requests(a), requests(b));
    let skip = "topics skip t -s s -n 3";
    same(skip, "topics skip --subscription=s -n3 t");
    same(skip, "topics skip -ss --count 3 -- t");
    same(skip, "persistent skip -s=s t -n=3");
    same("topics stats t -gpb", "topics stats t --get-precise-backlog=true");
    same("namespaces set-property t/n -k a -v -1", "namespaces set-property t/n -k a -v=-1");
}

#[test]
fn global_options_may_follow_the_group_and_the_verb() {
    for line in ["--output json topics list t/n", "topics --output json list t/n", "topics list --output=json t/n"] {
        let Ok(ParsedCommand::Run(options, _)) = parse(&words(line), NOW_MS) else { panic!("{line}") };
        assert_eq!(options.format().unwrap(), Format::Json, "{line}");
    }
    // A verb's own option of the same name takes precedence.
    assert_eq!(requests("clusters create c --auth-plugin p").matches(r#""authenticationPlugin":"p""#).count(), 1);
}

/// A server that gives the same answer to every request.
struct Constant(&'static str);

impl Server for Constant {
    async fn request(&mut self, _: Request) -> Result<Reply, Failure> {
        Ok(Reply { body: self.0.into(), ..Reply::default() })
    }

    async fn pause(&mut self) {}
}

fn output(line: &str, answer: &'static str, format: Format) -> Result<String, Failure> {
    let ParsedCommand::Run(_, invocation) = parse(&words(line), NOW_MS)? else { panic!("{line}") };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let mut out = String::new();
    runtime.block_on(execute(&invocation, &mut Constant(answer), &mut out, format))?;
    Ok(out)
}

#[test]
fn every_verb_prints_one_json_document() {
    let mut checked = 0;
    let commands = REQUESTS.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split('\t').next());
    // The download would write a file.
    for command in commands.filter(|command| !command.starts_with("packages download")) {
        for answer in ["", "4.0.1", r#"["a","b"]"#, r#"{"partitions":2,"status":"SUCCESS"}"#] {
            // Not every answer suits every verb.
            let Ok(out) = output(command, answer, Format::Json) else { continue };
            assert!(serde_json::from_str::<Value>(&out).is_ok(), "{command}: {out}");
            checked += 1;
        }
    }
    assert!(checked > 2000, "{checked}");
    let check = |line, answer, expected: &str| {
        let document: Value = serde_json::from_str(&output(line, answer, Format::Json).unwrap()).unwrap();
        assert_eq!(document.to_string(), expected, "{line}");
    };
    check("topics list t/n", r#"["a"]"#, r#"["a","a"]"#);
    check("topics unload t", "", "{}");
    check("brokers version", "4.0.1", r#""4.0.1""#);
    check("brokers healthcheck", "ok", r#"{"message":"ok"}"#);
    check("topics lookup t", r#"{"brokerUrl":"pulsar://a:1"}"#, r#""pulsar://a:1""#);
    check("topics compaction-status t", r#"{"status":"SUCCESS"}"#, r#"{"status":"SUCCESS"}"#);
    check("schemas get t --all-version", "{}", "[]");
}

#[test]
fn a_name_cannot_add_a_line_or_an_escape_sequence() {
    for format in [Format::Text, Format::Table] {
        assert_eq!(output("topics subscriptions t", r#"["a\nb\u001b[2J"]"#, format).unwrap(), "a\\nb\\u001b[2J\n");
    }
    assert_eq!(output("topics get-properties t", r#"{"a\r":"b\n"}"#, Format::Text).unwrap(), "a\\r    b\\n\n");
}

#[test]
fn everything_has_help() {
    for group in groups() {
        let text = help::text(Some(&group), None);
        for verb in group.verbs() {
            let is_listed = text.lines().any(|line| line.split_whitespace().next() == Some(&verb.names[0]));
            assert_eq!(is_listed, !verb.is_hidden, "{} {}", group.names[0], verb.names[0]);
            let text = help::text(Some(&group), Some(&verb));
            for option in &verb.options {
                assert!(
                    !option.about.is_empty() && text.contains(option.about),
                    "{} {:?}",
                    verb.names[0],
                    option.names
                );
            }
        }
    }
}

#[test]
fn completion_lists_the_next_words() {
    let check = |line: &str, expected: &[&str]| {
        let next = next_words(&words(line));
        assert!(expected.iter().all(|word| next.iter().any(|next| next == word)), "{line}: {next:?}");
    };
    check("", &["topics", "brokers", "--admin-url"]);
    check("--admin-url x", &["topics"]);
    check("topics", &["list", "set-replication-clusters"]);
    check("topics set-replicated-subscription-status t", &["--subscription", "--enable", "--disable"]);
    assert_eq!(next_words(&words("nothing")), [] as [&str; 0]);
    assert!(!next_words(&words("topics")).contains(&"get-maxProducers".to_owned()));
}
