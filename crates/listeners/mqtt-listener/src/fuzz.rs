//! The fuzz targets for what the listener parses besides MQTT's packets.

use bytes::{Bytes, BytesMut};

use crate::acl::{Acl, Rights};
use crate::names::{Filter, Scope, path_of};
use crate::pump::Wrapping as _;
use crate::records::{Contents, SessionKey};
use crate::rules::{Rules, StoredRules};
use crate::websocket::{Frames, respond};

/// A valid ACL file.
pub const ACL: &str = "# A comment.\ntopic read news\n\nuser back end\ntopic up/#\ntopic deny up/+/key\n\
                       pattern write up/%u/#\npattern read down/%c\n";

/// The stored rules of a cluster, during a change.
pub const STORED_RULES: &str = concat!(
    r#"{"format":1,"version":5,"rules":[{"filter":"persistent://a/b/s/#","topic":"s","partitionBy":{"levels":2}}],"#,
    r#""configured":[{"filter":"persistent://a/b/s/#","topic":"s","partitionBy":"client"}],"#,
    r#""retired":[{"filter":"persistent://a/b/r/+","topic":"r","partitionBy":"name"}],"#,
    r#""change":{"rules":[],"configured":[],"isSwitching":true}}"#,
);

/// Reads the input as an ACL file and as mapping rules.
pub fn mqtt_rules(input: &[u8]) {
    let (text, scope) =
        (String::from_utf8_lossy(input), Scope::parse("persistent://a/b/").expect("the scope is valid"));
    let client = SessionKey { role: Some("r".into()), client_id: "c".into() };
    Rights::of(Acl::parse(&text, &scope).ok().as_ref(), &client).may_use("up/r/t", &scope);
    let _ = Rules::parse(&text, &scope).map(|rules| rules.topic(&scope, "s/1"));
    let _ = StoredRules::decode(input).map(|mut stored| (Rules::of(stored.clone()), stored.advance()));
}

/// Reads a WebSocket handshake and the frames after it.
pub fn mqtt_websocket(input: &[u8]) {
    let (mut rest, mut content) = (BytesMut::from(input), BytesMut::new());
    let _ = respond(&mut rest, &http_server::OriginCheck::allowing(Vec::new()));
    Frames::default().unwrap(&mut rest, &mut content, &mut BytesMut::new());
    assert!(content.len() <= input.len());
}

/// Returns valid inputs for [`mqtt_websocket`].
pub fn websocket_seeds() -> Vec<Vec<u8>> {
    let handshake = "GET /mqtt HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Protocol: chat, mqtt\r\n\r\n";
    // Two fragments of a binary message with a ping between them, and a close frame.
    let frames = b"\x02\x83\x37\xfa\x21\x3d\x7f\x9f\x4d\x89\x81\x37\xfa\x21\x3d\x7f\x80\x82\x01\x02\x03\x04\x6d\x6d\x88\x80\0\0\0\0";
    vec![[handshake.as_bytes(), frames].concat()]
}

/// Reads a record of the log: the length of its key, the key and the value. The key is also read as a filter.
pub fn mqtt_record(input: &[u8]) {
    let Some((key, value)) = input.split_first().and_then(|(len, rest)| rest.split_at_checked((*len).into())) else {
        return;
    };
    let _ = Contents::default().add(key, Bytes::copy_from_slice(value));
    let scope = Scope::parse("persistent://a/b/").expect("the scope is valid");
    if let Ok(filter) = Filter::parse(String::from_utf8_lossy(key).into_owned(), &scope)
        && mqtt_proto::topic::is_valid_name(filter.path())
        && let Some(topic) = filter.scope.topic(filter.path())
    {
        assert_eq!(path_of(&topic).as_deref(), Some(filter.path()));
    }
}

/// Returns valid inputs for [`mqtt_record`].
pub fn record_seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 5] = [
        b"\x0a\x08\x01\x10\x07\x22\x01c\x2a\x01t\x0a\x04\x08\x01\x10\x09\x12\x0c\x0a\x04\x08\x01\x10\x02\x12\x04\x08\x01\x10\x03",
        b"\x07\x08\x01\x10\x01\x22\x01c\x08\x09\x10\x01\x18\x07\x22\x09\x32\x07\0\x01w\0\x01\0x\x28\x04",
        b"\x0a\x08\x01\x10\x02\x22\x01c\x2a\x01#\x08\x05\x22\x11persistent://a/b/",
        b"\x09\x08\x01\x10\x04\x22\x01c\x30\x01\x08\x02\x12\x01t\x1a\x06\x08\x01\x10\x02\x18\x03",
        b"\x27$share/g/persistent://a/b/c-partition-1",
    ];
    seeds.map(<[u8]>::to_vec).into()
}
