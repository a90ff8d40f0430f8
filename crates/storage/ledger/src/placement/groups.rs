//! The isolation groups that a ledger is restricted to. They are stored in the ledger's metadata in Pulsar's format, so
//! that any client that replaces one of its bookies can respect them.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde_json::{Value, json};

const KEY: &str = "EnsemblePlacementPolicyConfig";
const CLASS: &str = "org.apache.pulsar.bookie.rackawareness.IsolatedBookieEnsemblePlacementPolicy";
const PRIMARY: &str = "isolationBookieGroups";
const SECONDARY: &str = "secondaryIsolationBookieGroups";

/// The isolation groups of a ledger, by their names in the [`RackMap`](super::RackMap).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Groups {
    pub primary: BTreeSet<String>,
    /// Groups that are also used when the primary groups have too few bookies.
    pub secondary: BTreeSet<String>,
}

impl Groups {
    /// Parses comma-separated group names. Returns `None` if they impose no restriction: `primary` is empty or contains
    /// `*`.
    pub fn parse(primary: &str, secondary: &str) -> Option<Groups> {
        let names =
            |text: &str| text.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
        let groups = Groups { primary: names(primary), secondary: names(secondary) };
        (!groups.primary.is_empty() && !groups.primary.contains("*")).then_some(groups)
    }

    /// Reads the groups from the custom metadata of a ledger.
    pub fn of(custom: &[(String, Bytes)]) -> Option<Groups> {
        let (_, value) = custom.iter().find(|(key, _)| key == KEY)?;
        let value: Value = serde_json::from_slice(value).ok()?;
        let text = |name: &str| value["properties"][name].as_str().unwrap_or_default();
        Groups::parse(text(PRIMARY), text(SECONDARY))
    }

    /// Encodes the groups as a key and value for the custom metadata of a new ledger.
    pub fn to_custom_metadata(&self) -> (String, Bytes) {
        let text = |names: &BTreeSet<String>| names.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        let properties = json!({ PRIMARY: text(&self.primary), SECONDARY: text(&self.secondary) });
        (KEY.to_owned(), json!({ "policyClass": CLASS, "properties": properties }).to_string().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_round_trip_through_custom_metadata() {
        let groups = Groups::parse("a, b", "c").unwrap();
        assert_eq!((groups.primary.len(), Groups::of(&[groups.to_custom_metadata()])), (2, Some(groups)));
        assert_eq!([Groups::parse("", "c"), Groups::parse("*", "*"), Groups::of(&[])], [None, None, None]);
    }
}
