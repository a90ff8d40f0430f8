//! Whether the folders of a bookie are those that the cluster knows it by.
//!
//! The cookie in the metadata store is the truth. A folder without its cookie was wiped, or is not mounted, or is new: going
//! on with it would answer "no such entry" for what the bookie once acknowledged. Source: BookKeeper, `LegacyCookieValidation`.
//!
//! **Invariant:** nothing is written before every folder has been looked at.

mod decide;
mod folder;
#[cfg(test)]
mod tests;

use bookkeeper_proto::{BookieId, Cookie, LedgersRoot};
use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore};

pub use self::decide::{CookieRefusal, Decision, Difference, Registered, decide};
pub use self::folder::{Folder, FolderError, Found};

/// Why the bookie must not start with these folders, or why that is not known.
#[derive(Debug, thiserror::Error)]
pub enum CookieError {
    #[error(transparent)]
    Refused(#[from] CookieRefusal),
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error("cannot read the cookie `{path}` in the metadata store")]
    Unreadable { path: String, source: bookkeeper_proto::cookie::CookieError },
    #[error("cannot {doing} the cookie `{path}` in the metadata store")]
    Metadata { doing: &'static str, path: String, source: MetadataError },
}

/// Compares the cookies of folders and cluster with the configuration's, and stamps folders that are new.
///
/// `other_ids`: under which this bookie would be registered with other settings; asked for only if it is not registered as
/// what it is, so that a changed address is noticed and not taken for a new bookie. On return every folder and the metadata store hold `wanted`, or a
/// cookie that says the same.
pub async fn check(
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    wanted: &Cookie,
    other_ids: impl Future<Output = Vec<BookieId>>,
    folders: &[Folder],
    allow_expansion: bool,
) -> Result<Decision, CookieError> {
    let mut registered = read(store, root.cookie(&wanted.bookie)).await?;
    if registered.is_none() {
        for id in other_ids.await.iter().filter(|id| **id != wanted.bookie) {
            registered = registered.or(read(store, root.cookie(id)).await?);
        }
    }
    let found = folders.iter().map(|folder| Ok((folder, folder.look()?))).collect::<Result<Vec<_>, FolderError>>()?;
    let decision = decide(wanted, registered.as_ref(), &found, allow_expansion)?;
    let expected = match decision {
        Decision::Known => return Ok(decision),
        Decision::New => Expected::Absent,
        Decision::Expanded { version } => Expected::Version(version),
    };
    for folder in folders {
        folder.stamp(wanted)?;
    }
    let path = root.cookie(&wanted.bookie);
    let value = Bytes::from(wanted.encode());
    let written = match store.put(&path, value, expected).await {
        Ok(_) => Ok(()),
        // Whether it was written is as good as whether it is there.
        Err(error) if error.is_outcome_unknown() => match read(store, path.clone()).await? {
            Some(there) if there.cookie == *wanted => Ok(()),
            _ => Err(error),
        },
        Err(error) => Err(error),
    };
    written.map_err(|source| CookieError::Metadata { doing: "write", path, source })?;
    Ok(decision)
}

async fn read(store: &dyn MetadataStore, path: String) -> Result<Option<Registered>, CookieError> {
    match store.get(&path).await {
        Ok(None) => Ok(None),
        Ok(Some(node)) => match Cookie::decode(&node.value) {
            Ok(cookie) => Ok(Some(Registered { cookie, version: node.stat.version, path })),
            Err(source) => Err(CookieError::Unreadable { path, source }),
        },
        Err(source) => Err(CookieError::Metadata { doing: "read", path, source }),
    }
}
