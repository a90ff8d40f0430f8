//! The verbs of `hulse admin functions` that send forms or run a function here. The table names them `function-…`.

use std::fs;

use function_model::{FunctionConfig, FunctionName, Kind, Language, PackageUrl, safe_file_name};
use function_runtime::Code;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::command_line::Invocation;
use crate::failure::Failure;
use crate::request::Request;
use crate::server::Server;
use crate::special::VerbContext;
use crate::{local_run, print};

const FORM: &str = "multipart/form-data; boundary=hulse-5d1e8c07b9a34f62e0d7";

/// An option that sets a field of a configuration: the option, the field, and whether its text is JSON.
pub(crate) type Field = (&'static str, &'static str, bool);

#[rustfmt::skip]
const FIELDS: [Field; 47] = [
    ("tenant", "tenant", false), ("namespace", "namespace", false), ("name", "name", false), ("fqfn", "fqfn", false),
    ("classname", "className", false), ("jar", "jar", false), ("py", "py", false), ("go", "go", false),
    ("function-type", "functionType", false), ("inputs", "inputs", false), ("topics-pattern", "topicsPattern", false),
    ("input-specs", "inputSpecs", true), ("custom-serde-inputs", "customSerdeInputs", true),
    ("custom-schema-inputs", "customSchemaInputs", true), ("custom-schema-outputs", "customSchemaOutputs", true),
    ("input-type-class-name", "inputTypeClassName", false), ("output", "output", false),
    ("output-serde-classname", "outputSerdeClassName", false), ("output-type-class-name", "outputTypeClassName", false),
    ("schema-type", "outputSchemaType", false), ("producer-config", "producerConfig", true),
    ("batch-builder", "batchBuilder", false), ("log-topic", "logTopic", false), ("user-config", "userConfig", true),
    ("secrets", "secrets", true), ("processing-guarantees", "processingGuarantees", false),
    ("retain-ordering", "retainOrdering", false), ("retain-key-ordering", "retainKeyOrdering", false),
    ("forward-source-message-property", "forwardSourceMessageProperty", false), ("subs-name", "subName", false),
    ("subs-position", "subscriptionPosition", false), ("skip-to-latest", "skipToLatest", false),
    ("cleanup-subscription", "cleanupSubscription", false), ("parallelism", "parallelism", false),
    ("auto-ack", "autoAck", false), ("timeout-ms", "timeoutMs", false), ("max-message-retries", "maxMessageRetries", false),
    ("dead-letter-topic", "deadLetterTopic", false), ("custom-runtime-options", "customRuntimeOptions", false),
    ("runtime-flags", "runtimeFlags", false), ("cpu", "resources.cpu", false), ("ram", "resources.ram", false),
    ("disk", "resources.disk", false), ("window-length-count", "windowConfig.windowLengthCount", false),
    ("window-length-duration-ms", "windowConfig.windowLengthDurationMs", false),
    ("sliding-interval-count", "windowConfig.slidingIntervalCount", false),
    ("sliding-interval-duration-ms", "windowConfig.slidingIntervalDurationMs", false),
];

pub(crate) fn usage(error: impl std::fmt::Display) -> Failure {
    Failure::Usage(error.to_string())
}

fn read(file: &str) -> Result<Vec<u8>, Failure> {
    fs::read(file).map_err(|error| usage(format!("cannot read {file}: {error}")))
}

fn json_option(option: &str, text: &str) -> Result<Value, Failure> {
    serde_json::from_str(text).map_err(|error| usage(format!("`--{option}` is not JSON: {error}")))
}

/// Reads the YAML file that the options name, if any.
pub(crate) fn config_file<T: DeserializeOwned + Default>(invocation: &Invocation, kind: Kind) -> Result<T, Failure> {
    match invocation.text(&format!("{}-config-file", kind.word())) {
        "" => Ok(T::default()),
        file => yaml_file::read(&read(file)?).map_err(|error| usage(format!("cannot read {file}: {error}"))),
    }
}

/// Returns the configuration in the YAML file, overridden by the options of `table`.
pub(crate) fn configured<T>(invocation: &Invocation, kind: Kind, table: &[Field]) -> Result<T, Failure>
where
    T: Serialize + DeserializeOwned + Default,
{
    let mut fields = json!(config_file::<T>(invocation, kind)?);
    for &(option, field, is_json) in table {
        let Some(value) = invocation.values.get(option) else { continue };
        let value = if is_json { json_option(option, invocation.text(option))? } else { value.clone() };
        *field.split('.').fold(&mut fields, |object, name| &mut object[name]) = value;
    }
    lenient_json::from_value(fields).map_err(|error| usage(format!("invalid {} config: {error}", kind.word())))
}

/// Returns the function that the options describe.
fn config(invocation: &Invocation) -> Result<(FunctionName, FunctionConfig), Failure> {
    let mut config: FunctionConfig = configured(invocation, Kind::Function, &FIELDS)?;
    if let Some(kind) = &config.function_type {
        config.jar = Some(format!("builtin://{}", kind.trim_start_matches("builtin://")));
    }
    if [&config.jar, &config.py, &config.go].into_iter().flatten().count() > 1 {
        return Err(usage("give only one of --jar, --py, --go and --function-type"));
    }
    config.infer_name();
    let name = match (&config.fqfn, &config.tenant, &config.namespace, &config.name) {
        (Some(whole), ..) => whole.parse(),
        (None, Some(tenant), Some(namespace), Some(name)) => FunctionName::new(tenant, namespace, name),
        _ => return Err(usage("give --name, --fqfn or --classname")),
    };
    let name: FunctionName = name.map_err(usage)?;
    [config.tenant, config.namespace, config.name] =
        [name.tenant(), name.namespace(), name.name()].map(|part| Some(part.to_owned()));
    Ok((name, config))
}

pub(crate) async fn run<S: Server>(name: &str, context: &mut VerbContext<'_, S>) -> Result<(), Failure> {
    let invocation = context.invocation;
    let text = |name: &str| invocation.text(name).as_bytes().to_vec();
    let said = match name {
        "create" => define(context, "POST").await.map(|()| "Created successfully".to_owned())?,
        "update" => define(context, "PUT").await.map(|()| "Updated successfully".to_owned())?,
        "localrun" => return run_here(invocation, context.server).await,
        "trigger" => {
            let data = match invocation.text("trigger-file") {
                "" => ("data", text("trigger-value")),
                file => ("dataStream", read(file)?),
            };
            let path = invocation.path("/admin/v3/functions/{function}/trigger");
            send_form(context, "POST", path, &[data, ("topic", text("topic"))]).await?
        }
        "putstate" => {
            let state = json_option("state", invocation.text("state"))?;
            let key = state["key"].as_str().ok_or_else(|| usage("`--state` needs a `key`"))?;
            let path =
                format!("{}/{}", invocation.path("/admin/v3/functions/{function}/state"), http_client::escaped(key));
            return send_form(context, "POST", path, &[("state", text("state"))]).await.map(drop);
        }
        "watch-state" => loop {
            let request = Request::get(invocation.path("/admin/v3/functions/{function}/state/{key}"));
            let is_read = match context.server.request(request).await {
                Err(failure) if crate::server::is_missing(&failure) => cli_tools::print_line(&failure.to_string()),
                reply => cli_tools::print_line(&format!("{:#}", reply?.json()?)),
            };
            if !is_read {
                return Ok(());
            }
            context.server.pause().await;
        },
        "upload" => {
            let fields = [("data", read(invocation.text("source-file"))?), ("path", text("path"))];
            send_form(context, "POST", "/admin/v3/functions/upload".to_owned(), &fields).await?;
            "Uploaded successfully".to_owned()
        }
        _ => {
            let path = match invocation.text("path") {
                "" => "/admin/v3/functions/{function}/download?transform-function={transform-function}",
                _ => "/admin/v3/functions/download?path={path}",
            };
            let (content, file) = (
                context.server.request(Request::get(invocation.path(path))).await?.body,
                invocation.text("destination-file"),
            );
            fs::write(file, content).map_err(|error| Failure::Failed(format!("cannot write {file}: {error}")))?;
            "Downloaded successfully".to_owned()
        }
    };
    print::sentence(context.out, &said, context.format);
    Ok(())
}

async fn define<S: Server>(context: &mut VerbContext<'_, S>, method: &'static str) -> Result<(), Failure> {
    let (name, config) = config(context.invocation)?;
    let package = config.package().map(|(_, package)| package);
    if package.is_none() && method == "POST" {
        return Err(usage("give the function's code with --jar, --py or --go"));
    }
    send_definition(context, method, Kind::Function, &name, serde_json::json!(config), package).await
}

/// Creates or updates a function or connector. `package` is a URL or a local file.
pub(crate) async fn send_definition<S: Server>(
    context: &mut VerbContext<'_, S>,
    method: &'static str,
    kind: Kind,
    name: &FunctionName,
    config: Value,
    package: Option<&str>,
) -> Result<(), Failure> {
    let config_field = format!("{}Config", kind.word());
    let mut fields = vec![(config_field.as_str(), config.to_string().into_bytes())];
    match package {
        // Pulsar's workers take a built-in connector from the configuration alone.
        Some(url) if kind != Kind::Function && url.starts_with("builtin://") => {}
        Some(url) if PackageUrl::is_url(url) => fields.push(("url", url.into())),
        Some(file) => fields.push(("data", read(file)?)),
        None => {}
    }
    if context.invocation.flag("update-auth-data") {
        fields.push(("updateOptions", br#"{"updateAuthData":true}"#.into()));
    }
    send_form(context, method, format!("/admin/v3/{}s/{name}", kind.word()), &fields).await.map(drop)
}

/// Returns the text of the answer.
async fn send_form<S: Server>(
    context: &mut VerbContext<'_, S>,
    method: &'static str,
    path: String,
    fields: &[(&str, Vec<u8>)],
) -> Result<String, Failure> {
    let (delimiter, mut body) = (format!("--{}", FORM.rsplit('=').next().unwrap_or_default()), Vec::new());
    for (name, content) in fields.iter().filter(|(name, content)| *name != "topic" || !content.is_empty()) {
        if content.windows(delimiter.len()).any(|here| here == delimiter.as_bytes()) {
            return Err(usage(format!("the {name} contains the multipart boundary `{delimiter}` and cannot be sent")));
        }
        let kind = if name.ends_with("Config") || ["updateOptions", "state"].contains(name) {
            "application/json"
        } else {
            "text/plain"
        };
        body.extend(
            format!("{delimiter}\r\nContent-Disposition: form-data; name=\"{name}\"\r\nContent-Type: {kind}\r\n\r\n")
                .bytes(),
        );
        body.extend([content, &b"\r\n"[..]].concat());
    }
    body.extend(format!("{delimiter}--\r\n").bytes());
    let reply = context.server.request(Request { method, path, body: Some(body.into()), content_type: FORM }).await?;
    Ok(String::from_utf8_lossy(&reply.body).into_owned())
}

async fn run_here(invocation: &Invocation, server: &mut impl Server) -> Result<(), Failure> {
    let (_, config) = config(invocation)?;
    let (runtime, file) = config.package().ok_or_else(|| usage("give the function's code with --jar, --py or --go"))?;
    let package = local_run::file(file)?;
    let details = config.to_details(Language::of(runtime, &read(&package.to_string_lossy())?)).map_err(usage)?;
    let code = Code { package: Some(package), file_name: safe_file_name(file), transform: None };
    local_run::run(invocation, details, code, server).await
}

#[cfg(test)]
mod tests {
    use function_model::ConnectorConfig;

    use super::*;
    use crate::command_line::{ParsedCommand, parse};

    /// Returns the configuration that a YAML file and more options give.
    fn given<T>(group: &str, kind: Kind, yaml: &str, options: &str) -> Value
    where
        T: Serialize + DeserializeOwned + Default,
    {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, yaml).unwrap();
        let line = format!("{group} create --{}-config-file {} {options}", kind.word(), file.path().display());
        let Ok(ParsedCommand::Run(_, order)) = parse(&Vec::from_iter(line.split_whitespace().map(str::to_owned)), 0)
        else {
            panic!("{line}")
        };
        let table = [("cpu", "resources.cpu", false), ("name", "name", false)];
        json!(configured::<T>(&order, kind, &table).unwrap())
    }

    #[test]
    fn the_values_of_a_config_file_keep_their_spelling() {
        let yaml = "name: file\nsubName: 007\ntenant: no\nnamespace: 1.10\ninputs: [1e3, 0x10]\noutput:\nparallelism: '2'\n\
                    retainOrdering: yes\nresources: {ram: 1e9}\nuserConfig: {axis: y, level: 007, rate: 38.448624110701644}\n\
                    inputSpecs:\n  010:\n    schemaProperties: null\n    poolMessages:\n    consumerProperties: {version: 2.50}\n";
        let expected = json!({
            "name": "option", "subName": "007", "tenant": "no", "namespace": "1.10", "inputs": ["1e3", "0x10"],
            "parallelism": 2, "retainOrdering": true, "resources": { "cpu": 0.5, "ram": 1_000_000_000 },
            "userConfig": { "axis": "y", "level": 7, "rate": 38.448_624_110_701_644 },
            "inputSpecs": { "010": {
                "schemaProperties": {}, "consumerProperties": { "version": "2.50" }, "poolMessages": false, "regexPattern": false,
            } },
        });
        assert_eq!(given::<FunctionConfig>("functions", Kind::Function, yaml, "--name option --cpu 0.5"), expected);
        let sink = given::<ConnectorConfig>("sinks", Kind::Sink, "sourceSubscriptionName: 007", "");
        assert_eq!(sink, json!({ "sourceSubscriptionName": "007" }));
    }
}
