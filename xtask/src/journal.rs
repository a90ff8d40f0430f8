//! Stores which steps of the whole check a commit has passed, so that an interrupted check can be resumed.
//!
//! Each commit has a directory with its seed and one file for each passed step. A file that is cut short does not
//! parse, and its step then counts as missing.

use std::fs;
use std::hash::{BuildHasher, Hasher};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xtask::run::{Failed, failed};

use crate::git;

/// The results of the commit that is checked out.
pub(crate) struct Journal {
    repository: PathBuf,
    commit: String,
    directory: PathBuf,
}

/// The result of a step that has passed.
#[derive(Serialize, Deserialize)]
pub(crate) struct Passed {
    /// The tests that were skipped within the step, with their reasons.
    pub(crate) left_out: Vec<String>,
    /// Whether a missing program would have failed the step.
    pub(crate) was_strict: bool,
}

impl Journal {
    /// Opens the results of the `repository`'s commit below `results`. It fails if there are uncommitted changes.
    pub(crate) fn open(repository: &Path, results: &Path) -> Result<Self, Failed> {
        let commit = clean_commit(repository)?;
        Ok(Self { repository: repository.to_owned(), directory: results.join(&commit), commit })
    }

    pub(crate) fn commit(&self) -> &str {
        &self.commit
    }

    /// Fails if the files in the repository are no longer those of the commit.
    pub(crate) fn check_current(&self) -> Result<(), Failed> {
        let now = clean_commit(&self.repository)?;
        if now == self.commit { Ok(()) } else { Err(Failed(format!("the commit has changed to {now}"))) }
    }

    /// Returns the commit's seed, and draws it on first use. A step that fails with it must not pass with another.
    pub(crate) fn seed(&self) -> Result<u64, Failed> {
        if let Some(seed) = self.read("seed") {
            return Ok(seed);
        }
        let seed = new_seed();
        self.write("seed", &seed)?;
        Ok(seed)
    }

    pub(crate) fn result(&self, step: &str) -> Option<Passed> {
        self.read(&file_name(step))
    }

    pub(crate) fn record(&self, step: &str, passed: &Passed) -> Result<(), Failed> {
        self.write(&file_name(step), passed)
    }

    pub(crate) fn forget(&self, step: &str) -> Result<(), Failed> {
        removed(fs::remove_file(self.directory.join(file_name(step))))
    }

    /// Discards the commit's results and its seed.
    pub(crate) fn forget_all(&self) -> Result<(), Failed> {
        removed(fs::remove_dir_all(&self.directory))
    }

    fn read<T: for<'a> Deserialize<'a>>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(&fs::read(self.directory.join(name)).ok()?).ok()
    }

    fn write(&self, name: &str, value: &impl Serialize) -> Result<(), Failed> {
        let path = self.directory.join(name);
        let json = serde_json::to_vec(value).map_err(failed)?;
        fs::create_dir_all(&self.directory)
            .and_then(|()| fs::write(&path, json))
            .map_err(|error| Failed(format!("cannot write {}: {error}", path.display())))
    }
}

/// Returns a random number above all the seeds that tests have fixed.
pub(crate) fn new_seed() -> u64 {
    1_000_000 + std::hash::RandomState::new().build_hasher().finish() % 1_000_000_000
}

/// Returns the name of the file with the result of a step.
pub(crate) fn file_name(step: &str) -> String {
    step.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-") + ".json"
}

fn clean_commit(repository: &Path) -> Result<String, Failed> {
    let changes = git::output(repository, &["status", "--porcelain", "--untracked-files=normal"])?;
    match changes.lines().next() {
        Some(first) => Err(Failed(format!("there are uncommitted changes, such as `{}`", first.trim()))),
        None => git::output(repository, &["rev-parse", "HEAD"]),
    }
}

fn removed(result: std::io::Result<()>) -> Result<(), Failed> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(failed(error)) })
}
