//! Converts the batches that are stored as Kafka's producers sent them, once for all consumers that get them at about the
//! same time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerError, Outbox};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use kafka_records::to_pulsar;
use network::in_background;
use parking_lot::Mutex;
use pulsar_proto::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;
use runtime::HashMap;
use runtime::clock::since_start;

/// A batch that decompresses to more, or grows more, is converted in the background.
const INLINE_BYTES: usize = 128 << 10;
const INLINE_EXPANSION: usize = 32;

/// How long a conversion is kept if there is room.
const LIFETIME: Duration = Duration::from_secs(5);

/// The bytes that a conversion takes besides its two entries.
const OVERHEAD_BYTES: usize = 512;

/// The latest conversions of a listener.
pub(super) struct KafkaBatches {
    recent: Mutex<Recent>,
}

struct Recent {
    by_checksum: HashMap<u32, Conversion>,
    /// The checksums with the times of their conversions, oldest first.
    order: VecDeque<(u32, Duration)>,
    /// Has the `charged_bytes` of all conversions.
    account: Arc<Outbox>,
    limit_bytes: usize,
}

#[derive(Clone)]
struct Conversion {
    /// A copy, because a slice would pin the buffer of its commit or read.
    stored: Bytes,
    /// Any consumer that waits for it drives it. It gives `None` if the broker is stopping.
    result: Shared<BoxFuture<'static, Option<Bytes>>>,
    charged_bytes: usize,
}

impl KafkaBatches {
    pub(super) fn new(account: Arc<Outbox>, limit_bytes: usize) -> Self {
        let recent = Recent { by_checksum: HashMap::default(), order: VecDeque::new(), account, limit_bytes };
        Self { recent: Mutex::new(recent) }
    }

    /// Returns a payload block as a Pulsar batch.
    pub(super) async fn convert(&self, stored: Bytes) -> Result<Bytes, BrokerError> {
        let Some((checksum, plain_bytes)) = describe(&stored) else { return Ok(stored) };
        let known = self.recent.lock().by_checksum.get(&checksum).cloned();
        let conversion = known.unwrap_or_else(|| {
            let new = Conversion::new(&stored, plain_bytes);
            self.recent.lock().insert(checksum, new)
        });
        // Another entry with the same checksum may belong to another tenant.
        if conversion.stored != stored {
            return run(stored, plain_bytes).await.ok_or_else(BrokerError::stopping);
        }
        let converted = conversion.result.await.ok_or_else(BrokerError::stopping)?;
        self.recent.lock().charge(checksum, OVERHEAD_BYTES + stored.len() + converted.len());
        Ok(converted)
    }

    pub(super) fn expire(&self) {
        self.recent.lock().trim(since_start());
    }

    pub(super) fn clear(&self) {
        self.recent.lock().trim(Duration::MAX);
    }
}

impl Recent {
    /// Returns the conversion that has the checksum from now on.
    fn insert(&mut self, checksum: u32, new: Conversion) -> Conversion {
        let kept = self.by_checksum.entry(checksum).or_insert_with(|| {
            self.order.push_back((checksum, since_start()));
            new
        });
        let kept = kept.clone();
        self.charge(checksum, OVERHEAD_BYTES + kept.stored.len());
        kept
    }

    /// Raises what a conversion is charged to `bytes`, and makes room for that.
    fn charge(&mut self, checksum: u32, bytes: usize) {
        if let Some(conversion) = self.by_checksum.get_mut(&checksum).filter(|one| one.charged_bytes < bytes) {
            self.account.charge(bytes - conversion.charged_bytes);
            conversion.charged_bytes = bytes;
            self.trim(since_start());
        }
    }

    fn trim(&mut self, now: Duration) {
        let limit_bytes = if self.account.share().pool().is_wanted() { 0 } else { self.limit_bytes };
        while let Some((checksum, _)) =
            self.order.pop_front_if(|(_, at)| *at + LIFETIME <= now || self.account.bytes() > limit_bytes)
        {
            self.account.written(self.by_checksum.remove(&checksum).map_or(0, |one| one.charged_bytes));
        }
    }
}

impl Conversion {
    fn new(stored: &[u8], plain_bytes: usize) -> Self {
        let stored = Bytes::copy_from_slice(stored);
        Self { result: run(stored.clone(), plain_bytes).boxed().shared(), stored, charged_bytes: 0 }
    }
}

/// Returns the checksum of a block and its decompressed size.
fn describe(stored: &Bytes) -> Option<(u32, usize)> {
    let block = PayloadBlock::parse(stored.clone()).ok()?;
    let metadata = MetadataPeek::parse(block.metadata().ok()?).ok()?;
    Some((block.checksum()?, metadata.uncompressed_size_bytes as usize))
}

async fn run(stored: Bytes, plain_bytes: usize) -> Option<Bytes> {
    if plain_bytes <= INLINE_BYTES.min(INLINE_EXPANSION * stored.len()) {
        return Some(to_pulsar(stored));
    }
    in_background(move || to_pulsar(stored)).await
}

#[cfg(test)]
mod tests {
    use broker::api::OutboundBudget;
    use kafka_records::{Batch, BatchWriter, Codec, EntryFormat, EntryOptions, Header, to_entry};

    use super::*;

    fn stored(value: u8) -> Bytes {
        let mut batch = BatchWriter::new(Header { codec: Codec::Snappy, ..Header::at(0) }, 0);
        batch.record(0, 1, None, Some(&[value]));
        let format = EntryFormat::AsProduced { max_message_bytes: 1 << 20 };
        let options = EntryOptions { format, limit_bytes: 1 << 20, ..EntryOptions::default() };
        to_entry(&Batch::parse_produced(&batch.finish()).unwrap(), &options).unwrap().into_bytes()
    }

    #[tokio::test]
    async fn only_equal_entries_share_a_conversion_and_the_memory_is_bounded() {
        let budget = Arc::new(OutboundBudget::new(1 << 20, Arc::new([])));
        let batches = KafkaBatches::new(Arc::new(Outbox::new(0, Arc::clone(&budget))), 4000);
        let first = batches.convert(stored(0)).await.unwrap();
        assert_ne!(first, stored(0));
        assert_eq!(batches.convert(stored(0)).await.unwrap().as_ptr(), first.as_ptr());
        let same_checksum = Bytes::from([&stored(0)[..6], &stored(1)[6..]].concat());
        assert_eq!(batches.convert(same_checksum.clone()).await.unwrap(), same_checksum);
        for value in 1..20 {
            assert_eq!(batches.convert(stored(value)).await.unwrap(), to_pulsar(stored(value)));
            assert!((1..=4000).contains(&budget.used_bytes()));
        }
        batches.clear();
        assert_eq!(budget.used_bytes(), 0);
    }
}
