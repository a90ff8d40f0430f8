//! The conformance suite of ledger sources, golden objects, and damage. The store is a directory.

use std::path::PathBuf;
use std::sync::Arc;

use bookkeeper_proto::{DigestType, EntryId, LedgerId, LedgerMetadata, LedgerState, Segment};
use bytes::Bytes;
use ledger::{Ledgers, LedgersConfig, NewAdd, WriterEffect};
use managed_ledger::{
    CacheBudget, Context, LedgerSource, OffloadedLedger, ReadError, StorageError, StorageErrorKind, StoreSettings,
    TieredStorage, Verification,
};
use memory_bookie::MemoryBookie;
use metadata::{MemoryStore, MetadataStore as _};
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::format::{Index, Writer};
use crate::store::Names;
use crate::{Config, ObjectStorage};

/// A closed ledger on a bookie, and a place for its copy.
struct Fixture {
    directory: tempfile::TempDir,
    bookie: Arc<MemoryBookie>,
    ledgers: Arc<Ledgers>,
    storage: ObjectStorage,
    copy: OffloadedLedger,
    entries: Vec<Vec<u8>>,
}

impl Fixture {
    /// Blocks and range reads have 64 KiB, and the cache holds four.
    async fn new(sizes: impl IntoIterator<Item = usize>) -> Fixture {
        let mut rng = StdRng::seed_from_u64(1);
        let entry = |size| {
            let mut entry = vec![0; size];
            rng.fill_bytes(&mut entry);
            entry
        };
        let entries: Vec<Vec<u8>> = sizes.into_iter().map(entry).collect();
        let (metadata, bookie) = (Arc::new(MemoryStore::new()), Arc::new(MemoryBookie::default()));
        ledger::initialize(&*metadata, "instance").await.unwrap();
        let bookies = vec![("bookie:3181".into(), bookie.clone() as _)];
        let ledgers = Arc::new(Ledgers::new(metadata, bookies, LedgersConfig::default(), rng));
        let custom = vec![("pulsar/managed-ledger".to_owned(), Bytes::from("t/n/persistent/x"))];
        let (mut writer, mut effects) = (ledgers.create(custom).await.unwrap().writer, Vec::new());
        for entry in &entries {
            let add =
                NewAdd { prefix: &[], payload: entry.clone().into(), payload_crc: crc32c::crc32c(entry), owner: 0 };
            writer.add(add, &mut effects).unwrap();
        }
        for effect in effects {
            if let WriterEffect::Send(op) = effect {
                bookie.store(&op).unwrap();
            }
        }
        let length = entries.iter().map(|entry| entry.len() as u64).sum();
        ledgers.close(writer.ledger(), EntryId(entries.len() as i64 - 1), length).await.unwrap();

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_str().unwrap();
        let store =
            StoreSettings::from_iter([("driver", "filesystem"), ("directory", path), ("readBufferSize", "65536")]);
        let config = Config {
            own: store.clone(),
            key_prefix: String::new(),
            allowed: vec![],
            max_transfers: 1,
            bytes_per_second: None,
            memory_bytes: 3 << 19,
            simulated: None,
        };
        let storage = ObjectStorage::new(config);
        let context = Arc::new(storage.plan(&store).unwrap());
        let copy =
            OffloadedLedger { managed_ledger: "t/n/persistent/x".into(), ledger: writer.ledger(), context, store };
        Fixture { directory, bookie, ledgers, storage, copy, entries }
    }

    async fn upload(&self) -> Result<(), StorageError> {
        self.storage.upload(self.copy.clone(), self.ledgers.clone(), Arc::default()).await
    }

    async fn verify(&self, with_bookies: bool) -> Result<(), StorageError> {
        let (entries, bookies) = (self.entries.len() as u64, with_bookies.then(|| self.ledgers.clone()));
        let what = Verification { entries, range: 0..entries, bookies, is_background: true, transfer: Arc::default() };
        self.storage.verify(self.copy.clone(), what).await
    }

    /// The data file and the index file.
    fn files(&self) -> [PathBuf; 2] {
        let Names { data, index } = Names::of(&self.copy).unwrap();
        [data, index].map(|name| self.directory.path().join(name))
    }

    fn write_as_pulsar(&self, block_bytes: usize) {
        let objects = as_pulsar_writes(&self.entries, block_bytes);
        self.files().iter().zip(objects).for_each(|(file, bytes)| std::fs::write(file, bytes).unwrap());
    }

    /// Reads until the end or an error, and checks every entry.
    async fn read_all(&self) -> Result<(), ReadError> {
        let (source, last) = (self.storage.open(self.copy.clone()), EntryId(self.entries.len() as i64 - 1));
        let mut next = 0;
        while next < self.entries.len() {
            for entry in source.read_entries(self.copy.ledger, EntryId(next as i64), last, 100_000).await? {
                assert!(entry.data == self.entries[next], "entry {next} is wrong");
                next += 1;
            }
        }
        Ok(())
    }
}

/// Builds the two objects as Pulsar lays them out, without this crate's encoder: padded blocks, and no checksums.
fn as_pulsar_writes(entries: &[Vec<u8>], max_block_bytes: usize) -> [Vec<u8>; 2] {
    let (mut data, mut blocks, mut next) = (Vec::new(), Vec::new(), 0);
    while next < entries.len() {
        let start = data.len();
        let length = max_block_bytes.min(128 + entries[next..].iter().map(|entry| 12 + entry.len()).sum::<usize>());
        let number = blocks.len() as u32 / 20 + 1;
        blocks
            .extend([&(next as u64).to_be_bytes()[..], &number.to_be_bytes(), &(start as u64).to_be_bytes()].concat());
        data.extend([0xFB, 0xDB, 0xAB, 0xCB]);
        data.extend([128, length as u64, next as u64].into_iter().flat_map(u64::to_be_bytes));
        data.resize(start + 128, 0);
        while entries.get(next).is_some_and(|entry| data.len() + 12 + entry.len() <= start + length) {
            let entry = &entries[next];
            data.extend([&(entry.len() as u32).to_be_bytes()[..], &(next as u64).to_be_bytes(), entry].concat());
            next += 1;
        }
        data.extend([0xFE, 0xDC, 0xDE, 0xAD].into_iter().cycle().take(start + length - data.len()));
    }
    // Quorum size, ensemble size, length, state and the last entry.
    let mut metadata = vec![0x08, 1, 0x10, 1, 0x18, 0, 0x28, 3, 0x20];
    prost::encoding::encode_varint(entries.len() as u64 - 1, &mut metadata);
    let mut index = vec![0xDE, 0x47, 0xDE, 0x47];
    index.extend((32 + metadata.len() as u32 + blocks.len() as u32).to_be_bytes());
    index.extend([data.len() as u64, 128].into_iter().flat_map(u64::to_be_bytes));
    index.extend([blocks.len() as u32 / 20, metadata.len() as u32].into_iter().flat_map(u32::to_be_bytes));
    [data, [index, metadata, blocks].concat()]
}

/// Small and empty entries, and some that are larger than a block or a range read.
fn mixed_sizes() -> impl Iterator<Item = usize> {
    (0..400).map(|number| match number % 50 {
        7 => 0,
        20 => 150_000,
        other => 1 + other * 61,
    })
}

/// The rules of [`LedgerSource`], for a ledger with these entries.
async fn conformance(source: &dyn LedgerSource, ledger: LedgerId, entries: &[Vec<u8>]) {
    let read = async |first: usize, last: usize, max_bytes: usize| {
        let read = source.read_entries(ledger, EntryId(first as i64), EntryId(last as i64), max_bytes).await.unwrap();
        assert!((1..=last + 1 - first).contains(&read.len()), "{} entries for {first}..={last}", read.len());
        assert!(read.len() == 1 || read.iter().map(|entry| entry.data.len()).sum::<usize>() <= max_bytes);
        for (entry, id) in read.iter().zip(first..) {
            assert_eq!((entry.position.ledger, entry.position.entry), (ledger, EntryId(id as i64)));
            assert!(entry.data == entries[id], "entry {id} is wrong");
        }
        read.len()
    };
    let last = entries.len() - 1;
    // Single entries in any order, however small the limit.
    for id in (0..=last).rev() {
        read(id, id, 0).await;
    }
    // A pass over all entries, which takes far fewer reads than there are entries.
    let (mut next, mut reads) = (0, 0);
    while next <= last {
        next += read(next, last, 1 << 20).await;
        reads += 1;
    }
    assert!(reads < entries.len() / 4, "{reads} reads");
    // Concurrent reads of any range.
    let mut rng = StdRng::seed_from_u64(2);
    let any = (0..100).map(|_| {
        let first = rng.random_range(0..=last);
        read(first, rng.random_range(first..=last), rng.random_range(0..200_000))
    });
    futures_util::future::join_all(any).await;
    // An entry that does not exist is an error.
    let beyond = EntryId(entries.len() as i64);
    assert!(source.read_entries(ledger, beyond, beyond, 0).await.is_err());
}

#[tokio::test]
async fn bookies_conform() {
    let fixture = Fixture::new(mixed_sizes()).await;
    conformance(&*fixture.ledgers, fixture.copy.ledger, &fixture.entries).await;
}

#[tokio::test]
async fn objects_of_hulse_conform() {
    let fixture = Fixture::new(mixed_sizes()).await;
    fixture.upload().await.unwrap();
    conformance(&*fixture.storage.open(fixture.copy.clone()), fixture.copy.ledger, &fixture.entries).await;
    fixture.verify(true).await.unwrap();
}

#[tokio::test]
async fn objects_of_pulsar_conform() {
    for block_bytes in [200_001, 64 << 20] {
        let fixture = Fixture::new(mixed_sizes()).await;
        fixture.write_as_pulsar(block_bytes);
        conformance(&*fixture.storage.open(fixture.copy.clone()), fixture.copy.ledger, &fixture.entries).await;
        fixture.verify(true).await.unwrap();
    }
}

fn metadata(entries: &[Vec<u8>]) -> LedgerMetadata {
    let length = entries.iter().map(|entry| entry.len() as u64).sum();
    LedgerMetadata {
        ensemble_size: 1,
        write_quorum: 1,
        ack_quorum: 1,
        state: LedgerState::Closed { last_entry: EntryId(entries.len() as i64 - 1), length },
        segments: vec![Segment { first_entry: EntryId(0), bookies: vec!["b:1".into()] }],
        digest: Some(DigestType::Crc32c),
        password: Some("hush".into()),
        created_ms: None,
        custom: Vec::new(),
        creator_token: Some(7),
    }
}

fn encode(entries: &[Vec<u8>], max_block_bytes: usize) -> (Vec<u8>, Bytes) {
    let mut writer = Writer::new(max_block_bytes);
    let blocks: Vec<Bytes> = entries.iter().filter_map(|entry| writer.push(entry)).collect();
    let (last, index) = writer.finish(metadata(entries));
    ([blocks.concat(), last.into()].concat(), index)
}

/// The bytes are spelled out from the description of Pulsar's format; Pulsar's offloader did not write them.
#[test]
fn golden_objects() {
    let hex = |text: &str| -> Vec<u8> {
        let digits: Vec<u8> = text.chars().filter_map(|digit| digit.to_digit(16)).map(|digit| digit as u8).collect();
        digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
    };
    let zeros = "00".repeat(100);
    let data = hex(&format!(
        "fbdbabcb 0000000000000080 000000000000009b 0000000000000000 {zeros}
         00000002 0000000000000000 6162  00000001 0000000000000001 63
         fbdbabcb 0000000000000080 000000000000008f 0000000000000002 {zeros}
         00000003 0000000000000002 646566"
    ));
    let index = hex("de47de47 00000080 000000000000012a 0000000000000080 00000002 00000038
         0801 1001 1806 2002 2803 3207 0a03623a31 1000 3803 4801
         5a1f 0a12 68756c73652f626c6f636b2d637263333263 1209 01 2ca849ae d39b69a6
         0000000000000000 00000001 0000000000000000  0000000000000002 00000002 000000000000009b");
    let entries = [b"ab".to_vec(), b"c".to_vec(), b"def".to_vec()];
    assert_eq!(encode(&entries, 160), (data, index.clone().into()));
    let decoded = Index::decode(&index).unwrap();
    assert_eq!((decoded.entries, decoded.block_of(1), decoded.block_of(2), decoded.range_of(1)), (3, 0, 1, 155..298));
    // A ledger that fits into one block is the same, byte for byte, as Pulsar lays it out.
    assert_eq!(encode(&entries, 1 << 20).0, as_pulsar_writes(&entries, 64 << 20)[0]);
}

proptest! {
    #[test]
    fn an_index_describes_its_data(
        entries in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..90), 1..30),
        max_block_bytes in 0..500usize,
        cut in any::<prop::sample::Index>(),
    ) {
        let (data, object) = encode(&entries, max_block_bytes);
        let index = Index::decode(&object).unwrap();
        prop_assert_eq!((index.entries, index.data_bytes), (entries.len() as u64, data.len() as u64));
        for (number, checksum) in index.checksums.iter().flatten().enumerate() {
            let range = index.range_of(number);
            prop_assert_eq!(crc32c::crc32c(&data[range.start as usize..range.end as usize]), *checksum);
        }
        prop_assert!(Index::decode(&object[..cut.index(object.len())]).is_err());
    }
}

#[tokio::test]
async fn damage_is_reported_by_object_and_never_returned() {
    type Damage = fn(&mut Vec<u8>);
    let flip: Damage = |bytes| bytes[700_000] ^= 1;
    let damages: [(usize, Damage, &str); 5] = [
        (0, flip, "wrong checksum"),
        (0, |bytes| bytes.truncate(bytes.len() - 1), "bytes instead of"),
        (1, |bytes| bytes.truncate(50), "its length differs"),
        (1, |bytes| bytes[0] = 0, "does not start like an index"),
        (1, Vec::clear, "shorter than its header"),
    ];
    for (file, damage, expected) in damages {
        let fixture = Fixture::new(mixed_sizes()).await;
        fixture.upload().await.unwrap();
        let file = &fixture.files()[file];
        let intact = std::fs::read(file).unwrap();
        let mut bytes = intact.clone();
        damage(&mut bytes);
        std::fs::write(file, bytes).unwrap();
        let error = fixture.verify(false).await.unwrap_err();
        assert!(error.kind == StorageErrorKind::Damaged && error.message.contains(expected), "{error}");
        let error = fixture.read_all().await.unwrap_err();
        let text = ledger::ErrorChain(&error).to_string();
        assert!(error.lost().is_none() && text.contains(&format!("{} is damaged", file.display())), "{text}");
        assert!(fixture.storage.is_failing(&fixture.copy));
        std::fs::write(file, intact).unwrap();
        fixture.read_all().await.unwrap();
    }

    // Pulsar's objects have no checksums, so only the comparison with the bookies finds this.
    let fixture = Fixture::new(mixed_sizes()).await;
    fixture.write_as_pulsar(64 << 20);
    let mut bytes = std::fs::read(&fixture.files()[0]).unwrap();
    flip(&mut bytes);
    std::fs::write(&fixture.files()[0], bytes).unwrap();
    assert!(fixture.verify(true).await.unwrap_err().message.contains("differs from the one on bookies"));
}

#[tokio::test]
async fn an_upload_in_parts_and_its_leftovers_are_listed_and_removed() {
    let fixture = Fixture::new([4 << 20, 3 << 20, 100, 4 << 20]).await;
    let unfinished = format!("{}#1", fixture.files()[0].display());
    let listed = async || {
        let objects = fixture.storage.list(&fixture.copy.store, None).await.unwrap();
        assert!(objects.iter().all(|object| object.context == fixture.copy.context));
        (objects.len(), objects.iter().filter(|object| object.is_unfinished).count())
    };
    std::fs::write(&unfinished, "of an earlier attempt").unwrap();
    assert_eq!(listed().await, (1, 1));
    fixture.upload().await.unwrap();
    assert_eq!(listed().await, (2, 0));
    fixture.read_all().await.unwrap();
    assert_eq!(
        fixture.storage.summary(&fixture.copy).await.unwrap().unwrap().managed_ledger.as_deref(),
        Some("t/n/persistent/x")
    );

    std::fs::write(&unfinished, "of a crash").unwrap();
    for _ in 0..2 {
        fixture.storage.remove(fixture.copy.clone()).await.unwrap();
    }
    fixture.bookie.lose(fixture.copy.ledger, EntryId(3));
    assert_eq!(fixture.upload().await.unwrap_err().kind, StorageErrorKind::SourceLost);
    fixture.storage.check(&fixture.copy.store).await.unwrap();
    assert_eq!(std::fs::read_dir(fixture.directory.path()).unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_rate_limit_spreads_transfers() {
    let (pacer, began) = (crate::upload::Pacer::new(Some(1000)), tokio::time::Instant::now());
    for _ in 0..11 {
        pacer.admit(500).await;
    }
    assert_eq!(began.elapsed().as_secs(), 5);
}

#[tokio::test]
async fn deletions_that_are_being_retried_let_go_of_the_metadata_store_when_stopped() {
    let (fixture, metadata) = (Fixture::new([1]).await, Arc::new(MemoryStore::new()));
    metadata.close().await;
    fixture.storage.retry_deletions(&Context {
        metadata: metadata.clone(),
        ledgers: fixture.ledgers.clone(),
        digest: DigestType::Crc32c,
        config: Arc::default(),
        cache: Arc::new(CacheBudget::new(0)),
        tiered: None,
    });
    assert_eq!(Arc::strong_count(&metadata), 2);
    fixture.storage.stop_deletions().await;
    assert_eq!(Arc::strong_count(&metadata), 1);
}
