//! This process: its program, its limits and what it uses. A figure that the system does not provide is `None`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use crate::{PORTABLE, is_linux, on_linux, read_on_linux, size_bytes};

/// The unit of the times in `/proc`. It is fixed by the interface, regardless of the kernel's internal rate.
const TICK_MS: u64 = 10;

/// The open files that macOS always allows (`OPEN_MAX`). It calls its hard limit unlimited, but does not grant that.
const PORTABLE_OPEN_FILES: u64 = 10_240;

// Fields of `/proc/self/stat`, numbered as in proc(5).
const USER_TICKS: usize = 14;
const SYSTEM_TICKS: usize = 15;
const START_TICKS: usize = 22;
const VIRTUAL_BYTES: usize = 23;
const ARGUMENTS_ADDRESS: usize = 48;

/// Returns the effective user id.
pub fn user_id() -> u32 {
    geteuid().as_raw()
}

/// Returns a command that starts this program without its environment. On Linux it is the same version even if an
/// upgrade has replaced the file.
pub fn own_program() -> io::Result<Command> {
    let mut command = match on_linux("/proc/self/exe") {
        Ok(running) => Command::new(running),
        Err(_) => Command::new(std::env::current_exe()?),
    };
    command.env_clear().envs(std::env::var_os(PORTABLE).map(|value| (PORTABLE, value)));
    Ok(command)
}

/// Raises the soft limit on open files as far as possible and returns the limit in effect. `None` means unlimited.
///
/// The soft limit that a process inherits is low only for compatibility with old programs.
pub fn max_open_files() -> Option<usize> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let portable = |current| maximum.unwrap_or(u64::MAX).min(PORTABLE_OPEN_FILES).max(current);
    let wanted = if is_linux() { maximum } else { current.map(portable) };
    let raised = current != wanted && setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum }).is_ok();
    let in_force = if raised { wanted } else { current };
    in_force.and_then(|files| usize::try_from(files).ok())
}

pub fn open_files() -> Option<usize> {
    Some(on_linux("/proc/self/fd").and_then(fs::read_dir).ok()?.count())
}

/// Returns the error of opening `count` more files, if there are no descriptors for them.
pub fn lack_of_descriptors(count: usize) -> Option<io::Error> {
    let opened: io::Result<Vec<File>> = (0..count).map(|_| File::open("/dev/null")).collect();
    opened.err().filter(|error| matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)))
}

/// Returns the CPU time that all threads have used so far.
pub fn cpu_time() -> Option<Duration> {
    if is_linux() {
        stat([USER_TICKS, SYSTEM_TICKS]).map(|[user, system]| Duration::from_millis((user + system) * TICK_MS))
    } else {
        clock_gettime(ClockId::ProcessCPUTime).try_into().ok()
    }
}

pub fn resident_bytes() -> Option<u64> {
    // `/proc/self/stat` counts pages, which have 4, 16 or 64 KiB on ARM.
    size_bytes(&read_on_linux("/proc/self/status").ok()?, "VmRSS:")
}

pub fn virtual_bytes() -> Option<u64> {
    stat([VIRTUAL_BYTES]).map(|[bytes]| bytes)
}

/// Returns when this process started, since the Unix epoch.
pub fn start_time() -> Option<Duration> {
    let machine = read_on_linux("/proc/stat").ok()?;
    let boot = machine.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    stat([START_TICKS]).map(|[ticks]| Duration::from_secs(boot) + Duration::from_millis(ticks * TICK_MS))
}

/// Overwrites the command line that `ps` shows, if it is `given`. Zero bytes separate the arguments. Call this before a
/// second thread exists.
///
/// # Errors
/// The system does not allow it, or `masked` has another length.
pub fn overwrite_command_line(given: &[u8], masked: &[u8]) -> io::Result<()> {
    let [start] = stat([ARGUMENTS_ADDRESS]).ok_or(io::ErrorKind::Unsupported)?;
    let memory = File::options().read(true).write(true).open(on_linux("/proc/self/mem")?)?;
    let mut current = vec![0; given.len()];
    memory.read_exact_at(&mut current, start)?;
    // Only the expected bytes are replaced, by the same number of bytes, and nothing borrows them because `std` hands
    // out copies of the arguments.
    if current != given || masked.len() != given.len() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    memory.write_all_at(masked, start)
}

fn stat<const N: usize>(numbers: [usize; N]) -> Option<[u64; N]> {
    parse_stat(&read_on_linux("/proc/self/stat").ok()?, numbers)
}

fn parse_stat<const N: usize>(text: &str, numbers: [usize; N]) -> Option<[u64; N]> {
    // The second field is the process name in parentheses, which may contain any character.
    let from_third = text.rsplit_once(')')?.1;
    let mut values = [0; N];
    for (value, number) in values.iter_mut().zip(numbers) {
        *value = from_third.split_whitespace().nth(number - 3)?.parse().ok()?;
    }
    Some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_fields_are_parsed_after_the_process_name() {
        let text = "7 (a) b) S 1 7 7 0 -1 4194560 1 0 0 0 250 50 0 0 20 0 5 0 12345 999424 321 18446744073709551615 1";
        let fields = [USER_TICKS, SYSTEM_TICKS, START_TICKS, VIRTUAL_BYTES];
        assert_eq!(parse_stat(text, fields), Some([250, 50, 12_345, 999_424]));
        assert_eq!(parse_stat(text, [ARGUMENTS_ADDRESS]), None);
        assert_eq!(parse_stat("nonsense", fields), None);
    }
}
