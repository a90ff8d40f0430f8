//! Fuzz targets.

use crate::{Coordinator, Counter, Event, Record, Stored, TimeLimits};

/// Decodes a record whose key is the first four bytes, and recovers a coordinator from it.
pub fn kafka_transaction_records(input: &[u8]) {
    let Some((key, value)) = input.split_at_checked(4) else { return };
    let Ok(Some(record)) = Record::decode(key, Some(value)) else { return };
    let (key, value) = record.encode();
    assert_eq!(Record::decode(&key, value.as_deref()), Ok(Some(record.clone())));
    let (mut stored, mut effects) = (Stored::default(), Vec::new());
    stored.apply(record);
    let counter = stored.counter.unwrap_or(Counter { number: 0, reserved: 0 });
    let limits = TimeLimits { max_timeout_ms: 1, expiration_ms: Some(1) };
    Coordinator::<()>::new(counter, stored.ids, limits, &mut effects).on_event(u64::MAX, Event::Tick, &mut effects);
}
