//! Lets a node keep its identity when its address or the path of its data directory changes.

use bookie_server::cookies::FolderContents;
use bookkeeper_proto::identity::Claim;
use bookkeeper_proto::{BookieId, Cookie, LedgersRoot};
use hulse_config::Bookie as Keys;
use metadata::{Expected, MetadataStore};
use tracing::info;

use super::folders::{TIER_FILE, journals};
use crate::files::{bookie_folder, write_durably};
use crate::process::AnyError;

/// Returns the cookie of the first journal directory that has a readable one.
pub(super) fn stored_cookie(keys: &Keys) -> Option<Cookie> {
    journals(keys).iter().find_map(|configured| match bookie_folder(configured).inspect() {
        Ok(FolderContents::Cookie { cookie, .. }) => Some(cookie),
        Ok(FolderContents::Empty | FolderContents::NoCookie) | Err(_) => None,
    })
}

/// Returns the id of the node at `address`. A new one is named after its address, unless a node that has moved away still
/// has that id.
pub(super) async fn node_id(
    keys: &Keys,
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    address: &BookieId,
) -> Result<BookieId, AnyError> {
    let members = match stored_cookie(keys) {
        Some(cookie) => return Ok(cookie.bookie),
        None => Vec::from_iter(store.children(&root.cookies()).await?.into_iter().map(BookieId)),
    };
    for member in &members {
        let claim = store.get(&Claim::path(root, member)).await?.and_then(|node| Claim::parse(&node.value));
        // Its disk may only not be mounted, so the start is then refused in its name.
        if claim.as_ref().map_or(&member.0, |claim| &claim.address) == &address.0 {
            return Ok(member.clone());
        }
    }
    let mut ids = [address.clone()].into_iter().chain((2..).map(|number| BookieId(format!("{address}.{number}"))));
    Ok(ids.find(|id| !members.contains(id)).expect("there are more numbers than members"))
}

/// Records the new path of a node that has one directory. The next start completes an interrupted move. Any other
/// difference is left to the check of the cookies.
pub(super) async fn follow_path(
    keys: &Keys,
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    wanted: &Cookie,
) -> Result<(), AnyError> {
    let path = root.cookie(&wanted.bookie);
    let (Some(stored), Some(node)) = (stored_cookie(keys), store.get(&path).await?) else { return Ok(()) };
    let Ok(registered) = Cookie::decode(&node.value) else { return Ok(()) };
    let is_movable = |one: &Cookie| {
        (&one.bookie, &one.instance_id) == (&wanted.bookie, &wanted.instance_id)
            && one.journal_folders.len() == 1
            && one.ledger_folders == one.journal_folders
            && one.index_folders() == one.journal_folders
    };
    let has_moved = [&stored, &registered].iter().any(|one| one.journal_folders != wanted.journal_folders);
    if has_moved && [wanted, &stored, &registered].into_iter().all(is_movable) {
        let folder = bookie_folder(&wanted.journal_folders[0]);
        store.put(&path, wanted.encode().into(), Expected::Version(node.stat.version)).await?;
        write_durably(&folder.home.join(TIER_FILE), folder.configured.as_bytes())?;
        folder.write_cookie(wanted)?;
        info!(from = registered.journal_folders[0], to = folder.configured, "the data directory has moved");
    }
    Ok(())
}
