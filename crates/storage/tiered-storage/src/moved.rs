//! Finds the objects of a ledger whose metadata names another store than the one that its topic uses now.
//!
//! The operator may have moved the objects, copied them for a restored backup, or left them where they were. Their
//! names contain a UUID, so an object of that name in the current store is the ledger's. The former store may then
//! belong to the server that the backup was taken from, and nothing in it must be deleted.

use std::sync::Arc;

use managed_ledger::{StorageError, StoredObject};
use object_store::{Attributes, PutPayload};

use crate::owner::Ownership;
use crate::store::{Names, Store};

/// The two stores in which the objects may be.
pub(crate) struct Moved {
    pub current: Arc<Store>,
    /// The store that the metadata names, or why it may not be used.
    pub former: Result<Arc<Store>, StorageError>,
}

impl Moved {
    pub(crate) async fn for_reading(self, names: &Names) -> Result<Arc<Store>, StorageError> {
        let Moved { current, former } = self;
        let has_both = async { Ok(current.has(&names.index).await? && current.has(&names.data).await?) };
        match (has_both.await, former) {
            (Ok(true), _) => Ok(current),
            (_, Ok(former)) => Ok(former),
            (Err(error), Err(_)) => Err(error),
            (Ok(false), Err(error)) => {
                let url = current.location.url_of(&names.data);
                Err(StorageError::new(error.kind, format!("{error}, or copy the ledger's objects to {url}[-index]")))
            }
        }
    }

    pub(crate) async fn for_deleting(
        self,
        names: &Names,
        is_complete: bool,
        ownership: Option<&Ownership>,
    ) -> Result<Arc<Store>, StorageError> {
        let Moved { current, former } = self;
        current.check_directory().await?;
        if current.has(&names.index).await? || current.has(&names.data).await? {
            // A deletion may be repeated, also at the same time, and would then find nothing here. So the marker is
            // written before the objects go, and is looked for after them.
            if let Ok(former) = former {
                current.put(&marker(&former), PutPayload::from_static(b"1"), Attributes::new()).await?;
            }
            return Ok(current);
        }
        // An upload that was under way during a backup is missing from the copy, and its server has since completed it.
        if let Ok(former) = former
            && is_complete
            && !current.has(&marker(&former)).await?
            && !is_foreign(&former, ownership).await?
        {
            return Ok(former);
        }
        tracing::info!(object = names.data, "not deleting from a former offload store, which another server may use");
        Ok(current)
    }

    /// Whether the current store is known to be a copy of the former one.
    pub(crate) async fn is_copied(&self) -> Result<bool, StorageError> {
        let Ok(former) = &self.former else { return Ok(false) };
        self.current.has(&marker(former)).await
    }

    /// Lists the former store while it is this server's, and otherwise the current one.
    pub(crate) async fn list(self) -> Result<Vec<StoredObject>, StorageError> {
        if let Ok(former) = &self.former
            && !self.is_copied().await?
        {
            match former.list().await {
                Ok(objects) => return Ok(objects),
                // It may be gone. A ledger that still needs it fails its own verification.
                Err(error) => tracing::info!(%error, "cannot look for orphans in a former offload store"),
            }
        }
        self.current.list().await
    }
}

async fn is_foreign(store: &Store, ownership: Option<&Ownership>) -> Result<bool, StorageError> {
    match ownership {
        Some(ownership) => ownership.is_foreign(store).await,
        None => Ok(false),
    }
}

/// Returns the name of the object which says that its store was copied from `former`.
fn marker(former: &Store) -> String {
    let place = format!("{}/{}", former.location.endpoint, former.location.bucket_path());
    format!("hulse-copied-from-1-{:08x}", crc32c::crc32c(place.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{Credentials, Driver, Location};

    #[test]
    fn the_marker_of_format_1_keeps_its_name() {
        let (bucket, endpoint) = ("old".to_owned(), "http://store.test".to_owned());
        let location = Location { driver: Driver::S3, bucket, region: String::new(), endpoint, prefix: String::new() };
        assert_eq!(marker(&Store::new(location, Credentials::default(), 1, None)), "hulse-copied-from-1-71aaaad7");
    }
}
