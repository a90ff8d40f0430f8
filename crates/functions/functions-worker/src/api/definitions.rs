//! Creates, reads, updates and deletes functions.

use std::time::{Duration, UNIX_EPOCH};

use authorization::{NamespaceOperation, Permission};
use broker::api::Resource;
use bytes::Bytes;
use function_model::proto::{FunctionDetails, FunctionMetaData, PackageLocationMetaData, Runtime};
use function_model::{FunctionConfig, FunctionName, Language, PackageUrl, safe_file_name};
use http_client::StatusCode;
use serde_json::Value;

use super::topics;
use crate::logs::{Change, Function};
use crate::packages::{function_definition, upload_url};
use crate::refusal::{Answer, Refusal, json, no_content};
use crate::routes::Call;
use crate::{now, rights};

/// The size limit of a function's configuration, of which every assignment holds a copy.
const MAX_CONFIG_BYTES: usize = 512 << 10;

/// The code that a request brings or names.
struct Package {
    url: PackageUrl,
    /// The content, if it was uploaded.
    upload: Option<Bytes>,
    file_name: String,
}

pub(crate) async fn list(call: Call) -> Answer {
    let namespace = call.function_name()?;
    let Some(member) = call.worker.current().await? else { return json([""; 0]) };
    let tables = member.logs.tables.borrow();
    let is_listed =
        |name: &FunctionName| (name.tenant(), name.namespace()) == (namespace.tenant(), namespace.namespace());
    let all = tables.functions.values().filter(|one| one.details.is_function() && is_listed(&one.name));
    json(all.map(|one| one.name.name()).collect::<Vec<_>>())
}

pub(crate) async fn get(call: Call) -> Answer {
    let (_, function) = call.function().await?;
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
    if worker.current().await?.is_some_and(|member| member.logs.tables.borrow().functions.contains_key(&name)) {
        return Err(Refusal::invalid(format!("Function {} already exists", name.name())));
    }
    let (config, package) = read_request(&call, &name).await?;
    let mut package = package.ok_or_else(|| Refusal::invalid("Function Package is not provided"))?;
    let details = validate(&call, config, &mut package).await?;
    save(&call, details, package, None).await
}

pub(crate) async fn update(call: Call) -> Answer {
    let (_, old) = call
        .function()
        .await
        .map_err(|refusal| if refusal.is_missing() { Refusal::invalid(refusal.reason) } else { refusal })?;
    let (config, package) = read_request(&call, &old.name).await?;
    let mut merged = FunctionConfig::from_details(&old.details).updated(&config)?;
    let has_new_code = package.is_some();
    if has_new_code {
        merged.jar = config.jar;
    }
    let PackageLocationMetaData { package_path, original_file_name } = old.package();
    let mut package = match package {
        Some(package) => package,
        None => Package {
            url: PackageUrl::parse(&package_path)?,
            upload: None,
            file_name: safe_file_name(&original_file_name),
        },
    };
    let details = validate(&call, merged, &mut package).await?;
    let options: Value =
        call.form()?.get("updateOptions").and_then(|text| lenient_json::parse(text).ok()).unwrap_or_default();
    if !has_new_code && details == old.details && options["updateAuthData"] != true {
        return Err(Refusal::invalid("Update contains no change"));
    }
    save(&call, details, package, Some(&old)).await
}

pub(crate) async fn delete(call: Call) -> Answer {
    let (member, function) = call.function().await?;
    member.commit(&Change { is_deletion: true, ..function.next_version(|_| {}) }).await?;
    let (name, mut peers) = (&function.name, member.peers.subscribe());
    let ended =
        peers.wait_for(|peers| peers.values().all(|peer| peer.claims.iter().all(|claim| claim.function != *name)));
    // The claims of a dead worker last until its lease ends. The function is deleted either way.
    let _ = tokio::time::timeout(Duration::from_secs(20), ended).await.is_ok();
    call.worker.delete_upload(name, &function.package().package_path).await;
    let cleared =
        call.worker.state.of(name.tenant(), name.namespace(), name.name()).clear().await.map_err(Refusal::failed);
    if let Err(refusal) = topics::unsubscribe(&member, &function.details).await.and(cleared) {
        tracing::warn!(function = %name, reason = refusal.reason, "a deleted function has left a subscription or its state behind");
    }
    no_content()
}

async fn read_request(call: &Call, name: &FunctionName) -> Result<(FunctionConfig, Option<Package>), Refusal> {
    let form = call.form()?;
    let text = form
        .get(if call.is_v2 { "functionDetails" } else { "functionConfig" })
        .ok_or_else(|| Refusal::invalid("Function config is not provided"))?;
    if text.len() > MAX_CONFIG_BYTES {
        return Err(Refusal::invalid(format!("Function config is larger than {MAX_CONFIG_BYTES} bytes")));
    }
    let mut config: FunctionConfig = match call.is_v2 {
        true => FunctionConfig::from_details(&FunctionDetails::from_json(text)?),
        false => lenient_json::from_slice(text)
            .map_err(|error| Refusal::invalid(format!("Invalid function config: {error}")))?,
    };
    // The right was checked for the name in the path.
    let own = |part: &str| Some(part.to_owned());
    (config.tenant, config.namespace, config.name) = (own(name.tenant()), own(name.namespace()), own(name.name()));
    let named = config.package().map(|(_, named)| named.to_owned());
    let url = form.get("url").map(|url| String::from_utf8_lossy(url).trim().to_owned()).filter(|url| !url.is_empty());
    let upload = form.get("data").filter(|data| !data.is_empty()).map(|data| call.body.slice_ref(data));
    let package =
        match (url.or_else(|| named.clone().filter(|named| upload.is_none() && PackageUrl::is_url(named))), upload) {
            (Some(url), _) => {
                let url = PackageUrl::parse(&url)?;
                if let PackageUrl::Managed { package, .. } = &url {
                    let namespace = rights::namespace_of(package)?;
                    call.worker
                        .require(
                            &call.caller,
                            Permission::Namespace(NamespaceOperation::Packages),
                            Resource::Namespace(&namespace),
                        )
                        .await?;
                }
                let file_name = safe_file_name(url.to_string().split(['@', '?']).next().unwrap_or_default());
                Some(Package { url, upload: None, file_name })
            }
            (None, None) => None,
            (None, upload) => {
                Some(Package { url: upload_url(name), upload, file_name: safe_file_name(&named.unwrap_or_default()) })
            }
        };
    Ok((config, package))
}

/// Checks the configuration, the caller's rights on its topics, and the code, which is not run. It also completes the
/// name of the package's file.
async fn validate(call: &Call, mut config: FunctionConfig, package: &mut Package) -> Result<FunctionDetails, Refusal> {
    let worker = &call.worker;
    let runtime = config.package().map(|(runtime, _)| runtime).or(config.runtime);
    let runtime = runtime
        .ok_or_else(|| Refusal::invalid("Function language runtime is either not set or cannot be determined"))?;
    let _permit = worker.package_permits.acquire().await;
    let content = match &package.upload {
        Some(content) => content.clone(),
        None => worker.fetch(&package.url).await.map_err(|refusal| Refusal::invalid(refusal.reason))?,
    };
    let file = worker.write_file(&content).await?;
    if runtime == Runtime::Java && config.class_name.as_deref().is_none_or(str::is_empty) {
        let path = file.0.clone();
        config.class_name = tokio::task::spawn_blocking(move || function_definition(&path)?.function_class)
            .await
            .map_err(Refusal::failed)?;
    }
    let details = config.to_details(Language::of(runtime, &content))?;
    worker.require_scope(&call.caller, &rights::scope(&details)?).await?;
    package.file_name = file_name(&details, package, &content);
    worker
        .supervisor
        .check(&details, &file.0, &package.file_name)
        .await
        .map_err(|error| Refusal::invalid(error.to_string()))?;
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

async fn save(call: &Call, details: FunctionDetails, package: Package, old: Option<&Function>) -> Answer {
    let (worker, name) = (&call.worker, details.function_name()?);
    topics::deduplicate_output(call, &details).await?;
    let member = worker.join().await?;
    if let Some(content) = &package.upload {
        worker.store(&package.url, content.clone()).await?;
    }
    let package_path = package.url.to_string();
    let stored = FunctionMetaData {
        package_location: Some(PackageLocationMetaData {
            package_path: package_path.clone(),
            original_file_name: package.file_name,
        }),
        function_details: Some(details.clone()),
        version: old.map_or(0, |old| old.stored.version + 1),
        create_time: now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
        ..old.map(|old| old.stored.clone()).unwrap_or_default()
    };
    let change = Change { function: Function { name: name.clone(), details, stored }, is_deletion: false };
    if let Err(refusal) = member.commit(&change).await {
        // After any other failure the change may be stored, and need its package.
        if refusal.status == StatusCode::BAD_REQUEST && package.upload.is_some() {
            worker.delete_upload(&name, &package_path).await;
        }
        return Err(refusal);
    }
    match old.map(|old| old.package().package_path) {
        None => topics::subscribe(member, &change.function.details).await,
        Some(replaced) if replaced != package_path => worker.delete_upload(&name, &replaced).await,
        Some(_) => {}
    }
    no_content()
}
