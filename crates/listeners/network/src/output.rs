//! The write buffer of a connection: encoded commands in one buffer, interleaved with large payloads that are not
//! copied.

use std::collections::VecDeque;
use std::io::IoSlice;

use broker::api::unpinned;
use bytes::{Buf, Bytes, BytesMut};

/// Payloads up to this size are copied after their command. For them a copy is cheaper than two more slices in a
/// vectored write, which cost about 50 ns to build and import, as much as copying 512 bytes.
const COPY_LIMIT: usize = 512;

/// Maximum capacity, in bytes, that the command buffer retains while it is empty.
const KEPT_WHEN_EMPTY: usize = 16 * 1024;

/// Maximum number of slices in one vectored write.
pub(crate) const MAX_SLICES: usize = 64;

/// The bytes that are waiting to be written to the socket.
///
/// Invariant: `head` holds exactly the bytes counted by `parts[..].head` and `tail`, in this order.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// The encoded commands, and the small payloads that were copied behind them.
    head: BytesMut,
    parts: VecDeque<OutputChunk>,
    /// Number of bytes in `head` that follow the last part.
    tail: usize,
    len: usize,
}

/// `head` bytes of encoded commands, followed by one payload that is not copied.
#[derive(Debug)]
struct OutputChunk {
    head: usize,
    payload: Bytes,
}

impl Output {
    /// Number of bytes waiting to be written.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends what `encode` appends to the buffer it is given.
    #[inline]
    pub(crate) fn encode(&mut self, encode: impl FnOnce(&mut BytesMut)) {
        let before = self.head.len();
        encode(&mut self.head);
        let added = self.head.len() - before;
        self.tail += added;
        self.len += added;
    }

    /// Appends a message payload. It is copied only if it has at most [`COPY_LIMIT`] bytes.
    #[inline]
    pub(crate) fn payload(&mut self, payload: Bytes) {
        if payload.len() <= COPY_LIMIT {
            return self.encode(|head| head.extend_from_slice(&payload));
        }
        self.len += payload.len();
        self.parts.push_back(OutputChunk { head: std::mem::take(&mut self.tail), payload });
    }

    /// Fills `slices` with the next bytes to write and returns how many slices are used.
    #[inline]
    pub(crate) fn slices<'a>(&'a self, slices: &mut [IoSlice<'a>; MAX_SLICES]) -> usize {
        let mut used = 0;
        let mut head = &self.head[..];
        let mut add = |bytes: &'a [u8]| {
            if !bytes.is_empty() {
                slices[used] = IoSlice::new(bytes);
                used += 1;
            }
        };
        for part in self.parts.iter().take(MAX_SLICES / 2) {
            let (command, rest) = head.split_at(part.head);
            head = rest;
            add(command);
            add(&part.payload);
        }
        if self.parts.len() < MAX_SLICES / 2 {
            add(head);
        }
        used
    }

    /// Copies payloads out of the larger buffers that they are slices of, so that a slow peer does not keep those
    /// buffers alive; see [`unpinned`].
    pub(crate) fn unpin(&mut self) {
        for part in &mut self.parts {
            part.payload = unpinned(std::mem::take(&mut part.payload));
        }
    }

    /// Returns all bytes in their order. Only the commands are copied.
    pub(crate) fn pieces(&self) -> Vec<Bytes> {
        let mut head = Bytes::copy_from_slice(&self.head);
        let mut pieces =
            Vec::from_iter(self.parts.iter().flat_map(|part| [head.split_to(part.head), part.payload.clone()]));
        pieces.push(head);
        pieces
    }

    /// Discards the first `written` bytes, which the socket has accepted.
    #[inline]
    pub(crate) fn advance(&mut self, mut written: usize) {
        self.len -= written;
        while let Some(part) = self.parts.front_mut() {
            let command = part.head.min(written);
            self.head.advance(command);
            part.head -= command;
            written -= command;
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

    /// Frees the buffers if they are empty. This is only useful for a connection that has become idle.
    pub(crate) fn release_memory(&mut self) {
        if self.is_empty() {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The output equals the input, however the socket splits the writes.
        #[test]
        fn output_preserves_bytes_and_order(
            pieces in prop::collection::vec((any::<bool>(), 0usize..1500), 0..200),
            portions in prop::collection::vec(1usize..4000, 1..20),
        ) {
            let mut output = Output::default();
            let mut expected = Vec::new();
            for (n, (is_payload, len)) in pieces.iter().enumerate() {
                let bytes = vec![n as u8; *len];
                expected.extend_from_slice(&bytes);
                if *is_payload {
                    output.payload(Bytes::from(bytes));
                } else {
                    output.encode(|head| head.extend_from_slice(&bytes));
                }
            }
            prop_assert_eq!(output.len(), expected.len());
            prop_assert_eq!(&output.pieces().concat(), &expected);
            let mut got = Vec::new();
            for portion in portions.iter().cycle() {
                if output.is_empty() {
                    break;
                }
                let mut slices = [IoSlice::new(&[]); MAX_SLICES];
                let used = output.slices(&mut slices);
                prop_assert!(used > 0);
                let offered: Vec<u8> = slices[..used].iter().flat_map(|s| s.iter().copied()).collect();
                let written = offered.len().min(*portion);
                got.extend_from_slice(&offered[..written]);
                output.advance(written);
                if written % 3 == 0 {
                    output.unpin();
                }
            }
            prop_assert_eq!(got, expected);
        }
    }
}
