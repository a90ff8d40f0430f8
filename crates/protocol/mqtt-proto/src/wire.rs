//! The fixed header, and the data types of which packets consist.
//!
//! | bytes | content |
//! |--|--|
//! | 1 | packet type in the upper four bits, flags in the lower |
//! | 1 to 4 | length of the rest: seven bits a byte, least significant first; the top bit says that more follow |

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::packet::Violation;

const MAX_VARINT: usize = (1 << 28) - 1;

/// The size of the largest packet that the protocol can express.
pub const MAX_PACKET_BYTES: usize = 5 + MAX_VARINT;

const TRUNCATED: Violation = Violation::malformed("the packet ends within a field");

/// Returns the size of the packet at the start of `received`, or `None` until its fixed header has arrived. A length of
/// more than four bytes gives the size of those bytes, which then fail to decode.
#[inline]
pub fn packet_len(received: &[u8]) -> Option<usize> {
    let mut len = 0;
    for at in 0..4 {
        let byte = *received.get(1 + at)?;
        len |= usize::from(byte & 0x7f) << (7 * at);
        if byte < 0x80 {
            return Some(2 + at + len);
        }
    }
    Some(5)
}

/// Splits a whole packet into its first byte and what follows the fixed header.
pub(crate) fn packet_body(packet: Bytes) -> Result<(u8, Bytes), Violation> {
    let mut reader = Reader(packet);
    let (first, len) = (reader.u8()?, reader.varint()?);
    if len as usize != reader.0.len() {
        return Err(Violation::malformed("the packet does not have the length that its header states"));
    }
    Ok((first, reader.0))
}

/// Appends the fixed header of a packet in which `body_len` bytes follow.
#[inline]
pub(crate) fn put_fixed_header(first: u8, body_len: usize, out: &mut BytesMut) {
    out.put_u8(first);
    put_varint(body_len, out);
}

/// Whether a string can be sent: it is at most 65535 bytes long and has no U+0000.
pub fn is_valid_text(text: &str) -> bool {
    text.len() <= usize::from(u16::MAX) && !text.contains('\0')
}

/// Takes fields from the front of a packet.
pub(crate) struct Reader(pub(crate) Bytes);

impl Reader {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Violation> {
        self.0.try_get_u8().map_err(|_| TRUNCATED)
    }

    pub(crate) fn u16(&mut self) -> Result<u16, Violation> {
        self.0.try_get_u16().map_err(|_| TRUNCATED)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Violation> {
        self.0.try_get_u32().map_err(|_| TRUNCATED)
    }

    pub(crate) fn varint(&mut self) -> Result<u32, Violation> {
        let mut value = 0;
        for at in 0..4 {
            let byte = self.u8()?;
            value |= u32::from(byte & 0x7f) << (7 * at);
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(Violation::malformed("a variable byte integer has more than four bytes"))
    }

    pub(crate) fn take(&mut self, len: usize) -> Result<Bytes, Violation> {
        if len > self.0.len() { Err(TRUNCATED) } else { Ok(self.0.split_to(len)) }
    }

    pub(crate) fn binary(&mut self) -> Result<Bytes, Violation> {
        let len = self.u16()?;
        self.take(len.into())
    }

    pub(crate) fn text(&mut self) -> Result<String, Violation> {
        let len = usize::from(self.u16()?);
        let text = str::from_utf8(self.0.get(..len).ok_or(TRUNCATED)?).ok().filter(|text| is_valid_text(text));
        let text = text.ok_or(Violation::malformed("a string is not UTF-8, or contains U+0000"))?.to_owned();
        self.0.advance(len);
        Ok(text)
    }
}

pub(crate) fn varint_len(value: usize) -> usize {
    (usize::BITS - (value | 1).leading_zeros()).div_ceil(7) as usize
}

#[inline]
pub(crate) fn put_varint(mut value: usize, out: &mut BytesMut) {
    assert!(value <= MAX_VARINT, "{value} does not fit a variable byte integer");
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

pub(crate) fn put_binary(bytes: &[u8], out: &mut BytesMut) {
    out.put_u16(u16::try_from(bytes.len()).expect("the sender has checked the length of the field"));
    out.put_slice(bytes);
}
