//! Checks that the files which Markdown documents name, in backticks or in links, exist.

use std::path::Path;

use xtask::run::{Failed, output};

/// Text in backticks is checked as a path if it begins with one of these.
const FOLDERS: [&str; 5] = ["crates/", "tests/", "xtask/", "docs/", "../"];

pub(super) fn check() -> Result<(), Failed> {
    let listed = output("git", &["ls-files", "*.md"])?;
    let mut missing = Vec::new();
    for document in String::from_utf8_lossy(&listed).lines() {
        // A file that was just deleted is still listed.
        let Ok(text) = std::fs::read_to_string(document) else { continue };
        let folder = Path::new(document).parent().unwrap_or(Path::new(""));
        let is_there = |path: &&str| Path::new(path).exists() || folder.join(path).exists();
        missing
            .extend(paths(&text).into_iter().filter(|path| !is_there(path)).map(|path| format!("{document}: {path}")));
    }
    match missing.is_empty() {
        true => Ok(()),
        false => Err(Failed(format!("documents name files that do not exist:\n{}", missing.join("\n")))),
    }
}

/// Returns the paths in backticks that begin with a directory of the project, and the targets of links to files.
fn paths(text: &str) -> Vec<&str> {
    let named = text.split('`').skip(1).step_by(2).filter(|code| FOLDERS.iter().any(|folder| code.starts_with(folder)));
    let named = named.filter(|code| !code.contains([' ', '*', '…', '<', '{', ':', '\n']));
    let linked = text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target);
    let linked = linked.filter(|target| !target.contains("://") && !target.starts_with('#'));
    named.chain(linked.map(|target| target.split('#').next().unwrap_or(target))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_found_in_code_and_links() {
        let text = "see `crates/a/src/lib.rs` and `a.rs`, [b](docs/b.md#part), [c](https://example.com/c), `crates/*/fuzz`, `tests/e2e`";
        assert_eq!(paths(text), ["crates/a/src/lib.rs", "tests/e2e", "docs/b.md"]);
    }
}
