//! Turns the description of a sink or a source into an instance. Validation takes the same steps without running it.

use std::collections::BTreeMap;
use std::process::ExitCode;

use client::schema::SchemaType;
use function_model::proto::{ComponentType, FunctionDetails, ProcessingGuarantees};
use instance::{Fatal, Handler, Package, Process, Settings, Start};
use pulsar_proto::TopicName;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::config::nearest;
use crate::key::Kind;
use crate::sink::{self, AppendingSink, Sink};
use crate::source::{self, Source};
use crate::status::{Redactor, Status};
use crate::{Config, Connector, Identity, InvalidConfig, Role};

/// What an instance needs besides its inputs, its destination topic and its log topic. The worker checks and grants it.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Needs {
    pub produce: Vec<String>,
    /// Regular expressions for further topics to which the instance publishes.
    pub produce_patterns: Vec<String>,
    /// Topics that the instance publishes to and reads, and that should be compacted.
    pub offset_topics: Vec<String>,
    /// Sentences that name what stays when the connector is deleted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub leftovers: Vec<String>,
    /// Files that the instance reads.
    pub readable: Vec<String>,
    /// Directories that the instance reads and changes.
    pub writable: Vec<String>,
    /// Whether the instance uses the AWS credentials of its machine.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub aws_credentials: bool,
}

struct Plan {
    work: Work,
    identity: Identity,
    settings: Settings,
    redactor: Redactor,
    needs: Needs,
    warnings: Vec<String>,
}

enum Work {
    Sink { sink: Box<dyn Sink>, dead_letter_topic: TopicName },
    AppendingSink { sink: Box<dyn AppendingSink>, dead_letter_topic: TopicName },
    Source { source: Box<dyn Source>, offset_topic: TopicName },
}

/// Checks the description of a sink or a source, without any I/O.
///
/// # Errors
/// The text tells the user what is wrong. It contains no secret.
pub fn validate(connectors: &[Connector], details: FunctionDetails) -> Result<Needs, InvalidConfig> {
    let start = Start { secrets: clear_text_secrets(&details), details, ..Start::default() };
    Plan::new(connectors, &start).map(|plan| plan.needs).map_err(InvalidConfig)
}

/// Returns the secrets of a description, taking each value as the secret itself.
pub fn clear_text_secrets(details: &FunctionDetails) -> BTreeMap<String, String> {
    let secrets: Map<String, Value> = serde_json::from_str(&details.secrets_map).unwrap_or_default();
    let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    secrets.into_iter().map(|(name, value)| (name, text(value))).collect()
}

/// Runs an instance of a sink or a source until SIGTERM or a fatal error. `load` makes a sink's transform function.
pub fn run<H: Handler + 'static>(
    connectors: &[Connector],
    process: Process,
    load: impl FnOnce(Package<'_>) -> Result<H, Fatal>,
) -> ExitCode {
    // This fails only if a provider is installed already.
    let _ = crate::crypto_provider().install_default();
    process.run(async |process| {
        let Plan { work, identity, settings, redactor, warnings, .. } =
            Plan::new(connectors, &process.start).map_err(Fatal::Other)?;
        for warning in warnings {
            tracing::warn!(reason = redactor.clean(&warning), "a part of the configuration is ignored");
        }
        let transform: Option<Box<dyn Handler>> = match process.start.transform_package.clone() {
            Some(path) => {
                let package = Package { path: &path, limits: settings.limits, context: process.context()? };
                Some(Box::new(load(package)?))
            }
            None => None,
        };
        let client = process.client()?;
        let status = Status::new(process.stats.clone(), redactor, process.log_topic(&client).await?);
        match work {
            Work::Sink { sink, dead_letter_topic } => {
                let parts = sink::Parts { sink, transform, dead_letter_topic, settings, status };
                sink::serve(process, client, parts).await
            }
            Work::AppendingSink { sink, dead_letter_topic } => {
                let parts = sink::Parts { sink, transform, dead_letter_topic, settings, status };
                sink::appending::serve(process, client, parts).await
            }
            Work::Source { source, offset_topic } => {
                let parts = source::Parts { source, identity, offset_topic, producer: settings.producer, status };
                source::serve(process, client, parts).await
            }
        }
    })
}

impl Plan {
    fn new(connectors: &[Connector], start: &Start) -> Result<Self, String> {
        let details = &start.details;
        let (input, output) = (details.source.clone().unwrap_or_default(), details.sink.clone().unwrap_or_default());
        let (kind, name, configs) = match details.component_type() {
            ComponentType::Sink => ("sink", output.builtin, output.configs),
            ComponentType::Source => ("source", input.builtin, input.configs),
            ComponentType::Function | ComponentType::Unknown => return Err("this is not a sink or a source".to_owned()),
        };
        let connector = find(connectors, kind, name.trim_start_matches("builtin://"))?;
        let identity = Identity {
            tenant: details.tenant.clone(),
            namespace: details.namespace.clone(),
            name: details.name.clone(),
            id: start.instance_id.unsigned_abs(),
            parallelism: details.parallelism.max(1).unsigned_abs(),
            output: Some(output.topic).filter(|topic| !topic.is_empty()),
            has_one_input: input.input_specs.len() == 1
                && input.input_specs.values().all(|spec| !spec.is_regex_pattern),
        };
        if identity.id >= identity.parallelism {
            return Err(format!("the instance id must be below the parallelism, which is {}", identity.parallelism));
        }
        let members = match configs.trim() {
            "" => Map::new(),
            text => serde_json::from_str(text).map_err(|_| "the configuration must be a JSON object")?,
        };
        let mut config = Config::new(connector, members, &start.secrets, identity.clone())?;
        config.cluster_version.clone_from(&start.cluster_version);
        let secrets = config.secret_texts().into_iter().chain(start.secrets.values().cloned());
        let redactor = Redactor::new(secrets.collect(), &configs);
        let settings = Settings::new(start).map_err(|error| instance::chain(&error))?;
        check_options(details, &settings)?;

        let mut needs =
            Needs { readable: config.paths(Kind::File), writable: config.paths(Kind::Directory), ..Needs::default() };
        let parse = |topic: &str| TopicName::parse(topic).map_err(|error| error.to_string());
        let mut dead_letter_topic = || {
            let named = details.retry_details.as_ref().map(|retry| retry.dead_letter_topic.clone());
            let default = || identity.topic(&format!("{}-DLQ", identity.name));
            let dead_letter_topic = parse(&named.filter(|name| !name.is_empty()).unwrap_or_else(default))?;
            if settings.inputs.names.iter().any(|name| parse(name).as_ref() == Ok(&dead_letter_topic)) {
                return Err("the dead letter topic must not be one of the inputs".to_owned());
            }
            needs.produce.push(dead_letter_topic.to_string());
            Ok(dead_letter_topic)
        };
        let work = match connector.role {
            Role::Sink(make) => {
                let dead_letter_topic = dead_letter_topic()?;
                let mut sink = make(&config).map_err(|error| redactor.clean(&error.0))?;
                if sink.transactional().is_some() {
                    check_transactional(start, &identity, &settings)?;
                }
                Work::Sink { sink, dead_letter_topic }
            }
            Role::AppendingSink(make) => {
                let is_volatile = input.input_specs.keys().any(|topic| topic.starts_with("non-persistent:"));
                if is_volatile
                    || settings.skips_to_latest
                    || details.processing_guarantees() == ProcessingGuarantees::AtmostOnce
                {
                    return Err(
                        "this sink writes each message once: it needs persistent topics, and skips nothing".into()
                    );
                }
                // Ids have gaps of their own, so the sink could not tell what a new subscription has passed over.
                if settings.consumer.initial_position != client::InitialPosition::Earliest {
                    return Err("this sink skips nothing: set `sourceSubscriptionPosition` (`--subs-position`) to \
                                Earliest"
                        .into());
                }
                let sink = make(&config).map_err(|error| redactor.clean(&error.0))?;
                Work::AppendingSink { sink, dead_letter_topic: dead_letter_topic()? }
            }
            Role::Source(make) => {
                let source = make(&config).map_err(|error| redactor.clean(&error.0))?;
                match source.topic_prefix() {
                    Some(prefix) => needs.produce_patterns.push(identity.topic(&(regex::escape(&prefix) + ".*"))),
                    None if identity.output.is_none() => return Err("the source needs a destination topic".to_owned()),
                    None => {}
                }
                let name = source.offset_topic().unwrap_or_else(|| format!("{}-source-offsets", identity.name));
                let offset_topic = parse(&identity.topic(&name))?;
                if !offset_topic.is_persistent() {
                    return Err("the topic for the offsets must be persistent".to_owned());
                }
                needs.offset_topics.push(offset_topic.to_string());
                needs
                    .leftovers
                    .push(format!("The topic {offset_topic} keeps the offsets, so that a new source can resume."));
                needs.leftovers.extend(source.leftovers().iter().map(|text| redactor.clean(text)));
                Work::Source { source, offset_topic }
            }
        };
        needs.aws_credentials = config.needs_aws_credentials.get();
        Ok(Plan { work, identity, settings, redactor, needs, warnings: config.warnings.take() })
    }
}

fn find<'a>(connectors: &'a [Connector], kind: &str, name: &str) -> Result<&'a Connector, String> {
    let all = connectors.iter().filter(|connector| connector.kind() == kind);
    all.clone().find(|connector| connector.name == name).ok_or_else(|| {
        let near = nearest(name, all.map(|connector| connector.name)).unwrap_or_default();
        format!("there is no built-in {kind} `{name}`: the nearest is `{near}`")
    })
}

fn check_transactional(start: &Start, identity: &Identity, settings: &Settings) -> Result<(), String> {
    let is_ordered = settings.consumer.subscription_type == client::SubscriptionType::Failover;
    if !is_ordered || !identity.has_one_input || identity.parallelism > 1 {
        return Err(
            "a sink of whole transactions needs `retainOrdering`, one input topic and a parallelism of 1".into()
        );
    }
    let is_at_most_once = start.details.processing_guarantees() == ProcessingGuarantees::AtmostOnce;
    if is_at_most_once || settings.skips_to_latest || start.transform_package.is_some() {
        return Err("a sink of whole transactions skips nothing, and takes no transform function".into());
    }
    Ok(())
}

/// Refuses the options of sinks and sources that built-in connectors do not honour.
fn check_options(details: &FunctionDetails, settings: &Settings) -> Result<(), String> {
    let (input, output) = (details.source.clone().unwrap_or_default(), details.sink.clone().unwrap_or_default());
    let is_source = details.component_type() == ComponentType::Source;
    let guarantee = details.processing_guarantees();
    let is_encrypted = input.input_specs.values().any(|spec| spec.crypto_spec.is_some())
        || output.producer_spec.is_some_and(|spec| spec.crypto_spec.is_some());
    let rules = [
        (
            is_source && guarantee != ProcessingGuarantees::AtleastOnce,
            "a built-in source has only the processing guarantee ATLEAST_ONCE",
        ),
        (guarantee == ProcessingGuarantees::Manual, "a sink cannot have the processing guarantee MANUAL"),
        (
            input.timeout_ms > 0 || input.negative_ack_redelivery_delay_ms > 0,
            "a built-in sink retries by itself and in order: remove `timeoutMs` and `negativeAckRedeliveryDelayMs`",
        ),
        (
            input
                .input_specs
                .values()
                .any(|spec| !(spec.consumer_properties.is_empty() && spec.schema_properties.is_empty())),
            "a built-in sink has no use for `consumerProperties` and `schemaProperties`: remove them",
        ),
        (is_encrypted, "built-in connectors do not support end-to-end encryption"),
        (
            is_source && settings.output_schema != SchemaType::None,
            "a built-in source chooses the schemas of its topics: remove `schemaType`",
        ),
    ];
    rules.iter().find(|(is_broken, _)| *is_broken).map_or(Ok(()), |(_, reason)| Err((*reason).to_owned()))
}
