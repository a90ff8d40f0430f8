//! What is to be written to a socket: encoded heads in one buffer, entries as slices between them.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

/// Payloads up to this size are copied behind their head: below it, a copy costs less than two more slices in a vectored write.
const COPY_LIMIT: usize = 512;

/// Memory for heads that is kept while there is nothing to write.
const KEPT_WHEN_EMPTY: usize = 16 << 10;

/// Frames to be written, in order.
///
/// Invariant: `head` holds exactly the bytes counted by `parts[..].head` and `tail`, in this order.
#[derive(Debug, Default)]
pub struct Output {
    head: BytesMut,
    parts: VecDeque<Part>,
    /// Bytes of `head` behind the last part.
    tail: usize,
    len: usize,
}

/// Encoded bytes followed by a payload that stays where it is.
#[derive(Debug)]
struct Part {
    head: usize,
    payload: Bytes,
    /// Whether it is no slice of a larger buffer.
    is_own: bool,
}

impl Output {
    /// Bytes to be written.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Copies `bytes` behind everything else.
    #[inline]
    pub fn put(&mut self, bytes: &[u8]) {
        self.head.extend_from_slice(bytes);
        self.tail += bytes.len();
        self.len += bytes.len();
    }

    /// Appends `payload`, copied only if that is cheaper than not to.
    #[inline]
    pub fn payload(&mut self, payload: &Bytes) {
        if payload.len() <= COPY_LIMIT {
            return self.put(payload);
        }
        self.len += payload.len();
        let head = std::mem::take(&mut self.tail);
        self.parts.push_back(Part { head, payload: payload.clone(), is_own: false });
    }

    /// Fills `slices` with the next bytes to write and returns how many slices are used: at least one, if there is something to
    /// write and room for two slices.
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

    /// Forgets `written` bytes.
    ///
    /// # Panics
    /// If that is more than [`Output::len`].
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

    /// Copies payloads out of the buffers they are slices of, each once: a peer that reads slowly must not keep those.
    pub fn unpin(&mut self) {
        for part in self.parts.iter_mut().filter(|part| !part.is_own) {
            part.payload = Bytes::copy_from_slice(&part.payload);
            part.is_own = true;
        }
    }

    /// Gives back the memory kept for the next frames; for a connection that has fallen silent.
    pub fn release_memory(&mut self) {
        if self.is_empty() {
            *self = Output::default();
        }
    }

    /// Everything in one piece. Copies; for tests and for rare messages.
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
