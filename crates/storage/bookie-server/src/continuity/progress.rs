//! The store's evidence of how far a bookie's disks had come, which reveals disks that were restored or replaced.

use std::collections::BTreeMap;

use bookie::LogEnd;
use bookkeeper_proto::BookieId;
use metadata::{Expected, MetadataError, MetadataStore};
use serde::{Deserialize, Serialize};

use super::{delete_if_present, node_path, read_text};
use crate::cluster::Cluster;

const FORMAT_VERSION: u32 = 1;

/// Why a bookie may lack entries that it has acknowledged. It is stored, because the next progress erases the evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    /// Nothing tells the disks from a copy that was taken since their last recorded progress.
    Crashed,
    /// The disks had come further.
    Behind,
}

impl Doubt {
    /// An unknown value counts as [`Doubt::Behind`].
    pub async fn read(
        store: &dyn MetadataStore,
        cluster: &Cluster,
        bookie: &BookieId,
    ) -> Result<Option<Doubt>, MetadataError> {
        let text = read_text(store, &Doubt::path(cluster, bookie)).await?;
        Ok(text.map(|text| if text == Doubt::Crashed.text() { Doubt::Crashed } else { Doubt::Behind }))
    }

    /// Records that the bookie has compared its ledgers.
    pub async fn end(store: &dyn MetadataStore, cluster: &Cluster, bookie: &BookieId) -> Result<(), MetadataError> {
        delete_if_present(store, &Doubt::path(cluster, bookie)).await
    }

    /// Stores this doubt, unless a stronger one is left from an earlier start.
    pub(super) async fn raise(
        self,
        store: &dyn MetadataStore,
        cluster: &Cluster,
        bookie: &BookieId,
    ) -> Result<(), MetadataError> {
        if Doubt::read(store, cluster, bookie).await? < Some(self) {
            store.put(&Doubt::path(cluster, bookie), self.text().into(), Expected::Any).await?;
        }
        Ok(())
    }

    fn path(cluster: &Cluster, bookie: &BookieId) -> String {
        node_path(cluster, &format!("doubt/{bookie}"))
    }

    fn text(self) -> &'static str {
        match self {
            Doubt::Crashed => "crashed-1",
            Doubt::Behind => "behind-1",
        }
    }
}

/// The value of the node `progress/<bookie>`, in JSON. It is written after the disks, so it is a lower bound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    version: u32,
    /// The serial number of the mark on the disks.
    mark: u64,
    /// The sequence number of the last durable commit, by log id.
    commits: BTreeMap<u64, u64>,
}

impl Progress {
    pub(super) fn new(mark: u64, ends: &[LogEnd]) -> Self {
        Self { version: FORMAT_VERSION, mark, commits: ends.iter().map(|end| (end.log, end.sequence)).collect() }
    }

    pub(super) fn encode(&self) -> String {
        serde_json::to_string(self).expect("a struct of numbers encodes")
    }

    /// Whether the disks had come further when `stored` was written. Another version proves nothing.
    pub(super) fn is_behind(&self, stored: &str) -> bool {
        serde_json::from_str::<Self>(stored).is_ok_and(|known| {
            let lacks_commits = known.commits.iter().any(|(log, last)| self.commits.get(log) < Some(last));
            known.version == FORMAT_VERSION && (self.mark < known.mark || lacks_commits)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_crash_does_not_hide_an_earlier_loss() {
        let (store, bookie) = (metadata::MemoryStore::new(), "b".into());
        let cluster = Cluster { root: Default::default(), instance_id: Some("c".into()) };
        for (doubt, golden) in
            [(Doubt::Crashed, "crashed-1"), (Doubt::Behind, "behind-1"), (Doubt::Crashed, "behind-1")]
        {
            doubt.raise(&store, &cluster, &bookie).await.unwrap();
            assert_eq!(read_text(&store, "/ledgers/underreplication/hulse-c/doubt/b").await.unwrap().unwrap(), golden);
        }
    }

    #[test]
    fn an_older_mark_a_shorter_log_and_another_log_are_behind() {
        let golden = r#"{"version":1,"mark":3,"commits":{"7":50}}"#;
        let at = |(mark, log, sequence)| Progress::new(mark, &[LogEnd { log, segment: 1, sequence }]);
        assert_eq!(at((3, 7, 50)).encode(), golden);
        let found = [(3, 7, 50), (4, 7, 51), (2, 7, 50), (3, 7, 49), (3, 8, 50)].map(|one| at(one).is_behind(golden));
        assert_eq!(found, [false, false, true, true, true]);
    }
}
