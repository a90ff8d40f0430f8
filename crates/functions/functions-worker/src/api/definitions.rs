//! Creates, reads, updates and deletes functions, and with the help of `connectors` also sources and sinks.

use std::time::UNIX_EPOCH;

use authorization::{NamespaceOperation, Permission};
use axum::http::HeaderValue;
use broker::api::Resource;
use bytes::Bytes;
use function_model::proto::{FunctionDetails, FunctionMetaData, PackageLocationMetaData, Runtime};
use function_model::{FunctionConfig, FunctionDefinition, FunctionName, Kind, Language, PackageUrl, safe_file_name};
use function_runtime::{Code, Needs};
use http_client::StatusCode;
use serde_json::Value;

use super::{connectors, topics};
use crate::logs::{Change, Function};
use crate::packages::upload_url;
use crate::patterns::has_pattern;
use crate::refusal::{Answer, Refusal, json, no_content};
use crate::routes::Call;
use crate::{creator, now, rights};

/// The size limit of a function's configuration, of which every assignment holds a copy.
const MAX_CONFIG_BYTES: usize = 512 << 10;

/// A function or connector that has passed every check.
pub(super) struct Draft {
    pub(super) details: FunctionDetails,
    pub(super) package: Package,
    pub(super) transform: Option<PackageLocationMetaData>,
    pub(super) needs: Needs,
    /// Whether the request may bring other code than the stored one.
    pub(super) has_new_code: bool,
}

/// The code that a request brings or names.
pub(super) struct Package {
    pub(super) url: PackageUrl,
    /// The content, if it was uploaded.
    upload: Option<Bytes>,
    pub(super) file_name: String,
}

impl Package {
    /// Returns the package of the form, or else the one that the configuration has `named` if that is a URL.
    pub(super) async fn of_request(
        call: &Call,
        name: &FunctionName,
        named: Option<String>,
    ) -> Result<Option<Self>, Refusal> {
        let form = call.form()?;
        let url =
            form.get("url").map(|url| String::from_utf8_lossy(url).trim().to_owned()).filter(|url| !url.is_empty());
        let upload = form.get("data").filter(|data| !data.is_empty()).map(|data| call.body.slice_ref(data));
        let url = url.or_else(|| named.clone().filter(|named| upload.is_none() && PackageUrl::is_url(named)));
        Ok(match (url, upload) {
            (Some(url), _) => {
                let url = PackageUrl::parse(&url)?;
                call.require_package(&url).await?;
                let file_name = safe_file_name(url.to_string().split(['@', '?']).next().unwrap_or_default());
                Some(Self { url, upload: None, file_name })
            }
            (None, None) => None,
            (None, upload) => Some(Self {
                url: upload_url(call.kind, name),
                upload,
                file_name: safe_file_name(&named.unwrap_or_default()),
            }),
        })
    }

    pub(super) fn stored(function: &Function) -> Result<Self, Refusal> {
        let PackageLocationMetaData { package_path, original_file_name } = function.package();
        Ok(Self {
            url: PackageUrl::parse(&package_path)?,
            upload: None,
            file_name: safe_file_name(&original_file_name),
        })
    }

    pub(super) async fn content(&self, call: &Call) -> Result<Bytes, Refusal> {
        match &self.upload {
            Some(content) => Ok(content.clone()),
            None => call.worker.fetch(call.kind, &self.url).await.map_err(|refusal| Refusal::invalid(refusal.reason)),
        }
    }
}

impl Call {
    /// Checks that the caller could download the package itself, if that is in package management.
    pub(super) async fn require_package(&self, url: &PackageUrl) -> Result<(), Refusal> {
        let PackageUrl::Managed { package, .. } = url else { return Ok(()) };
        let (permission, namespace) =
            (Permission::Namespace(NamespaceOperation::Packages), rights::namespace_of(package)?);
        self.worker.require(&self.caller, permission, Resource::Namespace(&namespace)).await
    }

    /// Returns the field of the form that holds the configuration.
    pub(super) fn config_text(&self, field: &str) -> Result<&[u8], Refusal> {
        match self.form()?.remove(field) {
            None => Err(Refusal::invalid(format!("{} config is not provided", self.kind))),
            Some(text) if text.len() > MAX_CONFIG_BYTES => {
                Err(Refusal::invalid(format!("{} config is larger than {MAX_CONFIG_BYTES} bytes", self.kind)))
            }
            Some(text) => Ok(text),
        }
    }
}

pub(crate) async fn list(call: Call) -> Answer {
    let namespace = call.function_name()?;
    let Some(member) = call.member().await? else { return json([""; 0]) };
    let tables = member.logs.tables.borrow();
    let is_listed =
        |name: &FunctionName| (name.tenant(), name.namespace()) == (namespace.tenant(), namespace.namespace());
    let all = tables.functions.values().filter(|one| one.details.kind() == call.kind && is_listed(&one.name));
    json(all.map(|one| one.name.name()).collect::<Vec<_>>())
}

pub(crate) async fn get(call: Call) -> Answer {
    let (_, function) = call.function().await?;
    if call.kind != Kind::Function {
        return connectors::get(&function).await;
    }
    let config = FunctionConfig::from_details(&function.details).without_secrets();
    if !call.is_v2 {
        return json(config);
    }
    let secrets_map = config.secrets.map(|secrets| Value::from(secrets).to_string()).unwrap_or_default();
    json(FunctionDetails { secrets_map, ..function.details.clone() })
}

pub(crate) async fn create(call: Call) -> Answer {
    let (worker, name) = (&call.worker, call.function_name()?);
    for (what, path) in [
        ("Tenant", format!("tenants/{}", name.tenant())),
        ("Namespace", format!("namespaces/{}/{}", name.tenant(), name.namespace())),
    ] {
        if worker.find::<Value>(&format!("/admin/v2/{path}")).await?.is_none() {
            return Err(Refusal::invalid(format!("{what} does not exist")));
        }
    }
    let member = call.member().await?;
    if let Some(kind) = member.and_then(|member| Some(member.logs.tables.borrow().functions.get(&name)?.details.kind()))
    {
        return Err(Refusal::invalid(format!("{kind} {} already exists", name.name())));
    }
    save(&call, draft(&call, &name, None).await?, None).await
}

pub(crate) async fn update(call: Call) -> Answer {
    let (_, old) = call
        .function()
        .await
        .map_err(|refusal| if refusal.is_missing() { Refusal::invalid(refusal.reason) } else { refusal })?;
    let draft = draft(&call, &old.name, Some(&old)).await?;
    let options: Value =
        call.form()?.get("updateOptions").and_then(|text| lenient_json::parse(text).ok()).unwrap_or_default();
    if !draft.has_new_code && draft.details == old.details && options["updateAuthData"] != true {
        return Err(Refusal::invalid("Update contains no change"));
    }
    save(&call, draft, Some(&old)).await
}

pub(crate) async fn delete(call: Call) -> Answer {
    let (member, function) = call.function().await?;
    let leftovers = member.delete(&function).await?;
    let mut answer = no_content()?;
    for notice in leftovers {
        if let Ok(notice) = HeaderValue::from_str(&notice) {
            answer.headers_mut().append("hulse-notice", notice);
        }
    }
    Ok(answer)
}

/// Reads and checks what a request wants to create, or to make of `old`.
async fn draft(call: &Call, name: &FunctionName, old: Option<&Function>) -> Result<Draft, Refusal> {
    if call.kind != Kind::Function {
        return connectors::draft(call, name, old).await;
    }
    let (mut config, package) = read_request(call, name).await?;
    let has_new_code = package.is_some();
    if let Some(old) = old {
        let merged = FunctionConfig::from_details(&old.details).updated(&config)?;
        config = if has_new_code { FunctionConfig { jar: config.jar, ..merged } } else { merged };
    }
    let mut package = match (package, old) {
        (Some(package), _) => package,
        (None, Some(old)) => Package::stored(old)?,
        (None, None) => return Err(Refusal::invalid("Function Package is not provided")),
    };
    let details = validate(call, config, &mut package).await?;
    Ok(Draft { details, package, transform: None, needs: Needs::default(), has_new_code })
}

async fn read_request(call: &Call, name: &FunctionName) -> Result<(FunctionConfig, Option<Package>), Refusal> {
    let text = call.config_text(if call.is_v2 { "functionDetails" } else { "functionConfig" })?;
    let mut config: FunctionConfig = match call.is_v2 {
        true => FunctionConfig::from_details(&FunctionDetails::from_json(text)?),
        false => lenient_json::from_slice(text)
            .map_err(|error| Refusal::invalid(format!("Invalid function config: {error}")))?,
    };
    // The right was checked for the name in the path.
    let own = |part: &str| Some(part.to_owned());
    (config.tenant, config.namespace, config.name) = (own(name.tenant()), own(name.namespace()), own(name.name()));
    let named = config.package().map(|(_, named)| named.to_owned());
    Ok((config, Package::of_request(call, name, named).await?))
}

/// Checks the configuration, the caller's rights on its topics, and the code, which is not run. It also completes the
/// name of the package's file.
async fn validate(call: &Call, mut config: FunctionConfig, package: &mut Package) -> Result<FunctionDetails, Refusal> {
    let worker = &call.worker;
    let runtime = config.package().map(|(runtime, _)| runtime).or(config.runtime);
    let runtime = runtime
        .ok_or_else(|| Refusal::invalid("Function language runtime is either not set or cannot be determined"))?;
    let _permit = worker.package_permits.acquire(call.function_name()?.tenant(), 1).await;
    let content = package.content(call).await?;
    let file = worker.write_file(&content).await?;
    if runtime == Runtime::Java && config.class_name.as_deref().is_none_or(str::is_empty) {
        config.class_name =
            file.definition().await.and_then(|definition: FunctionDefinition| definition.function_class);
    }
    let details = config.to_details(Language::of(runtime, &content))?;
    worker.require_scope(&call.caller, &rights::scope(&details, &Needs::default())?).await?;
    package.file_name = file_name(&details, package, &content);
    let code = Code { package: Some(file.0.clone()), file_name: package.file_name.clone(), transform: None };
    worker.supervisor.check(&details, &code).await.map_err(|error| Refusal::invalid(error.to_string()))?;
    Ok(details)
}

/// The name of a Python file is that of its module, which a package's name or a request need not tell.
fn file_name(details: &FunctionDetails, package: &Package, content: &[u8]) -> String {
    if details.runtime() != Runtime::Python
        || [".py", ".zip", ".whl"].iter().any(|end| package.file_name.ends_with(end))
    {
        return package.file_name.clone();
    }
    let module = details.class_name.split('.').next().unwrap_or_default();
    safe_file_name(&format!("{module}.{}", if content.starts_with(b"PK\x03\x04") { "zip" } else { "py" }))
}

async fn save(call: &Call, draft: Draft, old: Option<&Function>) -> Answer {
    let Draft { details, package, transform, needs, .. } = draft;
    let (worker, name) = (&call.worker, details.function_name()?);
    topics::check_scalable(worker, &details).await?;
    topics::deduplicate_output(call, &details).await?;
    let member = worker.join().await?;
    member.await_earlier_user(&call.caller).await?;
    // With a pattern, a topic that lacked the subscription would be taken for new and read from its first message.
    let subscribes_first = old.is_none() && has_pattern(&details);
    if subscribes_first {
        topics::subscribe(member, &details).await?;
    }
    if let Some(content) = &package.upload {
        worker.store(&package.url, content.clone()).await?;
    }
    topics::create_offsets(member, &needs.offset_topics).await;
    let package_path = package.url.to_string();
    let stored = FunctionMetaData {
        package_location: Some(PackageLocationMetaData {
            package_path: package_path.clone(),
            original_file_name: package.file_name,
        }),
        transform_function_package_location: transform,
        function_auth_spec: creator::stored(&call.caller),
        function_details: Some(details.clone()),
        version: old.map_or(0, |old| old.stored.version + 1),
        create_time: now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
        ..old.map(|old| old.stored.clone()).unwrap_or_default()
    };
    let unknown = old.map(|old| old.unknown.clone()).unwrap_or_default();
    let change = Change { function: Function { name: name.clone(), details, stored, unknown }, is_deletion: false };
    if let Err(refusal) = member.commit(&change).await {
        // After any other failure the change may be stored, and need its package.
        if refusal.status == StatusCode::BAD_REQUEST && package.upload.is_some() {
            worker.delete_upload(&name, &package_path).await;
        }
        return Err(refusal);
    }
    match old.map(|old| old.package().package_path) {
        None if subscribes_first => {}
        // An instance subscribes too, and its status tells why if it cannot.
        None => _ = topics::subscribe(member, &change.function.details).await,
        Some(replaced) if replaced != package_path => worker.delete_upload(&name, &replaced).await,
        Some(_) => {}
    }
    no_content()
}
