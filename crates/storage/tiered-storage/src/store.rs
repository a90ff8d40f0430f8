//! One bucket or directory: its requests, with errors that name the object. Everything here runs on the crate's threads.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use bytes::Bytes;
use futures_util::TryStreamExt;
use managed_ledger::{OffloadedLedger, StorageError, StorageErrorKind, StoredObject};
use object_store::{Attribute, Attributes, GetOptions, ObjectStoreExt, PutOptions, PutPayload};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;
use uuid::Uuid;

use crate::client::{Client, other};
use crate::format::Index;
use crate::owner::Owner;
use crate::settings::{Credentials, Driver, Location};
use crate::unfinished::{Unfinished, remove_staged};
use crate::xml;

/// The number of reads in flight to one store. Each store has its own, so that a slow one delays only its readers.
const MAX_READS: usize = 32;

/// For this long after a failed read, ledgers that bookies still have are read from there.
const FAILING_FOR: Duration = Duration::from_secs(30);

/// An index of this size describes a ledger of some terabytes.
const MAX_INDEX_BYTES: u64 = 64 << 20;

const MAX_NOTE_BYTES: u64 = 1024;

/// The object that [`Store::probe`] writes. Its name is fixed, so that the next probe removes what a crash leaves.
const PROBE: &str = "hulse-access-check";

/// A bucket or a directory, and the limits of its use.
pub(crate) struct Store {
    pub location: Location,
    credentials: Credentials,
    client: OnceCell<Client>,
    reads: Semaphore,
    /// Uploads and their verifications.
    pub transfers: Semaphore,
    /// What this process has last written as the store's owner. It is locked during a claim.
    pub held: tokio::sync::Mutex<Option<Owner>>,
    /// Whether a task answers the claims of others.
    pub is_defended: AtomicBool,
    failed_at: Mutex<Option<Instant>>,
    has_warned_of_listing: AtomicBool,
}

/// The names of the two objects of a copy.
#[derive(Clone, Debug)]
pub(crate) struct Names {
    pub data: String,
    pub index: String,
}

impl Names {
    pub(crate) fn of(copy: &OffloadedLedger) -> Result<Names, StorageError> {
        let unnamed =
            || StorageError::new(StorageErrorKind::Damaged, "the metadata has no UUID for the ledger's objects");
        let data = format!("{}-ledger-{}", copy.context.uuid_text().ok_or_else(unnamed)?, copy.ledger);
        Ok(Names { index: format!("{data}-index"), data })
    }
}

/// Returns the UUID and the ledger in the name of a data or index object.
pub(crate) fn parse_name(name: &str) -> Option<(u128, LedgerId)> {
    let (uuid, ledger) = name.strip_suffix("-index").unwrap_or(name).split_once("-ledger-")?;
    Some((Uuid::try_parse(uuid).ok()?.as_u128(), LedgerId(ledger.parse().ok()?)))
}

impl Store {
    /// Without a `client`, the first request builds one.
    pub(crate) fn new(
        location: Location,
        credentials: Credentials,
        max_transfers: usize,
        client: Option<Client>,
    ) -> Store {
        Store {
            location,
            credentials,
            client: OnceCell::new_with(client),
            reads: Semaphore::new(MAX_READS),
            transfers: Semaphore::new(max_transfers),
            held: tokio::sync::Mutex::default(),
            is_defended: AtomicBool::new(false),
            failed_at: Mutex::default(),
            has_warned_of_listing: AtomicBool::new(false),
        }
    }

    pub(crate) async fn client(&self) -> Result<&Client, StorageError> {
        let build = async || {
            let (location, credentials) = (self.location.clone(), self.credentials.clone());
            runtime::blocking("creating an object store client", move || Client::new(&location, &credentials)).await?
        };
        self.client.get_or_try_init(build).await.map_err(|error| self.error("open", "", &error))
    }

    /// Describes a request that failed.
    pub(crate) fn error(&self, tried: &str, name: &str, error: &object_store::Error) -> StorageError {
        // The messages of `object_store` contain their sources, except for the cause of a failed connection.
        let mut text = xml::shortened(&error.to_string());
        let root = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source()).last();
        let root = root.map(|root| xml::shortened(&root.to_string())).filter(|root| !text.contains(root));
        text.extend(root.map(|root| format!(": {root}")));
        StorageError::unavailable(format!("cannot {tried} {}: {text}", self.location.url_of(name)))
    }

    /// Describes an object that is not what it should be.
    pub(crate) fn damaged(&self, name: &str, what: impl std::fmt::Display) -> StorageError {
        StorageError::new(
            StorageErrorKind::Damaged,
            format!("object {} is damaged: {what}", self.location.url_of(name)),
        )
    }

    fn read_error(&self, name: &str, error: &object_store::Error) -> StorageError {
        match error {
            object_store::Error::NotFound { .. } => self.damaged(name, "it does not exist"),
            error => self.error("read", name, error),
        }
    }

    pub(crate) fn note_failed_read(&self) {
        *self.failed_at.lock() = Some(Instant::now());
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.failed_at.lock().is_some_and(|at| at.elapsed() < FAILING_FOR)
    }

    /// Reads an object or a range of it.
    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, StorageError> {
        let _permit = self.reads.acquire().await;
        let (objects, path, began) = (&self.client().await?.objects, name.into(), Instant::now());
        let limit = range.as_ref().map_or(MAX_INDEX_BYTES, |range| range.end - range.start);
        let mut retries = 0..4;
        loop {
            let options = GetOptions { range: range.clone().map(Into::into), ..GetOptions::default() };
            let read = async {
                let response = objects.get_opts(&path, options).await?;
                if response.range.end - response.range.start > limit {
                    return Err(other(format!("the response is longer than {limit} bytes")));
                }
                response.bytes().await
            };
            match read.await {
                // The library has retried already, but not after every kind of broken connection.
                Err(object_store::Error::Generic { .. })
                    if began.elapsed() < Duration::from_secs(5) && retries.next().is_some() => {}
                read => return read.map_err(|error| self.read_error(name, &error)),
            }
        }
    }

    /// Reads exactly this range of an object.
    pub(crate) async fn read_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, StorageError> {
        let bytes = self.get(name, Some(range.clone())).await?;
        match range.start + bytes.len() as u64 {
            end if end == range.end => Ok(bytes),
            end => Err(self.damaged(name, format!("it is truncated at byte {end}"))),
        }
    }

    pub(crate) async fn read_index(&self, name: &str) -> Result<Index, StorageError> {
        Index::decode(&self.get(name, None).await?).map_err(|error| self.damaged(name, error))
    }

    /// Reads a small object that may not exist. It does not wait behind the reads of ledgers.
    pub(crate) async fn read_note(&self, name: &str) -> Result<Option<Bytes>, StorageError> {
        let objects = &self.client().await?.objects;
        let read = async {
            let response = objects.get(&name.into()).await?;
            if response.range.end - response.range.start > MAX_NOTE_BYTES {
                return Err(other(format!("the response is longer than {MAX_NOTE_BYTES} bytes")));
            }
            response.bytes().await
        };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.error("read", name, &error)),
        }
    }

    pub(crate) async fn has(&self, name: &str) -> Result<bool, StorageError> {
        match self.client().await?.objects.head(&name.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.error("read", name, &error)),
        }
    }

    /// Fails unless the object has this length.
    pub(crate) async fn check_length(&self, name: &str, expected: u64) -> Result<(), StorageError> {
        let found = self.client().await?.objects.head(&name.into()).await;
        match found.map_err(|error| self.read_error(name, &error))?.size {
            size if size == expected => Ok(()),
            size => Err(self.damaged(name, format!("it has {size} bytes instead of {expected}"))),
        }
    }

    /// Returns the user metadata of a ledger's object. Pulsar refuses an object without the version.
    pub(crate) fn attributes(&self, managed_ledger: &str, role: &'static str) -> Attributes {
        let mut attributes = Attributes::new();
        if self.location.driver != Driver::Directory {
            attributes.insert(Attribute::ContentType, "application/octet-stream".into());
            attributes.insert(Attribute::Metadata("s3managedledgeroffloaderformatversion".into()), "1".into());
            attributes.insert(Attribute::Metadata("role".into()), role.into());
            // The name is only informative, and must fit into a header.
            if managed_ledger.len() <= 1024 && managed_ledger.bytes().all(|byte| byte.is_ascii_graphic()) {
                attributes.insert(Attribute::Metadata("managedledgername".into()), managed_ledger.to_owned().into());
            }
        }
        attributes
    }

    pub(crate) async fn put(
        &self,
        name: &str,
        payload: PutPayload,
        attributes: Attributes,
    ) -> Result<(), StorageError> {
        let options = PutOptions { attributes, ..PutOptions::default() };
        let written = self.client().await?.objects.put_opts(&name.into(), payload, options).await;
        written.map(drop).map_err(|error| self.error("write", name, &error))
    }

    /// Deletes an object. Idempotent.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), StorageError> {
        match self.client().await?.objects.delete(&name.into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.error("delete", name, &error)),
        }
    }

    async fn unfinished(&self, prefix: &str) -> Result<Vec<crate::unfinished::Upload>, StorageError> {
        let listed = self.client().await?.unfinished.list(prefix).await;
        let listed = listed.map_err(|error| self.error("list the unfinished uploads of", prefix, &error))?;
        if listed.is_none() && !self.has_warned_of_listing.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                store = self.location.url_of(""),
                "cannot list unfinished uploads, so those of a crash are not removed; grant s3:ListBucketMultipartUploads, or give the bucket a lifecycle rule that aborts them"
            );
        }
        Ok(listed.unwrap_or_default())
    }

    /// Aborts the unfinished uploads of both objects of a copy.
    pub(crate) async fn abort_uploads(&self, names: &Names) -> Result<(), StorageError> {
        if let Unfinished::Files(directory) = &self.client().await?.unfinished {
            let removed = remove_staged([&names.data, &names.index].map(|name| directory.join(name))).await;
            return removed.map_err(|error| self.error("abort the upload of", &names.data, &error));
        }
        for upload in self.unfinished(&names.data).await? {
            let aborted = self.client().await?.unfinished.abort(&upload).await;
            aborted.map_err(|error| self.error("abort the upload of", &upload.name, &error))?;
        }
        Ok(())
    }

    /// Lists the objects and unfinished uploads that are named like those of ledgers.
    pub(crate) async fn list(&self) -> Result<Vec<StoredObject>, StorageError> {
        let object = |name: &str, bytes, modified_ms, is_unfinished| {
            let (uuid, ledger) = parse_name(name)?;
            let (url, context) = (self.location.url_of(name), Arc::new(self.location.context(uuid)));
            Some(StoredObject { name: name.to_owned(), url, ledger, context, bytes, modified_ms, is_unfinished })
        };
        let unfinished = self.unfinished("").await?;
        let mut objects: Vec<_> = unfinished.iter().filter_map(|upload| object(&upload.name, 0, 0, true)).collect();
        let mut listing = self.client().await?.objects.list(None);
        while let Some(found) = listing.try_next().await.map_err(|error| self.error("list", "", &error))? {
            let modified_ms = found.last_modified.timestamp_millis() as u64;
            objects.extend(object(found.location.as_ref(), found.size, modified_ms, false));
        }
        Ok(objects)
    }

    /// Fails if the store is a directory that is missing. Its file system may not be mounted, and a write would create
    /// it on the local disk.
    pub(crate) async fn check_directory(&self) -> Result<(), StorageError> {
        let Some(directory) = self.location.endpoint.strip_prefix("file://").map(PathBuf::from) else { return Ok(()) };
        match runtime::blocking("checking the offload directory", move || directory.is_dir()).await {
            Ok(true) => Ok(()),
            _ => Err(StorageError::unavailable(format!(
                "the directory {} does not exist: create it, or mount its file system",
                self.location.endpoint
            ))),
        }
    }

    /// Like [`Self::probe`], but only reads.
    pub(crate) async fn probe_reading(&self) -> Result<(), StorageError> {
        self.check_directory().await?;
        self.read_note(PROBE).await.map(drop)
    }

    /// Writes, reads and deletes a small object.
    pub(crate) async fn probe(&self) -> Result<(), StorageError> {
        self.check_directory().await?;
        self.put(PROBE, PutPayload::from_static(b"1"), Attributes::new()).await?;
        let read = self.get(PROBE, None).await;
        self.delete(PROBE).await?;
        match read {
            // The probe of another broker may have deleted the object.
            Err(error) if error.kind != StorageErrorKind::Damaged => Err(error),
            _ => self.unfinished(PROBE).await.map(drop),
        }
    }
}
