//! What is special about sources and sinks: their configuration, their two runtimes, and the list of built-in ones.

use function_model::proto::PackageLocationMetaData;
use function_model::{ConnectorConfig, ConnectorDefinition, FunctionDefinition, FunctionName, Kind, PackageUrl};
use function_runtime::{Code, NativeKey, native_connectors};
use serde_json::{Value, json};

use super::definitions::{Draft, Package};
use crate::logs::Function;
use crate::packages::LocalPackage;
use crate::refusal::{Answer, Refusal, json};
use crate::routes::Call;
use crate::{Worker, rights};

/// What stands for the class of a native connector in lists. Pulsar's tools skip a connector without a class.
const NATIVE_CLASS: &str = "hulse-io";

/// The package of Pulsar's own connectors. Configuration files that name such a class also work for the native ones.
const PULSAR_PACKAGE: &str = "org.apache.pulsar.io.";

impl Worker {
    /// The built-in connectors of one kind, by name. An archive hides the native connector of the same name.
    async fn builtin_connectors(&self, kind: Kind) -> Vec<ConnectorDefinition> {
        let mut all: Vec<_> = self.connector_archives(kind).await.into_iter().map(|(_, one)| one).collect();
        let class = |of: Kind| (kind == of).then(|| NATIVE_CLASS.to_owned());
        // Without `hulse-io` there are only the archives. Creating a native connector then says what is missing.
        let natives = native_connectors().await.unwrap_or_default();
        all.extend(natives.iter().filter(|native| native.is(kind)).map(|native| ConnectorDefinition {
            name: Some(native.name.clone()),
            description: Some(native.description.clone()),
            source_class: class(Kind::Source),
            sink_class: class(Kind::Sink),
            ..ConnectorDefinition::default()
        }));
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all.dedup_by(|a, b| a.name == b.name);
        all
    }
}

pub(crate) async fn builtins(call: Call) -> Answer {
    json(call.worker.builtin_connectors(call.kind).await)
}

/// Lists sources and sinks together, with one entry for each name.
pub(crate) async fn all_builtins(call: Call) -> Answer {
    let mut all = call.worker.builtin_connectors(Kind::Source).await;
    for sink in call.worker.builtin_connectors(Kind::Sink).await {
        match all.iter_mut().find(|source| source.name == sink.name) {
            Some(both) => (both.sink_class, both.sink_config_class) = (sink.sink_class, sink.sink_config_class),
            None => all.push(sink),
        }
    }
    json(all)
}

pub(crate) async fn config_definition(call: Call) -> Answer {
    let (worker, kind, name) = (&call.worker, call.kind, &call.parts["{name}"]);
    if let Some((archive, definition)) = worker.connector_archive(kind, name).await {
        let Some(class) = definition.config_class(kind) else { return json([""; 0]) };
        return json(worker.supervisor.config_fields(&archive, class).await.map_err(Refusal::failed)?);
    }
    let natives = native_connectors().await.unwrap_or_default();
    let native = natives.iter().find(|native| native.is(kind) && native.name == *name);
    let native = native.ok_or_else(|| Refusal::not_found(format!("builtin {} does not exist", kind.word())))?;
    json(native.keys.iter().map(field_definition).collect::<Vec<_>>())
}

/// Returns Pulsar's `ConfigFieldDefinition`.
fn field_definition(key: &NativeKey) -> Value {
    let type_name = match key.value_type.as_str() {
        "int" => "long",
        "boolean" => "boolean",
        "list" => "java.util.List",
        "map" => "java.util.Map",
        _ => "java.lang.String",
    };
    let attributes = json!({
        "required": key.required.to_string(),
        "defaultValue": key.default,
        "sensitive": key.secret.to_string(),
        "help": key.help,
    });
    json!({"fieldName": key.name, "typeName": type_name, "attributes": attributes})
}

/// Returns the configuration of a stored connector, with its secrets.
fn stored_config(connector: &Function) -> ConnectorConfig {
    let transform_function = connector.transform().map(|location| location.package_path.clone());
    ConnectorConfig { transform_function, ..ConnectorConfig::from_details(&connector.details) }
}

pub(super) async fn get(connector: &Function) -> Answer {
    let (config, kind) = (stored_config(connector), connector.details.kind());
    let Some(name) = connector.details.native_connector() else { return json(config.without_secrets(&|_| false)) };
    let natives = native_connectors().await.unwrap_or_default();
    let native = natives.iter().find(|native| native.is(kind) && native.name == name);
    let is_secret = |name: &str| {
        let is_named = |key: &NativeKey| key.name == name || key.alias.as_deref() == Some(name);
        // Without the table of keys, any value could be a secret.
        native.is_none_or(|native| native.keys.iter().any(|key| key.secret && is_named(key)))
    };
    json(config.without_secrets(&is_secret))
}

/// Reads and checks the connector of a request to create one, or to update `old`.
pub(super) async fn draft(call: &Call, name: &FunctionName, old: Option<&Function>) -> Result<Draft, Refusal> {
    let (worker, kind) = (&call.worker, call.kind);
    let (mut config, package) = read_request(call, name).await?;
    let is_package_given = package.is_some();
    let package = match (package, old) {
        (Some(package), _) => package,
        (None, Some(old)) => Package::stored(old)?,
        (None, None) => return Err(Refusal::invalid(format!("{kind} Package is not provided"))),
    };
    if let Some(old) = old {
        let stored = ConnectorConfig { archive: Some(old.package().package_path), ..stored_config(old) };
        config = stored.updated(kind, &config)?;
        if stored.builtin(kind).is_none() && config.builtin(kind).is_none() {
            config.class_name = config.class_name.or(stored.class_name);
        }
    }
    // A connector changes its runtime only if it is told to, because the two do not share their offsets.
    let was_native = |name: &str| old.is_some_and(|old| old.details.native_connector() == Some(name));
    let (is_native, is_same_native) = match &package.url {
        PackageUrl::Builtin(name) if was_native(name) => (true, true),
        PackageUrl::Builtin(name) => (is_package_given && worker.connector_archive(kind, name).await.is_none(), false),
        _ => (false, false),
    };

    let _permit = worker.package_permits.acquire(name.tenant(), 1).await;
    let file = match is_native {
        true => None,
        false => Some(worker.write_file(&package.content(call).await?).await?),
    };
    config.class_name = match (&file, config.class_name.take().filter(|class| !class.is_empty())) {
        (Some(_), Some(class)) => Some(class),
        (Some(file), None) => Some(class_in(file, kind).await?),
        (None, Some(class)) if !class.starts_with(PULSAR_PACKAGE) => {
            return Err(Refusal::invalid("A native connector has no class: leave out className, or give an archive"));
        }
        (None, _) => None,
    };
    let (transform, transform_file) = read_transform(call, &mut config, old).await?.unzip();
    let details = config.to_details(kind)?;
    let code = Code {
        package: file.as_ref().map(|file| file.0.clone()),
        file_name: package.file_name.clone(),
        transform: transform_file.as_ref().map(|file| file.0.clone()),
    };
    let needs = worker.supervisor.check(&details, &code).await.map_err(|error| Refusal::invalid(error.to_string()))?;
    let scope = rights::scope(&details, &needs)?;
    for topic in &scope.dead_letter {
        if scope.consumes(&rights::topic(topic)?) {
            return Err(Refusal::invalid(format!(
                "The dead letter topic {topic} matches the pattern of the inputs: name another with deadLetterTopic"
            )));
        }
    }
    worker.require_scope(&call.caller, &scope).await?;
    let has_new_code =
        is_package_given && !is_same_native || old.is_some_and(|old| old.transform() != transform.as_ref());
    Ok(Draft { details, package, transform, needs, has_new_code })
}

/// In the result, `archive` is the URL of the package if the request has one.
async fn read_request(call: &Call, name: &FunctionName) -> Result<(ConnectorConfig, Option<Package>), Refusal> {
    let kind = call.kind;
    let mut config: ConnectorConfig = lenient_json::from_slice(call.config_text(&format!("{}Config", kind.word()))?)
        .map_err(|error| Refusal::invalid(format!("Invalid {} config: {error}", kind.word())))?;
    // The right was checked for the name in the path.
    let own = |part: &str| Some(part.to_owned());
    (config.tenant, config.namespace, config.name) = (own(name.tenant()), own(name.namespace()), own(name.name()));
    let named = config.builtin(kind).map(|builtin| format!("builtin://{builtin}")).or(config.archive.take());
    let package = Package::of_request(call, name, named).await?;
    config.archive = package.as_ref().map(|package| package.url.to_string());
    Ok((config, package))
}

async fn class_in(archive: &LocalPackage, kind: Kind) -> Result<String, Refusal> {
    let definition: ConnectorDefinition = archive.definition().await.unwrap_or_default();
    definition.class(kind).map(str::to_owned).ok_or_else(|| {
        let word = kind.word();
        Refusal::invalid(format!(
            "The archive names no {word}Class in META-INF/services/pulsar-io.yaml: give the NAR of a {word}, or a className"
        ))
    })
}

/// Fetches the transform function, and completes its class name in `config`.
async fn read_transform(
    call: &Call,
    config: &mut ConnectorConfig,
    old: Option<&Function>,
) -> Result<Option<(PackageLocationMetaData, LocalPackage)>, Refusal> {
    let Some(text) = config.transform_function.as_deref().filter(|text| !text.is_empty()) else { return Ok(None) };
    let url = PackageUrl::parse(text).map_err(|invalid| Refusal::invalid(format!("transformFunction: {invalid}")))?;
    let location = PackageLocationMetaData { package_path: url.to_string(), ..Default::default() };
    if old.and_then(Function::transform).is_none_or(|old| old.package_path != location.package_path) {
        call.require_package(&url).await?;
    }
    let content = call.worker.fetch(Kind::Function, &url).await.map_err(|refusal| Refusal::invalid(refusal.reason))?;
    let file = call.worker.write_file(&content).await?;
    if config.transform_function_class_name.as_deref().is_none_or(str::is_empty) {
        let definition: Option<FunctionDefinition> = file.definition().await;
        config.transform_function_class_name = definition.and_then(|definition| definition.function_class);
    }
    Ok(Some((location, file)))
}
