//! The write buffer of a connection, for vectored writes. The *head* buffer holds everything that is copied (frame
//! headers, fields and small payloads); large payloads stay slices of their own buffers and are written between its
//! parts.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

/// Payloads up to this size are copied after their head, because such a copy costs less than two more slices in a
/// vectored write.
const COPY_LIMIT: usize = 512;

/// The capacity of the head buffer that is kept while there is nothing to write.
const KEPT_WHEN_EMPTY: usize = 16 << 10;

/// Frames to be written, in order.
///
/// Invariant: `head` holds exactly the bytes counted by `parts[..].head` and `tail`, in this order.
#[derive(Debug, Default)]
pub struct Output {
    head: BytesMut,
    parts: VecDeque<OutputPart>,
    /// The number of bytes of `head` after the last part.
    tail: usize,
    /// The total number of bytes still to be written.
    len: usize,
}

/// A number of bytes of the head buffer, followed by a payload that is referenced rather than copied.
#[derive(Debug)]
struct OutputPart {
    head: usize,
    payload: Bytes,
    /// Whether the payload has its own allocation, rather than being a slice of a larger buffer.
    is_detached: bool,
}

impl Output {
    /// The number of bytes still to be written.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends a copy of `bytes`.
    #[inline]
    pub fn put(&mut self, bytes: &[u8]) {
        self.head.extend_from_slice(bytes);
        self.tail += bytes.len();
        self.len += bytes.len();
    }

    /// Appends `payload`, copying it only if it is small enough that a copy is cheaper.
    #[inline]
    pub fn payload(&mut self, payload: &Bytes) {
        if payload.len() <= COPY_LIMIT {
            return self.put(payload);
        }
        self.len += payload.len();
        let head = std::mem::take(&mut self.tail);
        self.parts.push_back(OutputPart { head, payload: payload.clone(), is_detached: false });
    }

    /// Fills `slices` with the next bytes to write and returns how many slices were used. That is at least one if there
    /// is something to write and `slices` has at least two elements.
    pub fn slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut used = 0;
        let mut head = &self.head[..];
        for part in &self.parts {
            let (before, rest) = head.split_at(part.head);
            for bytes in [before, &part.payload] {
                if used == slices.len() {
                    return used;
                }
                if !bytes.is_empty() {
                    slices[used] = IoSlice::new(bytes);
                    used += 1;
                }
            }
            head = rest;
        }
        if used < slices.len() && !head.is_empty() {
            slices[used] = IoSlice::new(head);
            used += 1;
        }
        used
    }

    /// Drops the first `written` bytes, which the socket has accepted.
    ///
    /// # Panics
    /// If `written` is more than [`Output::len`].
    pub fn advance(&mut self, mut written: usize) {
        assert!(written <= self.len, "wrote {written} bytes of {}", self.len);
        self.len -= written;
        while let Some(part) = self.parts.front_mut() {
            let before = part.head.min(written);
            self.head.advance(before);
            part.head -= before;
            written -= before;
            let payload = if part.head == 0 { part.payload.len().min(written) } else { 0 };
            part.payload.advance(payload);
            written -= payload;
            if part.head > 0 || !part.payload.is_empty() {
                return;
            }
            self.parts.pop_front();
        }
        self.head.advance(written);
        self.tail -= written;
        if self.len == 0 && self.head.capacity() > KEPT_WHEN_EMPTY {
            self.head = BytesMut::new();
        }
    }

    /// Copies each payload, once, out of the buffer that it is a slice of, so that a slow peer does not keep those
    /// buffers alive.
    pub fn detach_payloads(&mut self) {
        for part in self.parts.iter_mut().filter(|part| !part.is_detached) {
            part.payload = Bytes::copy_from_slice(&part.payload);
            part.is_detached = true;
        }
    }

    /// Releases the memory kept for future frames. Call this when a connection has become idle.
    pub fn release_memory(&mut self) {
        if self.is_empty() {
            *self = Output::default();
        }
    }

    /// Copies everything into one buffer. For tests and rare messages.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.len);
        let mut head = &self.head[..];
        for part in &self.parts {
            let (before, rest) = head.split_at(part.head);
            bytes.extend_from_slice(before);
            bytes.extend_from_slice(&part.payload);
            head = rest;
        }
        bytes.extend_from_slice(head);
        bytes.freeze()
    }
}
