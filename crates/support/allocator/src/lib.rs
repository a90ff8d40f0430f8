//! Tunes the C library's allocator: how it handles large blocks, and when it returns free memory to the operating
//! system.
//!
//! This crate contains only the calls to the C library, which are the only `unsafe` code in the product. It must not
//! depend on any other Hulse crate. Besides its unit test and `tests/large_blocks.rs`, the repository's
//! `tests/e2e/test_memory.py` measures the memory of the whole process.

/// The size in bytes from which a block gets its own `mmap`. It is above the size of socket read buffers, which are
/// allocated too often to be mapped each time, and below the size of most of the buffers in which the bookie commits
/// entries to its log.
#[cfg(target_env = "gnu")]
const MMAP_THRESHOLD: libc::c_int = 384 << 10;

/// The free bytes that a thread's heap may keep at its end. Setting [`MMAP_THRESHOLD`] would otherwise fix this at 128
/// KiB, and socket read buffers would constantly be released and faulted in again.
#[cfg(target_env = "gnu")]
const TRIM_THRESHOLD: libc::c_int = 8 << 20;

/// Makes the allocator return the memory of a large block to the operating system as soon as the block is freed.
///
/// By default, glibc stops doing this once the first large block is freed, and then serves blocks of that size from the
/// heap of the requesting thread. Hulse fills such blocks on one thread and frees them on another, and small long-lived
/// blocks between them fragment the heap: with 5 MB messages and a 128 MB limit, the process held 160 MB and used 100
/// MB of it. The cost is that the kernel zeroes each new block, about 0.2 s per GB. Other C libraries need no such
/// call.
pub fn release_large_blocks() {
    #[cfg(target_env = "gnu")]
    {
        #[expect(unsafe_code, reason = "the allocator can only be configured through this C function")]
        // SAFETY: mallopt takes two integers and no pointers, and takes the allocator's own lock, so it may be called
        // at any time from any thread. It only changes where later blocks come from; every block records how it must be
        // freed.
        let taken = unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD)
                & libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD)
        };
        debug_assert!(taken == 1, "the size is below the library's upper bound of 32 MB");
    }
}

/// Returns all completely free pages to the operating system. Call it when the process is idle: it takes some ten
/// milliseconds for a large heap, and other threads may wait for memory meanwhile. Other C libraries need no such call.
pub fn release_free_pages() {
    #[cfg(target_env = "gnu")]
    {
        #[expect(unsafe_code, reason = "free pages can only be released through this C function")]
        // SAFETY: malloc_trim takes an integer and no pointer, and takes the allocator's own locks, so that it may be called at any time
        // from any thread. It touches free memory only.
        let _ = unsafe { libc::malloc_trim(0) };
    }
}

#[cfg(test)]
mod tests {
    /// Returns the resident memory in bytes, or `None` if there is no `/proc`.
    fn resident() -> Option<usize> {
        let text = std::fs::read_to_string("/proc/self/statm").ok()?;
        Some(text.split(' ').nth(1)?.parse::<usize>().ok()? * 4096)
    }

    #[test]
    fn free_pages_between_used_ones_are_given_back() {
        const BLOCK: usize = 1000;
        let blocks: Vec<Vec<u8>> = (0..40_000).map(|_| vec![1; BLOCK]).collect();
        let count = blocks.len();
        let kept: Vec<Vec<u8>> = blocks.into_iter().step_by(100).collect();
        let before = resident();
        super::release_free_pages();
        if let (Some(before), Some(after), true) = (before, resident(), cfg!(target_env = "gnu")) {
            assert!(after + count * BLOCK / 2 < before, "{before} bytes before, {after} after");
        }
        assert!(kept.iter().flatten().all(|byte| *byte == 1));
    }
}
