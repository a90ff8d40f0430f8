use std::path::Path;

use crate::ClusterVersion::{V0_6, V0_7, V0_8};
use crate::*;

const LIST_HEADING: &str = "\n### What finalizing switches on\n";

/// Returns the part of the changelog for the first release of a version, which is "Unreleased" until it has a heading.
fn release_notes(version: ClusterVersion) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    if let Ok(page) = std::fs::read_to_string(root.join(format!("docs/releases/{version}.0.md"))) {
        return page.replace("\n#", "\n##");
    }
    let changelog = std::fs::read_to_string(root.join("CHANGELOG.md")).unwrap();
    let section = |name: &str| changelog.split("\n## ").find(|section| section.lines().next() == Some(name));
    section(&format!("{version}.0")).or_else(|| section("Unreleased")).unwrap().to_owned()
}

#[test]
fn versions_are_listed_in_order_and_none_is_ahead_of_the_release() {
    assert!(ClusterVersion::ALL.iter().enumerate().all(|(index, version)| *version as usize == index));
    assert!(ClusterVersion::ALL.is_sorted_by_key(|version| version.release()));
    let own = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
    assert_eq!(ClusterVersion::supported_by(own), Some(ClusterVersion::NEWEST));
}

#[test]
fn features_are_listed_by_version_and_each_has_a_sentence_of_its_own() {
    assert!(Feature::ALL.is_sorted_by_key(|feature| feature.since()));
    for (index, feature) in Feature::ALL.iter().enumerate() {
        assert!(feature.sentence().ends_with('.'), "{feature:?}");
        assert!(Feature::ALL[..index].iter().all(|earlier| earlier.sentence() != feature.sentence()), "{feature:?}");
    }
}

#[test]
fn a_feature_is_refused_only_before_its_version() {
    assert_eq!([V0_6, V0_7, V0_8].map(|version| version.allows(Feature::Homes)), [false, true, true]);
    assert_eq!([V0_7, V0_8].map(|version| version.require(Feature::Homes, "home namespaces")), [Ok(()), Ok(())]);
    assert_eq!(
        V0_6.require(Feature::Homes, "home namespaces").unwrap_err().to_string(),
        "cluster version 0.7 is needed for home namespaces, but 0.6 is in force: upgrade all servers, and run \
         `hulse admin cluster-version finalize`"
    );
}

#[test]
fn the_changelog_lists_what_finalizing_switches_on() {
    for version in ClusterVersion::ALL.into_iter().filter(|version| *version > ClusterVersion::UNRECORDED) {
        let notes = release_notes(version);
        let list = notes.split_once(LIST_HEADING).and_then(|(_, rest)| rest.split("\n#").next()).unwrap_or_default();
        let listed = Vec::from_iter(list.lines().filter_map(|line| line.strip_prefix("- ")));
        let features = Feature::ALL.iter().filter(|feature| feature.since() == version);
        let expected = Vec::from_iter(features.map(|feature| feature.sentence()));
        let wanted = String::from_iter(expected.iter().map(|sentence| format!("- {sentence}\n")));
        // The changelog may set names in backticks, which a terminal would only show.
        let listed = Vec::from_iter(listed.iter().map(|line| line.replace('`', "")));
        assert!(listed == expected, "the changelog of {version}.0 must have:\n{LIST_HEADING}\n{wanted}");
    }
}
