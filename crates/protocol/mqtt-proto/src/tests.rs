use bytes::{Bytes, BytesMut};
use proptest::prelude::*;

use crate::Version::{V5, V31, V311};
use crate::*;

fn encoded(packet: &Packet, version: Version) -> Bytes {
    let mut out = BytesMut::new();
    packet.encode(version, &mut out);
    out.freeze()
}

fn connect(version: Version) -> Connect {
    let (properties, client_id) = Default::default();
    Connect {
        version,
        is_bridge: false,
        is_clean: true,
        keep_alive_s: 60,
        properties,
        client_id,
        will: None,
        user: None,
        password: None,
    }
}

fn numbers(numbers: &[(Id, u32)]) -> Properties {
    Properties(numbers.iter().map(|(id, number)| (*id, Value::Number(*number))).collect())
}

/// The packets of clients are those of mosquitto_pub and mosquitto_sub 2.0.11.
#[test]
fn golden_bytes() {
    let with_will = Connect {
        properties: numbers(&[(Id::ReceiveMaximum, 20)]),
        client_id: "c".into(),
        will: Some(Will {
            qos: QoS::AtLeastOnce,
            retain: true,
            properties: numbers(&[(Id::WillDelay, 5)]),
            topic: "w".into(),
            payload: "m".into(),
        }),
        user: Some("u".into()),
        password: Some("p".into()),
        ..connect(V5)
    };
    let publish =
        Publish { qos: QoS::ExactlyOnce, topic: "a/b".into(), id: 1, payload: "x".into(), ..Publish::default() };
    let pair = Properties(vec![(Id::User, Value::Pair("k".into(), "v".into()))]);
    let filters = vec![("a/#".to_owned(), SubscribeOptions { qos: QoS::AtLeastOnce, ..Default::default() })];
    let refusal = ConnAck { reason: Reason::NOT_AUTHORIZED, ..ConnAck::default() };
    let cases: [(Version, &[u8], Packet); 11] = [
        (V311, b"\x10\x0c\0\x04MQTT\x04\x02\0\x3c\0\0", Packet::Connect(Box::new(connect(V311)))),
        (
            V31,
            b"\x10\x0f\0\x06MQIsdp\x03\x02\0\x3c\0\x01c",
            Packet::Connect(Box::new(Connect { client_id: "c".into(), ..connect(V31) })),
        ),
        (V5, &fuzz::seeds()[1], Packet::Connect(Box::new(with_will))),
        (V311, b"\x34\x08\0\x03a/b\0\x01x", Packet::Publish(publish.clone())),
        (
            V5,
            b"\x34\x10\0\x03a/b\0\x01\x07\x26\0\x01k\0\x01vx",
            Packet::Publish(Publish { properties: pair, ..publish }),
        ),
        (V5, b"\x62\x02\0\x01", Packet::PubRel(Ack::new(1, Reason::SUCCESS))),
        (V311, b"\x82\x08\0\x01\0\x03a/#\x01", Packet::Subscribe { id: 1, properties: Properties::default(), filters }),
        (V5, b"\xe0\0", Packet::Disconnect { reason: Reason::SUCCESS, properties: Properties::default() }),
        (V311, b"\x20\x02\0\x05", Packet::ConnAck(refusal.clone())),
        (V5, b"\x20\x03\0\x87\0", Packet::ConnAck(refusal)),
        (V5, b"\x40\x04\0\x07\x97\0", Packet::PubAck(Ack::new(7, Reason::QUOTA_EXCEEDED))),
    ];
    for (version, bytes, packet) in cases {
        assert_eq!(packet_len(bytes), Some(bytes.len()));
        assert_eq!(encoded(&packet, version), bytes);
        assert_eq!(decode(Bytes::copy_from_slice(bytes), version), Ok(packet));
    }
}

#[test]
fn bad_packets_have_the_reason_of_the_standard() {
    let cases: [(Version, &[u8], u8); 24] = [
        (V311, b"\x10\x0c\0\x04MQTT\x06\x02\0\x3c\0\0", 0x84),
        (V311, b"\x10\x0c\0\x04HTTP\x04\x02\0\x3c\0\0", 0x82),
        (V311, b"\x10\x0c\0\x04MQTT\x04\x03\0\x3c\0\0", 0x81),
        (V311, b"\x10\x0c\0\x04MQTT\x04\x22\0\x3c\0\0", 0x81),
        (V311, b"\x10\x0e\0\x04MQTT\x04\x42\0\x3c\0\0\0\0", 0x81),
        (V5, b"\x10\x10\0\x04MQTT\x05\x02\0\x3c\x03\x21\0\0\0\0", 0x82),
        (V311, b"\x30\xff\xff\xff\xff", 0x81),
        (V311, b"\x36\x05\0\x01a\0\x01", 0x81),
        (V311, b"\x38\x03\0\x01a", 0x81),
        (V311, b"\x32\x05\0\x01a\0\0", 0x82),
        (V311, b"\x30\x03\0\x01#", 0x90),
        (V311, b"\x30\x02\0\0", 0x82),
        (V311, b"\x30\x03\0\x01\0", 0x81),
        (V311, b"\x30\x05\0\x03\xed\xa0\x80", 0x81),
        (V5, b"\x30\x07\0\x01a\x03\x23\0\0", 0x94),
        (V5, b"\x30\x08\0\x01a\x04\x01\x01\x01\x01", 0x82),
        (V5, b"\x30\x06\0\x01a\x02\x24\x01", 0x81),
        (V5, b"\x30\x08\0\x01a\x04\x08\0\x01+", 0x82),
        (V311, b"\x60\x02\0\x01", 0x81),
        (V311, b"\x82\x02\0\x01", 0x82),
        (V311, b"\x82\x06\0\x01\0\x01a\x04", 0x81),
        (V5, b"\x82\x07\0\x01\0\0\x01a\x30", 0x81),
        (V311, b"\xc0\x01\0", 0x81),
        (V311, b"\xf0\0", 0x81),
    ];
    for (version, bytes, reason) in cases {
        assert_eq!(packet_len(bytes), Some(bytes.len()), "{bytes:x?}");
        let decoded = decode(Bytes::copy_from_slice(bytes), version);
        assert_eq!(decoded.map_err(|violation| violation.reason), Err(Reason(reason)), "{bytes:x?}");
    }
}

#[test]
fn the_seeds_are_valid() {
    for (seed, version) in fuzz::seeds().into_iter().zip([V311, V5, V5, V5]) {
        let mut rest = Bytes::from(seed);
        while !rest.is_empty() {
            decode(rest.split_to(packet_len(&rest).unwrap()), version).unwrap();
        }
    }
}

proptest! {
    #[test]
    fn a_publish_decodes_to_itself(
        topic in "[a-z/é]{1,200}",
        id: u16,
        len in prop_oneof![0..300usize, 16_000..16_500usize],
        subscription in 1..1u32 << 28,
        pairs in prop::collection::vec(("[a-c]*", "\\PC*"), 0..4),
    ) {
        let mut properties = numbers(&[(Id::SubscriptionId, subscription), (Id::MessageExpiry, subscription)]);
        properties.0.extend(pairs.into_iter().map(|(name, value)| (Id::User, Value::Pair(name, value))));
        let qos = if id == 0 { QoS::AtMostOnce } else { QoS::AtLeastOnce };
        let publish = Publish { qos, topic, id, properties, payload: vec![7; len].into(), ..Publish::default() };
        let bytes = encoded(&Packet::Publish(publish.clone()), V5);
        prop_assert_eq!((publish.encoded_len(V5), packet_len(&bytes)), (bytes.len(), Some(bytes.len())));
        prop_assert_eq!(decode(bytes, V5), Ok(Packet::Publish(publish)));
    }

    #[test]
    fn damaged_packets_decode_without_a_panic(seed: prop::sample::Index, changes: [(prop::sample::Index, u8); 2]) {
        let mut data = seed.get(&fuzz::seeds()).clone();
        for (at, byte) in changes {
            *at.get_mut(&mut data) = byte;
            fuzz::mqtt_packets(&data);
        }
    }
}
