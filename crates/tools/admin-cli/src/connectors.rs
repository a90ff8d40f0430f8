//! The verbs of `hulse admin sinks` and `sources` that send forms, run a connector here, or list the built-in ones. The
//! table names them `sink-…` and `source-…`.

use std::collections::BTreeMap;

use function_model::{ConnectorConfig, ConnectorDefinition, FunctionDefinition, FunctionName, Kind, safe_file_name};
use function_runtime::{Code, definition_in};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::command_line::{Invocation, unknown};
use crate::failure::Failure;
use crate::functions::{Field, config_file, configured, send_definition, usage};
use crate::local_run;
use crate::print::{self, Format};
use crate::request::Request;
use crate::server::Server;
use crate::special::VerbContext;

/// The options of both kinds. The table of verbs gives each kind only its own.
#[rustfmt::skip]
const FIELDS: &[Field] = &[
    ("tenant", "tenant", false), ("namespace", "namespace", false), ("name", "name", false),
    ("archive", "archive", false), ("classname", "className", false), ("secrets", "secrets", true),
    ("parallelism", "parallelism", false), ("processing-guarantees", "processingGuarantees", false),
    ("cpu", "resources.cpu", false), ("ram", "resources.ram", false), ("disk", "resources.disk", false),
    ("log-topic", "logTopic", false), ("runtime-flags", "runtimeFlags", false),
    ("custom-runtime-options", "customRuntimeOptions", false),

    ("sink-type", "sinkType", false), ("sink-config", "configs", true), ("inputs", "inputs", false),
    ("topics-pattern", "topicsPattern", false), ("input-specs", "inputSpecs", true),
    ("custom-serde-inputs", "topicToSerdeClassName", true), ("custom-schema-inputs", "topicToSchemaType", true),
    ("subs-name", "sourceSubscriptionName", false), ("subs-position", "sourceSubscriptionPosition", false),
    ("cleanup-subscription", "cleanupSubscription", false), ("retain-ordering", "retainOrdering", false),
    ("retain-key-ordering", "retainKeyOrdering", false), ("auto-ack", "autoAck", false),
    ("timeout-ms", "timeoutMs", false), ("negative-ack-redelivery-delay-ms", "negativeAckRedeliveryDelayMs", false),
    ("max-redeliver-count", "maxMessageRetries", false), ("dead-letter-topic", "deadLetterTopic", false),
    ("transform-function", "transformFunction", false), ("transform-function-config", "transformFunctionConfig", false),
    ("transform-function-classname", "transformFunctionClassName", false),

    ("source-type", "sourceType", false), ("source-config", "configs", true),
    ("destination-topic-name", "topicName", false), ("schema-type", "schemaType", false),
    ("deserialization-classname", "serdeClassName", false), ("producer-config", "producerConfig", true),
    ("batch-builder", "batchBuilder", false), ("batch-source-config", "batchSourceConfig", true),
];

pub(crate) async fn run<S: Server>(kind: Kind, verb: &str, context: &mut VerbContext<'_, S>) -> Result<(), Failure> {
    if verb == "available" {
        return list_builtins(kind, context).await;
    }
    let (name, config) = config(context.invocation, kind)?;
    if config.archive.is_none() && verb != "update" {
        let word = kind.word();
        return Err(usage(format!("give --{word}-type or --archive; `{word}s available-{word}s` lists the types")));
    }
    let (method, said) = match verb {
        "create" => ("POST", "Created successfully"),
        "update" => ("PUT", "Updated successfully"),
        _ => return run_here(context.invocation, kind, config, context.server).await,
    };
    send_definition(context, method, kind, &name, json!(config), config.archive.as_deref()).await?;
    print::sentence(context.out, said, context.format);
    Ok(())
}

/// Returns the connector that the options describe. A type becomes its `archive`.
fn config(invocation: &Invocation, kind: Kind) -> Result<(FunctionName, ConnectorConfig), Failure> {
    let word = kind.word();
    let known = ConnectorConfig::fields(kind);
    let keys: BTreeMap<String, IgnoredAny> = config_file(invocation, kind)?;
    if let Some(key) = keys.keys().find(|key| !known.clone().any(|field| field == *key)) {
        return Err(unknown("key", key, Some(invocation.text(&format!("{word}-config-file"))), known));
    }
    let mut config: ConnectorConfig = configured(invocation, kind, FIELDS)?;
    match ["archive", &format!("{word}-type")].map(|option| invocation.values.contains_key(option)) {
        [true, true] => return Err(usage(format!("Cannot specify both archive and {word}-type"))),
        [false, true] => config.archive = None,
        [_, false] => {}
    }
    config.infer_name();
    config.archive = config.builtin(kind).map(|name| format!("builtin://{name}")).or(config.archive.take());
    (config.sink_type, config.source_type) = (None, None);
    match (&config.tenant, &config.namespace, &config.name) {
        (Some(tenant), Some(namespace), Some(name)) => {
            Ok((FunctionName::new(tenant, namespace, name).map_err(usage)?, config))
        }
        _ => Err(usage("give --name")),
    }
}

/// A type always means the native connector here, because there is no directory of connectors.
async fn run_here(
    invocation: &Invocation,
    kind: Kind,
    mut config: ConnectorConfig,
    server: &mut impl Server,
) -> Result<(), Failure> {
    let mut code = Code::default();
    if config.builtin(kind).is_some() {
        config.class_name = None;
    } else if let Some(archive) = &config.archive {
        let package = local_run::file(archive)?;
        let definition: ConnectorDefinition = definition_in(&package).unwrap_or_default();
        config.class_name = config.class_name.take().or(definition.class(kind).map(str::to_owned));
        (code.package, code.file_name) = (Some(package), safe_file_name(archive));
    }
    if let Some(transform) = &config.transform_function {
        let transform = local_run::file(transform)?;
        let definition: FunctionDefinition = definition_in(&transform).unwrap_or_default();
        config.transform_function_class_name =
            config.transform_function_class_name.take().or(definition.function_class);
        code.transform = Some(transform);
    }
    local_run::run(invocation, config.to_details(kind).map_err(usage)?, code, server).await
}

async fn list_builtins<S: Server>(kind: Kind, context: &mut VerbContext<'_, S>) -> Result<(), Failure> {
    let reply = context.server.request(Request::get(format!("/admin/v3/{0}/builtin{0}s", kind.word()))).await?;
    if context.format != Format::Text {
        context.out.push_str(&print::formatted(&reply.text(), context.format));
        return Ok(());
    }
    let all: Vec<ConnectorDefinition> =
        serde_json::from_slice(&reply.body).map_err(|error| Failure::Answer(error.to_string()))?;
    for one in all.iter().filter(|one| one.class(kind).is_some()) {
        for text in [&one.name, &one.description] {
            print::line(context.out, &text.as_deref().unwrap_or_default().replace(char::is_control, " "));
        }
        print::line(context.out, &"-".repeat(40));
    }
    Ok(())
}
