//! The code of functions: where it may come from, where uploads are kept, and the worker's local copies.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use broker::api::{PackageMetadata, PackageName};
use broker::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use function_model::{FunctionDefinition, FunctionName, PackageUrl};
use http_client::{Method, Request, StatusCode};
use pulsar_proto::NamespaceName;

use crate::Worker;
use crate::http::{Body, LIMITS};
use crate::refusal::Refusal;

/// The size limit of a package.
pub const MAX_PACKAGE_BYTES: usize = 256 << 20;

/// The start of the version under which the worker keeps an upload in package management.
const UPLOAD_VERSION: &str = "upload-";

/// A file that is removed when this is dropped.
pub(crate) struct LocalPackage(pub(crate) PathBuf);

impl Drop for LocalPackage {
    fn drop(&mut self) {
        // The next start of the worker removes what is left.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Reads what a Java archive says about its function. It blocks, and loads no class.
pub fn function_definition(archive: &Path) -> Option<FunctionDefinition> {
    let (mut archive, mut text) = (zip::ZipArchive::new(File::open(archive).ok()?).ok()?, String::new());
    archive.by_name("META-INF/services/pulsar-io.yaml").ok()?.take(64 << 10).read_to_string(&mut text).ok()?;
    serde_saphyr::from_str(&text).ok()
}

/// Returns a new place for an upload of this function's code.
pub(crate) fn upload_url(function: &FunctionName) -> PackageUrl {
    PackageUrl::Managed {
        package: function.clone(),
        version: format!("{UPLOAD_VERSION}{}", uuid::Uuid::new_v4().simple()),
    }
}

fn package_name(package: &FunctionName, version: &str) -> Result<PackageName, Refusal> {
    let namespace =
        NamespaceName::parse(&format!("{}/{}", package.tenant(), package.namespace())).map_err(Refusal::failed)?;
    Ok(PackageName { kind: "function", namespace, name: package.name().to_owned(), version: version.to_owned() })
}

fn rest_path(package: &FunctionName, version: &str) -> String {
    format!("/admin/v3/packages/function/{package}/{}", http_client::escaped(version))
}

fn refusal(error: BrokerError) -> Refusal {
    match error.kind {
        BrokerErrorKind::NotFound => Refusal::not_found(error.message),
        BrokerErrorKind::AlreadyExists => Refusal::new(StatusCode::CONFLICT, error.message),
        _ => Refusal::unavailable(error.message),
    }
}

impl Worker {
    pub(crate) fn package_directory(&self) -> PathBuf {
        self.settings.runtime.directory.join("packages")
    }

    /// The archives in the directory of functions. It is read on each call, so that no reload is needed.
    pub(crate) async fn builtins(&self) -> Vec<(PathBuf, FunctionDefinition)> {
        let directory = self.settings.functions_directory.clone();
        let read = move || -> Vec<(PathBuf, FunctionDefinition)> {
            let paths = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
            paths.filter_map(|path| function_definition(&path).map(|definition| (path, definition))).collect()
        };
        tokio::task::spawn_blocking(read).await.unwrap_or_default()
    }

    /// Reads a package, if its URL is allowed. That is checked at every start, because the settings may have changed.
    pub(crate) async fn fetch(&self, url: &PackageUrl) -> Result<Bytes, Refusal> {
        let is_listed = |url: &str| self.settings.allowed_urls.iter().any(|pattern| pattern.is_match(url));
        let not_allowed = || {
            Refusal::invalid(format!(
                "Function Package url is not valid: {url} is not a file in functionsDirectory, and matches none of additionalEnabledFunctionsUrlPatterns"
            ))
        };
        match url {
            PackageUrl::Managed { package, version } => self.fetch_managed(package, version).await,
            PackageUrl::Builtin(name) => {
                match self.builtins().await.into_iter().find(|(_, known)| known.name.as_ref() == Some(name)) {
                    Some((path, _)) => read_file(&path).await,
                    None => Err(Refusal::not_found(format!("No built-in function {name} in functionsDirectory"))),
                }
            }
            PackageUrl::File(path) => {
                // Links are resolved first. A missing file gets the same answer, which so reveals nothing.
                let real = tokio::fs::canonicalize(path).await.map_err(|_| not_allowed())?;
                let is_inside = tokio::fs::canonicalize(&self.settings.functions_directory)
                    .await
                    .is_ok_and(|root| real.starts_with(root));
                if is_inside || is_listed(&format!("file://{}", real.display())) {
                    read_file(&real).await
                } else {
                    Err(not_allowed())
                }
            }
            PackageUrl::Http(url) if !is_listed(url) => Err(not_allowed()),
            PackageUrl::Http(url) => {
                let tls = url.starts_with("https:").then(|| tls::ClientTls::new(tls::ClientSettings::default()));
                let tls = tls.transpose().map_err(Refusal::failed)?;
                let answer =
                    http_client::send(Request::get(url), LIMITS, tls.as_ref()).await.map_err(Refusal::failed)?;
                match answer.status {
                    StatusCode::OK => Ok(answer.body),
                    status => Err(Refusal::invalid(format!(
                        "Cannot download the package: HTTP {status}; redirects are not followed"
                    ))),
                }
            }
        }
    }

    async fn fetch_managed(&self, package: &FunctionName, version: &str) -> Result<Bytes, Refusal> {
        let Some(packages) = &self.settings.packages else {
            return self.admin(Method::GET, &rest_path(package, version), Body::default()).await;
        };
        let (found, mut content) =
            (packages.find(&package_name(package, version)?).await.map_err(refusal)?, Vec::new());
        for index in 0..found.entries {
            content.extend_from_slice(&packages.entry(&found, index).await.map_err(refusal)?);
        }
        Ok(content.into())
    }

    pub(crate) async fn fetch_to_file(&self, stored_url: &str) -> Result<LocalPackage, Refusal> {
        let url = PackageUrl::parse(stored_url).map_err(|_| {
            Refusal::invalid(
                "the package is in Pulsar's DistributedLog, which cannot be read: update the function with its file",
            )
        })?;
        let _permit = self.package_permits.acquire().await;
        self.write_file(&self.fetch(&url).await?).await
    }

    pub(crate) async fn write_file(&self, content: &[u8]) -> Result<LocalPackage, Refusal> {
        let directory = self.package_directory();
        let file = LocalPackage(directory.join(uuid::Uuid::new_v4().to_string()));
        let failed = |error| {
            Refusal::unavailable(format!("cannot write to {} (downloadDirectory): {error}", directory.display()))
        };
        tokio::fs::create_dir_all(&self.settings.runtime.directory).await.map_err(failed)?;
        tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory).await.map_err(failed)?;
        tokio::fs::write(&file.0, content).await.map_err(failed)?;
        Ok(file)
    }

    pub(crate) async fn store(&self, url: &PackageUrl, content: Bytes) -> Result<(), Refusal> {
        let PackageUrl::Managed { package, version } = url else {
            return Err(Refusal::invalid("The path of an upload must be function://tenant/namespace/name@version"));
        };
        match &self.settings.packages {
            Some(packages) => {
                let name = package_name(package, version)?;
                packages
                    .upload(&name, PackageMetadata::default(), content, std::future::ready(Ok(())))
                    .await
                    .map_err(refusal)
            }
            None => {
                let stored =
                    self.admin(Method::POST, &rest_path(package, version), Body::form(&[("file", &content[..])])).await;
                let advice = "the brokers need enablePackagesManagement=true and a sufficient httpMaxRequestSize";
                stored.map(drop).map_err(|failed| {
                    Refusal::new(failed.status, format!("Cannot store the package ({advice}): {}", failed.reason))
                })
            }
        }
    }

    /// Deletes the package at `url` if the worker has stored it for this function.
    pub(crate) async fn delete_upload(&self, function: &FunctionName, url: &str) {
        let Ok(PackageUrl::Managed { package, version }) = PackageUrl::parse(url) else { return };
        if package != *function || !version.starts_with(UPLOAD_VERSION) {
            return;
        }
        let deleted = match (&self.settings.packages, package_name(&package, &version)) {
            (Some(packages), Ok(name)) => packages.delete(&name).await.map_err(refusal),
            _ => self.admin(Method::DELETE, &rest_path(&package, &version), Body::default()).await.map(drop),
        };
        if let Some(refusal) = deleted.err().filter(|refusal| !refusal.is_missing()) {
            tracing::warn!(url, reason = refusal.reason, "cannot delete an unused package");
        }
    }
}

async fn read_file(path: &Path) -> Result<Bytes, Refusal> {
    let about = tokio::fs::metadata(path).await.map_err(Refusal::failed)?;
    if !about.is_file() || about.len() > MAX_PACKAGE_BYTES as u64 {
        return Err(Refusal::invalid(format!("A package must be a file of at most {MAX_PACKAGE_BYTES} bytes")));
    }
    tokio::fs::read(path).await.map(Bytes::from).map_err(Refusal::failed)
}
