//! Runs `ruff` on all Python files but those that `ruff.toml` excludes, and `mypy` on Python product code.

use std::path::Path;

use xtask::run::{self, Failed};

const TOOLS: [&str; 2] = ["ruff==0.17.9", "mypy==2.5.0"];

pub(super) fn check() -> Result<(), Failed> {
    let python = crate::python::interpreter_with(&TOOLS)?;
    let listed = run::output("git", &["ls-files", "--cached", "--others", "--exclude-standard", "*.py"])?;
    let listed = String::from_utf8_lossy(&listed);
    // A file that was just deleted is still listed.
    let files: Vec<&str> = listed.lines().filter(|file| Path::new(file).exists()).collect();
    let ruff = ["-m", "ruff", "check", "--quiet", "--no-cache", "--force-exclude"];
    run::command(&python, &[&ruff[..], &files].concat(), &[])?;

    let product: Vec<&str> = files.into_iter().filter(|file| is_product_code(file)).collect();
    if product.is_empty() {
        return Ok(());
    }
    let cache = run::target().join("mypy-cache").display().to_string();
    let mypy = ["-m", "mypy", "--strict", "--ignore-missing-imports", "--cache-dir", &cache];
    run::command(&python, &[&mypy[..], &product].concat(), &[])
}

/// Tests need no type annotations. They are the files below a `tests` directory, and those that pytest collects.
fn is_product_code(file: &str) -> bool {
    !file.split('/').any(|part| part == "tests" || part == "conftest.py" || part.starts_with("test_"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_files_outside_tests_are_type_checked() {
        for (file, expected) in [
            ("crates/functions/python/runner.py", true),
            ("examples/latest_value.py", true),
            ("tests/e2e/hulse.py", false),
            ("crates/functions/tests/echo.py", false),
            ("examples/test_sensor.py", false),
        ] {
            assert_eq!(super::is_product_code(file), expected, "{file}");
        }
    }
}
