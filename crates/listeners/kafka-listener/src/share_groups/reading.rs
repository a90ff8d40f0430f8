//! Reads the record batches for acquired offsets.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{Fetch, FetchError, FetchedEntry, IsolationLevel, LogHandle, Translator};
use bytes::Bytes;
use kafka_protocol::messages::share_fetch_response::AcquiredRecords;
use kafka_records::{Converted, OffsetRange, ReadOptions, to_batch};
use pulsar_proto::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::CompressionType;
use tokio::time::timeout;

use super::partition::Holder;
use super::window::{Acquired, Verdict};
use crate::records::{Prefixes, in_background, joined_batch, read_options};
use crate::{Code, Cx, Refusal};

/// The subscription has already applied the group's isolation level.
const ISOLATION: IsolationLevel = IsolationLevel::ReadUncommitted;

/// How long records stay locked while a dispatch rate keeps them from being read.
const MAX_THROTTLED: Duration = Duration::from_millis(500);

/// What a response carries for one partition. The batches may also hold records that were not acquired.
#[derive(Default)]
pub(super) struct Records {
    pub(super) batches: Vec<Bytes>,
    pub(super) acquired: Vec<AcquiredRecords>,
}

/// Sorts acquired records into those that are sent, those that no longer exist, and those that are not read yet.
struct Reading {
    unread: VecDeque<Acquired>,
    records: Records,
    missing: Vec<Acquired>,
    bytes_left: usize,
}

/// Reads about `max_bytes` of the acquired records, and unlocks the others.
pub(super) async fn read(
    cx: &Cx,
    log: &mut LogHandle,
    translator: &Arc<Translator>,
    holder: &Holder,
    acquired: Vec<Acquired>,
    max_bytes: usize,
) -> Result<Records, Refusal> {
    let mut reading =
        Reading { unread: acquired.into(), records: Records::default(), missing: Vec::new(), bytes_left: max_bytes };
    let outcome = reading.run(log, translator, read_options(&cx.shared, true)).await;
    let missing = reading.missing.into_iter().map(|run| (run.offsets, Verdict::Finish));
    let verdicts: Vec<_> =
        missing.chain(reading.unread.into_iter().map(|run| (run.offsets, Verdict::Unsent))).collect();
    if !verdicts.is_empty() {
        // This fails only if the locks have ended anyway.
        let _ = holder.settle(&verdicts);
    }
    match outcome {
        Err(error) if reading.records.acquired.is_empty() => {
            let code =
                if matches!(error, FetchError::Moved) { Code::NotLeaderOrFollower } else { Code::KafkaStorageError };
            Err(Refusal::new(code, error.to_string()))
        }
        Ok(()) | Err(_) => Ok(reading.records),
    }
}

impl Reading {
    async fn run(
        &mut self,
        log: &mut LogHandle,
        translator: &Arc<Translator>,
        options: ReadOptions,
    ) -> Result<(), FetchError> {
        while self.bytes_left > 0
            && let Some(offset) = self.unread.front().map(|run| run.offsets.start)
        {
            let fetched = match log.fetch(Fetch { offset, max_bytes: self.bytes_left, isolation: ISOLATION }).await {
                Err(FetchError::OutOfRange(offsets)) if offsets.start > offset => {
                    self.skip_before(offsets.start);
                    continue;
                }
                fetched => fetched?,
            };
            if fetched.next_offset <= offset {
                tokio::task::yield_now().await;
                match timeout(MAX_THROTTLED, log.wait_beyond(offset, ISOLATION)).await {
                    Ok(()) => continue,
                    Err(_) => break,
                }
            }
            let wanted: Vec<_> = fetched.entries.into_iter().filter(|entry| self.wants(entry)).collect();
            let (count, max_bytes) = (wanted.len(), self.bytes_left);
            let prefixes = Prefixes::of(&wanted, translator).await?;
            let converted = if options.codec.is_some() || wanted.iter().any(is_compressed) {
                in_background(move || convert(wanted, max_bytes, &prefixes, &options)).await.ok_or(FetchError::Moved)?
            } else {
                convert(wanted, max_bytes, &prefixes, &options)
            };
            let is_complete = converted.len() == count;
            for (entry, converted) in converted {
                if self.bytes_left == 0 {
                    return Ok(());
                }
                let batch = match converted {
                    Converted::Batch(batch) => Some(batch),
                    Converted::Hidden => None,
                    Converted::LastChunk(message) => {
                        let prefixes = Prefixes::of(std::slice::from_ref(&entry), translator).await?;
                        Box::pin(joined_batch(log, &entry, &message, prefixes.options(&entry, &options))).await?
                    }
                };
                self.skip_before(entry.first_offset);
                match batch {
                    Some(batch) => self.send(batch, entry.next_offset()),
                    None => self.skip_before(entry.next_offset()),
                }
            }
            if is_complete {
                self.skip_before(fetched.next_offset);
            }
        }
        Ok(())
    }

    fn wants(&self, entry: &FetchedEntry) -> bool {
        let next = self.unread.partition_point(|run| run.offsets.end <= entry.first_offset);
        self.unread.get(next).is_some_and(|run| run.offsets.start < entry.next_offset())
    }

    /// Notes that the unread records before `end` have been deleted or compacted away.
    fn skip_before(&mut self, end: u64) {
        while let Some(run) = self.take_before(end) {
            self.missing.push(run);
        }
    }

    /// Adds a batch that holds the unread records before `end`.
    fn send(&mut self, batch: Bytes, end: u64) {
        self.bytes_left = self.bytes_left.saturating_sub(batch.len());
        self.records.batches.push(batch);
        while let Some(Acquired { offsets, deliveries }) = self.take_before(end) {
            let (first, last, count) = (offsets.start as i64, offsets.end as i64 - 1, deliveries as i16);
            match self.records.acquired.last_mut() {
                Some(before) if before.last_offset + 1 == first && before.delivery_count == count => {
                    before.last_offset = last
                }
                _ => self.records.acquired.push(
                    AcquiredRecords::default()
                        .with_first_offset(first)
                        .with_last_offset(last)
                        .with_delivery_count(count),
                ),
            }
        }
    }

    fn take_before(&mut self, end: u64) -> Option<Acquired> {
        let run = self.unread.front_mut().filter(|run| run.offsets.start < end)?;
        if run.offsets.end <= end {
            return self.unread.pop_front();
        }
        Some(Acquired { offsets: std::mem::replace(&mut run.offsets.start, end)..end, deliveries: run.deliveries })
    }
}

/// Converts entries until their batches have `max_bytes`.
fn convert(
    entries: Vec<FetchedEntry>,
    max_bytes: usize,
    prefixes: &Prefixes,
    options: &ReadOptions,
) -> Vec<(FetchedEntry, Converted)> {
    let (mut all, mut bytes) = (Vec::new(), 0);
    for entry in entries {
        let offsets = OffsetRange { first: entry.first_offset, count: entry.facts.messages };
        let converted = to_batch(&entry.payload, offsets, &prefixes.options(&entry, options));
        if let Converted::Batch(batch) = &converted {
            bytes += batch.len();
        }
        all.push((entry, converted));
        if bytes >= max_bytes {
            break;
        }
    }
    all
}

fn is_compressed(entry: &FetchedEntry) -> bool {
    let Ok(block) = PayloadBlock::parse(entry.payload.clone()) else { return false };
    let metadata = block.metadata().ok().and_then(|metadata| MetadataPeek::parse(metadata).ok());
    metadata.is_some_and(|metadata| metadata.compression != CompressionType::None)
}
