//! Untrusted input: no decoder panics, and what is decoded can be encoded again.
#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

use proptest::prelude::*;
use transactions::coordinator::{Record, Step};
use transactions::formats::snapshots::{read_snapshot, write_snapshot};
use transactions::formats::{FormatError, pending_ack_log, transaction_log};
use transactions::fuzz;
use transactions::pending_acks::{self, Acks, EntryPart};
use transactions::{Position, TxnId};

/// Returns a valid input of the given kind for [`fuzz::transaction_formats`].
fn valid(kind: u8) -> Vec<u8> {
    let id = TxnId::new(1, 2);
    let mut bytes = match kind {
        0 => transaction_log::write(&Record {
            id,
            written_ms: 1,
            newest: 2,
            what: Step::JoinSubscriptions(vec![("t".into(), "s".into())]),
        }),
        1 => {
            let part = EntryPart::acknowledged(100, &[-2, 1]).unwrap();
            let acks = Acks::Individual(vec![(Position::new(1, 2), part)]);
            pending_ack_log::write_several(&[pending_acks::Record::Ack { id, acks }])
        }
        _ => write_snapshot("t", Position::new(1, -1), [(id, Position::new(1, 2))].into_iter()),
    };
    bytes.insert(0, kind);
    bytes
}

proptest! {
    #[test]
    fn no_reader_panics(input in prop::collection::vec(any::<u8>(), 0..300)) {
        fuzz::transaction_formats(&input);
    }

    #[test]
    fn a_record_with_a_wrong_byte_is_read_or_refused(kind in 0u8..3, at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut bytes = valid(kind);
        let at = 1 + at.index(bytes.len() - 1);
        bytes[at] = byte;
        fuzz::transaction_formats(&bytes);
    }
}

#[test]
fn a_snapshot_that_ends_early_is_refused() {
    let bytes = valid(2);
    for end in 1..bytes.len() {
        assert_eq!(read_snapshot(&bytes[1..end]), Err(FormatError::Snapshot), "{end} of {} bytes", bytes.len());
    }
}

/// Short inputs that claim to contain a large amount of data.
#[test]
fn records_cannot_be_larger_than_their_bytes_allow() {
    // Billions of aborted transactions, in a plain block and in a block that also gives its size.
    assert_eq!(read_snapshot(&[2, 0xfe, 0xff, 0xff, 0xff, 0xff, 0x0f]), Err(FormatError::Snapshot));
    assert_eq!(read_snapshot(&[2, 0xff, 0xff, 0xff, 0xff, 0xff, 0x0f, 0]), Err(FormatError::Snapshot));
    assert_eq!(transaction_log::read(&[0x0e, 1, 0, 2]), Err(FormatError::BatchVersion { version: 2 }));
}
