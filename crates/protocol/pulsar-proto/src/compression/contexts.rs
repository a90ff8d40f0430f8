//! Reuses the state of zstd and of the deflate encoder. Setting it up costs more than a small batch does.
//!
//! The other codecs have at most a few small tables, which they would have to clear anyway.

use std::collections::VecDeque;
use std::io::Cursor;
use std::sync::{Mutex, MutexGuard, PoisonError};

use flate2::{Compress, Compression, FlushCompress, Status};
use zstd_safe::zstd_sys::ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall;
use zstd_safe::{CCtx, DCtx};

/// The most unused contexts of each kind. One takes at most about 2 MB.
const MAX_UNUSED: usize = 8;

/// The window that RFC 8878 asks every decoder to support. Compressors do not exceed it by default.
const ZSTD_WINDOW_BYTES: usize = 8 << 20;
const ZSTD_LEVEL: i32 = 1;

/// The output for a frame that does not tell its size starts at this multiple of the frame, and grows by it.
const ZSTD_EXPANSION: usize = 8;

static ZSTD_DECODERS: Unused<(), DCtx<'static>> = Unused::new();
static ZSTD_ENCODERS: Unused<(), CCtx<'static>> = Unused::new();
static DEFLATE_ENCODERS: Unused<Deflate, Compress> = Unused::new();

/// The forms of a deflate stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Deflate {
    /// With the header and the checksum of zlib, at the default level.
    Zlib,
    /// The same at the fastest level.
    FastZlib,
    /// Without them, at the fastest level.
    Raw,
}

/// Why a zstd frame was not read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ZstdError {
    #[error("the content is larger than the limit")]
    TooLarge,
    #[error("the window has {bytes} bytes, and the limit is {limit_bytes}")]
    Window { bytes: u64, limit_bytes: u64 },
    #[error("{0}")]
    Corrupt(&'static str),
}

/// Frees the contexts that are kept for reuse.
pub fn release() {
    ZSTD_DECODERS.lock().clear();
    ZSTD_ENCODERS.lock().clear();
    DEFLATE_ENCODERS.lock().clear();
}

/// Takes one zstd frame from `input`, and appends its content to `out`, which may grow to `limit_bytes`.
///
/// The frame is decoded in one step, so `out` is the decoder's only window.
pub fn read_zstd_frame(input: &mut &[u8], out: &mut Vec<u8>, limit_bytes: usize) -> Result<(), ZstdError> {
    check_zstd_window(input, ZSTD_WINDOW_BYTES.max(limit_bytes) as u64)?;
    let corrupt = |code| ZstdError::Corrupt(zstd_safe::get_error_name(code));
    let frame;
    (frame, *input) = input.split_at(zstd_safe::find_frame_compressed_size(input).map_err(corrupt)?);
    let start = out.len();
    let room = limit_bytes.saturating_sub(start);
    let mut expected_bytes = match zstd_safe::get_frame_content_size(frame) {
        Ok(Some(bytes)) if bytes > room as u64 => return Err(ZstdError::TooLarge),
        Ok(Some(bytes)) => bytes as usize,
        Ok(None) | Err(_) => frame.len().saturating_mul(ZSTD_EXPANSION),
    };
    let mut decoder = ZSTD_DECODERS.take(&()).unwrap_or_default();
    let outcome = loop {
        out.reserve_exact(expected_bytes.min(room));
        let spare_bytes = out.capacity() - start;
        match decoder.decompress(&mut end_of(out), frame) {
            Ok(bytes) if bytes <= room => break Ok(()),
            Err(code) if !zstd_safe::is_error_kind(code, ZSTD_error_dstSize_tooSmall) => break Err(corrupt(code)),
            Err(_) if spare_bytes < room => expected_bytes = (spare_bytes + 1).saturating_mul(ZSTD_EXPANSION),
            Ok(_) | Err(_) => break Err(ZstdError::TooLarge),
        }
    };
    ZSTD_DECODERS.keep((), decoder);
    outcome
}

/// Refuses a window that the streaming decoders of clients would have to allocate (RFC 8878, 3.1.1.1.2).
fn check_zstd_window(frame: &[u8], limit_bytes: u64) -> Result<(), ZstdError> {
    const SINGLE_SEGMENT: u8 = 0x20;
    let [0x28, 0xb5, 0x2f, 0xfd, flags, window, ..] = *frame else { return Ok(()) };
    let bytes = u64::from(8 + (window & 7)) << (7 + (window >> 3));
    if flags & SINGLE_SEGMENT == 0 && bytes > limit_bytes {
        return Err(ZstdError::Window { bytes, limit_bytes });
    }
    Ok(())
}

/// Appends `input` to `out` as one zstd frame.
pub fn write_zstd_frame(input: &[u8], out: &mut Vec<u8>) {
    let mut encoder = ZSTD_ENCODERS.take(&()).unwrap_or_default();
    out.reserve(zstd_safe::compress_bound(input.len()));
    encoder.compress(&mut end_of(out), input, ZSTD_LEVEL).expect("the output has the largest size");
    ZSTD_ENCODERS.keep((), encoder);
}

fn end_of(buffer: &mut Vec<u8>) -> Cursor<&mut Vec<u8>> {
    let mut cursor = Cursor::new(buffer);
    cursor.set_position(cursor.get_ref().len() as u64);
    cursor
}

/// Appends `input` to `out` as a complete deflate stream.
pub fn write_deflated(form: Deflate, input: &[u8], out: &mut Vec<u8>) {
    let mut encoder = DEFLATE_ENCODERS.take(&form).unwrap_or_else(|| match form {
        Deflate::Zlib => Box::new(Compress::new(Compression::default(), true)),
        Deflate::FastZlib => Box::new(Compress::new(Compression::fast(), true)),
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
    use std::io::Read as _;

    use super::*;

    #[test]
    fn a_frame_without_a_size_is_appended_up_to_the_limit() {
        // A window of 128 KiB, and a last block that repeats one byte as often.
        let frame = [0x28, 0xb5, 0x2f, 0xfd, 0, 7 << 3, 0x03, 0x00, 0x10, b'a'];
        let mut out = vec![b'a'];
        assert_eq!(read_zstd_frame(&mut &frame[..], &mut out, 1 << 17), Err(ZstdError::TooLarge));
        assert!(out.capacity() <= 1 << 17);
        assert_eq!(read_zstd_frame(&mut &frame[..], &mut out, (1 << 17) + 1), Ok(()));
        assert_eq!(out, vec![b'a'; (1 << 17) + 1]);
    }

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
            let mut by_new_decoder = Vec::with_capacity(plain.len());
            zstd_safe::decompress(&mut by_new_decoder, &zstd).unwrap();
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
