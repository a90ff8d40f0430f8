//! The fuzz target of this crate's parsers.

use bytes::{Bytes, BytesMut};
use gateway::{Message, Native, Protocol};
use network::Framing;

use crate::codec::{self, Frame, Frames};
use crate::content::Content;
use crate::dead_letters::{DeadLetter, Reason};
use crate::definitions::Definitions;
use crate::delaying::DelayedRoute;
use crate::permissions::Names;
use crate::properties::{Field, Properties};
use crate::records::{Binding, QueueArguments, Record};
use crate::streams::{Selection, Start};

/// Reads the input as a client's frames, as the native data of a stored message, as a stored record, binding or
/// route, as a definitions file, and as the expression of a permission.
pub fn amqp_frames(input: &[u8]) {
    let mut rest = Bytes::copy_from_slice(input);
    convert(rest.clone());
    let _ = Definitions::parse(input, None);
    let _ = str::from_utf8(input).map(Names::parse);
    if let Ok(record) = Record::decode(input) {
        assert_eq!(Record::decode(&record.encode()).map(|again| again.encode()), Ok(record.encode()));
    }
    if let Ok(binding) = Binding::decode(input) {
        assert_eq!(Binding::decode(&binding.encode()).map(|again| again.id()), Ok(binding.id()));
    }
    if let Some(route) = DelayedRoute::decode(input) {
        assert_eq!(DelayedRoute::decode(route.encode().as_bytes()), Some(route));
    }
    while let Some(len) = Frames::frame_len(&rest).filter(|len| *len <= rest.len()) {
        match codec::decode(rest.split_to(len)) {
            Ok((channel, Frame::Method(method))) => codec::put_method(&mut BytesMut::new(), channel, &method),
            Ok((_, Frame::Header { properties: bytes, .. })) => {
                if let Some(properties) = Properties::parse(&bytes) {
                    assert_eq!(properties.encode(), bytes);
                    assert!(properties.get(Field::Headers).is_none_or(|table| codec::decode_table(table).is_some()));
                }
                convert([b"\x01\0\0", &bytes[..]].concat().into());
            }
            Ok((_, Frame::Body(_) | Frame::Heartbeat)) => {}
            Err(_) => break,
        }
    }
}

/// Returns inputs from which a fuzzer can start.
pub fn seeds() -> Vec<Vec<u8>> {
    let publish = b"\x01\0\x01\0\0\0\x0b\0\x3c\0\x28\0\0\x01x\x01k\x01\xce";
    let declare = b"\x01\0\x01\0\0\0\x14\0\x32\0\x0a\0\0\x01q\x02\0\0\0\x07\x01aI\0\0\0\x07\xce";
    let properties = b"\xa1\x00\x03t/p\0\0\0\x12\x07x-deathA\0\0\0\x05F\0\0\0\0\x03500";
    let record = br#"{"version":1,"exchange":{"type":"topic","durable":true,"autoDelete":false,"internal":false},"bindings":[{"source":"x","key":"k","arguments":"AAAAAwFhVg=="}]}"#;
    let definitions = br#"{"queues":[{"vhost":"/","name":"q","arguments":{"x-max-length":1}}],"policies":[{"vhost":"/","name":"p","pattern":"^q","definition":{"message-ttl":5}}],"bindings":[{"vhost":"/","source":"amq.topic","destination":"q","destination_type":"queue"}]}"#;
    let mut message = BytesMut::from(&publish[..]);
    codec::put_header(&mut message, 1, 0, properties);
    vec![
        message.into(),
        declare.to_vec(),
        [b"\x01\x01x\x01k", &properties[..]].concat(),
        record.to_vec(),
        definitions.to_vec(),
        br"^(?:a|b\..*)$|^c.+".to_vec(),
        br#"{"version":1,"source":"x","key":"k","arguments":"AAAABAFhYgc="}"#.to_vec(),
        br#"{"version":1,"exchange":"x","keys":["k"],"role":"app","queue":"q"}"#.to_vec(),
    ]
}

fn convert(native: Bytes) {
    let message = Message { native: Some(Native { protocol: Protocol::Amqp, bytes: native }), ..Message::default() };
    let content = Content::of(&message, "q");
    let headers = content.headers();
    let _ = (content.to_message(&headers, 0), QueueArguments::parse(&headers));
    let _ = (Start::parse(&headers, 0), Selection::parse(&headers));
    let arguments = QueueArguments { dead_letter_exchange: Some("x".to_owned()), ..QueueArguments::default() };
    let letter = DeadLetter::of(&message, "q", &arguments, Reason::Expired, 0).expect("there is an exchange");
    assert!(Properties::parse(&letter.content.properties).is_some() && letter.would_cycle("q"));
}
