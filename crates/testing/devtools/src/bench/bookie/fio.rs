//! Measures the raw disk with `fio`, which overwrites an existing file and calls fdatasync after each write.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use super::Case;
use crate::bench::disk_rate::has_fio;
use crate::run::{self, Failed};

const FILE_BYTES: usize = 256 << 20;
const BLOCK: u64 = 4096;
/// The approximate per-entry overhead in a bookie's log.
const OVERHEAD_BYTES: u64 = 64;

/// The combined latency of one write and its fsync.
#[derive(Debug, Clone, Copy)]
pub(super) struct SyncLatency {
    pub(super) bytes: u64,
    pub(super) p50: Duration,
    pub(super) p99: Duration,
}

/// Runs fio with as many bytes per fsync as all writers have in flight. Returns `None` if fio is not installed.
pub(super) fn run(folder: &str, case: Case, seconds: u64) -> Result<Option<SyncLatency>, Failed> {
    if !has_fio() {
        return Ok(None);
    }
    let path = Path::new(folder).join("bench-bookie.fio");
    write_file(&path)?;
    let bytes = (u64::from(case.writers) * (u64::from(case.size) + OVERHEAD_BYTES)).next_multiple_of(BLOCK);
    let result = measure(&path, bytes, seconds);
    std::fs::remove_file(&path).map_err(|error| Failed(format!("cannot remove {}: {error}", path.display())))?;
    result.map(Some)
}

fn write_file(path: &Path) -> Result<(), Failed> {
    let failed = |error| Failed(format!("cannot write {}: {error}", path.display()));
    let mut file = File::create(path).map_err(failed)?;
    let block = crate::bench::incompressible(1 << 20);
    for _ in 0..FILE_BYTES / block.len() {
        file.write_all(&block).map_err(failed)?;
    }
    file.sync_all().map_err(failed)
}

fn measure(path: &Path, bytes: u64, seconds: u64) -> Result<SyncLatency, Failed> {
    let arguments = [
        "--name=sync".to_owned(),
        format!("--filename={}", path.display()),
        "--rw=write".to_owned(),
        format!("--bs={bytes}"),
        format!("--size={}", FILE_BYTES as u64 / bytes * bytes),
        "--direct=1".to_owned(),
        "--fdatasync=1".to_owned(),
        "--overwrite=1".to_owned(),
        "--time_based".to_owned(),
        format!("--runtime={}", seconds.max(1)),
        "--output-format=json".to_owned(),
    ];
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let text = run::output("fio", &arguments)?;
    parse(&text, bytes).ok_or_else(|| Failed("cannot parse the output of fio".to_owned()))
}

/// Parses fio's report and adds the write and fsync percentiles. The sum is an upper bound, because slow writes and
/// slow fsyncs need not coincide.
fn parse(json: &[u8], bytes: u64) -> Option<SyncLatency> {
    let report: serde_json::Value = serde_json::from_slice(json).ok()?;
    let job = report.get("jobs")?.get(0)?;
    let at = |percentile: &str| {
        let write = job.get("write")?.get("clat_ns")?.get("percentile")?.get(percentile)?.as_u64()?;
        let sync = job.get("sync")?.get("lat_ns")?.get("percentile")?.get(percentile)?.as_u64()?;
        Some(Duration::from_nanos(write + sync))
    };
    Some(SyncLatency { bytes, p50: at("50.000000")?, p99: at("99.000000")? })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::parse;

    #[test]
    fn write_and_sync_together() {
        let json = br#"{"jobs":[{"write":{"clat_ns":{"percentile":{"50.000000":20000,"99.000000":50000}}},
            "sync":{"lat_ns":{"percentile":{"50.000000":85000,"99.000000":150000}}}}]}"#;
        let sync = parse(json, 4096).unwrap();
        assert_eq!((sync.p50, sync.p99), (Duration::from_micros(105), Duration::from_micros(200)));
        assert!(parse(b"{}", 4096).is_none() && parse(b"fio: no", 4096).is_none());
    }
}
