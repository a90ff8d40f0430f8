//! Uploads a ledger: the data object in parts, and then the index. An upload holds two parts at a time, one that is
//! being filled and one that is being sent.

use std::time::Duration;

use bookkeeper_proto::wire::ReadPurpose;
use bookkeeper_proto::{EntryId, LedgerState};
use bytes::Bytes;
use ledger::{ErrorChain, Ledgers};
use managed_ledger::{OffloadedLedger, ReadError, StorageError, StorageErrorKind, Transfer};
use object_store::{Attributes, MultipartUpload, PutMultipartOptions, PutPayload};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::format::{ENTRY_HEADER_BYTES, Writer};
use crate::metrics::Counters;
use crate::settings;
use crate::store::{Names, Store};
use crate::thread::{Task, Thread};

/// The size of a part, which is the least that S3 accepts. Only a ledger of more than 40 GB needs larger ones.
pub(crate) const PART_BYTES: usize = 5 << 20;

/// S3 accepts 10 000 parts. The rest is left for the headers of blocks.
const MAX_PARTS: u64 = 9000;

/// The size of one read from bookies.
pub(crate) const READ_BYTES: usize = 1 << 20;

/// A rate limit that spreads transfers evenly.
pub(crate) struct Pacer {
    bytes_per_second: Option<u64>,
    /// When the bytes so far will have had their time.
    free_at: Mutex<Option<Instant>>,
}

impl Pacer {
    pub(crate) fn new(bytes_per_second: Option<u64>) -> Pacer {
        Pacer { bytes_per_second, free_at: Mutex::default() }
    }

    /// Waits for the turn of these bytes.
    pub(crate) async fn admit(&self, bytes: u64) {
        let Some(rate) = self.bytes_per_second else { return };
        let turn = {
            let (mut free_at, now) = (self.free_at.lock(), Instant::now());
            let turn = free_at.map_or(now, |free_at| free_at.max(now));
            *free_at = Some(turn + Duration::from_secs_f64(bytes as f64 / rate as f64));
            turn
        };
        tokio::time::sleep_until(turn).await;
    }
}

/// What one upload works with.
pub(crate) struct Upload<'a> {
    pub store: &'a Store,
    pub copy: &'a OffloadedLedger,
    pub bookies: &'a Ledgers,
    pub transfer: &'a Transfer,
    pub pacer: &'a Pacer,
    pub counters: &'a Counters,
    pub thread: &'a Thread,
}

impl Upload<'_> {
    pub(crate) async fn run(&self) -> Result<(), StorageError> {
        let names = Names::of(self.copy)?;
        self.store.check_directory().await?;
        let written = self.write(&names).await;
        // Also after a success: an earlier attempt, or a request that was repeated, may have begun another upload.
        let aborted = self.store.abort_uploads(&names).await;
        written.and(aborted)
    }

    async fn write(&self, names: &Names) -> Result<(), StorageError> {
        let ledger = self.copy.ledger;
        let metadata = self.bookies.metadata(ledger).await;
        let metadata = metadata.map_err(|source| source_error(&ReadError::Ledger { ledger, source }))?;
        let closed = metadata.and_then(|metadata| match metadata.state {
            LedgerState::Closed { last_entry, length } if last_entry.0 >= 0 => Some((metadata, last_entry, length)),
            _ => None,
        });
        let gone = || StorageError::new(StorageErrorKind::SourceLost, "the ledger is missing, empty or not closed");
        let (metadata, last, length) = closed.ok_or_else(gone)?;

        let data_bytes = length + (last.0 as u64 + 1) * ENTRY_HEADER_BYTES as u64;
        let mut data = Parts {
            upload: self,
            name: &names.data,
            part_bytes: PART_BYTES.max((data_bytes / MAX_PARTS) as usize),
            filling: Vec::new(),
            written_bytes: 0,
            multipart: None,
            sending: None,
        };
        let (mut writer, mut next) = (Writer::new(settings::read_bytes(&self.copy.store)), 0);
        let given_up = ledger::given_up_entries(&metadata).unwrap_or_default();
        while next <= last.0 {
            if given_up.contains(EntryId(next)) {
                if let Some(block) = writer.push(&[]) {
                    data.push(block).await?;
                }
                next += 1;
                continue;
            }
            let began = Instant::now();
            let entries = self.bookies.read_for(ReadPurpose::Offloading, ledger, EntryId(next), last, READ_BYTES).await;
            let entries = entries.map_err(|source| source_error(&ReadError::Ledger { ledger, source }))?;
            self.counters.update(|metrics| metrics.bookie_reads.add(began.elapsed()));
            let bytes = entries.iter().map(|entry| entry.payload().len() as u64).sum();
            self.pacer.admit(bytes).await;
            next += entries.len() as i64;
            for entry in entries {
                if let Some(block) = writer.push(&entry.payload()) {
                    data.push(block).await?;
                }
            }
            self.transfer.advance(bytes);
            self.counters.update(|metrics| metrics.offloaded_bytes += bytes);
            // Reads from a bookie in this process may never wait, and readers share the thread.
            tokio::task::yield_now().await;
        }
        let (block, index) = writer.finish(metadata);
        data.push(block).await?;
        data.finish().await?;
        let index_bytes = index.len() as u64;
        self.store.put(&names.index, index.into(), self.attributes("index")).await?;
        self.store.check_length(&names.index, index_bytes).await
    }

    fn attributes(&self, role: &'static str) -> Attributes {
        self.store.attributes(&self.copy.managed_ledger, role)
    }
}

pub(crate) fn source_error(error: &ReadError) -> StorageError {
    let kind = if error.lost().is_some() { StorageErrorKind::SourceLost } else { StorageErrorKind::Unavailable };
    StorageError::new(kind, ErrorChain(error).to_string())
}

/// Cuts a stream of blocks into parts of equal size, as some stores require, and sends them. An object that fits into
/// one part is sent with a single request.
struct Parts<'a> {
    upload: &'a Upload<'a>,
    name: &'a str,
    part_bytes: usize,
    filling: Vec<Bytes>,
    /// The bytes pushed so far, of which the last are in `filling`.
    written_bytes: u64,
    multipart: Option<Box<dyn MultipartUpload>>,
    sending: Option<Task<object_store::Result<()>>>,
}

impl Parts<'_> {
    async fn push(&mut self, mut block: Bytes) -> Result<(), StorageError> {
        while !block.is_empty() {
            let filled = (self.written_bytes % self.part_bytes as u64) as usize;
            if filled == 0 && !self.filling.is_empty() {
                self.send_part().await?;
            }
            let taken = block.split_to(block.len().min(self.part_bytes - filled));
            self.written_bytes += taken.len() as u64;
            self.filling.push(taken);
        }
        Ok(())
    }

    /// Starts sending what is in `filling`, after the previous part has arrived.
    async fn send_part(&mut self) -> Result<(), StorageError> {
        self.wait_for_part().await?;
        let (store, name) = (self.upload.store, self.name);
        let multipart = match self.multipart.take() {
            Some(multipart) => multipart,
            None => {
                let attributes = self.upload.attributes("data");
                let options = PutMultipartOptions { attributes, ..PutMultipartOptions::default() };
                let begun = store.client().await?.objects.put_multipart_opts(&name.into(), options).await;
                begun.map_err(|error| store.error("write", name, &error))?
            }
        };
        let part = self.multipart.insert(multipart).put_part(self.filling.drain(..).collect());
        self.sending = Some(self.upload.thread.run(async { Ok(part.await) }));
        Ok(())
    }

    async fn wait_for_part(&mut self) -> Result<(), StorageError> {
        let Some(part) = self.sending.take() else { return Ok(()) };
        part.await?.map_err(|error| self.upload.store.error("write", self.name, &error))
    }

    async fn finish(mut self) -> Result<(), StorageError> {
        let (store, name) = (self.upload.store, self.name);
        if self.multipart.is_some() {
            self.send_part().await?;
            self.wait_for_part().await?;
        }
        match &mut self.multipart {
            Some(multipart) => drop(multipart.complete().await.map_err(|error| store.error("write", name, &error))?),
            None => store.put(name, PutPayload::from_iter(self.filling), self.upload.attributes("data")).await?,
        }
        store.check_length(name, self.written_bytes).await
    }
}
