//! Fuzz targets for what a remote cluster or a producer controls.

use bytes::{Bytes, BytesMut};
use managed_ledger::{Entry, Position};
use pulsar_proto::{FrameDecoder, PayloadBlock};

use crate::{
    CursorState, Effect, Event, Header, Marker, Origin, Replicator, Route, SnapshotSettings, Subscriptions, Window,
};

/// The input is a marker's type and payload. A marker that decodes survives encoding, and can be applied.
pub fn replication_markers(input: &[u8]) {
    let Some((marker_type, payload)) = input.split_first() else { return };
    let Some(marker) = Marker::decode(i32::from(*marker_type), payload) else { return };
    let (marker_type, payload) = marker.encode();
    assert!(Marker::decode(marker_type, &payload).is_none_or(|again| again == marker));
    let settings = SnapshotSettings { interval_ms: 1, timeout_ms: 1, max_cached: 3 };
    let mut subscriptions = Subscriptions::new(Origin { cluster: "a".to_owned(), epoch: 7 }, settings, 0);
    let at = Position::new(2, 4);
    subscriptions.on_marker(at.next_entry(), marker, &mut Vec::new());
    subscriptions.observe("s", Position::EARLIEST, at);
    subscriptions.on_entry(&Entry::new(at, Bytes::new()));
    let state = CursorState {
        handled_before: Position::LATEST,
        mark_delete: Position::EARLIEST,
        ranges: Vec::new(),
        horizon: Position::LATEST,
        batches: [(at, &[1i64][..])].into(),
        has_consumers: true,
        consumer_acks: 0,
        is_replicated: true,
    };
    subscriptions.step("s", state, &mut Vec::new());
}

/// The input is a message's metadata. Its copy is a valid frame with a valid checksum and the right source position.
pub fn replicated_metadata(input: &[u8]) {
    let block = PayloadBlock::build_encoded(input, b"payload");
    let _ = (crate::source_property::original(&block), crate::source_property::receipt_ids(&block, 0));
    let entry = Entry::new(Position::new(1, 0), block.into_bytes());
    let route = Route { local: "a".to_owned(), remote: "b".to_owned(), epoch: Some(7) };
    let mut replicator = Replicator::new(route, Window { entries: 1, bytes: 1 }, Position::EARLIEST);
    let mut out = Vec::new();
    replicator.on_time(0, &mut out);
    replicator.on_event(0, Event::Connected { producer_id: 1, max_message_bytes: 1 << 20 }, &mut out);
    replicator.offer(0, &entry, 0, &mut out);
    if let Some(Effect::RegisterSchema(local)) = out.pop() {
        replicator.on_event(0, Event::SchemaRegistered { local, remote: None }, &mut out);
        replicator.offer(0, &entry, 0, &mut out);
    }
    replicator.flush(&mut out);
    for effect in out {
        let Effect::Send(frames) = effect else { continue };
        let frame = FrameDecoder::new(2 << 20).decode(&mut BytesMut::from(frames)).ok().flatten();
        let block = frame.and_then(|frame| frame.payload).expect("a copy is a SEND frame");
        assert!(block.verify().is_ok());
        let original = Header::of(&block).and_then(|header| header.original());
        assert_eq!(original.map(|(cluster, source)| (cluster, source.position)), Some(("a", entry.position)));
    }
}
