//! Batches that lie, and decompression bombs.

use kafka_records::{Batch, BatchError, BatchWriter, Codec, EntryOptions, Header, fuzz};
use proptest::prelude::*;

use crate::support::{LIMIT, Owned, options, some, store, write};

/// Overwrites bytes of a batch, and corrects its size and checksum.
pub(crate) fn patched(batch: &[u8], at: usize, bytes: &[u8]) -> Vec<u8> {
    let mut batch = batch.to_vec();
    batch.resize(batch.len().max(at + bytes.len()), 0);
    batch[at..at + bytes.len()].copy_from_slice(bytes);
    let (size, checksum) = (batch.len() as u32 - 12, checksum::of_payload(&batch[21..]));
    batch[8..12].copy_from_slice(&size.to_be_bytes());
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    batch
}

#[test]
fn lying_batches_are_refused_with_the_reason() {
    let good = write(Codec::None, &[Owned { value: some("v"), ..Owned::default() }, Owned::default()]);
    let with_count = |count: i32| patched(&patched(&good, 23, &(count - 1).to_be_bytes()), 57, &count.to_be_bytes());
    let mut bad_name = BatchWriter::new(Header::at(0), 0);
    bad_name.header(b"\xff", None);
    bad_name.record(0, 0, None, None);
    for (batch, reason) in [
        ([&good[..good.len() - 1], b"?"].concat(), "checksum mismatch"),
        (patched(&good, 16, &[1]), "message format 1"),
        (patched(&good, 22, &[5]), "codec 5"),
        (patched(&good, 22, &[1]), "cannot decompress the records with gzip"),
        (patched(&good, 22, &[0x20]), "only brokers write control batches"),
        (patched(&good, 22, &[0x10]), "needs a producer id"),
        (patched(&good, 43, &[0; 8]), "needs an epoch and a sequence number"),
        (patched(&good, 60, &[3]), "last offset delta plus one"),
        (with_count(0), "at least one"),
        (with_count(1), "more records than its header says"),
        (with_count(i32::MAX), "record 2 of the batch: it is missing"),
        (patched(&good, 64, &[2]), "must count up from 0"),
        (patched(&good, 66, &[100]), "record 0 of the batch"),
        (patched(&good, 61, &[&[good[61] | 0x80, 0x80, 0x80, 0x80, 0x80, 0], &good[62..]].concat()), "record 0 of"),
        ([&good[..], &good].concat(), "one batch for each partition"),
        (bad_name.finish().to_vec(), "must be UTF-8"),
    ] {
        let error = store(&batch, &options()).unwrap_err().to_string();
        assert!(error.contains(reason), "{error} lacks {reason}");
    }
    for len in 0..good.len() {
        assert_eq!(store(&good[..len], &options()), Err(BatchError::Truncated));
    }
    let error = store(&good, &EntryOptions { is_compacted: true, ..options() }).unwrap_err();
    assert!(error.to_string().contains("without a key"), "{error}");
}

#[test]
fn decompression_stops_at_the_limit() {
    let limit_bytes = 100_000;
    for codec in Codec::ALL {
        let bomb = write(codec, &[Owned { value: Some(vec![0; 3 * limit_bytes]), ..Owned::default() }]);
        let refused = store(&bomb, &EntryOptions { limit_bytes, ..options() });
        assert_eq!(refused, Err(BatchError::TooLarge { limit_bytes }), "{codec}");
        assert!(store(&bomb, &options()).is_ok(), "{codec}");
    }
}

#[test]
fn announced_sizes_are_not_allocated() {
    let empty = |codec| write(codec, &[Owned::default()]).slice(..61);
    let snappy = patched(&empty(Codec::Snappy), 61, b"\xff\xff\xff\xff\x0f");
    assert_eq!(store(&snappy, &options()), Err(BatchError::TooLarge { limit_bytes: LIMIT }));
    // A window of 2 TiB.
    let zstd = patched(&empty(Codec::Zstd), 61, b"\x28\xb5\x2f\xfd\0\xf8\x02\0\x10a");
    assert!(matches!(store(&zstd, &options()), Err(BatchError::Compression { .. })));
}

#[test]
fn a_large_zstd_window_is_limited_by_what_comes_out() {
    let decompress = |body: &[u8], limit_bytes| {
        let batch = Batch { header: Header { codec: Codec::Zstd, ..Header::at(0) }, body };
        batch.decompress(limit_bytes).map(|records| records.into_owned())
    };
    let head = |window: u8| [0x28, 0xb5, 0x2f, 0xfd, 0, window];
    // One raw block.
    let hello = |window| [&head(window)[..], b"\x29\0\0hello"].concat();
    assert_eq!(decompress(&[hello(17 << 3), hello(15 << 3)].concat(), 10), Ok(b"hellohello".to_vec()));
    assert_eq!(decompress(&hello(17 << 3), 4), Err(BatchError::TooLarge { limit_bytes: 4 }));
    let error = decompress(&hello(17 << 3 | 1), 10).unwrap_err().to_string();
    assert!(error.contains("at most 128 MiB"), "{error}");

    // A raw block, 9 MiB of zeros in blocks of 128 KiB, and a last block whose only sequence repeats the raw one.
    let zeros_bytes = 9 << 20;
    let offset_code = (zeros_bytes as u32 + 5 + 3).to_le_bytes();
    let blocks =
        [&b"\x28\0\0hello"[..], &b"\x02\0\x10\0".repeat(72), b"\x4d\0\0\0\x01\x54\0\x17\x02", &offset_code[..3]];
    let far = [&head(15 << 3)[..], &blocks.concat()].concat();
    assert!(decompress(&far, 10 << 20).unwrap() == [&b"hello"[..], &vec![0; zeros_bytes], b"hello"].concat());
    assert_eq!(decompress(&far, LIMIT), Err(BatchError::TooLarge { limit_bytes: LIMIT }));
}

#[test]
fn headers_that_grow_in_the_pulsar_form_count_against_the_limit() {
    let batch = write(Codec::None, &[Owned { headers: vec![(String::new(), None); 50_000], ..Owned::default() }]);
    assert!(batch.len() < LIMIT / 10);
    assert_eq!(store(&batch, &options()), Err(BatchError::TooLarge { limit_bytes: LIMIT }));
}

proptest! {
    #[test]
    fn damaged_input_is_refused_or_comes_back_unchanged(codec in 0..5u8, at: prop::sample::Index, byte: u8) {
        let entry = store(&write(Codec::ALL[usize::from(codec)], &[Owned::default()]), &options()).unwrap();
        for mut input in [fuzz::seed(codec), entry.bytes().to_vec()] {
            *at.get_mut(&mut input) = byte;
            fuzz::kafka_records(&input);
        }
    }
}
