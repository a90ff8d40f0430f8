//! Moves the output of a peer that does not read to a temporary file, and reads it again when the socket has room.
//!
//! The file has the bytes as they were encoded. So this works in the middle of a frame and in every protocol, and needs
//! neither the topic nor the message to exist any longer. The file has no name, and so leaves nothing behind.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use futures_util::FutureExt as _;
use runtime::Task;
use tokio::task::JoinError;
use tracing::warn;

use crate::shared::Network;

/// All files together may have this fraction of the space that is free, so that they do not fill a bookie's disk.
const FREE_SPACE_DIVISOR: u64 = 10;

/// A file of this size is not appended to. Otherwise that of a peer that never catches up would grow for ever.
const FULL_FILE_BYTES: u64 = 8 << 20;

const READ_BYTES: usize = 128 << 10;

/// What stays in memory while the socket is full. Only a write tells when it has room again.
const KEPT_BYTES: usize = 4 << 10;

/// Bytes in a file: a part of the output, or a message that cannot be encoded yet because it waits for a window of its
/// protocol.
#[derive(Clone)]
pub struct Spilled {
    file: Arc<SpillFile>,
    offset: u64,
    bytes: usize,
}

/// Where the connections of a process spill their output.
pub(crate) struct SpillFolder {
    path: PathBuf,
    used_bytes: AtomicU64,
    /// Whether the last attempt has failed, so that only the first failure is logged.
    is_failing: AtomicBool,
}

/// The oldest part of a connection's output. Nothing that is newer may be written while it has bytes or is appending.
pub(crate) struct Spill {
    folder: Arc<SpillFolder>,
    /// What the socket has not accepted, and its size. No part is empty.
    parts: VecDeque<Spilled>,
    len: usize,
    /// A copy of the beginning of the first part.
    front: Bytes,
    appending: Option<Task<io::Result<Spilled>>>,
    reading: Option<Task<io::Result<Bytes>>>,
}

struct SpillFile {
    file: File,
    folder: Arc<SpillFolder>,
    /// Its part of [`SpillFolder::used_bytes`].
    bytes: AtomicU64,
}

impl Spilled {
    /// Writes messages to the file of `earlier`, or to a new one. Only one write to a file may be in progress. It returns
    /// `None` after a failure, which is logged.
    pub async fn write(network: Network, earlier: Option<Spilled>, messages: Vec<Bytes>) -> Option<Vec<Spilled>> {
        let folder = network.spill_folder();
        let (own, sizes) = (Arc::clone(folder), Vec::from_iter(messages.iter().map(Bytes::len)));
        let writing = runtime::blocking("spilling messages", move || own.write(earlier, &messages));
        let Spilled { file, offset: mut end, .. } = folder.report(writing.await)?;
        let spilled = sizes.into_iter().map(|bytes| {
            end += bytes as u64;
            Spilled { file: Arc::clone(&file), offset: end - bytes as u64, bytes }
        });
        Some(spilled.collect())
    }

    /// Returns the message.
    pub async fn read(self) -> io::Result<Bytes> {
        self.begin_read().await?
    }

    fn begin_read(self) -> Task<io::Result<Bytes>> {
        runtime::blocking("reading spilled output", move || {
            let mut buffer = vec![0; self.bytes];
            self.file.file.read_exact_at(&mut buffer, self.offset).map(|()| Bytes::from(buffer))
        })
    }
}

impl SpillFolder {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, used_bytes: AtomicU64::new(0), is_failing: AtomicBool::new(false) }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Relaxed)
    }

    /// Takes the outcome of a job that has called [`Self::write`], and logs the first of a series of failures.
    fn report(&self, outcome: Result<io::Result<Spilled>, JoinError>) -> Option<Spilled> {
        let outcome = outcome.unwrap_or_else(|error| Err(error.into()));
        if let (false, Err(error)) = (self.is_failing.swap(outcome.is_err(), Relaxed), &outcome) {
            let folder = self.path.display();
            warn!(%folder, %error, "cannot move the messages of slow consumers to disk; other consumers may wait");
        }
        outcome.ok()
    }

    /// Appends `pieces` to the file of `earlier`, or to a new one. It blocks.
    fn write(self: Arc<Self>, earlier: Option<Spilled>, pieces: &[Bytes]) -> io::Result<Spilled> {
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        let space = rustix::fs::statvfs(&self.path)?;
        if self.used_bytes() + bytes as u64 > space.f_bavail.saturating_mul(space.f_frsize) / FREE_SPACE_DIVISOR {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "they would take more than a tenth of the free space",
            ));
        }
        let file = match earlier.map(|earlier| earlier.file).filter(|file| file.bytes.load(Relaxed) < FULL_FILE_BYTES) {
            Some(file) => file,
            None => {
                let file = tempfile::tempfile_in(&self.path)?;
                Arc::new(SpillFile { file, folder: Arc::clone(&self), bytes: AtomicU64::new(0) })
            }
        };
        let offset = file.bytes.fetch_add(bytes as u64, Relaxed);
        self.used_bytes.fetch_add(bytes as u64, Relaxed);
        let mut at = offset;
        for piece in pieces {
            file.file.write_all_at(piece, at)?;
            at += piece.len() as u64;
        }
        Ok(Spilled { file, offset, bytes })
    }
}

impl Spill {
    pub(crate) fn new(folder: Arc<SpillFolder>) -> Self {
        Self { folder, parts: VecDeque::new(), len: 0, front: Bytes::new(), appending: None, reading: None }
    }

    /// The spilled bytes that the socket has not accepted.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_appending(&self) -> bool {
        self.appending.is_some()
    }

    /// Starts to append at least one byte. The caller keeps the bytes until [`Self::poll_appended`].
    pub(crate) fn append(&mut self, pieces: Vec<Bytes>) {
        assert!(!self.is_appending(), "the output is appended twice");
        let (folder, earlier) = (Arc::clone(&self.folder), self.parts.back().cloned());
        self.appending = Some(runtime::blocking("spilling output", move || folder.write(earlier, &pieces)));
    }

    /// Ready with the number of bytes that have been appended, which is 0 after a failure.
    pub(crate) fn poll_appended(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        let Some(appending) = &mut self.appending else { return Poll::Pending };
        let outcome = ready!(appending.poll_unpin(cx));
        self.appending = None;
        let Some(part) = self.folder.report(outcome) else { return Poll::Ready(0) };
        let bytes = part.bytes;
        self.len += bytes;
        self.parts.push_back(part);
        Poll::Ready(bytes)
    }

    /// Returns the next bytes for the socket. There must be some.
    pub(crate) fn poll_front(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        if self.front.is_empty() {
            let first = self.parts.front().expect("there are spilled bytes");
            let next = || Spilled { bytes: first.bytes.min(READ_BYTES), ..first.clone() }.begin_read();
            let reading = self.reading.get_or_insert_with(next);
            let outcome = ready!(reading.poll_unpin(cx));
            self.reading = None;
            self.front = outcome??;
        }
        Poll::Ready(Ok(&self.front))
    }

    /// Discards the bytes of [`Self::poll_front`] that the socket has accepted.
    pub(crate) fn advance(&mut self, bytes: usize) {
        self.front.advance(bytes);
        self.len -= bytes;
        let first = self.parts.front_mut().expect("the front is a part of it");
        first.offset += bytes as u64;
        first.bytes -= bytes;
        self.parts.pop_front_if(|first| first.bytes == 0);
    }

    /// Frees most of what was read, because the socket is full.
    pub(crate) fn shrink(&mut self) {
        if self.front.len() > KEPT_BYTES {
            self.front = Bytes::copy_from_slice(&self.front[..KEPT_BYTES]);
        }
    }
}

impl Drop for SpillFile {
    fn drop(&mut self) {
        self.folder.used_bytes.fetch_sub(self.bytes.load(Relaxed), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    async fn append(spill: &mut Spill, bytes: &[u8]) -> usize {
        spill.append(bytes.chunks(100_000).map(Bytes::copy_from_slice).collect());
        poll_fn(|cx| spill.poll_appended(cx)).await
    }

    #[tokio::test]
    async fn what_is_read_again_equals_what_was_appended_however_the_socket_takes_it() {
        let directory = tempfile::tempdir().unwrap();
        let folder = Arc::new(SpillFolder::new(directory.path().to_owned()));
        let bytes = Vec::from_iter((0..900_000_u32).map(|at| (at % 251) as u8));
        let (mut spill, mut written) = (Spill::new(Arc::clone(&folder)), Vec::new());
        assert_eq!(append(&mut spill, &bytes[..500_000]).await, 500_000);
        for (round, accepted) in [1, 70_000, 5000, usize::MAX].into_iter().cycle().enumerate() {
            if round == 5 {
                assert_eq!(append(&mut spill, &bytes[500_000..]).await, 400_000);
            }
            if spill.len() == 0 {
                break;
            }
            let front = poll_fn(|cx| spill.poll_front(cx).map_ok(<[u8]>::to_vec)).await.unwrap();
            written.extend_from_slice(&front[..accepted.min(front.len())]);
            spill.advance(accepted.min(front.len()));
            spill.shrink();
        }
        assert!(written == bytes);
        assert_eq!((folder.used_bytes(), std::fs::read_dir(directory.path()).unwrap().count()), (0, 0));
    }

    #[tokio::test]
    async fn the_files_of_a_peer_that_never_catches_up_do_not_grow() {
        const MIB: usize = 1 << 20;
        let directory = tempfile::tempdir().unwrap();
        let folder = Arc::new(SpillFolder::new(directory.path().to_owned()));
        let (mut spill, bytes, mut most) = (Spill::new(Arc::clone(&folder)), vec![7; MIB], 0);
        for _ in 0..20 {
            append(&mut spill, &bytes).await;
            most = folder.used_bytes().max(most);
            while spill.len() > MIB {
                let read = poll_fn(|cx| spill.poll_front(cx).map_ok(<[u8]>::len)).await.unwrap();
                spill.advance(read);
            }
        }
        assert_eq!(most, 9 << 20);
    }

    #[tokio::test]
    async fn nothing_is_appended_without_a_folder_or_beyond_a_tenth_of_its_free_space() {
        let directory = tempfile::tempdir().unwrap();
        for (path, used_bytes) in [(directory.path().join("missing"), 0), (directory.path().to_owned(), u64::MAX / 2)] {
            let folder = SpillFolder { used_bytes: AtomicU64::new(used_bytes), ..SpillFolder::new(path) };
            let mut spill = Spill::new(Arc::new(folder));
            assert_eq!((append(&mut spill, b"bytes").await, spill.len()), (0, 0));
        }
    }
}
