//! Decides whether some directories have changed since their checks last passed on this machine.
//!
//! A machine without a record compares with the last commit before `HEAD` that is on `origin/main`, and starts its
//! record from the answer.

use std::fs;
use std::path::{Path, PathBuf};

use xtask::run::{Failed, failed};

use crate::git;

/// The content of directories that have changed.
pub(crate) struct Changed {
    record: PathBuf,
    /// The name and the hash of each file.
    content: String,
}

impl Changed {
    /// Compares the `directories` of a repository with the file `record`, and returns `None` if they are the same.
    pub(crate) fn find(repository: &Path, directories: &[&str], record: &Path) -> Result<Option<Self>, Failed> {
        let content = content(repository, directories)?;
        if !record.exists() {
            // An empty record matches no content, so a change counts until its checks pass, also in later commits.
            write(record, if is_as_in_base(repository, directories) { &content } else { "" })?;
        }
        let has_changed = fs::read_to_string(record).map_err(failed)? != content;
        Ok(has_changed.then(|| Self { record: record.to_owned(), content }))
    }

    /// Records that the checks of this content have passed.
    pub(crate) fn accept(self) -> Result<(), Failed> {
        write(&self.record, &self.content)
    }
}

fn content(repository: &Path, directories: &[&str]) -> Result<String, Failed> {
    let files = git::files(repository, directories)?;
    let arguments = Vec::from_iter(["hash-object", "--"].into_iter().chain(files.iter().map(String::as_str)));
    Ok(format!("{}\n{}\n", files.join("\n"), git::output(repository, &arguments)?))
}

/// Returns false also if the base cannot be read, as in a shallow clone.
fn is_as_in_base(repository: &Path, directories: &[&str]) -> bool {
    let lists_nothing = |command: &[&str]| {
        git::output(repository, &[command, &["--"], directories].concat()).is_ok_and(|listed| listed.is_empty())
    };
    let base = git::output(repository, &["merge-base", "HEAD~1", "origin/main"]);
    lists_nothing(&["diff", "--name-only", base.as_deref().unwrap_or("HEAD~1")])
        && lists_nothing(&["ls-files", "--others", "--exclude-standard"])
}

fn write(record: &Path, content: &str) -> Result<(), Failed> {
    record.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(record, content)).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::git::TestRepository;

    /// Plays the words of a history, after two commits. `in` and `out` edit a file inside and outside the directory,
    /// `undo` restores the former, and `new` adds a file inside. `push` moves `origin/main`. `changed` and `same` are
    /// the expected answers, and `passes` expects a change and accepts it.
    fn check(history: &str) {
        let repository = TestRepository::new();
        let find = || Changed::find(&repository.path, &["in"], &repository.target.join("record")).unwrap();
        for (index, word) in ["undo", "commit", "commit"].into_iter().chain(history.split(' ')).enumerate() {
            match word {
                "in" | "out" => repository.write(&format!("{word}/file"), &index.to_string()),
                "undo" => repository.write("in/file", "original"),
                "new" => repository.write("in/new", ""),
                "commit" => repository.commit(),
                "push" => repository.git(&["update-ref", "refs/remotes/origin/main", "HEAD"]),
                "passes" => find().expect(history).accept().unwrap(),
                "changed" => assert!(find().is_some(), "{history}"),
                "same" => assert!(find().is_none(), "{history}"),
                _ => panic!("unknown word {word}"),
            }
        }
    }

    #[test]
    fn a_machine_without_a_record_looks_at_the_commits_that_are_being_checked() {
        check("out commit same");
        check("in changed");
        check("new changed");
        check("in commit push changed");
        check("push in commit out commit changed");
        check("in commit out commit push same");
    }

    #[test]
    fn a_change_counts_until_its_checks_have_passed() {
        check("in commit push changed out commit push changed passes same");
        check("same in commit out commit push changed");
    }

    #[test]
    fn only_the_content_counts() {
        check("same in commit changed undo same");
        check("new passes commit same in changed");
    }

    #[test]
    fn without_history_everything_has_changed() {
        let repository = TestRepository::new();
        assert!(Changed::find(&repository.path, &["README"], &repository.target.join("record")).unwrap().is_some());
    }
}
