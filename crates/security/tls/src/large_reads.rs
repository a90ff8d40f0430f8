//! Buffers socket reads below a TLS session, which otherwise reads only 4 KiB at a time.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// The read size: four TLS records. Larger reads save little compared with the cost of decryption.
const BLOCK: usize = 64 * 1024;

/// A socket wrapper that reads large blocks while much data arrives. An idle socket holds no buffer.
#[derive(Debug)]
pub struct LargeReads<S> {
    socket: S,
    /// Data that was read from the socket and not yet passed on.
    block: BytesMut,
    /// Whether the last read filled its whole buffer.
    is_busy: bool,
}

impl<S> LargeReads<S> {
    pub fn new(socket: S) -> Self {
        Self { socket, block: BytesMut::new(), is_busy: false }
    }

    pub fn get_ref(&self) -> &S {
        &self.socket
    }

    pub fn get_mut(&mut self) -> &mut S {
        &mut self.socket
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LargeReads<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, block, is_busy } = &mut *self;
        if block.is_empty() {
            if !*is_busy {
                let before = buf.filled().len();
                ready!(Pin::new(socket).poll_read(cx, buf))?;
                *is_busy = buf.filled().len() > before && buf.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            block.reserve(BLOCK);
            let read = pin!(socket.read_buf(block)).poll(cx);
            *is_busy = matches!(read, Poll::Ready(Ok(BLOCK..)));
            if !matches!(read, Poll::Ready(Ok(1..))) {
                *block = BytesMut::new();
            }
            ready!(read)?;
        }
        let taken = block.len().min(buf.remaining());
        buf.put_slice(&block[..taken]);
        block.advance(taken);
        if block.is_empty() && !*is_busy {
            *block = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LargeReads<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        /// For any write and read sizes, all bytes arrive in order and the buffer is released at the end.
        #[test]
        fn bytes_arrive_as_they_were_sent(
            sent in prop::collection::vec(1usize..200_000, 1..6),
            asked in prop::collection::vec(1usize..20_000, 1..6),
        ) {
            let expected: Vec<u8> = (0..sent.iter().sum::<usize>()).map(|n| (n % 251) as u8).collect();
            let got = tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
                let (mut there, here) = tokio::io::duplex(100_000);
                let all = expected.clone();
                tokio::spawn(async move {
                    let mut rest = &all[..];
                    for size in sent {
                        there.write_all(&rest[..size]).await.unwrap();
                        rest = &rest[size..];
                    }
                });
                let mut reads = LargeReads::new(here);
                let mut got = Vec::new();
                for size in asked.iter().cycle() {
                    let mut part = vec![0; *size];
                    let read = reads.read(&mut part).await.unwrap();
                    if read == 0 {
                        break;
                    }
                    got.extend_from_slice(&part[..read]);
                }
                assert_eq!(reads.block.capacity(), 0);
                got
            });
            prop_assert!(got == expected);
        }
    }
}
