//! The code of functions: where it may come from, where uploads are kept, and the worker's local copies.

use std::path::{Path, PathBuf};

use broker::api::{PackageMetadata, PackageName};
use broker::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use function_model::{ConnectorDefinition, FunctionDefinition, FunctionName, Kind, PackageUrl};
use http_client::{Method, Request, StatusCode};
use pulsar_proto::NamespaceName;
use runtime::random;
use serde::de::DeserializeOwned;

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

impl LocalPackage {
    /// Reads what a Java archive says about its function or connectors. It loads no class.
    pub(crate) async fn definition<T: DeserializeOwned + Default + Send + 'static>(&self) -> Option<T> {
        let path = self.0.clone();
        runtime::blocking("reading a connector's definition", move || function_runtime::definition_in(&path))
            .await
            .ok()?
    }
}

/// Returns a new place for an upload of this function's code.
pub(crate) fn upload_url(kind: Kind, function: &FunctionName) -> PackageUrl {
    PackageUrl::Managed {
        kind,
        package: function.clone(),
        version: format!("{UPLOAD_VERSION}{}", random::uuid().simple()),
    }
}

fn package_name(kind: Kind, package: &FunctionName, version: &str) -> Result<PackageName, Refusal> {
    let namespace =
        NamespaceName::parse(&format!("{}/{}", package.tenant(), package.namespace())).map_err(Refusal::failed)?;
    Ok(PackageName { kind: kind.word(), namespace, name: package.name().to_owned(), version: version.to_owned() })
}

fn rest_path(kind: Kind, package: &FunctionName, version: &str) -> String {
    format!("/admin/v3/packages/{}/{package}/{}", kind.word(), http_client::escaped(version))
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
        function_runtime::archives_in(&self.settings.functions_directory).await
    }

    /// The same for the directory of connectors.
    pub(crate) async fn connector_archives(&self, kind: Kind) -> Vec<(PathBuf, ConnectorDefinition)> {
        let mut all: Vec<(PathBuf, ConnectorDefinition)> =
            function_runtime::archives_in(&self.settings.connectors_directory).await;
        all.retain(|(_, definition)| definition.name.is_some() && definition.class(kind).is_some());
        all
    }

    pub(crate) async fn connector_archive(&self, kind: Kind, name: &str) -> Option<(PathBuf, ConnectorDefinition)> {
        self.connector_archives(kind).await.into_iter().find(|(_, known)| known.name.as_deref() == Some(name))
    }

    /// Reads the package of something of this kind, if its URL is allowed. That is checked at every start, because the
    /// settings may have changed.
    pub(crate) async fn fetch(&self, kind: Kind, url: &PackageUrl) -> Result<Bytes, Refusal> {
        let settings = &self.settings;
        let (directory, patterns, [directory_key, patterns_key]) = match kind {
            Kind::Function => (
                &settings.functions_directory,
                &settings.allowed_urls,
                ["functionsDirectory", "additionalEnabledFunctionsUrlPatterns"],
            ),
            Kind::Source | Kind::Sink => (
                &settings.connectors_directory,
                &settings.allowed_connector_urls,
                ["connectorsDirectory", "additionalEnabledConnectorUrlPatterns"],
            ),
        };
        let is_listed = |url: &str| patterns.iter().any(|pattern| pattern.matches(url));
        let not_allowed = || {
            Refusal::invalid(format!(
                "{kind} Package url is not valid: {url} is not a file in {directory_key}, and matches none of {patterns_key}"
            ))
        };
        match url {
            PackageUrl::Managed { kind, package, version } => self.fetch_managed(*kind, package, version).await,
            PackageUrl::Builtin(name) if kind == Kind::Function => {
                match self.builtins().await.into_iter().find(|(_, known)| known.name.as_ref() == Some(name)) {
                    Some((path, _)) => read_file(&path).await,
                    None => Err(Refusal::not_found(format!("No built-in function {name} in functionsDirectory"))),
                }
            }
            PackageUrl::Builtin(name) => match self.connector_archive(kind, name).await {
                Some((path, _)) => read_file(&path).await,
                None => Err(Refusal::not_found(format!(
                    "No archive of the {word} {name} in connectorsDirectory: put its NAR there, or change to the native \
                     connector with `update --{word}-type {name}`",
                    word = kind.word()
                ))),
            },
            PackageUrl::File(path) => {
                // Links are resolved first. A missing file gets the same answer, which so reveals nothing.
                let real = tokio::fs::canonicalize(path).await.map_err(|_| not_allowed())?;
                let is_inside = tokio::fs::canonicalize(directory).await.is_ok_and(|root| real.starts_with(root));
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

    async fn fetch_managed(&self, kind: Kind, package: &FunctionName, version: &str) -> Result<Bytes, Refusal> {
        let Some(packages) = &self.settings.packages else {
            return self.admin(Method::GET, &rest_path(kind, package, version), Body::default()).await;
        };
        let (found, mut content) =
            (packages.find(&package_name(kind, package, version)?).await.map_err(refusal)?, Vec::new());
        for index in 0..found.entries {
            content.extend_from_slice(&packages.entry(&found, index).await.map_err(refusal)?);
        }
        Ok(content.into())
    }

    pub(crate) async fn fetch_to_file(
        &self,
        tenant: &str,
        kind: Kind,
        stored_url: &str,
    ) -> Result<LocalPackage, Refusal> {
        let url = PackageUrl::parse(stored_url).map_err(|_| {
            Refusal::invalid(
                "the package is in Pulsar's DistributedLog, which cannot be read: update the function with its file",
            )
        })?;
        let _permit = self.package_permits.acquire(tenant, 1).await;
        self.write_file(&self.fetch(kind, &url).await?).await
    }

    pub(crate) async fn write_file(&self, content: &[u8]) -> Result<LocalPackage, Refusal> {
        let directory = self.package_directory();
        let file = LocalPackage(directory.join(random::uuid().to_string()));
        let failed = |error| {
            Refusal::unavailable(format!("cannot write to {} (downloadDirectory): {error}", directory.display()))
        };
        tokio::fs::create_dir_all(&self.settings.runtime.directory).await.map_err(failed)?;
        tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory).await.map_err(failed)?;
        tokio::fs::write(&file.0, content).await.map_err(failed)?;
        Ok(file)
    }

    pub(crate) async fn store(&self, url: &PackageUrl, content: Bytes) -> Result<(), Refusal> {
        let &PackageUrl::Managed { kind, ref package, ref version } = url else {
            return Err(Refusal::invalid("The path of an upload must be function://tenant/namespace/name@version"));
        };
        match &self.settings.packages {
            Some(packages) => {
                let name = package_name(kind, package, version)?;
                packages
                    .upload(&name, PackageMetadata::default(), content, std::future::ready(Ok(())))
                    .await
                    .map_err(refusal)
            }
            None => {
                let stored = self
                    .admin(Method::POST, &rest_path(kind, package, version), Body::form(&[("file", &content[..])]))
                    .await;
                let advice = "the brokers need enablePackagesManagement=true and a sufficient httpMaxRequestSize";
                stored.map(drop).map_err(|failed| {
                    Refusal::new(failed.status, format!("Cannot store the package ({advice}): {}", failed.reason))
                })
            }
        }
    }

    /// Deletes the package at `url` if the worker has stored it for this function.
    pub(crate) async fn delete_upload(&self, function: &FunctionName, url: &str) {
        let Ok(PackageUrl::Managed { kind, package, version }) = PackageUrl::parse(url) else { return };
        if package != *function || !version.starts_with(UPLOAD_VERSION) {
            return;
        }
        let deleted = match (&self.settings.packages, package_name(kind, &package, &version)) {
            (Some(packages), Ok(name)) => packages.delete(&name).await.map_err(refusal),
            _ => self.admin(Method::DELETE, &rest_path(kind, &package, &version), Body::default()).await.map(drop),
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
