//! Lists the ledgers in the metadata store.

use bookkeeper_proto::layout::LEDGERS_ROOT;
use bookkeeper_proto::{AcceptedPaths, LedgerId, LedgerTreeWalk, UnexpectedNode};
use metadata::{MetadataError, MetadataStore};

use crate::LedgerError;

/// Lists all ledgers under the root in ascending order. Fails rather than return an incomplete list.
pub(crate) async fn list(store: &dyn MetadataStore) -> Result<Vec<LedgerId>, LedgerError> {
    if !store.exists(LEDGERS_ROOT).await.map_err(|source| cannot_list(LEDGERS_ROOT, source))? {
        return Err(LedgerError::NotInitialized);
    }
    let mut walk = LedgerTreeWalk::new(LEDGERS_ROOT, AcceptedPaths::UsualPaths);
    while let Some(directory) = walk.next_directory() {
        let children = store.children(directory).await.map_err(|source| cannot_list(directory, source))?;
        walk.listed(&children).map_err(|UnexpectedNode { path }| LedgerError::UnexpectedNode { path })?;
    }
    Ok(walk.into_ledgers())
}

fn cannot_list(path: &str, source: MetadataError) -> LedgerError {
    LedgerError::Metadata { doing: "list", path: path.to_owned(), source }
}
