//! Checks a RabbitMQ: its definitions, and on a running one also the protocols of its ports and connections.

use std::path::{Path, PathBuf};

use admin_cli::ReadOnlyClient;
use amqp_listener::compatibility::{MAX_POLICIES, OPERATOR_POLICY, SECTIONS, SKIPPED, TrialImport, read_definitions};
use client::ClientConf;
use hulse_config::KnownKeys;
use serde_json::{Value, json};

use crate::report::{Level, Report};
use crate::{AnyError, default_of, http_client, is_url, items, read};

/// The lower-case prefixes of protocols as RabbitMQ names them for ports and connections, each with its finding.
const PROTOCOLS: [(&[&str], Level, &str, &str); 4] = [
    (&["amqp 1", "http/web-amqp"], Level::Refused, "Hulse does not speak AMQP 1.0", "use a client for AMQP 0.9.1"),
    (
        &["stomp", "web stomp", "http/web-stomp", "https/web-stomp"],
        Level::Refused,
        "Hulse does not speak STOMP",
        "use AMQP 0.9.1, MQTT or Pulsar's WebSocket API",
    ),
    (
        &["stream"],
        Level::Refused,
        "Hulse does not speak RabbitMQ's stream protocol",
        "read streams with AMQP 0.9.1, or use Kafka's protocol",
    ),
    (
        &["mqtt", "web mqtt", "http/web-mqtt", "https/web-mqtt"],
        Level::Differs,
        "MQTT's names are topics of their own, and do not go through amq.topic",
        "start Hulse with --mqtt, and map the names that AMQP clients need to their queues",
    ),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The address of the management API, such as http://rabbitmq:15672, or the path of a file from `rabbitmqctl
    /// export_definitions`
    #[arg(value_name = "URL|FILE")]
    source: String,
    /// A user with the tag `administrator`
    #[arg(long, value_name = "NAME", requires = "password_file")]
    user: Option<String>,
    /// File with the password of that user
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// PEM file with the trusted CA certificates for https:// addresses [default: the system's trust store]
    #[arg(long, value_name = "FILE")]
    trust_cert_file: Option<String>,
}

pub(crate) async fn check(arguments: &Arguments, keys: &KnownKeys) -> Result<Report, AnyError> {
    let (mut report, tenant) = (Report::default(), default_of(keys, "amqpTenant"));
    if !is_url(&arguments.source)? {
        let definitions = read_definitions(&read(Path::new(&arguments.source))?);
        let definitions = definitions.map_err(|why| format!("cannot read {}: {why}", arguments.source))?;
        check_definitions(&mut report, &definitions, tenant)?;
        return Ok(report);
    }
    let mut rabbitmq = arguments.client()?;
    check_definitions(&mut report, &rabbitmq.get("/api/definitions").await?, tenant)?;
    match rabbitmq.get("/api/overview").await {
        Ok(overview) => check_protocols(&mut report, "ports", "port", &overview["listeners"]),
        Err(error) => report.add_unchecked("ports", &error),
    }
    match rabbitmq.get("/api/connections?columns=user,protocol").await {
        Ok(connections) => check_protocols(&mut report, "connections", "user", &connections),
        Err(error) => report.add_unchecked("connections", &error),
    }
    Ok(report)
}

impl Arguments {
    /// It reads no `client.conf`, whose credentials are those of another server.
    fn client(&self) -> Result<ReadOnlyClient, AnyError> {
        let mut conf = ClientConf::default();
        conf.set("tlsTrustCertsFilePath", self.trust_cert_file.clone());
        if let Some((user, file)) = self.user.as_ref().zip(self.password_file.as_ref()) {
            let password = java_properties::whole_text(&read(file)?)
                .map_err(|error| format!("cannot read {}: {error}", file.display()))?;
            let parameters = json!({"userId": user, "password": password.trim_end_matches(['\r', '\n'])});
            conf.set("authPlugin", Some("basic".to_owned()));
            conf.set("authParams", Some(parameters.to_string()));
        }
        http_client(&self.source, conf)
    }
}

fn check_definitions(report: &mut Report, file: &Value, tenant: &str) -> Result<(), AnyError> {
    if !SECTIONS.iter().any(|section| file[*section].is_array()) {
        return Err(format!("these are not RabbitMQ's definitions: expected some of {}", SECTIONS.join(", ")).into());
    }
    if items(&file["policies"]).len() > MAX_POLICIES {
        let problem = format!("a file and a virtual host may have {MAX_POLICIES} policies");
        report.add(Level::Refused, "policies", &problem, "import each virtual host by itself, or join policies");
    }
    let is_before_4 = text(file, "rabbit_version").starts_with("3.");
    let mut import = TrialImport::new(tenant);
    for section in SECTIONS {
        report.count(section, items(&file[section]).len());
        for item in items(&file[section]) {
            // The export of one virtual host does not name it.
            let vhost = item[if section == "vhosts" { "name" } else { "vhost" }].as_str().unwrap_or("/");
            check_vhost(report, &mut import, vhost, tenant);
            let object = describe(section, vhost, item);
            match import.add(section, vhost, item) {
                Ok(ignored) => {
                    for name in ignored {
                        let way_out = "remove it, unless applications rely on what it does in RabbitMQ";
                        report.add(Level::Ignored, &object, &format!("{name} has no effect"), way_out);
                    }
                    if let Some((problem, way_out)) = difference(section, item, is_before_4) {
                        report.add(Level::Differs, &object, problem, way_out);
                    }
                }
                Err(why) => report.add(Level::Refused, &object, &why, "change it, or remove it from the file"),
            }
        }
    }
    for (section, instead) in SKIPPED {
        for item in items(&file[section]) {
            let name = [text(item, "component"), text(item, "name"), text(item, "user")].join(" ");
            let object = format!("{section} '{}'", name.trim());
            if item["component"] != OPERATOR_POLICY {
                report.add(Level::Differs, &object, &format!("{section} are not imported"), instead);
            } else if let Err(why) = import.add_operator_policy(item["vhost"].as_str().unwrap_or("/"), item) {
                report.add(Level::Differs, &object, &format!("it is not imported: {why}"), "change it");
            }
        }
    }
    Ok(())
}

fn check_vhost(report: &mut Report, import: &mut TrialImport, vhost: &str, tenant: &str) {
    let object = format!("vhost '{vhost}'");
    match import.namespace(vhost) {
        Ok(namespace) if namespace.tenant() == tenant => {}
        Ok(namespace) => {
            let problem = format!("it is the namespace {namespace}, of another tenant than {tenant}");
            report.add(Level::Differs, &object, &problem, "create that tenant before the import");
        }
        Err(why) => report.add(Level::Refused, &object, &why, "rename it in the file and in its applications"),
    }
}

fn describe(section: &str, vhost: &str, item: &Value) -> String {
    let name = text(item, "name");
    match section {
        "vhosts" => format!("vhost '{vhost}'"),
        "policies" => format!("policy '{name}' in '{vhost}'"),
        "bindings" => {
            format!("binding from '{}' to '{}' in '{vhost}'", text(item, "source"), text(item, "destination"))
        }
        _ => format!("{} '{name}' in '{vhost}'", section.trim_end_matches('s')),
    }
}

/// Returns how an object that can be imported then differs, and the way out.
fn difference(section: &str, item: &Value, is_before_4: bool) -> Option<(&'static str, &'static str)> {
    let arguments = &item["arguments"];
    Some(match (section, arguments["x-queue-type"].as_str().unwrap_or(text(item, "type"))) {
        ("exchanges", "x-consistent-hash") => (
            "a routing key may go to another queue than in RabbitMQ",
            "let its queues drain before the publishers switch, if the order of a key matters",
        ),
        ("exchanges", "x-delayed-message") => (
            "the messages that wait in RabbitMQ's plug-in cannot be copied",
            "keep RabbitMQ and the shovels running until the longest delay has passed",
        ),
        ("queues", "stream") => (
            "the messages of a stream get other offsets",
            "let its consumers finish in RabbitMQ, and do not reuse stored offsets",
        ),
        ("queues", "quorum") if is_before_4 && arguments["x-delivery-limit"].is_null() => (
            "as in RabbitMQ 4, a message that is returned more than 20 times is dropped or dead-lettered",
            "give the queue a dead letter exchange, or a policy with a delivery-limit",
        ),
        _ => return None,
    })
}

/// `field` names each of the ports or connections in `list`.
fn check_protocols(report: &mut Report, kind: &'static str, field: &str, list: &Value) {
    report.count(kind, items(list).len());
    for item in items(list) {
        let protocol = text(item, "protocol").to_lowercase();
        let found = PROTOCOLS.iter().find(|(prefixes, ..)| prefixes.iter().any(|prefix| protocol.starts_with(prefix)));
        if let Some((_, level, problem, way_out)) = found {
            report.add(*level, &format!("{field} {}", item[field]), problem, way_out);
        }
    }
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(file: &Value) -> Report {
        let mut report = Report::default();
        check_definitions(&mut report, file, "public").unwrap();
        report
    }

    #[test]
    fn what_an_import_accepts_has_no_finding() {
        let arguments =
            json!({"x-queue-type": "quorum", "x-overflow": "drop-head", "x-message-ttl": 5, "x-queue-mode": "lazy"});
        let file = json!({
            "rabbit_version": "4.2.0",
            "vhosts": [{"name": "/"}, {"name": "my shop"}],
            "parameters": [{"component": "operator_policy", "name": "o", "value": {"pattern": "(?<=a)b", "definition": {}}}],
            "policies": [{"vhost": "/", "name": "p", "pattern": "^a", "definition": {"ha-mode": "all", "expires": 9}}],
            "exchanges": [{"vhost": "/", "name": "e", "type": "topic", "arguments": {"alternate-exchange": "f"}}],
            "queues": [{"vhost": "/", "name": "a/b", "arguments": arguments}],
            "bindings": [{"vhost": "/", "source": "e", "destination": "a/b", "destination_type": "queue"}],
        });
        check(&file).assert_has(&[]);
    }

    #[test]
    fn each_object_is_judged_by_itself_and_no_secret_is_shown() {
        let report = check(&json!({
            "rabbit_version": "3.13.7",
            "users": [{"name": "app", "password_hash": "geheim"}],
            "parameters": [{"component": "shovel", "name": "s", "value": {"src-uri": "amqp://a:geheim@b"}}],
            "vhosts": [{"name": "/"}, {"name": "default"}, {"name": "__shop"}, {"name": "acme/shop"}],
            "policies": [
                {"name": "federated", "pattern": "", "definition": {"federation-upstream-set": "all"}},
                {"name": "behind", "pattern": "(?<=a+)b", "definition": {}},
            ],
            "exchanges": [{"name": "dice", "type": "x-random"}, {"name": "ring", "type": "x-consistent-hash"}],
            "queues": [
                {"name": "__own"},
                {"name": "once", "arguments": {"x-message-deduplication": true}},
                {"name": "jobs", "arguments": {"x-queue-type": "quorum"}},
                {"name": "log", "arguments": {"x-queue-type": "stream"}},
            ],
            "bindings": [{"source": "amq.rabbitmq.trace", "destination": "jobs", "destination_type": "queue"}],
        }));
        report.assert_has(&[
            "differs users 'app': users are not imported",
            "differs parameters 'shovel s'",
            "refused vhost 'default': it and the vhost '/' would both be public/default",
            "refused vhost '__shop': it cannot be a namespace",
            "differs vhost 'acme/shop'",
            "ignored policy 'federated' in '/': federation-upstream-set has no effect",
            "refused policy 'behind' in '/'",
            "refused exchange 'dice' in '/': unknown exchange type",
            "differs exchange 'ring' in '/'",
            "refused queue '__own' in '/'",
            "ignored queue 'once' in '/': x-message-deduplication",
            "differs queue 'jobs' in '/': as in RabbitMQ 4",
            "differs queue 'log' in '/'",
            "refused binding from 'amq.rabbitmq.trace' to 'jobs' in '/'",
        ]);
        assert!(!report.to_json().to_string().contains("geheim"));
    }

    #[test]
    fn other_protocols_are_found_on_ports_and_connections() {
        let mut report = Report::default();
        let ports = json!([{"protocol": "amqp/ssl", "port": 5671}, {"protocol": "stomp", "port": 61613}]);
        check_protocols(&mut report, "ports", "port", &ports);
        let connections = json!([{"protocol": "AMQP 0-9-1", "user": "a"}, {"protocol": "AMQP 1-0", "user": "b"}]);
        check_protocols(&mut report, "connections", "user", &connections);
        report.assert_has(&[
            "refused port 61613: Hulse does not speak STOMP",
            "refused user \"b\": Hulse does not speak AMQP 1.0",
        ]);
    }
}
