//! Tests that glibc returns freed large blocks to the operating system.
//!
//! The allocator's settings and the resident memory belong to the whole process. This program must therefore contain
//! only one test.
#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::fs;
use std::hint::black_box;

const LARGE_BYTES: usize = 1 << 20;
/// This is below the `mmap` threshold, but too large for the gaps that the test harness has left in the heap.
const SMALL_BYTES: usize = 64 << 10;
const BLOCKS: usize = 32;

/// Allocates a block and writes to it, so that its pages are resident.
fn block(bytes: usize) -> Vec<u8> {
    black_box(vec![1; bytes])
}

fn resident_bytes() -> usize {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let value = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    value.trim_end_matches("kB").trim().parse::<usize>().unwrap() << 10
}

#[test]
fn freed_large_blocks_are_returned_to_the_operating_system() {
    // By default, freeing a large block raises glibc's `mmap` threshold to its size. One such block is freed before the
    // call and one after it: the call must both lower the threshold and keep it from rising again.
    let allocated_before = block(16 * LARGE_BYTES);
    drop(block(8 * LARGE_BYTES));
    allocator::release_large_blocks();
    drop(allocated_before);

    // If the large blocks came from the heap, the small block behind each would keep the heap from shrinking.
    let (large, small): (Vec<_>, Vec<_>) = (0..BLOCKS).map(|_| (block(LARGE_BYTES), block(SMALL_BYTES))).unzip();
    let before = resident_bytes();
    drop(large);
    let returned = before.saturating_sub(resident_bytes());
    drop(black_box(small));

    // The kernel's count of resident pages is approximate.
    let freed = BLOCKS * LARGE_BYTES;
    assert!(returned >= freed * 9 / 10, "{freed} bytes were freed, but only {returned} were returned");
}
