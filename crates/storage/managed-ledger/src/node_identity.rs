//! Checks for an owner that has outlived a metadata session.
//!
//! Another broker may have opened the managed ledger meanwhile, or deleted it and created one of the same name. The
//! versions of the new nodes start again at 0, so a compare-and-set alone could overwrite them.

use metadata::{MetadataError, MetadataStore, SessionState, SessionWatch};

use crate::managed_ledger::{ManagedLedger, node_created_ms};
use crate::task::{Context, Outcome, Purpose, PutError, Task, TaskResult};

/// Tells a managed ledger's node from a later one at the same path.
pub struct NodeIdentity {
    path: String,
    created_ms: u64,
}

impl NodeIdentity {
    pub fn of(ledger: &ManagedLedger) -> NodeIdentity {
        NodeIdentity { path: crate::stored_list::path_of(ledger.name()), created_ms: ledger.created_ms() }
    }

    /// Reads the version for [`ManagedLedger::fence_if_superseded`]; `None` if this node has been deleted.
    pub async fn version(&self, store: &dyn MetadataStore) -> Result<Option<i64>, MetadataError> {
        let node = store.get(&self.path).await?;
        Ok(node.filter(|node| node_created_ms(node) == self.created_ms).map(|node| node.stat.version))
    }
}

/// Tells which topics were opened in the current session. A topic is known by its `OpenOptions::owner`, a key that only rises.
pub struct SessionKeys {
    session: SessionWatch,
    generation: u64,
    /// The last key that may stem from an earlier session.
    last_old_key: Option<u64>,
}

impl SessionKeys {
    pub fn new(session: SessionWatch) -> SessionKeys {
        SessionKeys { generation: session.current().generation, session, last_old_key: None }
    }

    /// Returns whether the session in which a topic was opened may have ended. No topic has a key above `next_key`.
    pub fn may_have_ended(&mut self, topic: u64, next_key: u64) -> bool {
        let session = self.session.current();
        if std::mem::replace(&mut self.generation, session.generation) != session.generation {
            self.last_old_key = Some(next_key);
        }
        session.state != SessionState::Alive || Some(topic) <= self.last_old_key
    }
}

impl Task {
    /// Returns whether the task overwrites the node of the managed ledger or of a cursor.
    pub fn overwrites_node(&self) -> bool {
        matches!(self.purpose, Purpose::Info | Purpose::CursorInfo(_))
    }

    /// Runs a task that [overwrites a node](Self::overwrites_node), unless the managed ledger has been deleted.
    pub async fn run_unless_deleted(self, context: &Context, node: NodeIdentity) -> TaskResult {
        let error = match node.version(&*context.metadata).await {
            Ok(Some(_)) => return self.run(context).await,
            Ok(None) => MetadataError::NotFound { path: node.path },
            Err(error) => error,
        };
        let error = PutError::Put(error);
        let outcome =
            if self.purpose == Purpose::Info { Outcome::InfoPut(Err(error)) } else { Outcome::Put(Err(error)) };
        TaskResult { purpose: self.purpose, outcome }
    }
}
