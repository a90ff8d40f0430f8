//! What a key takes in memory, counted by the allocator.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use compaction::{BYTES_PER_KEY, FirstPass, Rules};
use pulsar_proto::MessageId;
use pulsar_proto::proto::CompressionType;

mod topic;

struct Counting;

static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call goes to the system's allocator unchanged; only counters are kept besides.
#[expect(unsafe_code, reason = "an allocator is unsafe to write; this one only counts")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let live = LIVE_BYTES.fetch_add(layout.size(), Relaxed) + layout.size();
        PEAK_BYTES.fetch_max(live, Relaxed);
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Relaxed);
        // SAFETY: the caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[test]
fn a_key_takes_no_more_than_is_said() {
    // The table has just grown: nowhere is it larger for what it holds.
    let keys = (1 << 18) / 8 * 7 + 1;
    let before = LIVE_BYTES.load(Relaxed);
    PEAK_BYTES.store(before, Relaxed);
    let mut pass = FirstPass::new(Rules { keys_per_pass: keys, ..topic::RULES });
    for number in 0..keys as i64 {
        let entry: Bytes = topic::single(&(Some(format!("key {number}")), "value".to_owned()), CompressionType::None);
        pass.see(MessageId::new(1, number, -1), &entry).unwrap();
    }
    let bytes_per_key = (PEAK_BYTES.load(Relaxed) - before) / keys;
    assert!((BYTES_PER_KEY / 2..=BYTES_PER_KEY).contains(&bytes_per_key), "{bytes_per_key} bytes");
}
