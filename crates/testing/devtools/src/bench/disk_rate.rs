//! Measures how fast `fio` reads a file sequentially from the disk of the benchmark, past the page cache.

use std::process::Command;

use super::server::ScratchDir;
use crate::run::{self, Failed};

/// Whether fio is installed. If not, this says that the comparison is skipped.
pub(super) fn has_fio() -> bool {
    let found = Command::new("fio").arg("--version").output();
    found.inspect_err(|_| eprintln!("fio is not installed: skipping the disk comparison")).is_ok()
}

/// Writes a file of `megabytes` and returns the rate of reading it in MB/s, or `None` if fio is not installed.
pub(super) fn sequential_read(megabytes: u64) -> Result<Option<f64>, Failed> {
    if !has_fio() {
        return Ok(None);
    }
    let folder = ScratchDir::new()?;
    let (file, size) = (format!("--filename={}/fio", folder.path().display()), format!("--size={megabytes}m"));
    let options = "--name=read --rw=read --bs=1m --direct=1 --ioengine=libaio --iodepth=8 --output-format=json";
    let report = run::output("fio", &options.split(' ').chain([&*file, &*size]).collect::<Vec<_>>())?;
    let report: serde_json::Value = serde_json::from_slice(&report).unwrap_or_default();
    let rate = report["jobs"][0]["read"]["bw_bytes"].as_f64();
    rate.map(|bytes| Some(bytes / 1e6)).ok_or_else(|| Failed("cannot parse the output of fio".to_owned()))
}
