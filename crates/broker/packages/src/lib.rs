//! Package management: the files of functions and connectors, by name and version.
//!
//! Each package has a ledger with its content, and a metadata node `/packages/<namespace>/<kind>/<name>/<version>` that
//! refers to the ledger. All names in the path are form-encoded. This crate must not depend on HTTP or on what a file
//! is used for.
//!
//! Read [`Packages`] first. The tests are in `crates/listeners/admin/src/tests/placement.rs` and
//! `tests/e2e/test_rest.py`.
//!
//! **Invariant:** a node exists only while its ledger is complete and closed.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId};
use broker_types::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use ledger::{ErrorChain, Ledgers, OpenLedger, WriteError};
use metadata::{Expected, Guard, MetadataStore};
use pulsar_proto::NamespaceName;
use pulsar_proto::topic_name::{decode_form, encode_form};
use serde::{Deserialize, Serialize};
use tenancy::metadata_error;

/// The kinds of packages.
pub const PACKAGE_KINDS: [&str; 3] = ["function", "sink", "source"];

/// Size of the chunks in which the content is stored, one per ledger entry.
const ENTRY_BYTES: usize = 256 << 10;

/// Maximum number of entries of one upload that are in flight at once.
const MAX_PENDING: usize = 8;

/// Size limit of a package's node, because its description is kept in the metadata store.
const MAX_NODE_BYTES: usize = 64 << 10;

/// The name of a package version, written `kind://tenant/namespace/name@version`.
#[derive(Clone, Debug)]
pub struct PackageName {
    pub kind: &'static str,
    pub namespace: NamespaceName,
    pub name: String,
    pub version: String,
}

/// The description that the uploader gives of a package.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PackageMetadata {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub contact: Option<String>,
    /// Unix milliseconds, like `modification_time`.
    pub create_time: i64,
    pub modification_time: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub properties: Option<BTreeMap<String, String>>,
}

/// The JSON value of a package's node. This is format 1, of which `tests/e2e/golden/` has a directory. Later formats
/// will have a `format` field.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Package {
    /// The id of the ledger that holds the content.
    ledger: i64,
    /// Number of entries (chunks) in the ledger.
    pub entries: i64,
    /// Size of the content.
    pub bytes: u64,
    pub metadata: PackageMetadata,
}

/// The packages of a cluster. A missing package gives `NotFound`, and every change is durable on return.
#[derive(Clone)]
pub struct Packages {
    store: Arc<dyn MetadataStore>,
    ledgers: Arc<Ledgers>,
}

impl Packages {
    pub fn new(store: Arc<dyn MetadataStore>, ledgers: Arc<Ledgers>) -> Packages {
        Packages { store, ledgers }
    }

    /// Lists the names of the packages of one kind that have at least one version.
    pub async fn names(&self, namespace: &NamespaceName, kind: &str) -> Result<Vec<String>, BrokerError> {
        let mut names = Vec::new();
        for name in self.children(&[namespace.as_str(), kind]).await? {
            if !self.versions(namespace, kind, &name).await?.is_empty() {
                names.push(name);
            }
        }
        Ok(names)
    }

    /// Lists the versions of a package. The list is empty if the package does not exist.
    pub async fn versions(
        &self,
        namespace: &NamespaceName,
        kind: &str,
        name: &str,
    ) -> Result<Vec<String>, BrokerError> {
        self.children(&[namespace.as_str(), kind, name]).await
    }

    /// Returns a package's size and metadata. Read its content with [`Self::entry`].
    pub async fn find(&self, name: &PackageName) -> Result<Package, BrokerError> {
        Ok(self.read(name).await?.0)
    }

    /// Reads one chunk of the content. `index` runs from 0 to below [`Package::entries`].
    pub async fn entry(&self, package: &Package, index: i64) -> Result<Bytes, BrokerError> {
        let read = self.ledgers.read(LedgerId(package.ledger), EntryId(index), EntryId(index), usize::MAX).await;
        Ok(read.map_err(|error| ledger_error(&error))?.first().map(|entry| entry.payload()).unwrap_or_default())
    }

    /// Stores a new package version. Fails with `AlreadyExists`, because a version is never replaced. `confirm` is
    /// awaited once the package is visible; if it fails, the package is deleted again.
    pub async fn upload(
        &self,
        name: &PackageName,
        metadata: PackageMetadata,
        content: Bytes,
        confirm: impl Future<Output = Result<(), BrokerError>>,
    ) -> Result<(), BrokerError> {
        let custom = [
            ("application", "pulsar".to_owned()),
            ("component", "package".to_owned()),
            ("pulsar/package", name.to_string()),
        ];
        let custom = custom.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
        let open = self.ledgers.write(custom).await.map_err(|error| ledger_error(&error))?;
        let (ledger, path) = (open.ledger().0, name.path());
        let entries = content.len().div_ceil(ENTRY_BYTES) as i64;
        let package = Package { ledger, entries, bytes: content.len() as u64, metadata };
        let node = match fill(open, content).await {
            Ok(last) if last.0 + 1 == entries => package.encode(),
            Ok(_) => {
                Err(BrokerError::new(BrokerErrorKind::Persistence, format!("the ledger of {name} has ended early")))
            }
            Err(error) => Err(ledger_error(&error)),
        };
        let error = match node {
            Ok(node) => match self.store.put(&path, node, Expected::Absent).await {
                Ok(_) => {
                    let Err(refusal) = confirm.await else { return Ok(()) };
                    // `delete_all` may have removed the node without seeing its ledger, which is then deleted below.
                    if self.delete_if_there(&*self.store, name).await? {
                        return Err(refusal);
                    }
                    refusal
                }
                // The node may have been written and refer to the ledger, so the ledger must stay.
                Err(error) if error.is_outcome_unknown() => return Err(metadata_error(&path, error)),
                Err(error) if error.is_bad_version() => {
                    BrokerError::new(BrokerErrorKind::AlreadyExists, format!("Package '{name}' already exists"))
                }
                Err(error) => metadata_error(&path, error),
            },
            Err(error) => error,
        };
        self.drop_ledger(ledger).await;
        Err(error)
    }

    /// Replaces a package's metadata, except for its creation time.
    pub async fn update_metadata(&self, name: &PackageName, metadata: PackageMetadata) -> Result<(), BrokerError> {
        loop {
            let (package, version) = self.read(name).await?;
            let metadata = PackageMetadata { create_time: package.metadata.create_time, ..metadata.clone() };
            let node = Package { metadata, ..package }.encode()?;
            match self.store.put(&name.path(), node, version).await {
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                done => return done.map(drop).map_err(|error| metadata_error(&name.path(), error)),
            }
        }
    }

    /// Deletes one version of a package: first its node, then its ledger.
    pub async fn delete(&self, name: &PackageName) -> Result<(), BrokerError> {
        self.delete_in(&*self.store, name).await
    }

    async fn delete_in(&self, store: &dyn MetadataStore, name: &PackageName) -> Result<(), BrokerError> {
        loop {
            let (package, version) = self.read(name).await?;
            match store.delete(&name.path(), version).await {
                Ok(()) => {
                    self.drop_ledger(package.ledger).await;
                    return Ok(());
                }
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                Err(error) => return Err(metadata_error(&name.path(), error)),
            }
        }
    }

    /// Deletes all packages of a namespace, so that a later namespace of that name finds none.
    pub async fn delete_all(&self, guard: &Guard, namespace: &NamespaceName) -> Result<(), BrokerError> {
        if self.children(&[namespace.as_str()]).await?.is_empty() {
            return Ok(());
        }
        for kind in PACKAGE_KINDS {
            for name in self.names(namespace, kind).await? {
                for version in self.versions(namespace, kind, &name).await? {
                    self.delete_if_there(
                        guard,
                        &PackageName { kind, namespace: namespace.clone(), name: name.clone(), version },
                    )
                    .await?;
                }
            }
        }
        let path = path(&[namespace.as_str()]);
        guard.delete_recursive(&path).await.map_err(|error| metadata_error(&path, error))
    }

    /// Deletes a package, and returns whether it existed.
    async fn delete_if_there(&self, store: &dyn MetadataStore, name: &PackageName) -> Result<bool, BrokerError> {
        match self.delete_in(store, name).await {
            Err(error) if error.kind == BrokerErrorKind::NotFound => Ok(false),
            deleted => deleted.map(|()| true),
        }
    }

    async fn read(&self, name: &PackageName) -> Result<(Package, Expected), BrokerError> {
        let path = name.path();
        let Some(node) = self.store.get(&path).await.map_err(|error| metadata_error(&path, error))? else {
            return Err(BrokerError::new(BrokerErrorKind::NotFound, format!("Package '{name}' does not exist")));
        };
        let broken = |error| BrokerError::new(BrokerErrorKind::Metadata, format!("cannot parse `{path}`: {error}"));
        Ok((serde_json::from_slice(&node.value).map_err(broken)?, node.stat.unchanged()))
    }

    async fn children(&self, below: &[&str]) -> Result<Vec<String>, BrokerError> {
        let path = path(below);
        let names = self.store.children(&path).await.map_err(|error| metadata_error(&path, error))?;
        Ok(names.iter().filter_map(|name| decode_form(name).map(String::from)).collect())
    }

    #[expect(clippy::disallowed_methods, reason = "its node was deleted, or the write of the node was refused")]
    async fn drop_ledger(&self, ledger: i64) {
        if let Err(error) = self.ledgers.delete(LedgerId(ledger)).await {
            tracing::warn!(ledger, %error, "cannot delete the ledger of a package: it is left orphaned");
        }
    }
}

impl Package {
    fn encode(&self) -> Result<Bytes, BrokerError> {
        let node = serde_json::to_vec(self).expect("plain structs with string keys always encode");
        if node.len() > MAX_NODE_BYTES {
            let message = format!("the metadata of a package must not exceed {MAX_NODE_BYTES} bytes");
            return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
        }
        Ok(node.into())
    }
}

impl PackageName {
    fn path(&self) -> String {
        path(&[self.namespace.as_str(), self.kind, &self.name, &self.version])
    }
}

impl fmt::Display for PackageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}/{}@{}", self.kind, self.namespace, self.name, self.version)
    }
}

fn path(names: &[&str]) -> String {
    names.iter().fold("/packages".to_owned(), |path, name| format!("{path}/{}", encode_form(name)))
}

/// Writes the content, closes the ledger and returns its last entry. If an add fails, closing reports the reason.
async fn fill(mut ledger: OpenLedger<'_>, mut content: Bytes) -> Result<EntryId, WriteError> {
    while !content.is_empty() && ledger.add(content.split_to(content.len().min(ENTRY_BYTES))).is_ok() {
        while ledger.pending() >= MAX_PENDING {
            ledger.progress().await;
        }
    }
    ledger.close().await
}

fn ledger_error(error: &(dyn std::error::Error + 'static)) -> BrokerError {
    BrokerError::new(
        BrokerErrorKind::Persistence,
        format!("cannot access the ledger of a package: {}", ErrorChain(error)),
    )
}
