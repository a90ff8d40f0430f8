//! WebAssembly functions, which the program `hulse-io` runs.

use std::path::{Path, PathBuf};

use super::{CheckError, Launch, Protocol, find_program};

const PROGRAM: &str = "hulse-io";

/// Finds `hulse-io` beside this program or on the `PATH`.
pub(super) fn program() -> Result<PathBuf, CheckError> {
    let beside = std::env::current_exe().ok().and_then(|own| find_program(&own.with_file_name(PROGRAM)));
    beside.or_else(|| find_program(Path::new(PROGRAM))).ok_or_else(|| {
        CheckError(format!(
            "WebAssembly functions need the program {PROGRAM}, which is neither beside hulse nor on the worker's PATH; \
             it is in Hulse's packages, or install it from the sources with `cargo install --locked --path compute/crates/{PROGRAM}`"
        ))
    })
}

pub(super) fn launch() -> Result<Launch, CheckError> {
    let program = program()?;
    Ok(Launch {
        readable: vec![program.clone()],
        program,
        arguments: vec!["instance".to_owned()],
        environment: Vec::new(),
        protocol: Protocol::Control { additions: serde_json::Map::new() },
    })
}
