//! Links the release binary so that the functions which a server runs lie next to each other.
//!
//! The system maps a program in blocks of pages, so an idle server then takes much less memory. The
//! program behaves the same without it. `tests/e2e/order.py` finds the functions by running the binary under valgrind.

use std::path::Path;

use crate::run::{self, Failed, failed};

/// The names of symbols and object files in the linker script are known to fit only this system.
const IS_SUPPORTED: bool = cfg!(all(target_os = "linux", target_env = "gnu", target_arch = "x86_64"));

const PROGRAMS: [&str; 3] = ["python3", "valgrind", "objdump"];

/// Builds the server with further `options` and environment `variables` for cargo, which must put it at `binary`.
///
/// Only the thin crate of the binary is compiled twice. Without the programs that find the functions, this warns and
/// leaves a binary with the linker's own order.
pub fn build(binary: &Path, options: &[&str], variables: &[(&str, &str)]) -> Result<(), Failed> {
    let link = |flags: &[&str]| {
        let arguments = [&["rustc", "--release", "--package", "hulse", "--bin", "hulse"], options, &["--"], flags];
        run::command(&run::cargo_program(), &arguments.concat(), variables)
    };
    if !IS_SUPPORTED {
        return link(&[]);
    }
    if let Some(missing) = PROGRAMS.iter().find(|program| run::output(program, &["--version"]).is_err()) {
        eprintln!("warning: `{missing}` is missing, so the functions are not ordered and the server takes more memory");
        return link(&[]);
    }
    link(&["-C", "strip=none"])?;
    link(&["-C", &format!("link-arg=-T{}", linker_script(binary)?)])
}

/// Returns the path of the script for a `binary` with symbols, and writes the script unless it is newer than that.
fn linker_script(binary: &Path) -> Result<String, Failed> {
    let script = std::path::absolute(binary.with_file_name("order.ld")).map_err(failed)?;
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let name = script.display().to_string();
    if modified(&script) <= modified(binary) {
        run::command("python3", &["tests/e2e/order.py", &name], &[("HULSE_BIN", &binary.display().to_string())])?;
    }
    Ok(name)
}
