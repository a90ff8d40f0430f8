//! Reuses the state of zstd and of the deflate encoder. Setting it up costs more than a small batch does.
//!
//! The other codecs have at most a few small tables, which they would have to clear anyway.

use std::collections::VecDeque;
use std::io::{self, Cursor, Read as _};
use std::sync::{Mutex, MutexGuard, PoisonError};

use flate2::{Compress, Compression, FlushCompress, Status};
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};
use ruzstd::encoding::{CompressionLevel, FrameCompressor, MatchGeneratorDriver};

/// The most unused contexts of each kind. One takes at most about 2 MB.
const MAX_UNUSED: usize = 8;

/// A decoder's buffer grows with its output, so the decoder of a larger frame is not kept.
const MAX_DECODED_BYTES: usize = 1 << 20;

/// A used decoder allocates the window that a frame declares, and a new one only what the frame fills.
const MAX_REUSED_WINDOW_BYTES: u64 = 256 << 10;

/// The window that RFC 8878 asks every decoder to support. Compressors do not exceed it by default.
const ZSTD_WINDOW_BYTES: usize = 8 << 20;
const ZSTD_BLOCK_BYTES: usize = 128 << 10;

type ZstdEncoder = FrameCompressor<Cursor<Vec<u8>>, Vec<u8>, MatchGeneratorDriver>;

static ZSTD_DECODERS: Unused<(), FrameDecoder> = Unused::new();
static ZSTD_ENCODERS: Unused<usize, ZstdEncoder> = Unused::new();
static DEFLATE_ENCODERS: Unused<Deflate, Compress> = Unused::new();

/// The forms of a deflate stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Deflate {
    /// With the header and the checksum of zlib, at the default level.
    Zlib,
    /// Without them, at the fastest level.
    Raw,
}

/// Frees the contexts that are kept for reuse.
pub fn release() {
    ZSTD_DECODERS.lock().clear();
    ZSTD_ENCODERS.lock().clear();
    DEFLATE_ENCODERS.lock().clear();
}

/// Takes one zstd frame from `input`, and appends its content to `out`. It stops when that exceeds `limit_bytes` by one.
pub fn read_zstd_frame(input: &mut &[u8], out: &mut Vec<u8>, limit_bytes: usize) -> io::Result<()> {
    let mut decoder = ZSTD_DECODERS.take(&()).unwrap_or_default();
    decoder.set_max_window_size(MAX_REUSED_WINDOW_BYTES);
    if decoder.reset(*input).is_err() {
        *decoder = FrameDecoder::new();
        // The decoder buffers a whole window of output before returning any.
        decoder.set_max_window_size(ZSTD_WINDOW_BYTES.max(limit_bytes) as u64);
    }
    let frame = StreamingDecoder::new_with_decoder(input, &mut *decoder).map_err(io::Error::other)?;
    let room = limit_bytes.saturating_sub(out.len());
    if frame.take((room as u64).saturating_add(1)).read_to_end(out)? <= room.min(MAX_DECODED_BYTES) {
        ZSTD_DECODERS.keep((), decoder);
    }
    Ok(())
}

/// Appends `input` to `out` as one zstd frame.
pub fn write_zstd_frame(input: &[u8], out: &mut Vec<u8>) {
    // An encoder clears the table of its largest input each time, so it serves only inputs of a similar size.
    let size = input.len().clamp(1 << 10, ZSTD_BLOCK_BYTES).next_power_of_two();
    let mut encoder =
        ZSTD_ENCODERS.take(&size).unwrap_or_else(|| Box::new(FrameCompressor::new(CompressionLevel::Fastest)));
    encoder.set_source(Cursor::new(input.to_vec()));
    encoder.set_drain(std::mem::take(out));
    encoder.compress();
    encoder.take_source();
    *out = encoder.take_drain().expect("it has just been set");
    ZSTD_ENCODERS.keep(size, encoder);
}

/// Appends `input` to `out` as a complete deflate stream.
pub fn write_deflated(form: Deflate, input: &[u8], out: &mut Vec<u8>) {
    let mut encoder = DEFLATE_ENCODERS.take(&form).unwrap_or_else(|| match form {
        Deflate::Zlib => Box::new(Compress::new(Compression::default(), true)),
        Deflate::Raw => Box::new(Compress::new(Compression::fast(), false)),
    });
    let mut status = Status::Ok;
    while status != Status::StreamEnd {
        let rest = &input[encoder.total_in() as usize..];
        out.reserve(rest.len() / 8 + 64);
        status = encoder.compress_vec(rest, out, FlushCompress::Finish).expect("any bytes can be compressed");
    }
    encoder.reset();
    DEFLATE_ENCODERS.keep(form, encoder);
}

/// Contexts with what each is set up for, oldest first. Threads share them, so that their number follows the load and
/// not the cores.
struct Unused<K, T>(Mutex<VecDeque<(K, Box<T>)>>);

impl<K: PartialEq, T> Unused<K, T> {
    const fn new() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }

    fn take(&self, wanted: &K) -> Option<Box<T>> {
        let mut all = self.lock();
        let index = all.iter().rposition(|(key, _)| key == wanted)?;
        all.remove(index).map(|(_, context)| context)
    }

    fn keep(&self, key: K, context: Box<T>) {
        let mut all = self.lock();
        all.push_back((key, context));
        let oldest = (all.len() > MAX_UNUSED).then(|| all.pop_front());
        // No other thread waits while its memory is freed.
        drop(all);
        drop(oldest);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(K, Box<T>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_contexts_are_kept_and_each_is_taken_once() {
        let unused = Unused::new();
        (0..=MAX_UNUSED).for_each(|key| unused.keep(key, Box::new(key)));
        assert_eq!([0, 1, 1].map(|key| unused.take(&key)), [None, Some(Box::new(1)), None]);
    }

    #[test]
    fn a_context_carries_nothing_into_the_next_stream() {
        for (round, count) in [40_000u32, 300, 0, 40_000, 300].into_iter().enumerate() {
            let plain = Vec::from_iter((0..count).flat_map(|at| format!("{round} {}", at % 997).into_bytes()));
            let mut zstd = Vec::new();
            write_zstd_frame(&plain, &mut zstd);
            let mut by_new_decoder = Vec::new();
            StreamingDecoder::new(&zstd[..]).unwrap().read_to_end(&mut by_new_decoder).unwrap();
            let mut by_used_decoder = Vec::new();
            read_zstd_frame(&mut &zstd[..], &mut by_used_decoder, plain.len()).unwrap();
            let mut zlib = Vec::new();
            write_deflated(Deflate::Zlib, &plain, &mut zlib);
            let mut inflated = Vec::new();
            flate2::read::ZlibDecoder::new(&zlib[..]).read_to_end(&mut inflated).unwrap();
            assert!([by_new_decoder, by_used_decoder, inflated].iter().all(|found| *found == plain), "round {round}");
        }
    }
}
