//! The verbs of `hulse admin functions` that send forms or run a function here. The table names them `function-…`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use function_model::{FunctionConfig, FunctionName, Language, PackageUrl, safe_file_name};
use function_runtime::{Authentication, BrokerAccess, InstanceSpec, Isolation, Settings, StateStore, Supervisor};
use serde_json::{Map, Value};
use tokio::signal::unix::{SignalKind, signal};

use crate::command_line::Invocation;
use crate::failure::Failure;
use crate::print;
use crate::request::Request;
use crate::server::Server;
use crate::special::VerbContext;

const FORM: &str = "multipart/form-data; boundary=hulse-5d1e8c07b9a34f62e0d7";

/// The options that set a field of `FunctionConfig`: the option, the field, and whether its text is JSON.
#[rustfmt::skip]
const FIELDS: [(&str, &str, bool); 47] = [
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

fn usage(error: impl std::fmt::Display) -> Failure {
    Failure::Usage(error.to_string())
}

fn read(file: &str) -> Result<Vec<u8>, Failure> {
    fs::read(file).map_err(|error| usage(format!("cannot read {file}: {error}")))
}

fn json_option(option: &str, text: &str) -> Result<Value, Failure> {
    serde_json::from_str(text).map_err(|error| usage(format!("`--{option}` is not JSON: {error}")))
}

/// Returns the function that the options describe. They override the YAML file.
fn config(invocation: &Invocation) -> Result<(FunctionName, FunctionConfig), Failure> {
    let mut fields: Map<String, Value> = match invocation.text("function-config-file") {
        "" => Map::new(),
        file => serde_saphyr::from_str(&String::from_utf8_lossy(&read(file)?))
            .map_err(|error| usage(format!("cannot read {file}: {error}")))?,
    };
    for (option, field, is_json) in FIELDS {
        let Some(value) = invocation.values.get(option) else { continue };
        let value = if is_json { json_option(option, invocation.text(option))? } else { value.clone() };
        match field.split_once('.') {
            None => _ = fields.insert(field.to_owned(), value),
            Some((outer, inner)) => {
                let mut object = fields.get(outer).and_then(Value::as_object).cloned().unwrap_or_default();
                object.insert(inner.to_owned(), value);
                fields.insert(outer.to_owned(), object.into());
            }
        }
    }
    let mut config: FunctionConfig =
        lenient_json::from_value(fields.into()).map_err(|error| usage(format!("invalid function config: {error}")))?;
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
        "localrun" => return run_here(invocation).await,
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
    let mut fields = vec![("functionConfig", serde_json::json!(config).to_string().into_bytes())];
    match config.package() {
        Some((_, url)) if PackageUrl::is_url(url) => fields.push(("url", url.into())),
        Some((_, file)) => fields.push(("data", read(file)?)),
        None if method == "POST" => return Err(usage("give the function's code with --jar, --py or --go")),
        None => {}
    }
    if context.invocation.flag("update-auth-data") {
        fields.push(("updateOptions", br#"{"updateAuthData":true}"#.into()));
    }
    send_form(context, method, format!("/admin/v3/functions/{name}"), &fields).await.map(drop)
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
        let kind =
            if ["functionConfig", "updateOptions", "state"].contains(name) { "application/json" } else { "text/plain" };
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

/// `localrun`: runs the instances as children of this process, without isolation, until SIGINT or SIGTERM.
async fn run_here(invocation: &Invocation) -> Result<(), Failure> {
    let (_, config) = config(invocation)?;
    let (runtime, file) = config.package().ok_or_else(|| usage("give the function's code with --jar, --py or --go"))?;
    let package = std::path::absolute(file.trim_start_matches("file://")).map_err(usage)?;
    let details = config.to_details(Language::of(runtime, &read(&package.to_string_lossy())?)).map_err(usage)?;
    let directory =
        std::env::temp_dir().join(format!("hulse-localrun-{}-{}", std::process::id(), crate::server::now_ms()));
    fs::create_dir(&directory).map_err(Failure::Start)?;
    let settings = Settings { log_directory: None, isolation: Isolation::None, ..Settings::new(&directory) };
    let state =
        StateStore::new(std::sync::Arc::new(metadata::MemoryStore::new()), function_runtime::DEFAULT_STATE_BYTES);
    let (supervisor, file_name) = (Supervisor::new(settings, Some(state)), safe_file_name(file));
    let spec =
        InstanceSpec { details, instance_id: 0, version: 0, package, file_name, broker: broker_access(invocation) };
    let offset = invocation.values.get("instance-id-offset").and_then(Value::as_i64).unwrap_or_default() as i32;
    let done = supervise(&supervisor, spec, offset).await;
    // Only copies are left in it.
    let _ = fs::remove_dir_all(directory);
    done
}

fn broker_access(invocation: &Invocation) -> BrokerAccess {
    let given = |name| Some(invocation.text(name)).filter(|text| !text.is_empty());
    let service_url = invocation.text("broker-service-url");
    let plugin = |name: &str| Authentication::Plugin {
        name: name.to_owned(),
        parameters: invocation.text("client-auth-params").to_owned(),
    };
    BrokerAccess {
        service_url: if invocation.flag("use-tls") {
            service_url.replace("pulsar://", "pulsar+ssl://")
        } else {
            service_url.to_owned()
        },
        web_service_url: given("web-service-url").map(str::to_owned),
        authentication: given("client-auth-plugin").map_or(Authentication::None, plugin),
        tls_trust_certs: given("tls-trust-cert-path").map(|path| Path::new(path).to_owned()),
        tls_allow_insecure: invocation.flag("tls-allow-insecure"),
        tls_verify_hostname: invocation.flag("hostname-verification-enabled"),
    }
}

async fn supervise(supervisor: &Supervisor, spec: InstanceSpec, offset: i32) -> Result<(), Failure> {
    supervisor
        .check(&spec.details, &spec.package, &spec.file_name)
        .await
        .map_err(|error| Failure::Failed(error.to_string()))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(Failure::Start)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(Failure::Start)?;
    let start = |id: i32| {
        let (details, package, file_name, broker) =
            (spec.details.clone(), spec.package.clone(), spec.file_name.clone(), spec.broker.clone());
        (
            supervisor.start(InstanceSpec {
                details,
                instance_id: offset.saturating_add(id),
                version: 0,
                package,
                file_name,
                broker,
            }),
            String::new(),
        )
    };
    let mut instances: Vec<_> = (0..spec.details.parallelism).map(start).collect();
    loop {
        // Every branch is cancel-safe.
        tokio::select! {
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
            () = tokio::time::sleep(Duration::from_millis(200)) => {}
        }
        for (id, (instance, shown)) in instances.iter_mut().enumerate() {
            let status = instance.status();
            let news = if status.running { "running; stop it with Ctrl-C".to_owned() } else { status.error };
            if !news.is_empty() && news != *shown {
                cli_tools::print_error(&format!("instance {id}: {news}"));
                *shown = news;
            }
        }
    }
    for (instance, _) in instances {
        instance.stop().await;
    }
    Ok(())
}
