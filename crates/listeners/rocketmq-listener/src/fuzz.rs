//! Fuzz targets: everything that the listener parses.

use bytes::Bytes;

use crate::groups::Heartbeat;
use crate::selector::Selector;
use crate::wire::{Command, Properties, decode_batch, decompress};
use crate::{grpc, mapping};

/// A one-way request for the route of `T`, as RocketMQ's Java client 5.3.3 encodes it with a JSON header.
pub const JSON_FRAME: &[u8] = b"\0\0\0\x81\0\0\0\x7b{\"code\":105,\"extFields\":{\"topic\":\"T\"},\"flag\":2,\"language\":\"JAVA\",\"opaque\":7,\"serializeTypeCurrentRPC\":\"JSON\",\"version\":475}hi";

/// The same with a binary header.
pub const BINARY_FRAME: &[u8] =
    b"\0\0\0\x27\x01\0\0\x21\0\x69\0\x01\xdb\0\0\0\x07\0\0\0\x02\0\0\0\0\0\0\0\x0c\0\x05topic\0\0\0\x01Thi";

/// The body of a batch of two messages, from the same client.
pub const BATCH: &[u8] = b"\0\0\0\x20\0\0\0\0\0\0\0\0\0\0\0\x03\0\0\0\x03one\0\x07TAGS\x01a\x02\
                           \0\0\0\x17\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x012\0\0";

/// Decodes a frame. What can be decoded must decode to the same once it has been encoded.
pub fn rocketmq_frame(input: &[u8]) {
    grpc::Refuser::default().receive(input, &mut Vec::new());
    let Ok(command) = Command::decode(&Bytes::copy_from_slice(input)) else { return };
    if let Ok(again) = Command::decode(&command.encode()) {
        assert_eq!(again, command);
    }
}

/// Decodes the input as each kind of body.
pub fn rocketmq_body(input: &[u8]) {
    let body = Bytes::copy_from_slice(input);
    let _ = mapping::batch_entry(decode_batch(&body));
    let _ = Properties::decode(&String::from_utf8_lossy(input));
    let _ = serde_json::from_slice::<Heartbeat>(input);
    for system_flags in [0x101, 0x201, 0x301] {
        let _ = decompress(system_flags, &body);
    }
}

/// Parses a filter in SQL92, and applies it.
pub fn rocketmq_selector(input: &[u8]) {
    let properties = Properties(vec![("a".to_owned(), "1".to_owned())]);
    let _ = Selector::parse(&String::from_utf8_lossy(input)).map(|selector| selector.matches(&properties));
}
