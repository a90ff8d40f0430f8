//! The memory, the network interfaces and the uptime of the machine.

use std::path::Path;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::{on_linux, size_bytes};

/// The traffic and the speeds of the Ethernet interfaces that are up.
#[derive(Debug, Default)]
pub struct Network {
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// One for each interface. An unknown speed is 0.
    pub nic_speeds_mbps: Vec<u32>,
}

/// Returns the machine's memory, or the lowest limit of this process's cgroup and its ancestors if that is less. It is
/// known only on Linux.
pub fn memory_bytes() -> Option<u64> {
    memory_bytes_below(on_linux("/").ok()?)
}

/// Measures the network interfaces. Only those of Linux are found.
pub fn network() -> Network {
    on_linux("/sys/class/net").map(interfaces_in).unwrap_or_default()
}

/// Returns a value that changes whenever the machine starts. It is known only on Linux.
pub fn boot_id() -> Option<String> {
    Some(crate::read_on_linux("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

/// Returns a time that is the same in all processes, and that goes on while the machine is suspended.
pub fn uptime() -> Duration {
    #[cfg(target_os = "linux")]
    if crate::is_linux() {
        return clock_gettime(ClockId::Boottime).try_into().unwrap_or_default();
    }
    // Unlike that of Linux, the monotonic clock of macOS does not stop during sleep.
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}

fn memory_bytes_below(root: &Path) -> Option<u64> {
    let read = |file: &Path| std::fs::read_to_string(root.join(file)).unwrap_or_default();
    let (meminfo, cgroups) = (read(Path::new("proc/meminfo")), read(Path::new("proc/self/cgroup")));
    let mut bytes = size_bytes(&meminfo, "MemTotal:")?;
    for line in cgroups.lines() {
        let (mount, files, own) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", own] => ("sys/fs/cgroup", &["memory.max", "memory.high"][..], own),
            [_, "memory", own] => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..], own),
            _ => continue,
        };
        // A container may see its own cgroup as the root, which is the last ancestor.
        for cgroup in Path::new(own.trim_start_matches('/')).ancestors() {
            for file in files {
                bytes = bytes.min(read(&Path::new(mount).join(cgroup).join(file)).trim().parse().unwrap_or(u64::MAX));
            }
        }
    }
    Some(bytes)
}

/// Bridges, bonds and the like are skipped, because their traffic is also that of the interfaces below them.
fn interfaces_in(directory: &Path) -> Network {
    let mut sample = Network::default();
    for interface in std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        let read = |file: &str| std::fs::read_to_string(interface.join(file)).unwrap_or_default().trim().to_owned();
        // A container's interface has no device, but is linked to a peer with another index.
        let is_own_link = interface.join("device").exists() || read("iflink") != read("ifindex");
        let is_vlan = read("uevent").contains("DEVTYPE=vlan");
        let is_enslaved = !interface.join("device").exists() && interface.join("master").exists();
        if is_own_link && !is_vlan && !is_enslaved && read("type") == "1" && read("operstate") == "up" {
            sample.received_bytes += read("statistics/rx_bytes").parse().unwrap_or(0);
            sample.sent_bytes += read("statistics/tx_bytes").parse().unwrap_or(0);
            // An unknown speed reads as -1.
            sample.nic_speeds_mbps.push(read("speed").parse().unwrap_or(0));
        }
    }
    sample
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_is_the_lowest_of_the_machine_and_the_cgroups() {
        let root = tempfile::tempdir().unwrap();
        for (file, text, expected) in [
            ("proc/self/cgroup", "4:memory:/docker/1\n0::/a/b\n", None),
            ("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n", Some(8192)),
            ("sys/fs/cgroup/a/b/memory.max", "max\n", Some(8192)),
            ("sys/fs/cgroup/a/memory.max", "5000\n", Some(5000)),
            ("sys/fs/cgroup/a/b/memory.high", "4500\n", Some(4500)),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n", Some(4000)),
        ] {
            let file = root.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
            assert_eq!(memory_bytes_below(root.path()), expected);
        }
    }

    #[test]
    fn only_interfaces_that_carry_their_own_traffic_count() {
        let directory = tempfile::tempdir().unwrap();
        for (name, extra) in [
            ("eth0", &[("device", ""), ("speed", "1000\n")][..]),
            ("in-container", &[("iflink", "9\n"), ("speed", "-1\n")]),
            ("bridge", &[]),
            ("of-container", &[("iflink", "9\n"), ("master", "")]),
            ("down", &[("device", ""), ("operstate", "down\n")]),
        ] {
            let interface = directory.path().join(name);
            std::fs::create_dir_all(interface.join("statistics")).unwrap();
            let common = [
                ("type", "1\n"),
                ("operstate", "up\n"),
                ("ifindex", "2\n"),
                ("iflink", "2\n"),
                ("statistics/rx_bytes", "7\n"),
            ];
            common.iter().chain(extra).for_each(|(file, text)| std::fs::write(interface.join(file), text).unwrap());
        }
        let mut sample = interfaces_in(directory.path());
        sample.nic_speeds_mbps.sort_unstable();
        assert_eq!((sample.received_bytes, sample.nic_speeds_mbps), (14, vec![0, 1000]));
    }
}
