"""The upgrade run builds an earlier release from the history, and only once."""

import shutil
import subprocess

import languages
import pytest
import releases


def test_the_program_is_that_of_its_commit_and_is_cached(tmp_path):
    languages.need("git")
    languages.need("cargo")
    repository, cache = tmp_path / "repository", tmp_path / "cache"
    for name in ("hulse", "unified-features"):
        (repository / name / "src").mkdir(parents=True)
        (repository / name / "Cargo.toml").write_text(f'[package]\nname = "{name}"\nedition = "2024"\n')
    (repository / "unified-features/src/lib.rs").touch()
    (repository / "Cargo.toml").write_text('[workspace]\nresolver = "3"\nmembers = ["hulse", "unified-features"]\n')

    def git(*words):
        author = ["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        return subprocess.check_output(["git", *author, *words], cwd=repository, text=True).strip()

    def commit(code):
        (repository / "hulse/src/main.rs").write_text(code)
        git("add", ".")
        git("commit", "--message=A release")
        return git("rev-parse", "HEAD")

    git("init")
    old, broken = commit('fn main() { print!("old") }'), commit("fn main(")
    program = releases.program(old, repository, cache)
    assert subprocess.check_output([program]) == b"old"
    assert not (cache / old / "target").exists()

    with pytest.raises(subprocess.CalledProcessError):
        releases.program(broken, repository, cache)
    assert not (cache / broken / "hulse").exists()
    with pytest.raises(SystemExit, match="git fetch --unshallow"):
        releases.program("1" * 40, repository, cache)

    shutil.rmtree(repository)
    assert releases.program(old, repository, cache) == program
