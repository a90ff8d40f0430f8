//! Asks git about a repository.

use std::path::Path;

use xtask::run::{self, Failed};

/// Runs git in `repository`, and returns its output without the last line break.
pub(crate) fn output(repository: &Path, arguments: &[&str]) -> Result<String, Failed> {
    let repository = repository.display().to_string();
    // The developer may be using git meanwhile, so the index is not locked.
    let output = run::output("git", &[&["--no-optional-locks", "-C", &repository], arguments].concat())?;
    Ok(String::from_utf8_lossy(&output).trim_end().to_owned())
}

/// Lists the files that match the `patterns`, committed or not, in order. Ignored files are left out.
pub(crate) fn files(repository: &Path, patterns: &[&str]) -> Result<Vec<String>, Failed> {
    let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard", "--"];
    let listed = output(repository, &[&list, patterns].concat())?;
    // A file that was just deleted is still listed.
    let mut files = Vec::from_iter(listed.split('\0').filter(|file| repository.join(file).is_file()).map(String::from));
    files.sort();
    Ok(files)
}

/// A temporary repository with one commit, and a build directory beside it.
#[cfg(test)]
pub(crate) struct TestRepository {
    pub(crate) path: std::path::PathBuf,
    pub(crate) target: std::path::PathBuf,
    _directory: tempfile::TempDir,
}

#[cfg(test)]
impl TestRepository {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("repository");
        let repository = Self { path, target: directory.path().join("target"), _directory: directory };
        repository.write("README", "first");
        repository.git(&["init", "--quiet"]);
        repository.commit();
        repository
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        let path = self.path.join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    pub(crate) fn commit(&self) {
        self.git(&["add", "--all"]);
        self.git(&["-c", "user.name=t", "-c", "user.email=t@example.com", "commit", "--allow-empty", "-qm", "change"]);
    }

    pub(crate) fn git(&self, arguments: &[&str]) {
        let mut git = run::child("git");
        // The developer's settings may ask for a signature, for example.
        git.current_dir(&self.path).env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
        assert!(git.args(arguments).output().unwrap().status.success(), "{arguments:?}");
    }
}
