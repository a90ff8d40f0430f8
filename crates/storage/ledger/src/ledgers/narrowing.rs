//! Quorums that follow the number of bookies, for clusters that have no spare one.
//!
//! A *narrow* ledger has fewer replicas than were asked for. Its metadata records the wanted number, so that it can gain
//! the others later.
//!
//! **Invariant:** the failure of a bookie never lowers an ack quorum.

use bookkeeper_proto::LedgerMetadata;
use bytes::Bytes;

use crate::{Ledgers, Quorums};

/// The key in a ledger's custom metadata. It ends with the format's version, and its value is a decimal number.
const WANTED_REPLICAS: &str = "hulse.replicas-1";

/// How far the quorums of a new ledger may fall below those that were asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Narrowing {
    Never,
    /// While bookies are missing, ensemble and write quorum shrink down to the ack quorum.
    ToAckQuorum,
    /// In addition, the default quorums are 1/1/1 until a second bookie has joined the cluster.
    ToOnlyBookie,
}

impl Narrowing {
    /// Returns the quorums with fewer replicas than `wanted` that a ledger may get, the best first. `is_alone` says that
    /// `wanted` is the default, and that the cluster has one bookie, counting those that are down.
    pub(super) fn below(self, wanted: Quorums, is_alone: bool) -> impl Iterator<Item = Quorums> {
        let fewest = match self {
            Narrowing::Never => wanted.write(),
            Narrowing::ToOnlyBookie if is_alone => 1,
            Narrowing::ToOnlyBookie | Narrowing::ToAckQuorum => wanted.ack(),
        };
        let counts = (fewest as u32..wanted.write() as u32).rev();
        counts.filter_map(move |count| Quorums::new(count, count, count.min(wanted.ack() as u32)))
    }
}

impl Ledgers {
    /// The number of bookies in the cluster, counting those that are down.
    pub fn cluster_size(&self) -> usize {
        self.bookies.members()
    }
}

/// Returns how many replicas the entries of a ledger should have. A narrow ledger has a smaller write quorum.
pub fn wanted_replicas(metadata: &LedgerMetadata) -> usize {
    let value = metadata.custom.iter().find(|(key, _)| key == WANTED_REPLICAS);
    let recorded = value.and_then(|(_, value)| std::str::from_utf8(value).ok()?.parse().ok());
    recorded.unwrap_or(0).max(metadata.write_quorum as usize)
}

/// Sets the result of [`wanted_replicas`]. Only a narrow ledger stores it.
pub fn set_wanted_replicas(metadata: &mut LedgerMetadata, count: usize) {
    metadata.custom.retain(|(key, _)| key != WANTED_REPLICAS);
    if count > metadata.write_quorum as usize {
        metadata.custom.push((WANTED_REPLICAS.to_owned(), Bytes::from(count.to_string())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_of_one_lowers_the_ack_quorum() {
        for (narrowing, is_alone, expected) in [
            (Narrowing::Never, true, ""),
            (Narrowing::ToAckQuorum, true, "3/3/2 2/2/2"),
            (Narrowing::ToOnlyBookie, false, "3/3/2 2/2/2"),
            (Narrowing::ToOnlyBookie, true, "3/3/2 2/2/2 1/1/1"),
        ] {
            let found = narrowing.below(Quorums::new(5, 4, 2).unwrap(), is_alone);
            let found = found.map(|it| format!("{}/{}/{}", it.ensemble(), it.write(), it.ack()));
            assert_eq!(Vec::from_iter(found).join(" "), expected, "{narrowing:?}");
        }
    }
}
