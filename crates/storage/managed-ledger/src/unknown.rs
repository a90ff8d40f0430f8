//! The fields of the managed ledger's formats that this version knows. All others are preserved when a node is rewritten.

pub(crate) use bookkeeper_proto::unknown::{Fields, put_message};
use bookkeeper_proto::unknown::{PAIR, Shape};

/// The known fields of a message that may be stored as a compressed node.
#[derive(Debug)]
pub struct NodeShape(Shape);

/// The known fields of `OffloadDriverMetadata`.
const DRIVER: Shape = Shape { last: 2, id: 1, inner: &[(2, PAIR)] };

/// The known fields of `OffloadSegment`.
const SEGMENT: Shape = Shape { last: 7, id: 1, inner: &[(7, DRIVER)] };

const OFFLOAD_CONTEXT: Shape = Shape { last: 7, id: 1, inner: &[(6, DRIVER), (7, SEGMENT)] };

const LEDGER_INFO: Shape = Shape { last: 5, id: 1, inner: &[(5, OFFLOAD_CONTEXT)] };

/// The known fields of `ManagedLedgerInfo`.
pub const MANAGED_LEDGER_INFO: NodeShape =
    NodeShape(Shape { last: 3, id: 1, inner: &[(1, LEDGER_INFO), (2, PAIR), (3, PAIR)] });

/// The known fields of `ManagedCursorInfo`.
pub const MANAGED_CURSOR_INFO: NodeShape = NodeShape(Shape { last: 8, id: 1, inner: &[(5, PAIR), (8, PAIR)] });

/// The known fields of `PositionInfo`.
pub const POSITION_INFO: NodeShape = NodeShape(Shape { last: 6, id: 1, inner: &[(4, PAIR)] });

impl NodeShape {
    /// See [`Shape::unknown_fields`].
    #[must_use]
    pub fn unknown(&self, node: &[u8]) -> Vec<u8> {
        self.0.unknown_fields(&crate::formats::uncompressed(node).unwrap_or_default())
    }

    /// See [`Shape::with_unknown`].
    #[must_use]
    pub fn with_unknown(&self, written: Vec<u8>, unknown: &[u8]) -> Vec<u8> {
        self.0.with_unknown(written, unknown)
    }
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::unknown::HULSE_FIELD;
    use proptest::prelude::*;
    use prost::Message;
    use prost::encoding::{DecodeContext, WireType, encode_key};

    use super::*;
    use crate::formats::*;

    /// Returns whether `M` has a field with this number. A known field rejects a wire type that none of the formats
    /// use, while an unknown field is skipped.
    fn knows<M: Message + Default>(tag: u32) -> bool {
        let mut value = &[0; 4][..];
        M::default().merge_field(tag, WireType::ThirtyTwoBit, &mut value, DecodeContext::default()).is_err()
    }

    #[test]
    fn the_unknown_fields_of_a_repeated_id_are_inserted_once() {
        let (plain, extended) = ([0x1a, 0], [0x1a, 2, 0x18, 7]);
        let unknown = MANAGED_LEDGER_INFO.unknown(&extended);
        assert_eq!(MANAGED_LEDGER_INFO.with_unknown(plain.repeat(2), &unknown), [&extended[..], &plain].concat());
    }

    #[test]
    fn shapes_are_those_of_the_messages() {
        for (name, shape, knows) in [
            ("ManagedLedgerInfo", &MANAGED_LEDGER_INFO.0, knows::<ManagedLedgerInfo> as fn(u32) -> bool),
            ("LedgerInfo", &LEDGER_INFO, knows::<LedgerInfo>),
            ("OffloadContext", &OFFLOAD_CONTEXT, knows::<OffloadContext>),
            ("OffloadSegment", &SEGMENT, knows::<OffloadSegment>),
            ("OffloadDriverMetadata", &DRIVER, knows::<OffloadDriverMetadata>),
            ("KeyValue", &PAIR, knows::<KeyValue>),
            ("NestedPositionInfo", &PAIR, knows::<NestedPositionInfo>),
            ("LongProperty", &PAIR, knows::<LongProperty>),
            ("StringProperty", &PAIR, knows::<StringProperty>),
            ("ManagedCursorInfo", &MANAGED_CURSOR_INFO.0, knows::<ManagedCursorInfo>),
            ("PositionInfo", &POSITION_INFO.0, knows::<PositionInfo>),
        ] {
            for tag in 1..40 {
                assert_eq!(shape.knows(tag), knows(tag), "field {tag} of {name}");
            }
        }
        assert!(knows::<ManagedCursorInfo>(HULSE_FIELD) && knows::<PositionInfo>(HULSE_FIELD));
    }

    /// Generates a field that no shape knows, of any wire type.
    fn unknown_field() -> impl Strategy<Value = Vec<u8>> {
        let tag = prop_oneof![9..40u32, 50_000..50_010u32, Just((1 << 29) - 1)];
        (tag, 0..4, prop::collection::vec(any::<u8>(), 0..9), any::<u64>()).prop_map(|(tag, kind, bytes, number)| {
            let mut field = Vec::new();
            match kind {
                0 => prost::encoding::bytes::encode(tag, &bytes, &mut field),
                1 => prost::encoding::uint64::encode(tag, &number, &mut field),
                2 => prost::encoding::fixed32::encode(tag, &(number as u32), &mut field),
                _ => {
                    encode_key(tag, WireType::StartGroup, &mut field);
                    prost::encoding::fixed64::encode(1, &number, &mut field);
                    encode_key(tag, WireType::EndGroup, &mut field);
                }
            }
            field
        })
    }

    fn ledger(id: i64, unknown_field: &[u8], of_context: &[u8]) -> Vec<u8> {
        let info = LedgerInfo { ledger_id: id, entries: Some(id * 7), ..LedgerInfo::default() };
        let context = OffloadContext { uid_msb: Some(-id), ..OffloadContext::default() };
        let mut bytes = info.encode_to_vec();
        put_message(5, &[&context.encode_to_vec(), of_context], &mut bytes);
        [&bytes, unknown_field].concat()
    }

    proptest! {
        #[test]
        fn unknown_fields_are_restored_in_their_messages(unknown_fields in prop::collection::vec(unknown_field(), 10)) {
            let mut node = Vec::new();
            for id in 1..=3 {
                put_message(1, &[&ledger(id, &unknown_fields[id as usize], &unknown_fields[id as usize + 3])], &mut node);
            }
            put_message(3, &[&KeyValue { key: "k".into(), value: "v".into() }.encode_to_vec(), &unknown_fields[7]], &mut node);
            node.extend_from_slice(&unknown_fields[0]);
            let unknown = MANAGED_LEDGER_INFO.unknown(&node);
            // Re-encoding the unchanged message gives the same bytes.
            let info = ManagedLedgerInfo::decode(&node[..]).unwrap();
            let again = MANAGED_LEDGER_INFO.with_unknown(info.encode_to_vec(), &unknown);
            prop_assert_eq!(&again, &node);
            // Remove the first ledger, change a property and add a ledger.
            let mut changed = info;
            changed.ledger_info.remove(0);
            changed.properties[0].value = "other".into();
            changed.ledger_info.push(LedgerInfo { ledger_id: 9, ..LedgerInfo::default() });
            let mut expected = Vec::new();
            for id in 2..=3 {
                put_message(1, &[&ledger(id, &unknown_fields[id as usize], &unknown_fields[id as usize + 3])], &mut expected);
            }
            put_message(1, &[&[8, 9]], &mut expected);
            put_message(3, &[&KeyValue { key: "k".into(), value: "other".into() }.encode_to_vec(), &unknown_fields[7]], &mut expected);
            expected.extend_from_slice(&unknown_fields[0]);
            prop_assert_eq!(MANAGED_LEDGER_INFO.with_unknown(changed.encode_to_vec(), &unknown), expected);
        }

        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..200), written in prop::collection::vec(any::<u8>(), 0..200)) {
            let unknown = MANAGED_LEDGER_INFO.unknown(&bytes);
            prop_assert!(MANAGED_LEDGER_INFO.with_unknown(written, &unknown).len() <= 10_000);
        }
    }

    #[test]
    fn known_fields_are_not_kept_as_unknown() {
        let info = ManagedLedgerInfo {
            ledger_info: vec![LedgerInfo { ledger_id: 5, ..Default::default() }],
            ..Default::default()
        };
        assert_eq!(MANAGED_LEDGER_INFO.unknown(&info.encode_to_vec()), Vec::<u8>::new());
    }
}
