//! How a namespace's topics are spread over bundles. Topic names are hashed to 32 bits, each bundle is a range of these
//! hashes, and one broker at a time owns a bundle.

use std::fmt;
use std::sync::Arc;

use pulsar_proto::TopicName;

use policies::BundlesData;

use crate::error::{BrokerError, BrokerErrorKind};

/// The most bundles of a namespace. Their boundaries are part of its policies, which every change reads and writes.
pub(crate) const MAX_BUNDLES: usize = 4096;

/// Why a list of boundaries does not describe the bundles of a namespace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidBundles {
    #[error("bundle boundary `{boundary}` is not a hexadecimal number")]
    NotHexadecimal { boundary: String },
    /// The boundaries do not rise from the lowest hash to the highest.
    #[error("Input bundles do not cover the whole hash range. first:{first}, last:{last}")]
    Incomplete { first: String, last: String },
}

/// A range of topic hashes of one namespace: the unit of ownership.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Bundle {
    namespace: Arc<str>,
    low: u32,
    high: u32,
}

impl Bundle {
    /// The hash range, formatted as `0xlow_0xhigh`.
    pub fn range(&self) -> String {
        format!("0x{:08x}_0x{:08x}", self.low, self.high)
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The midpoint of the hash range.
    pub fn middle(&self) -> u32 {
        self.low.midpoint(self.high)
    }

    /// Splits the bundle at those of `cuts` that lie inside it, and returns the parts in order.
    pub fn parts(&self, mut cuts: Vec<u32>) -> Vec<Bundle> {
        cuts.retain(|cut| (self.low..self.high).contains(cut));
        cuts.extend([self.low, self.high]);
        cuts.sort_unstable();
        cuts.dedup();
        cuts.windows(2).map(|pair| Bundle { low: pair[0], high: pair[1], ..self.clone() }).collect()
    }

    /// Like [`Self::parts`], with a cut wherever one of `others` begins.
    pub fn parts_among<'a>(&self, others: impl Iterator<Item = &'a Bundle>) -> Vec<Bundle> {
        self.parts(others.filter(|other| other.namespace == self.namespace).map(|other| other.low).collect())
    }

    /// Whether the topic belongs to this bundle; see [`Bundles::of`].
    pub fn covers(&self, topic: &TopicName) -> bool {
        let hash = topic.bundle_hash();
        let is_last = self.high == u32::MAX && hash == u32::MAX;
        *self.namespace == *topic.namespace_str() && self.low <= hash && (hash < self.high || is_last)
    }

    /// The metadata path of the bundle's ownership node: `/namespace/<tenant>/<namespace>/<0xlow_0xhigh>`.
    pub fn owner_path(&self) -> String {
        format!("/namespace/{self}")
    }

    /// Parses the result of [`Self::owner_path`].
    pub fn from_owner_path(path: &str) -> Option<Bundle> {
        Self::parse(path.strip_prefix("/namespace/")?)
    }

    /// Parses a bundle's name: `tenant/namespace/0xlow_0xhigh`.
    pub fn parse(name: &str) -> Option<Bundle> {
        let (namespace, range) = name.rsplit_once('/')?;
        let (low, high) = parse_range(range)?;
        Some(Bundle { namespace: namespace.into(), low, high })
    }
}

impl fmt::Display for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.range())
    }
}

/// Reads `0xlow_0xhigh`.
fn parse_range(range: &str) -> Option<(u32, u32)> {
    let number = |text: &str| u32::from_str_radix(text.strip_prefix("0x")?, 16).ok();
    let (low, high) = range.split_once('_')?;
    Some((number(low)?, number(high)?))
}

/// The boundaries of a namespace's bundles.
///
/// Invariant: there are at least two boundaries, strictly increasing from 0 to 0xffffffff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bundles {
    boundaries: Vec<u32>,
}

impl Bundles {
    /// Fails with `InvalidArgument` if a namespace may not be given `count` bundles. Stored boundaries are not limited.
    pub fn check_count(count: usize) -> Result<(), BrokerError> {
        if count > MAX_BUNDLES {
            let message = format!("a namespace may have at most {MAX_BUNDLES} bundles, not {count}");
            return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
        }
        Ok(())
    }

    /// Creates `count` bundles of equal size; the last one takes the remainder.
    pub fn even(count: u32) -> Self {
        let count = count.max(1);
        let step = (1u64 << 32) / u64::from(count);
        let mut boundaries: Vec<u32> = (0..u64::from(count)).map(|index| (index * step) as u32).collect();
        boundaries.push(u32::MAX);
        Self { boundaries }
    }

    /// Parses the boundaries stored in namespace policies. Fails unless they are increasing and cover the whole hash
    /// range.
    pub fn parse(data: &BundlesData) -> Result<Self, InvalidBundles> {
        let boundaries = data
            .boundaries
            .iter()
            .map(|text| {
                let digits = text.strip_prefix("0x").unwrap_or(text);
                u32::from_str_radix(digits, 16).map_err(|_| InvalidBundles::NotHexadecimal { boundary: text.clone() })
            })
            .collect::<Result<Vec<u32>, _>>()?;
        let rising = boundaries.windows(2).all(|pair| pair[0] < pair[1]);
        if boundaries.len() < 2 || !rising || boundaries.first() != Some(&0) || boundaries.last() != Some(&u32::MAX) {
            let end = |text: Option<&String>| text.cloned().unwrap_or_default();
            return Err(InvalidBundles::Incomplete {
                first: end(data.boundaries.first()),
                last: end(data.boundaries.last()),
            });
        }
        Ok(Self { boundaries })
    }

    /// Converts the boundaries to the form stored in namespace policies.
    pub fn data(&self) -> BundlesData {
        BundlesData {
            boundaries: self.boundaries.iter().map(|boundary| format!("0x{boundary:08x}")).collect(),
            num_bundles: self.boundaries.len() as u32 - 1,
        }
    }

    /// Replaces a bundle with the parts it was split into.
    pub fn with_split(mut self, parts: &[Bundle]) -> Self {
        self.boundaries.extend(parts.iter().map(|part| part.low));
        self.boundaries.sort_unstable();
        self.boundaries.dedup();
        self
    }

    /// Whether a boundary lies inside `bundle`, which means that it has been split.
    pub fn is_split(&self, bundle: &Bundle) -> bool {
        self.boundaries.iter().any(|boundary| bundle.low < *boundary && *boundary < bundle.high)
    }

    /// Iterates over all bundles in hash order.
    pub fn all(&self, namespace: &str) -> impl Iterator<Item = Bundle> {
        let namespace: Arc<str> = namespace.into();
        self.boundaries.windows(2).map(move |pair| Bundle { namespace: namespace.clone(), low: pair[0], high: pair[1] })
    }

    /// The bundle with exactly this range, written as `0xlow_0xhigh`.
    pub fn named(&self, namespace: &str, range: &str) -> Option<Bundle> {
        let (low, high) = parse_range(range)?;
        self.all(namespace).find(|bundle| (bundle.low, bundle.high) == (low, high))
    }

    /// The bundle of a topic hash: lower bound inclusive, upper exclusive, but the last bundle holds 0xffffffff.
    pub fn of(&self, namespace: &str, hash: u32) -> Bundle {
        let index = self.index_of(hash);
        Bundle { namespace: namespace.into(), low: self.boundaries[index], high: self.boundaries[index + 1] }
    }

    /// Returns the number of bundles before the one that contains a hash.
    pub fn index_of(&self, hash: u32) -> usize {
        self.boundaries.partition_point(|boundary| *boundary <= hash).min(self.boundaries.len() - 1) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundle_boundaries_match_pulsar() {
        let four = Bundles::even(4);
        assert_eq!(four.data().boundaries, ["0x00000000", "0x40000000", "0x80000000", "0xc0000000", "0xffffffff"]);
        assert_eq!(Bundles::parse(&four.data()), Ok(four.clone()));
        assert_eq!(Bundles::even(1).data().boundaries, ["0x00000000", "0xffffffff"]);
        let cases = [
            (0, "0x00000000_0x40000000"),
            (0x3fff_ffff, "0x00000000_0x40000000"),
            (0x4000_0000, "0x40000000_0x80000000"),
            (0xffff_fffe, "0xc0000000_0xffffffff"),
            (0xffff_ffff, "0xc0000000_0xffffffff"),
        ];
        let all: Vec<Bundle> = four.all("t/n").collect();
        assert_eq!(four.named("t/n", "0x40000000_0x80000000").as_ref(), Some(&all[1]));
        assert_eq!(Bundle::from_owner_path(&all[1].owner_path()).as_ref(), Some(&all[1]));
        assert_eq!(Bundle::from_owner_path("/namespace/t/n"), None);
        for wrong in ["0x40000000_0x80000001", "40000000_80000000", "0x40000000", "x"] {
            assert_eq!(four.named("t/n", wrong), None, "{wrong}");
        }
        for name in (0..50).map(|index| format!("persistent://t/n/{index}")) {
            let topic = TopicName::parse(&name).unwrap();
            let holders: Vec<&Bundle> = all.iter().filter(|bundle| bundle.covers(&topic)).collect();
            assert_eq!(holders, [&four.of("t/n", topic.bundle_hash())]);
        }
        for (hash, expected) in cases {
            assert_eq!(four.of("t/n", hash).to_string(), format!("t/n/{expected}"));
        }
        for bad in
            [&["0x00000000"][..], &["0x00000000", "0xfffffffe"], &["0x0", "0x5", "0x5", "0xffffffff"], &["x", "y"]]
        {
            let data = BundlesData { boundaries: bad.iter().map(|text| (*text).to_owned()).collect(), num_bundles: 1 };
            assert!(Bundles::parse(&data).is_err(), "{bad:?}");
        }
    }
}
