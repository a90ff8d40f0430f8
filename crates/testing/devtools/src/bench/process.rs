//! Reads the CPU time, written bytes and memory of processes from `/proc`.

use std::ops::Sub;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::now;
use crate::run::Failed;

/// The resource use of one server, summed over its processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// The user and system CPU time.
    pub(crate) cpu: Duration,
    /// The bytes submitted for writing to storage (`write_bytes`), whether or not they have reached the disk.
    pub(crate) written_bytes: u64,
}

impl Usage {
    pub(crate) fn of(pids: &[u32]) -> Result<Self, Failed> {
        let mut sum = Usage::default();
        for pid in pids {
            sum.cpu += cpu(&read(*pid, "stat")?)
                .ok_or_else(|| Failed(format!("cannot read the CPU time of process {pid}")))?;
            sum.written_bytes += field(&read(*pid, "io")?, "write_bytes:")
                .ok_or_else(|| Failed(format!("cannot read the written bytes of process {pid}")))?;
        }
        Ok(sum)
    }
}

impl Sub for Usage {
    type Output = Usage;

    fn sub(self, before: Usage) -> Usage {
        Usage { cpu: self.cpu - before.cpu, written_bytes: self.written_bytes - before.written_bytes }
    }
}

/// Measures the resource use of processes from the time when it is started.
pub(crate) struct Meter<'a> {
    pids: &'a [u32],
    usage: Usage,
    thread_cpu: Duration,
    started: Instant,
}

impl<'a> Meter<'a> {
    pub(crate) fn start(pids: &'a [u32]) -> Result<Self, Failed> {
        Ok(Meter { pids, usage: Usage::of(pids)?, thread_cpu: cpu_of_threads(threads(pids)), started: now() })
    }

    /// Returns the elapsed time and the resources used since the start.
    pub(crate) fn read(&self) -> Result<(Duration, Usage), Failed> {
        let end = Meter::start(self.pids)?;
        let mut usage = end.usage - self.usage;
        // Per-thread CPU times have nanosecond precision but vanish when a thread exits. Use them only if they agree
        // with the process's coarser total, within its rounding.
        let fine = end.thread_cpu.saturating_sub(self.thread_cpu);
        if fine.abs_diff(usage.cpu) <= Duration::from_millis(20) {
            usage.cpu = fine;
        }
        Ok((end.started - self.started, usage))
    }
}

/// Describes the machine: number of cores, processor model and memory.
pub(crate) fn machine() -> String {
    let [cpu, memory] =
        ["/proc/cpuinfo", "/proc/meminfo"].map(|path| std::fs::read_to_string(path).unwrap_or_default());
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name\t: ")).unwrap_or("an unknown processor");
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!("{cores} cores of {model}, {} GiB", field(&memory, "MemTotal:").unwrap_or(0).div_ceil(1 << 20))
}

/// Returns the total resident memory of the processes.
pub(crate) fn rss_bytes(pids: &[u32]) -> Result<u64, Failed> {
    pids.iter().try_fold(0, |sum, pid| {
        let kilobytes = field(&read(*pid, "status")?, "VmRSS:")
            .ok_or_else(|| Failed(format!("cannot read the memory of process {pid}")))?;
        Ok(sum + kilobytes * 1024)
    })
}

/// Returns the highest resident memory that a process has had, or `None` if it has ended.
pub(crate) fn peak_rss_bytes(pid: u32) -> Option<u64> {
    Some(field(&read(pid, "status").ok()?, "VmHWM:")? * 1024)
}

/// Returns the bytes that the processes have read from storage, which excludes hits in the page cache.
pub(crate) fn read_bytes(pids: &[u32]) -> Result<u64, Failed> {
    pids.iter().map(|pid| Ok(field(&read(*pid, "io")?, "read_bytes:").unwrap_or(0))).sum()
}

/// Returns the CPU time of the JIT compilers, which is zero unless the processes are JVMs.
pub(crate) fn jit_cpu(pids: &[u32]) -> Duration {
    let name = |thread: &PathBuf| std::fs::read_to_string(thread.join("comm")).unwrap_or_default();
    cpu_of_threads(threads(pids).filter(|thread| name(thread).contains(" CompilerThre")))
}

pub(crate) fn cpu_of_this_thread() -> Duration {
    cpu_of_threads([PathBuf::from("/proc/thread-self")].into_iter())
}

/// Returns the bytes written to a block device by all processes since boot. They are field 7 of its `stat` file, in
/// sectors of 512 bytes.
pub(crate) fn device_written_bytes(device: &str) -> Result<u64, Failed> {
    let path = format!("/sys/block/{device}/stat");
    let text = std::fs::read_to_string(&path).map_err(|error| Failed(format!("cannot read {path}: {error}")))?;
    let sectors = text.split_whitespace().nth(6).and_then(|field| field.parse::<u64>().ok());
    sectors.map(|sectors| sectors * 512).ok_or_else(|| Failed(format!("cannot parse {path}")))
}

fn threads(pids: &[u32]) -> impl Iterator<Item = PathBuf> {
    pids.iter()
        .flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task")))
        .flatten()
        .flatten()
        .map(|task| task.path())
}

fn cpu_of_threads(threads: impl Iterator<Item = PathBuf>) -> Duration {
    let counts = threads.flat_map(|thread| std::fs::read_to_string(thread.join("schedstat")));
    Duration::from_nanos(counts.filter_map(|text| field(&text, "")).sum())
}

fn read(pid: u32, file: &str) -> Result<String, Failed> {
    let path = format!("/proc/{pid}/{file}");
    std::fs::read_to_string(&path)
        .map_err(|error| Failed(format!("cannot read {path}: {error} (does the process run, and as the same user?)")))
}

/// Parses the CPU time from fields 14 and 15 of `stat`, which Linux always gives in hundredths of a second. Field 2,
/// the process name, may contain any character but ends at the last parenthesis.
fn cpu(stat: &str) -> Option<Duration> {
    let (_, fields) = stat.rsplit_once(')')?;
    let mut fields = fields.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis(10 * (user + system)))
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{cpu, field};

    #[test]
    fn proc_files_are_parsed() {
        let stat = "42 (a) b) S 1 42 42 0 -1 4194560 900 0 7 0 123 45 0 0 20 0 5 0 100 200 300";
        assert_eq!(cpu(stat), Some(Duration::from_millis(1680)));
        assert_eq!(field("Name:\tx\nVmRSS:\t   1234 kB\n", "VmRSS:"), Some(1234));
        assert_eq!(field("wchar: 7\nwrite_bytes: 4096\ncancelled_write_bytes: 1\n", "write_bytes:"), Some(4096));
        assert_eq!(field("wchar: 7\n", "write_bytes:"), None);
    }
}
