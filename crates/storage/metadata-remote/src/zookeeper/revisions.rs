//! Compares a node's incarnation in the same atomic action as a write, although ZooKeeper compares only versions.
//!
//! Each path belongs to a *counter*, an empty node whose version rises with every deletion of a revision. A writer reads
//! the counter and then the node, compares the node's `czxid`, and sends a transaction that expects both versions. If
//! the node is deleted and created again in between, the counter has risen, and the transaction fails.
//!
//! Pulsar's brokers raise no counter, so only the read protects against their deletions.

use bytes::Bytes;
use zookeeper_client::{Client, Error as ZkError, MultiWriteError, MultiWriteResult, Stat as ZkStat};

/// The parent of the 256 counters. Deletions conflict only if they share one.
const COUNTERS: &str = "/hulse-deletion-counters-1";

/// What a write does with its node.
#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    Set(&'a Bytes),
    Delete,
}

impl Change<'_> {
    /// Sends the transaction. `counter` and `node` are paths with their versions. Returns the stat after a write.
    pub(super) async fn commit(
        self,
        client: &Client,
        (counter, count): (&str, i32),
        (node, version): (&str, i32),
    ) -> Result<Option<ZkStat>, ZkError> {
        let mut writer = client.new_multi_writer();
        match self {
            Change::Set(value) => {
                writer.add_check_version(counter, count)?;
                writer.add_set_data(node, value, Some(version))?;
            }
            Change::Delete => {
                writer.add_set_data(counter, &[], Some(count))?;
                writer.add_delete(node, Some(version))?;
            }
        }
        match writer.commit().await.map(|mut results| results.pop()) {
            Ok(Some(MultiWriteResult::SetData { stat })) => Ok(Some(stat)),
            Ok(_) => Ok(None),
            Err(MultiWriteError::OperationFailed { source, .. } | MultiWriteError::RequestFailed { source }) => {
                Err(source)
            }
        }
    }
}

/// Returns the path of a node's counter. All releases must agree on it.
pub(super) fn counter_of(path: &str) -> String {
    let hash = path.bytes().fold(0u8, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte));
    format!("{COUNTERS}/{hash}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_counter() {
        assert_eq!(counter_of("/a"), "/hulse-deletion-counters-1/18");
    }
}
