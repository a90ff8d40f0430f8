//! Builds the manual as a site and checks its links, with the program in `xtask/manual`.

use xtask::run::{self, Failed};

/// Writes the site to `manual/site` in the build directory.
pub(crate) fn build() -> Result<(), Failed> {
    let out = run::target().join("manual").display().to_string();
    run::command("python3", &["xtask/manual/build_site.py", &out], &[])
}
