//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use bytes::Bytes;

use crate::{
    Batch, BatchRun, BatchWriter, Codec, Converted, EntryFormat, EntryOptions, HEADER_BYTES, Header, OffsetRange,
    ReadOptions, join_chunks, to_batch, to_entry, to_pulsar,
};

const LIMIT_BYTES: usize = 1 << 20;
const READ: ReadOptions = ReadOptions {
    codec: Some(Codec::None),
    reads_zstd: true,
    limit_bytes: LIMIT_BYTES,
    value_prefix: None,
    leader_epoch: -1,
};

/// Converts in both directions. The input is a whole batch; it is also a codec, a count and the body of a batch with a
/// right checksum; and it is also a stored entry.
pub fn kafka_records(input: &[u8]) {
    round_trip(input);
    if let [codec, count, body @ ..] = input {
        let header = Header {
            codec: Codec::ALL[usize::from(*codec) % Codec::ALL.len()],
            count: u32::from(*count),
            last_offset_delta: i32::from(*count) - 1,
            ..Header::at(0)
        };
        let mut batch = [&[0; HEADER_BYTES], body].concat();
        header.write(&mut batch);
        round_trip(&batch);
    }
    let entry = Bytes::copy_from_slice(input);
    to_pulsar(entry.clone());
    let offsets = OffsetRange { first: 7, count: 3 };
    let converted = to_batch(&entry, offsets, &READ);
    let mut run = BatchRun::new(0);
    assert_eq!(run.push(&entry, offsets, &READ).then_some(&converted), run.finish().map(Converted::Batch).as_ref());
    let batches = match converted {
        Converted::Batch(batches) => Some(batches),
        Converted::LastChunk(_) => join_chunks(vec![entry.clone(), entry], 7, &READ),
        Converted::Hidden => None,
    };
    assert!(batches.is_none_or(|batches| Batch::parse(&batches).is_ok()));
}

/// Returns an input of [`kafka_records`] with two records, compressed with the codec of that number.
pub fn seed(codec: u8) -> Vec<u8> {
    let mut batch = BatchWriter::new(Header { codec: Codec::ALL[usize::from(codec)], ..Header::at(0) }, 0);
    batch.header(b"name", Some(b"\xff\0"));
    batch.header(b"name", None);
    batch.record(0, 5, Some(b"key"), Some(b"value value value value"));
    batch.record(1, 0, Some(b"\xfe"), None);
    [&[codec, 2], &batch.finish()[HEADER_BYTES..]].concat()
}

/// What is accepted must come back unchanged.
fn round_trip(bytes: &[u8]) {
    let Ok(sent) = Batch::parse_produced(bytes) else { return };
    let kept = EntryFormat::AsProduced { max_message_bytes: LIMIT_BYTES };
    for (format, converts) in [(EntryFormat::Pulsar, false), (EntryFormat::Kafka, false), (kept, false), (kept, true)] {
        let options = EntryOptions { format, limit_bytes: LIMIT_BYTES, ..EntryOptions::default() };
        let Ok(entry) = to_entry(&sent, &options) else { return };
        let entry = if converts { to_pulsar(entry.into_bytes()) } else { entry.into_bytes() };
        let offsets = OffsetRange { first: 0, count: sent.header.count };
        let Converted::Batch(read) = to_batch(&entry, offsets, &READ) else { panic!("records are visible") };
        let read = Batch::parse(&read).expect("the conversion writes valid batches").0;
        let records = sent.decompress(LIMIT_BYTES).expect("it was decompressed before");
        assert_eq!(read.header.count, sent.header.count);
        for (sent, read) in sent.header.records(&records).flatten().zip(read.header.records(read.body)) {
            let read = read.expect("the conversion writes valid records");
            assert_eq!((sent.timestamp_ms, sent.key, sent.value), (read.timestamp_ms, read.key, read.value));
            assert!(sent.headers.eq(read.headers));
        }
    }
}
