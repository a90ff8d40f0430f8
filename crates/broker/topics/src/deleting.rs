//! The check that a deletion hits what it means, and the state of a topic between its close and the deletion of its data.

use bookkeeper_proto::LedgerId;
use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::{Incarnation, Revision};
use tokio::sync::oneshot;

use crate::mailbox::Reply;

/// A topic that has been closed for its deletion. While this value exists, its shard does not open a persistent topic
/// of that name. Dropping it leaves the topic's data in place.
pub struct ClosedTopic {
    /// The revision of the managed ledger's node at the close. `None` for a non-persistent topic.
    pub revision: Option<Revision>,
    /// The ledgers that neither the managed ledger nor a cursor lists.
    pub other_ledgers: Vec<LedgerId>,
    pub(crate) proceed: oneshot::Sender<Reply<()>>,
}

impl ClosedTopic {
    /// Deletes the topic's node, cursors and ledgers, unless another broker has opened it since the close.
    pub async fn delete(self) -> Result<(), BrokerError> {
        if self.revision.is_none() {
            return Ok(());
        }
        let (reply, answer) = oneshot::channel();
        // A shard that has stopped drops the reply.
        drop(self.proceed.send(reply));
        answer.await.unwrap_or_else(|_| Err(BrokerError::stopping()))
    }
}

/// Fails unless a request that names an incarnation means the open one. `gone` makes the error for an earlier one.
pub(crate) fn check_incarnation(
    named: Option<Incarnation>,
    open: Incarnation,
    gone: impl FnOnce() -> BrokerError,
) -> Result<(), BrokerError> {
    match named {
        Some(named) if named < open => Err(gone()),
        // Another owner has created it again, and this one has not noticed its loss yet.
        Some(named) if named > open => {
            let message = format!("this broker has incarnation {open} open, and not the later {named}");
            Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message))
        }
        Some(_) | None => Ok(()),
    }
}
