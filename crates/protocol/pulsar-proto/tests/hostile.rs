//! Tests with untrusted input: no decoder panics or allocates more than a fixed multiple of its input size plus its
//! stated limit.
//!
//! A counting allocator measures the allocations. Its counters are thread-local, so tests do not disturb each other.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use proptest::prelude::*;
use pulsar_proto::fuzz;

struct CountingAllocator;

thread_local! {
    /// Is negative if the thread has freed a codec's context that another has allocated.
    static LIVE_BYTES: Cell<isize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
}

// SAFETY: every call is forwarded unchanged to the system allocator; this wrapper only updates thread-local counters.
#[expect(unsafe_code, reason = "an allocator is unsafe to write; this one only counts")]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE_BYTES.with(|live| {
            live.set(live.get().wrapping_add_unsigned(layout.size()));
            PEAK_BYTES.with(|peak| peak.set(peak.get().max(live.get())));
        });
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE_BYTES.with(|live| live.set(live.get().wrapping_sub_unsigned(layout.size())));
        // SAFETY: the caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Returns the peak number of bytes allocated while `body` runs.
fn peak_bytes(body: impl FnOnce()) -> usize {
    let before = LIVE_BYTES.get();
    PEAK_BYTES.set(before);
    body();
    PEAK_BYTES.get().abs_diff(before)
}

/// Runs the decoder that `pulsar_wire` selects for `kind` and checks its peak memory use.
fn check(kind: u8, bytes: &[u8]) {
    let mut input = vec![kind];
    input.extend_from_slice(bytes);
    let peak = peak_bytes(|| fuzz::pulsar_wire(&input));
    // An empty sub-message of two bytes decodes to a struct of about a hundred bytes.
    let bound = fuzz::LIMIT_BYTES * 3 + 200 * bytes.len() + (1 << 20);
    assert!(peak <= bound, "{peak} bytes for {} (bound {bound})", bytes.len());
}

#[test]
fn a_used_zstd_decoder_does_not_allocate_the_declared_window() {
    let mut input = fuzz::compressed(2, vec![1; 100]);
    check(fuzz::DECOMPRESS, &input);
    // The byte after the codec, the length, the magic and the descriptor declares a window of 8 MB.
    input[8] = 13 << 3;
    check(fuzz::DECOMPRESS, &input);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn random_bytes(kind: u8, bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        check(kind, &bytes);
    }

    /// Small byte values look like low field numbers and short lengths, so they get further into a decoder than random
    /// bytes.
    #[test]
    fn plausible_bytes(kind: u8, bytes in prop::collection::vec(0u8..0x30, 0..300)) {
        check(kind, &bytes);
    }

    /// A valid frame cut short, or with one byte changed.
    #[test]
    fn corrupt_frames(command: bool, cut: prop::sample::Index, at: prop::sample::Index, byte: u8) {
        let mut frame = fuzz::valid_frame(command);
        let at = at.index(frame.len());
        frame[at] = byte;
        frame.truncate(cut.index(frame.len()) + 1);
        check(0, &frame);
    }

    #[test]
    fn corrupt_compressed_payloads(codec in 0usize..4, plain in prop::collection::vec(0u8..3, 1..2000), at: prop::sample::Index, byte: u8) {
        let mut input = fuzz::compressed(codec, plain);
        let at = at.index(input.len());
        input[at] = byte;
        check(fuzz::DECOMPRESS, &input);
    }
}
