//! A macro that names the commit from which the calling crate is built.
//!
//! A build script would make Cargo compile the whole package again after each commit. With the macro, only the file that
//! calls it is compiled again. Its test is in `tests/e2e/operations/test_cluster_version.py`.

use std::path::Path;
use std::process::Command;

use proc_macro::TokenStream;

/// Expands to the abbreviated commit, with `-dirty` after it if tracked files have changed.
///
/// The variable `HULSE_COMMIT` replaces it, for sources without a repository. Without either, the text is empty.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    // Sources that are unpacked inside another repository must not get its commit.
    let is_tracked = git(&["ls-files", "--error-unmatch", "Cargo.toml"]).is_some();
    let commit = git(&["describe", "--always", "--abbrev=8", "--dirty", "--exclude=*"]).filter(|_| is_tracked);
    let commit = commit.unwrap_or_default();
    // Cargo compiles the caller again when an included file changes.
    let path_of = |name| git(&["rev-parse", "--path-format=absolute", "--git-path", name]);
    let files = ["HEAD", "logs/HEAD"].into_iter().filter_map(path_of).filter(|path| Path::new(path).is_file());
    let includes = String::from_iter(files.map(|path| format!("const _: &[u8] = include_bytes!({path:?});")));
    let code = format!("{{ {includes} option_env!(\"HULSE_COMMIT\").unwrap_or({commit:?}) }}");
    code.parse().expect("the debug form of a text is a string literal")
}

/// Returns the output of a command that has succeeded in the directory of the calling crate.
fn git(arguments: &[&str]) -> Option<String> {
    let directory = std::env::var_os("CARGO_MANIFEST_DIR")?;
    let output = Command::new("git").args(arguments).current_dir(directory).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
