//! AMQP's frames. Methods and tables are the library's work; frames and bodies are cut here, so that no body is copied.
//!
//! | bytes | content |
//! |--|--|
//! | 1 | type: 1 method, 2 content header, 3 body, 8 heartbeat |
//! | 2 | channel |
//! | 4 | size of the payload |
//! | n | payload; of a content header: class 60 (2), weight (2), body size (8), properties |
//! | 1 | 206 |

use amq_protocol::frame::WriteContext;
use amq_protocol::protocol::{AMQPClass, basic, gen_class, parse_class};
use amq_protocol::types::generation::gen_field_table;
use amq_protocol::types::parsing::parse_field_table;
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use network::Framing;

use crate::exception::{Code, Exception};

pub(crate) const PROTOCOL_HEADER: &[u8; 8] = b"AMQP\0\0\x09\x01";

/// The bytes of a frame other than its payload.
pub(crate) const FRAME_OVERHEAD: usize = HEAD_BYTES + 1;

pub(crate) const FRAME_END: u8 = 206;

const HEAD_BYTES: usize = 7;
const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;
const HEARTBEAT: u8 = 8;
const BASIC_CLASS: u16 = 60;

/// How deep tables and arrays may nest in the headers of a message. Dead-lettering needs three levels.
pub(crate) const MAX_DEPTH: u32 = 32;

/// Divides the stream into frames. The protocol header, and whatever else is no frame, counts as 8 bytes.
pub(crate) struct Frames;

/// The payload of a frame.
#[derive(Debug, PartialEq)]
pub(crate) enum Frame {
    Method(AMQPClass),
    /// The properties are not checked yet.
    Header {
        body_bytes: u64,
        properties: Bytes,
    },
    Body(Bytes),
    Heartbeat,
}

/// Returns the channel of the frame with which the input begins, unless that is a heartbeat or a `basic.ack`. Those need
/// not stay behind an earlier method.
pub(crate) fn next_ordered_channel(received: &[u8]) -> Option<u16> {
    match *received {
        [HEARTBEAT, ..] | [METHOD, _, _, _, _, _, _, 0, 60, 0, 80, ..] => None,
        // It is not known yet which method this is.
        [METHOD, ..] if received.len() < HEAD_BYTES + 4 => None,
        [_, high, low, _, _, _, _, ..] => Some(u16::from_be_bytes([high, low])),
        _ => None,
    }
}

impl Framing for Frames {
    fn frame_len(received: &[u8]) -> Option<usize> {
        match *received.first_chunk::<HEAD_BYTES>()? {
            [METHOD | HEADER | BODY | HEARTBEAT, _, _, size @ ..] => {
                Some(FRAME_OVERHEAD + u32::from_be_bytes(size) as usize)
            }
            _ => Some(PROTOCOL_HEADER.len()),
        }
    }
}

/// Decodes what [`Frames`] has cut off, and returns it with its channel.
pub(crate) fn decode(mut frame: Bytes) -> Result<(u16, Frame), Exception> {
    if frame.len() < FRAME_OVERHEAD || frame.last() != Some(&FRAME_END) {
        return Err(Code::FrameError.because("a frame does not end with the byte 206"));
    }
    frame.truncate(frame.len() - 1);
    let (kind, channel, _size) = (frame.get_u8(), frame.get_u16(), frame.get_u32());
    let payload = match kind {
        METHOD => Frame::Method(decode_method(&frame)?),
        HEADER if frame.len() >= 12 && frame.starts_with(&BASIC_CLASS.to_be_bytes()) => {
            frame.advance(4);
            Frame::Header { body_bytes: frame.get_u64(), properties: frame }
        }
        HEADER => return Err(Code::UnexpectedFrame.because("expected a content header for class 60")),
        BODY => Frame::Body(frame),
        HEARTBEAT if channel == 0 => Frame::Heartbeat,
        HEARTBEAT => return Err(Code::UnexpectedFrame.because("a heartbeat must be sent on channel 0")),
        _ => return Err(Code::FrameError.because(format!("unknown frame type {kind}"))),
    };
    Ok((channel, payload))
}

/// The library allocates only for bytes that are there, and limits the depth of tables to 64.
fn decode_method(payload: &[u8]) -> Result<AMQPClass, Exception> {
    match parse_class(payload) {
        // The library drops the prefetch size.
        Ok(([], AMQPClass::Basic(basic::AMQPMethod::Qos(_)))) if payload[4..8] != [0; 4] => {
            Err(Code::NotImplemented.because("prefetch_size!=0"))
        }
        Ok(([], method)) => Ok(method),
        Ok(_) | Err(_) => Err(Code::FrameError.because("cannot decode a method: it is unknown or malformed")),
    }
}

pub(crate) fn put_method(out: &mut BytesMut, channel: u16, method: &AMQPClass) {
    let encoded = gen_class(method)(WriteContext::from(Vec::with_capacity(128)));
    let payload = encoded.expect("the broker's methods have only short strings and flat tables").write;
    put_head(out, METHOD, channel, payload.len());
    out.put_slice(&payload);
    out.put_u8(FRAME_END);
}

pub(crate) fn put_header(out: &mut BytesMut, channel: u16, body_bytes: usize, properties: &[u8]) {
    put_head(out, HEADER, channel, 12 + properties.len());
    out.put_u16(BASIC_CLASS);
    out.put_u16(0);
    out.put_u64(body_bytes as u64);
    out.put_slice(properties);
    out.put_u8(FRAME_END);
}

/// The payload and [`FRAME_END`] must follow.
pub(crate) fn put_body_head(out: &mut BytesMut, channel: u16, bytes: usize) {
    put_head(out, BODY, channel, bytes);
}

pub(crate) fn put_heartbeat(out: &mut BytesMut) {
    put_head(out, HEARTBEAT, 0, 0);
    out.put_u8(FRAME_END);
}

fn put_head(out: &mut BytesMut, kind: u8, channel: u16, bytes: usize) {
    out.put_u8(kind);
    out.put_u16(channel);
    out.put_u32(u32::try_from(bytes).expect("a frame is no larger than a message"));
}

/// Checks a table with its length prefix, without allocating: lengths, types, names and depth.
pub(crate) fn is_table(mut bytes: &[u8]) -> bool {
    skip_value(b'F', &mut bytes, MAX_DEPTH).is_some() && bytes.is_empty()
}

fn skip_value(kind: u8, bytes: &mut &[u8], depth: u32) -> Option<()> {
    let len = match kind {
        b'V' => 0,
        b't' | b'b' | b'B' => 1,
        b's' | b'U' | b'u' => 2,
        b'I' | b'i' | b'f' => 4,
        b'D' => 5,
        b'l' | b'L' | b'd' | b'T' => 8,
        b'S' | b'x' | b'A' | b'F' => bytes.try_get_u32().ok()? as usize,
        _ => return None,
    };
    let mut content = bytes.split_off(..len)?;
    if matches!(kind, b'A' | b'F') {
        let depth = depth.checked_sub(1)?;
        while !content.is_empty() {
            if kind == b'F' {
                let name_len = content.try_get_u8().ok()?;
                str::from_utf8(content.split_off(..usize::from(name_len))?).ok()?;
            }
            skip_value(content.try_get_u8().ok()?, &mut content, depth)?;
        }
    }
    Some(())
}

/// Decodes a table with its length prefix.
pub(crate) fn decode_table(bytes: &[u8]) -> Option<FieldTable> {
    parse_field_table(bytes).ok().map(|(_, table)| table)
}

/// Encodes a table with its length prefix.
pub(crate) fn encode_table(table: &FieldTable) -> Vec<u8> {
    let encoded = gen_field_table(table)(WriteContext::from(Vec::new()));
    encoded.expect("a table that was decoded or built here is within the library's limits").write
}

pub(crate) fn short(text: &str) -> ShortString {
    ShortString::truncated(text)
}

pub(crate) fn text_value(text: impl Into<Vec<u8>>) -> AMQPValue {
    AMQPValue::LongString(text.into().into())
}

pub(crate) fn table<const N: usize>(fields: [(&str, AMQPValue); N]) -> FieldTable {
    fields.into_iter().map(|(name, value)| (short(name), value)).collect::<std::collections::BTreeMap<_, _>>().into()
}

pub(crate) fn as_text(value: &AMQPValue) -> Option<&str> {
    if let AMQPValue::LongString(text) = value { str::from_utf8(text.as_bytes()).ok() } else { None }
}

/// Clients choose the width of an integer by its size or by their language, so the width means nothing.
pub(crate) fn as_integer(value: &AMQPValue) -> Option<i64> {
    Some(match *value {
        AMQPValue::ShortShortInt(number) => number.into(),
        AMQPValue::ShortShortUInt(number) => number.into(),
        AMQPValue::ShortInt(number) => number.into(),
        AMQPValue::ShortUInt(number) => number.into(),
        AMQPValue::LongInt(number) => number.into(),
        AMQPValue::LongUInt(number) => number.into(),
        AMQPValue::LongLongInt(number) => number,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code_of(frame: &'static [u8]) -> Code {
        assert_eq!(Frames::frame_len(frame), Some(frame.len()));
        decode(Bytes::from_static(frame)).unwrap_err().code
    }

    #[test]
    fn a_publish_has_the_bytes_of_the_standard() {
        let bytes = b"\x01\x00\x05\x00\x00\x00\x0b\x00\x3c\x00\x28\x00\x00\x01x\x01k\x01\xce";
        let publish =
            basic::Publish { exchange: short("x"), routing_key: short("k"), mandatory: true, immediate: false };
        let method = AMQPClass::Basic(basic::AMQPMethod::Publish(publish));
        let mut out = BytesMut::new();
        put_method(&mut out, 5, &method);
        assert_eq!(&out[..], bytes);
        assert_eq!(decode(out.freeze()), Ok((5, Frame::Method(method))));
    }

    #[test]
    fn broken_frames_get_their_codes() {
        assert_eq!(code_of(b"GET / HT"), Code::FrameError);
        assert_eq!(code_of(b"\x08\0\0\0\0\0\0\0"), Code::FrameError);
        assert_eq!(code_of(b"\x08\0\x01\0\0\0\0\xce"), Code::UnexpectedFrame);
        assert_eq!(code_of(b"\x02\0\x01\0\0\0\x02\0\x3c\xce"), Code::UnexpectedFrame);
        assert_eq!(code_of(b"\x01\0\x01\0\0\0\x04\0\x3c\x03\xe7\xce"), Code::FrameError);
        assert_eq!(code_of(b"\x01\0\x01\0\0\0\x0b\0\x3c\0\x0a\0\0\0\x01\0\0\0\xce"), Code::NotImplemented);
    }

    #[test]
    fn tables_are_limited_in_depth_and_by_their_bytes() {
        let nested = |levels: u32| {
            let wrap = |inner: Vec<u8>, _| [&(inner.len() as u32 + 3).to_be_bytes()[..], b"\x01aF", &inner].concat();
            (1..levels).fold(vec![0; 4], wrap)
        };
        assert!(is_table(&nested(MAX_DEPTH)));
        assert!(!is_table(&nested(MAX_DEPTH + 1)));
        assert_eq!(decode_table(&nested(1000)), None);
        assert!(!is_table(b"\0\0\0\x07\x01aS\xff\xff\xff\xff"));
        assert!(!is_table(b"\0\0\0\x03\x01a?"));
    }
}
