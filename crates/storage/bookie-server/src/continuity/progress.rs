//! The store's evidence of how far a bookie's disks had come, which reveals disks that were restored or replaced.

use std::collections::BTreeMap;

use bookie::LogEnd;
use serde::{Deserialize, Serialize};

const FORMAT_VERSION: u32 = 1;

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

    #[test]
    fn an_older_mark_a_shorter_log_and_another_log_are_behind() {
        let golden = r#"{"version":1,"mark":3,"commits":{"7":50}}"#;
        let at = |(mark, log, sequence)| Progress::new(mark, &[LogEnd { log, segment: 1, sequence }]);
        assert_eq!(at((3, 7, 50)).encode(), golden);
        let found = [(3, 7, 50), (4, 7, 51), (2, 7, 50), (3, 7, 49), (3, 8, 50)].map(|one| at(one).is_behind(golden));
        assert_eq!(found, [false, false, true, true, true]);
    }
}
