//! Measures the memory per key with a counting allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use bytes::Bytes;
use compaction::{BYTES_PER_KEY, CompactionRules, FirstPass};
use pulsar_proto::MessageId;
use pulsar_proto::proto::CompressionType;

use crate::topic;

struct Counting;

// Each thread counts for itself, because other tests run in the same process.
thread_local! {
    static LIVE_BYTES: Cell<isize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
}

// SAFETY: every call goes to the system's allocator unchanged; only counters are kept besides.
#[expect(unsafe_code, reason = "an allocator is unsafe to write; this one only counts")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.set(LIVE_BYTES.get() + layout.size() as isize);
        PEAK_BYTES.set(PEAK_BYTES.get().max(LIVE_BYTES.get()));
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE_BYTES.set(LIVE_BYTES.get() - layout.size() as isize);
        // SAFETY: the caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[test]
fn memory_per_key_stays_within_the_documented_bound() {
    // With this many keys the hash table has just grown, which is the worst case per key.
    let keys = (1 << 18) / 8 * 7 + 1;
    let before = LIVE_BYTES.get();
    PEAK_BYTES.set(before);
    let mut pass = FirstPass::new(CompactionRules { keys_per_pass: keys, ..topic::RULES });
    for number in 0..keys as i64 {
        let entry: Bytes = topic::single(&(Some(format!("key {number}")), "value".to_owned()), CompressionType::None);
        pass.process(MessageId::new(1, number, -1), &entry).unwrap();
    }
    let bytes_per_key = (PEAK_BYTES.get() - before) as usize / keys;
    assert!((BYTES_PER_KEY / 2..=BYTES_PER_KEY).contains(&bytes_per_key), "{bytes_per_key} bytes");
}
