//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use crate::formats::snapshots::{read_index, read_segment, read_snapshot, write_index, write_segment, write_snapshot};
use crate::formats::{pending_ack_log, transaction_log};
use crate::{Buffer, Coordinator, PendingAcks, Position};

/// Decodes and replays transaction logs and snapshots. The first byte selects the format as which the rest is decoded.
pub fn transaction_formats(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    match kind % 5 {
        0 => {
            let Ok(records) = transaction_log::read(bytes) else { return };
            assert_eq!(transaction_log::read(&transaction_log::write_several(&records)).as_ref(), Ok(&records));
            let mut coordinator = Coordinator::new(0, None, None);
            for (at, record) in records.into_iter().enumerate() {
                coordinator.replay(record, Position::new(0, at as i64));
            }
            coordinator.recovered(0, &mut Vec::new());
        }
        1 => {
            let Ok(records) = pending_ack_log::read(bytes) else { return };
            let mut acks = PendingAcks::default();
            for (at, record) in records.into_iter().enumerate() {
                drop(pending_ack_log::write(&record));
                acks.replay(record, Position::new(0, at as i64));
            }
        }
        2 => {
            let Ok(snapshot) = read_snapshot(bytes) else { return };
            let again = write_snapshot(&snapshot.topic, snapshot.read_limit, snapshot.aborted.iter().copied());
            assert_eq!(read_snapshot(&again).as_ref(), Ok(&snapshot));
            let buffer = Buffer::restore(snapshot.aborted);
            assert_eq!(buffer.aborted().count(), buffer.aborted().len());
        }
        3 => {
            let Ok((segment, topic)) = read_segment(bytes) else { return };
            assert_eq!(read_segment(&write_segment(&topic, &segment)), Ok((segment, topic)));
        }
        _ => {
            let Ok(index) = read_index(bytes) else { return };
            assert_eq!(read_index(&write_index(&index)), Ok(index));
        }
    }
}
