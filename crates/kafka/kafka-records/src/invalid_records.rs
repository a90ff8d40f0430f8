//! Finds the records for which a batch is refused (KIP-467). A client fails these with the reason, and the others with an
//! error that lets the application send them again.

use crate::to_entry::check_record;
use crate::{Batch, BatchError, EntryOptions};

/// A record that cannot be stored.
#[derive(Clone, Debug)]
pub struct InvalidRecord {
    /// Its index in the batch.
    pub index: u32,
    pub error: BatchError,
}

/// Returns the first `max_count` invalid records of a batch that [`to_entry`](crate::to_entry()) has refused with `error`.
/// It returns none if the error is that of the whole batch, and stops at a record that cannot be parsed.
#[cold]
pub fn invalid_records(
    batch: &Batch<'_>,
    options: &EntryOptions<'_>,
    error: &BatchError,
    max_count: usize,
) -> Box<[InvalidRecord]> {
    if max_count == 0 || !matches!(error, BatchError::Record { .. } | BatchError::Timestamp { .. }) {
        return Box::default();
    }
    // The conversion has decompressed them within the same limit.
    let records = batch.decompress(options.limit_bytes).unwrap_or_default();
    let readable = batch.header.records(&records).map_while(Result::ok);
    let invalid = readable.zip(0..).filter_map(|(record, index)| {
        let error = check_record(&record, index, options).err()?;
        Some(InvalidRecord { index, error })
    });
    invalid.take(max_count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BatchWriter, Codec, Header, to_entry};

    /// Each letter is a record: `k` has no key, `t` is too late, `n` has no timestamp, and `.` is valid.
    fn check(records: &str, max_count: usize, expected: &[u32]) {
        let options = EntryOptions {
            is_compacted: true,
            timestamps_ms: Some((10, 20)),
            limit_bytes: 1 << 20,
            ..EntryOptions::default()
        };
        for codec in Codec::ALL {
            let write = |records: &str| {
                let mut writer = BatchWriter::new(Header { codec, ..Header::at(0) }, 0);
                for (letter, delta) in records.chars().zip(0..) {
                    let time_ms = match letter {
                        't' => 21,
                        'n' => -1,
                        _ => 20,
                    };
                    writer.record(delta, time_ms, (letter != 'k').then_some(&b"key"[..]), None);
                }
                writer.finish()
            };
            let refuse = |bytes: &[u8]| to_entry(&Batch::parse_produced(bytes).unwrap(), &options).unwrap_err();
            let bytes = write(records);
            let found = invalid_records(&Batch::parse_produced(&bytes).unwrap(), &options, &refuse(&bytes), max_count);
            assert_eq!(Vec::from_iter(found.iter().map(|record| record.index)), expected, "{records}");
            // Each reason is the one that the conversion gives if that record is the first invalid one.
            for InvalidRecord { index, error } in found {
                assert_eq!(error, refuse(&write(&(".".repeat(index as usize) + &records[index as usize..]))));
            }
        }
    }

    #[test]
    fn every_invalid_record_is_named_up_to_the_limit() {
        check("...k......", 9, &[3]);
        check("t.nk.tk", 9, &[0, 3, 5, 6]);
        check("kkkk", 2, &[0, 1]);
        check("k", 0, &[]);
    }
}
