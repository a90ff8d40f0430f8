//! Tunes the C library's allocator: how it handles large blocks, how many heaps it has, which memory gets huge
//! pages, and when it returns free memory to the operating system.
//!
//! This crate contains only the calls to the C library, which are the only `unsafe` code in the product. It must not
//! depend on any other Hulse crate. Besides its unit tests and `tests/large_blocks.rs`, the repository's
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

/// Limits the number of heaps, so that the free bytes at their ends stay within a quarter of `memory_limit_bytes`. Call
/// it before threads are spawned. The environment variable `MALLOC_ARENA_MAX` takes precedence.
///
/// By default, glibc gives each thread a heap (an arena), up to eight for each core, and what is free in one does not
/// serve the others. The cost of the limit is that threads which share a heap may wait for its lock.
#[cfg_attr(not(target_env = "gnu"), expect(unused_variables, reason = "other C libraries need no such call"))]
pub fn limit_heaps(memory_limit_bytes: u64) {
    #[cfg(target_env = "gnu")]
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        let heaps = memory_limit_bytes / 4 / u64::from(TRIM_THRESHOLD.unsigned_abs());
        let heaps = libc::c_int::try_from(heaps.max(1)).unwrap_or(libc::c_int::MAX);
        #[expect(unsafe_code, reason = "the allocator can only be configured through this C function")]
        // SAFETY: mallopt takes two integers and no pointers, and takes the allocator's own lock. This setting only
        // decides whether a thread gets a new heap or an existing one.
        let taken = unsafe { libc::mallopt(libc::M_ARENA_MAX, heaps) };
        debug_assert!(taken == 1, "any positive number is allowed");
    }
}

/// Asks Linux to back this memory with transparent huge pages, which many distributions give only on request. It must
/// begin on a page. The system may ignore the request, and other C libraries do not make it.
#[cfg_attr(not(target_env = "gnu"), expect(unused_variables, reason = "other C libraries do not make the request"))]
pub fn prefer_huge_pages(memory: &mut [u8]) {
    #[cfg(target_env = "gnu")]
    {
        #[expect(unsafe_code, reason = "huge pages can only be requested through this C function")]
        // SAFETY: The range is that of a live slice. This advice changes neither the content of the pages nor the access
        // to them, and a kernel without huge pages returns an error and does nothing.
        let _ = unsafe { libc::madvise(memory.as_mut_ptr().cast(), memory.len(), libc::MADV_HUGEPAGE) };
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

    #[test]
    #[cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
    fn sixteen_threads_share_four_heaps_under_a_limit_of_128_mb() {
        use std::collections::BTreeSet;
        use std::hint::black_box;
        use std::sync::Barrier;
        use std::thread;

        const THREADS: usize = 16;
        /// The size and the alignment of a thread's heap.
        const HEAP_BYTES: usize = 64 << 20;

        let allowed = std::env::var("MALLOC_ARENA_MAX").map_or(4, |given| given.parse().unwrap());
        super::limit_heaps(128 << 20);
        // A thread that ended early would leave its heap to the next one.
        let all_allocated = Barrier::new(THREADS);
        let heap_of_thread = || {
            let block = black_box(vec![1_u8; 4096]);
            all_allocated.wait();
            block.as_ptr().addr() / HEAP_BYTES
        };
        let regions: BTreeSet<usize> = thread::scope(|scope| {
            let threads = [(); THREADS].map(|()| scope.spawn(heap_of_thread));
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        // The main heap is not aligned, so it may lie in two regions.
        assert!(regions.len() <= allowed + 1, "{regions:x?}");
    }
}
