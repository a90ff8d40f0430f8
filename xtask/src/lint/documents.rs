//! Checks that the files which Markdown documents and the `//!` heads of Rust files name exist, and that the documents
//! describe the current release.

use std::path::Path;

use xtask::run::{Failed, output};

/// Text in backticks is checked as a path if it begins with one of these.
const FOLDERS: [&str; 7] = ["crates/", "compute/", "packaging/", "tests/", "xtask/", "docs/", "../"];

const CHANGELOG: &str = "CHANGELOG.md";

/// Each release that has left [`CHANGELOG`] has a file `VERSION.md` here.
const RELEASES: &str = "docs/releases/";

/// The only documents and directories that may name an old release.
const HISTORIES: [&str; 4] = [CHANGELOG, RELEASES, "docs/formats.md", "docs/operating/upgrading.md"];

/// After one of these words, two numbers such as `0.4` name a release too. Elsewhere they are usually a measurement.
const BEFORE_A_RELEASE: [&str; 4] = ["hulse", "release", "releases", "version"];

pub(super) fn check() -> Result<(), Failed> {
    let listed = output("git", &["ls-files", "*.md"])?;
    let changelog = whole_changelog()?;
    let releases = old_releases(&changelog, env!("CARGO_PKG_VERSION"));
    let mut problems = Vec::new();
    for document in String::from_utf8_lossy(&listed).lines() {
        // A file that was just deleted is still listed.
        let Ok(text) = std::fs::read_to_string(document) else { continue };
        let folder = Path::new(document).parent().unwrap_or(Path::new(""));
        problems.extend(missing_files(document, paths(&text), &[Path::new("."), folder]));
        problems.extend(mentions_of_releases(document, &text, &releases));
    }
    let listed = output("git", &["ls-files", "*.rs"])?;
    for source in String::from_utf8_lossy(&listed).lines() {
        let Ok(text) = std::fs::read_to_string(source) else { continue };
        problems.extend(missing_files_of_head(Path::new("."), source, &text));
    }
    if problems.is_empty() { Ok(()) } else { Err(Failed(problems.join("\n"))) }
}

/// Returns the changelog, with a heading for each release that has a file of its own.
pub(super) fn whole_changelog() -> Result<String, Failed> {
    let mut changelog =
        std::fs::read_to_string(CHANGELOG).map_err(|error| Failed(format!("cannot read {CHANGELOG}: {error}")))?;
    let files = std::fs::read_dir(RELEASES).map_err(|error| Failed(format!("cannot list {RELEASES}: {error}")))?;
    for file in files.flatten() {
        changelog.push_str("\n## ");
        changelog.push_str(file.file_name().to_string_lossy().trim_end_matches(".md"));
    }
    Ok(changelog)
}

/// Describes each missing file that the head of a Rust file names. A path begins at the `root` of the project, at the
/// file's crate or at its directory.
fn missing_files_of_head(root: &Path, source: &str, text: &str) -> Vec<String> {
    let head = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix("//!"))).join("\n");
    let file = root.join(source);
    let own_crate = file.ancestors().find(|folder| folder.join("Cargo.toml").exists());
    let starts = Vec::from_iter([Some(root), own_crate, file.parent()].into_iter().flatten());
    // The links of a head lead to Rust's items, which rustdoc checks.
    missing_files(source, paths_in_backticks(&head), &starts)
}

/// Describes each of the `paths` in a document that leads to a file from none of the directories `starts`.
fn missing_files(document: &str, paths: Vec<&str>, starts: &[&Path]) -> Vec<String> {
    let missing = paths.into_iter().filter(|path| !starts.iter().any(|start| exists(&start.join(path))));
    missing.map(|path| format!("{document}: there is no file {path}")).collect()
}

/// Returns whether a file has this path. One `*` in the file's name stands for any text.
fn exists(path: &Path) -> bool {
    let Some((prefix, suffix)) = path.file_name().and_then(|name| name.to_str()?.split_once('*')) else {
        return path.exists();
    };
    let Some(Ok(files)) = path.parent().map(std::fs::read_dir) else { return false };
    let matches = |name: &str| name.strip_prefix(prefix).is_some_and(|rest| rest.ends_with(suffix));
    files.flatten().any(|file| matches(&file.file_name().to_string_lossy()))
}

/// Returns the paths that a Markdown text has in backticks, and the targets of its links to files.
fn paths(text: &str) -> Vec<&str> {
    let linked = text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target);
    let linked = linked.filter(|target| !target.contains("://") && !target.starts_with('#'));
    let linked = linked.map(|target| target.split('#').next().unwrap_or(target));
    paths_in_backticks(text).into_iter().chain(linked).collect()
}

/// Returns the paths in backticks that begin with a directory of the project, except those with placeholders that
/// [`exists`] does not understand.
fn paths_in_backticks(text: &str) -> Vec<&str> {
    let named = text.split('`').skip(1).step_by(2).filter(|code| FOLDERS.iter().any(|folder| code.starts_with(folder)));
    let named = named.filter(|code| !code.contains([' ', '…', '<', '{', ':', '\n']));
    named.filter(|code| code.split_once('*').is_none_or(|(_, rest)| !rest.contains(['*', '/']))).collect()
}

/// Returns the releases that have a heading in the changelog, except the `current` one.
fn old_releases<'a>(changelog: &'a str, current: &str) -> Vec<&'a str> {
    let headings = changelog.lines().filter_map(|line| line.strip_prefix("## ")?.split(' ').next());
    headings.filter(|name| name.starts_with(|first: char| first.is_ascii_digit()) && *name != current).collect()
}

/// Describes each place where a document names one of the `releases` although it may not.
fn mentions_of_releases(document: &str, text: &str, releases: &[&str]) -> Vec<String> {
    if HISTORIES.iter().any(|history| document.starts_with(history)) {
        return Vec::new();
    }
    let mut mentions = Vec::new();
    let mut previous = "";
    for (line_number, line) in (1..).zip(text.lines()) {
        // The bar between two cells of a table stays, as a word of its own.
        let words = line.split(|character: char| !character.is_alphanumeric() && !['.', '|'].contains(&character));
        for word in words.filter(|word| !word.is_empty()) {
            let number = word.trim_end_matches('.');
            if releases.iter().any(|release| names_release(previous, number, release)) {
                let remedy =
                    format!("describe the current one, or move the sentence to one of {}", HISTORIES.join(", "));
                mentions.push(format!("{document}:{line_number}: {number} is an old release: {remedy}"));
            }
            previous = word;
        }
    }
    mentions
}

fn names_release(previous_word: &str, word: &str, release: &str) -> bool {
    let is_short_name = release.rsplit_once('.').is_some_and(|(major_and_minor, _)| major_and_minor == word);
    word == release || is_short_name && BEFORE_A_RELEASE.iter().any(|known| known.eq_ignore_ascii_case(previous_word))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks whether `text` is reported in `document`, when 0.7.0 is current and 0.4.0 is old.
    #[track_caller]
    fn check_reported(document: &str, text: &str, expected: bool) {
        let releases = old_releases("# Changelog\n## Unreleased\n## 0.7.0\n### Fixes\n## 0.4.0\n", "0.7.0");
        assert_eq!(!mentions_of_releases(document, text, &releases).is_empty(), expected, "{text}");
    }

    #[test]
    fn an_old_release_is_reported_outside_the_histories() {
        for text in ["A broker of 0.4.0.", "`hulse-0.4.0`", "Hulse 0.4 did", "cluster version\n0.4, and"] {
            check_reported("docs/guide.md", text, true);
            for history in HISTORIES {
                check_reported(history, text, false);
            }
            check_reported("docs/releases/0.4.0.md", text, false);
        }
    }

    #[test]
    fn the_current_release_and_other_numbers_are_not_reported() {
        for text in
            ["Hulse 0.7.0", "version 0.7", "Unreleased", "| Hulse | 0.4 ms |", "10.0.4.0", "Go 0.19.0", "0.4.01"]
        {
            check_reported("docs/guide.md", text, false);
        }
    }

    #[test]
    fn a_mention_has_its_line() {
        let mentions = mentions_of_releases("a.md", "# Title\n\nup to 0.4.0, it", &["0.4.0"]);
        assert!(mentions[0].starts_with("a.md:3: 0.4.0 is an old release"), "{mentions:?}");
    }

    #[test]
    fn files_are_found_in_code_and_links() {
        let text = "see `crates/a/src/lib.rs` and `a.rs`, [b](docs/b.md#part), [c](https://example.com/c), `crates/*/fuzz`, `tests/e2e`";
        assert_eq!(paths(text), ["crates/a/src/lib.rs", "tests/e2e", "docs/b.md"]);
    }

    #[test]
    fn a_head_names_only_files_that_exist() {
        let root = tempfile::tempdir().unwrap();
        for file in ["crates/a/Cargo.toml", "crates/a/tests/model.rs", "tests/e2e/protocols/test_mqtt_router.py"] {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "").unwrap();
        }
        for (text, is_reported) in [
            ("//! `tests/model.rs`", false),
            ("//! `tests/golden.rs`", true),
            ("//! `tests/e2e/protocols/test_mqtt_router.py`", false),
            ("//! `tests/e2e/protocols/test_mqtt*.py`", false),
            ("//! `tests/e2e/protocols/test_mqtt*.rs`", true),
            ("//! `tests/e2e/test_mqtt*.py`", true),
            ("//! `tests/moved/test_mqtt*.py`", true),
            ("//! [checks](conditions::Check)", false),
            ("const PATH: &str = \"`tests/golden.rs`\";", false),
        ] {
            let problems = missing_files_of_head(root.path(), "crates/a/src/lib.rs", text);
            assert_eq!(!problems.is_empty(), is_reported, "{text}");
        }
    }
}
