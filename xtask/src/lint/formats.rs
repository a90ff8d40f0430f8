//! Checks that each stored format names its cluster version in `docs/formats.md`, and that new ones have golden data.
//!
//! The code is searched for the names that formats usually have. A format without such a name, such as a new field or
//! a new version byte, is not found. It is also searched for gates that name a cluster version instead of a feature.

use std::path::Path;

use xtask::run::Failed;

use super::documents::whole_changelog;
use crate::git;

const PAGE: &str = "docs/formats.md";
const VERSIONS: &str = "crates/storage/cluster-features/src/version.rs";
const FEATURES: &str = "crates/storage/cluster-features/src/feature.rs";

/// Only these crates may name a cluster version.
const VERSION_CRATES: [&str; 2] = ["crates/storage/cluster-features/", "crates/storage/cluster-version/"];

/// A text that begins with one of these names something of Hulse's own.
const OWN_PREFIXES: [&str; 4] = ["hulse.", "hulse/", "/hulse/", "/hulse-"];

/// Files whose names are all sent and never stored: properties of commands, and attributes of traces.
const FILES_NOT_STORED: &[&str] = &[
    "crates/tools/admin-cli/src/trace.rs",
    "crates/broker/topics/src/formats/wire.rs",
    "crates/support/traces/src/span.rs",
];

/// Other names that look like those of formats, and what they are.
const NOT_STORED: &[(&str, &str)] = &[
    ("/hulse/cluster-version", "a route of the admin API"),
    ("/hulse-revision", "a key that is only read"),
    ("/hulse-session-events", "a node that is only watched"),
    ("/hulse-size-trial", "a node in a request that always fails"),
    ("hulse.console", "a parameter of an SQL connection"),
    ("hulse.function.ConfigFields", "a Java class"),
    ("hulse.function.Launcher", "a Java class"),
    ("hulse.gapless", "a property of a producer"),
    ("hulse.only-after", "a property of a producer"),
    ("hulse.replay", "the name of an ordinary subscription"),
    ("hulse.resends", "a property of a producer"),
    ("hulse.reserve", "a request that the creator of a ledger removes from its metadata"),
    ("hulse/contexts", "a directory of the user's configuration"),
    ("hulse/java-runtime-4.0.1", "a directory of downloads"),
];

/// A major and a minor number.
type Version = (u32, u32);

/// What the page is compared with.
struct Releases {
    cluster_versions: Vec<Version>,
    /// The versions that have a heading in the changelog.
    released: Vec<Version>,
    /// The version of the workspace.
    current: Version,
}

/// A row of a table that has the column "Cluster version".
struct Row<'a> {
    line_number: usize,
    text: &'a str,
    header: &'a str,
}

pub(super) fn check() -> Result<(), Failed> {
    let page = read(PAGE)?;
    let releases = Releases::parse(&read(VERSIONS)?, &whole_changelog()?, env!("CARGO_PKG_VERSION"))?;
    let rows = rows(&page);
    let mut problems = Vec::new();
    for row in &rows {
        if let Err(problem) = check_row(row, &releases, |path| Path::new(path).exists()) {
            problems.push(format!("{PAGE}:{}: {problem}", row.line_number));
        }
    }
    for file in git::files(Path::new("."), &["crates/*.rs", "compute/*.rs"])?.iter().filter(|file| may_store(file)) {
        let source = read(file)?;
        if names_a_version(file, &source) {
            problems.push(format!("{file} names a cluster version: add a feature to {FEATURES}, and ask for that"));
        }
        problems.extend(unlisted(&source, &rows).into_iter().map(|name| {
            let remedy = format!("add one, or if it is never stored, add it to NOT_STORED in {}", file!());
            format!("{file}: `{name}` has no row with a cluster version in {PAGE}: {remedy}")
        }));
    }
    if problems.is_empty() { Ok(()) } else { Err(Failed(problems.join("\n"))) }
}

fn read(path: &str) -> Result<String, Failed> {
    std::fs::read_to_string(path).map_err(|error| Failed(format!("cannot read {path}: {error}")))
}

impl Releases {
    fn parse(source: &str, changelog: &str, current: &str) -> Result<Self, Failed> {
        let variant = |line: &str| version(&line.trim().strip_prefix('V')?.strip_suffix(',')?.replace('_', "."));
        let cluster_versions = Vec::from_iter(source.lines().filter_map(variant));
        let released = changelog.lines().filter_map(|line| version(line.strip_prefix("## ")?)).collect();
        match version(current) {
            Some(current) if !cluster_versions.is_empty() => Ok(Self { cluster_versions, released, current }),
            _ => Err(Failed(format!("found no versions in {VERSIONS}: update {}", file!()))),
        }
    }
}

/// Parses the first two numbers of `0.6` or `0.6.0`.
fn version(text: &str) -> Option<Version> {
    let mut numbers = text.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

fn rows(page: &str) -> Vec<Row<'_>> {
    let mut rows = Vec::new();
    let mut header = None;
    for (line_number, text) in (1..).zip(page.lines()) {
        match header {
            _ if !text.starts_with('|') => header = None,
            None => header = Some(text),
            Some(header) if header.contains("| Cluster version |") && !text.starts_with("|-") => {
                rows.push(Row { line_number, text, header });
            }
            Some(_) => {}
        }
    }
    rows
}

impl Row<'_> {
    fn cell(&self, column: &str) -> Option<&str> {
        let index = self.header.split('|').position(|name| name.trim() == column)?;
        self.text.split('|').nth(index).map(str::trim)
    }
}

fn check_row(row: &Row<'_>, releases: &Releases, exists: impl Fn(&str) -> bool) -> Result<(), String> {
    let named = row.cell("Cluster version").unwrap_or_default();
    let known = releases.cluster_versions.iter().find(|(major, minor)| named == format!("{major}.{minor}"));
    let Some(&cluster_version) = known else {
        return Err(format!("the cluster version is `{named}`, and must be one of those in {VERSIONS}"));
    };
    if let Some(first) = row.cell("First release") {
        let first = first.split(';').next().unwrap_or(first);
        let release = match version(first) {
            Some(release) if releases.released.contains(&release) => release,
            None if first == "Unreleased" && !releases.released.contains(&releases.current) => releases.current,
            _ => return Err(format!("the first release is `{first}`, which does not agree with the changelog")),
        };
        let (major, minor) = release.max(releases.cluster_versions[0]);
        if cluster_version != (major, minor) {
            return Err(format!("the first release is `{first}`, so the cluster version must be {major}.{minor}"));
        }
    }
    let golden = row.cell("Golden data").unwrap_or(row.text);
    let names_a_file = code_spans(golden).any(|path| path.contains('/') && !path.starts_with('/') && exists(path));
    if releases.released.contains(&cluster_version) || names_a_file || golden.starts_with("None, because") {
        return Ok(());
    }
    Err("a new format needs golden data: name their file by its path from the root".to_owned())
}

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

fn may_store(file: &str) -> bool {
    let is_test = |part: &str| {
        let part = part.trim_end_matches(".rs");
        ["tests", "testing", "simulation", "fuzz", "benches", "examples"].contains(&part) || part.ends_with("_tests")
    };
    !FILES_NOT_STORED.contains(&file) && !file.split('/').any(is_test)
}

fn without_tests(source: &str) -> &str {
    source.split("\nmod tests {").next().unwrap_or(source)
}

/// Returns whether a file has a gate that the preview of `finalize` would omit.
fn names_a_version(file: &str, source: &str) -> bool {
    !VERSION_CRATES.iter().any(|directory| file.starts_with(directory))
        && ["ClusterVersion::V", "ClusterVersion::{", "ClusterVersion::*"]
            .iter()
            .any(|path| without_tests(source).contains(path))
}

/// Returns the names of formats in Rust source that none of the `rows` has.
fn unlisted<'a>(source: &'a str, rows: &[Row<'_>]) -> Vec<&'a str> {
    let is_listed = |name: &str| {
        NOT_STORED.iter().any(|(other, _)| *other == name)
            || rows.iter().flat_map(|row| code_spans(row.text)).any(|span| has_name(span, name))
    };
    without_tests(source).lines().flat_map(names).filter(|name| !is_listed(name)).collect()
}

/// Returns the texts in a line of Rust that have one of [`OWN_PREFIXES`], and the constants with a version such as `-1`.
/// A name ends before its first placeholder or escape.
fn names(line: &str) -> impl Iterator<Item = &str> {
    let is_code = !line.trim_start().starts_with("//");
    let is_constant = line.contains("const ");
    let is_name = move |name: &&str| {
        OWN_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || is_constant && has_version(name)
    };
    let texts = line.split('"').skip(1).step_by(2).filter(move |text| is_code && !text.contains(' '));
    texts.map(|text| text.split(['{', '\\']).next().unwrap_or(text).trim_end_matches(['.', '/', ':'])).filter(is_name)
}

fn has_version(name: &str) -> bool {
    name.split(['/', '.', ':']).filter_map(|part| part.rsplit_once('-')).any(|(stem, number)| {
        stem.ends_with(|letter: char| letter.is_ascii_alphabetic()) && number.parse::<u8>().is_ok()
    })
}

/// Returns whether `span` contains the name, and not only a longer one such as `name-2`.
fn has_name(span: &str, name: &str) -> bool {
    let continues = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '_';
    span.match_indices(name)
        .any(|(start, _)| !span[..start].ends_with(continues) && !span[start + name.len()..].starts_with(continues))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMATS: &str = "| Format | First release | Cluster version | Golden data |\n|---|---|---|---|\n";
    const PROPERTIES: &str = "| Property | Cluster version | Value |\n|---|---|---|\n";
    const CHANGELOG: &str = "## Unreleased\n## 0.6.0\n## 0.4.0\n## 0.1.0\n";

    /// Returns the problem of a row, or `ok`. The only file is `golden/new`.
    fn verdict(changelog: &str, header: &str, row: &str) -> String {
        let releases = Releases::parse("enum V {\n    V0_4,\n    V0_6,\n    V0_7,\n}", changelog, "0.7.0").unwrap();
        let page = format!("Text\n\n{header}{row}\n\n| Other | Table |\n|---|---|\n| a | b |\n");
        let [row] = &rows(&page)[..] else { panic!("{page}") };
        check_row(row, &releases, |path| path == "golden/new").err().unwrap_or_else(|| "ok".to_owned())
    }

    #[test]
    fn a_format_names_the_cluster_version_of_its_first_release() {
        for (row, expected) in [
            ("| a | Unreleased | 0.7 | `golden/new` |", "ok"),
            ("| a | 0.6.0 | 0.6 | The same |", "ok"),
            ("| a | 0.1.0; the field in 0.6.0 | 0.4 | The same |", "ok"),
            ("| a | Unreleased | | `golden/new` |", "the cluster version is ``"),
            ("| a | Unreleased | `golden/new` |", "the cluster version is ``golden/new``"),
            ("| a | Unreleased | 0.8 | `golden/new` |", "the cluster version is `0.8`"),
            ("| a | Unreleased | 0.6 | `golden/new` |", "must be 0.7"),
            ("| a | 0.6.0 | 0.4 | The same |", "must be 0.6"),
            ("| a | 0.7.0 | 0.7 | `golden/new` |", "does not agree with the changelog"),
        ] {
            let found = verdict(CHANGELOG, FORMATS, row);
            assert!(found == expected || expected != "ok" && found.contains(expected), "{row}: {found}");
        }
    }

    #[test]
    fn a_release_leaves_no_format_unreleased() {
        assert_eq!(verdict("## 0.7.0", FORMATS, "| a | 0.7.0 | 0.7 | `golden/new` |"), "ok");
        assert!(verdict("## 0.7.0", FORMATS, "| a | Unreleased | 0.7 | `golden/new` |").contains("does not agree"));
    }

    #[test]
    fn a_new_format_needs_golden_data_that_exist() {
        for (header, row, is_accepted) in [
            (FORMATS, "| a | Unreleased | 0.7 | Bytes in `lib.rs` and `golden/new` |", true),
            (FORMATS, "| a | Unreleased | 0.7 | None, because it has no value |", true),
            (FORMATS, "| a | Unreleased | 0.7 | None |", false),
            (FORMATS, "| a | Unreleased | 0.7 | `golden/missing` |", false),
            (FORMATS, "| `golden/new` | Unreleased | 0.7 | The same |", false),
            (PROPERTIES, "| a | 0.7 | A number. Golden data: `golden/new`. |", true),
            (PROPERTIES, "| a | 0.7 | A number |", false),
        ] {
            let found = verdict(CHANGELOG, header, row);
            assert!(if is_accepted { found == "ok" } else { found.contains("needs golden data") }, "{row}: {found}");
        }
    }

    #[test]
    fn a_name_in_the_code_needs_a_row_with_a_cluster_version() {
        let listed = "| `hulse.old-1`, `hulse.of.<id>` and `/hulse/nodes-1/new/ID` | 0.6 | |";
        let page = format!("`hulse.prose`\n\n{PROPERTIES}{listed}\n\n| Table |\n|---|\n| `hulse.elsewhere` |\n");
        let check = |source: &str, expected: &[&str]| assert_eq!(unlisted(source, &rows(&page)), expected, "{source}");
        check(r#"f("hulse.old-1", format!("hulse.of.{id}"), "/hulse/nodes-1", "/hulse/nodes-1/new/")"#, &[]);
        check(r#"f("hulse.old", "hulse.old-2", b"hulse.new\0")"#, &["hulse.old", "hulse.old-2", "hulse.new"]);
        check(r#"f("hulse.prose", "hulse.elsewhere")"#, &["hulse.prose", "hulse.elsewhere"]);
        check(r#"format!("/hulse/nodes-1/old/{id}")"#, &["/hulse/nodes-1/old"]);
        check(r#"const NODE: &str = "/kafka/epochs-2/all";"#, &["/kafka/epochs-2/all"]);
        check(r#"f("utf-8", "hulse.replay", "hulse. is a prefix")"#, &[]);
        check("// \"hulse.comment\"\n#[cfg(test)]\nmod tests {\n    f(\"hulse.test\");", &[]);
    }

    #[test]
    fn a_gate_names_a_feature_and_no_version() {
        for (file, source, expected) in [
            ("crates/a/src/lib.rs", "version >= ClusterVersion::V0_7", true),
            ("compute/crates/a/src/lib.rs", "use cluster_features::ClusterVersion::{V0_6, V0_7};", true),
            ("crates/a/src/lib.rs", "version.allows(Feature::Homes) && stored < ClusterVersion::NEWEST", false),
            ("crates/a/src/lib.rs", "#[cfg(test)]\nmod tests {\n    encode(ClusterVersion::V0_7);", false),
            ("crates/storage/cluster-version/src/brokers.rs", "ClusterVersion::V0_4", false),
        ] {
            assert_eq!(names_a_version(file, source), expected, "{file}: {source}");
        }
    }

    #[test]
    fn only_product_code_is_searched() {
        assert!(may_store("crates/a/src/lib.rs") && may_store("compute/crates/a/src/contests.rs"));
        assert!(!may_store("crates/a/tests/b.rs") && !may_store("crates/a/src/b/tests.rs"));
    }
}
