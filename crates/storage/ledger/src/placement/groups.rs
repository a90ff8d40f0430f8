//! The groups of bookies that one ledger is kept to. They stand in its metadata, in the original's form, so that whoever replaces a
//! bookie of it knows them.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde_json::{Value, json};

const KEY: &str = "EnsemblePlacementPolicyConfig";
const CLASS: &str = "org.apache.pulsar.bookie.rackawareness.IsolatedBookieEnsemblePlacementPolicy";
const PRIMARY: &str = "isolationBookieGroups";
const SECONDARY: &str = "secondaryIsolationBookieGroups";

/// Names of groups in [`RackMap`](super::RackMap).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Groups {
    pub primary: BTreeSet<String>,
    /// They help out when the others have too few bookies.
    pub secondary: BTreeSet<String>,
}

impl Groups {
    /// From names with commas between them. `None`: they restrict nothing.
    pub fn parse(primary: &str, secondary: &str) -> Option<Groups> {
        let names =
            |text: &str| text.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
        let groups = Groups { primary: names(primary), secondary: names(secondary) };
        (!groups.primary.is_empty() && !groups.primary.contains("*")).then_some(groups)
    }

    /// By the custom metadata of a ledger.
    pub fn of(custom: &[(String, Bytes)]) -> Option<Groups> {
        let (_, value) = custom.iter().find(|(key, _)| key == KEY)?;
        let value: Value = serde_json::from_slice(value).ok()?;
        let text = |name: &str| value["properties"][name].as_str().unwrap_or_default();
        Groups::parse(text(PRIMARY), text(SECONDARY))
    }

    /// For the custom metadata of a new ledger.
    pub fn note(&self) -> (String, Bytes) {
        let text = |names: &BTreeSet<String>| names.iter().map(String::as_str).collect::<Vec<_>>().join(",");
        let properties = json!({ PRIMARY: text(&self.primary), SECONDARY: text(&self.secondary) });
        (KEY.to_owned(), json!({ "policyClass": CLASS, "properties": properties }).to_string().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_read_as_they_were_noted() {
        let groups = Groups::parse("a, b", "c").unwrap();
        assert_eq!((groups.primary.len(), Groups::of(&[groups.note()])), (2, Some(groups)));
        assert_eq!([Groups::parse("", "c"), Groups::parse("*", "*"), Groups::of(&[])], [None, None, None]);
    }
}
