//! Both versions of the wire protocol between a bookie and its clients, without I/O.
//!
//! The types [`Request`] and [`Response`] serve both versions. An [`Envelope`] records the version of a request, and
//! therefore that of its response. A server splits frames with [`FrameSplitter`], decodes them with [`decode_request`]
//! and responds with [`encode_response`]. A client uses [`encode_request`] (or [`encode_add`], for an entry whose head
//! and payload are separate) and [`decode_response`]. Encoding writes to an [`Output`], which keeps small heads in one
//! buffer and entries as slices, for vectored writes. Decoding returns slices of the frame and copies nothing.
//!
//! | bytes | content of a frame |
//! |---|---|
//! | 4 | length of what follows |
//! | n | version 3: a protobuf message, which begins with `0a`; else version 0, 1 or 2: a header word, then fields (`v2`) |
//!
//! There is no handshake: the first byte of each frame identifies its version. All integers are big-endian.

mod availability;
mod frame;
mod lac;
mod message;
mod output;
mod protobuf;
mod status;
mod v2;
mod v3;

#[expect(unreachable_pub, clippy::doc_markdown, reason = "generated")]
mod proto {
    include!(concat!(env!("OUT_DIR"), "/bookie.rs"));
}

use bytes::Bytes;

pub use self::availability::{Availability, AvailabilityError, EntryRuns};
pub use self::frame::{DEFAULT_MAX_FRAME_BYTES, FRAME_LENGTH_LEN, FrameSplitter};
pub use self::lac::{LacBlob, LacBlobError};
pub use self::message::{
    AUTH_DISABLED_PLUGIN, AddRequest, AuthMessage, BatchReadRequest, BookieInfo, Envelope, Fence, HIGH_PRIORITY,
    InfoRequest, LongPoll, Operation, ReadAccount, ReadMode, ReadPurpose, ReadRequest, Request, RequestFrame, Response,
    ResponseFrame, WriteLacRequest,
};
pub use self::output::Output;
pub use self::status::Status;

use crate::EntryBuf;

/// The first byte of a frame of version 3: field 1 of a protobuf message, with a length.
const V3_FIRST_BYTE: u8 = 0x0a;

/// Why a frame is not a valid message. A server closes the connection, because the peer does not speak the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WireError {
    #[error("frame of {frame_bytes} bytes is larger than the limit of {limit_bytes}")]
    TooLarge { frame_bytes: usize, limit_bytes: usize },
    #[error("the message ends within a field")]
    Truncated,
    #[error("unknown operation {opcode} in version {version}")]
    UnknownOperation { version: u8, opcode: u32 },
    #[error("a protobuf field cannot be read")]
    BadField,
    #[error("field {number} of {message} is missing")]
    NoField { message: &'static str, number: u32 },
    #[error("field {number} of {message} has {len} bytes, not {expected}")]
    WrongLength { message: &'static str, number: u32, len: usize, expected: usize },
}

/// The message cannot be expressed in the requested protocol version. Nothing was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what} is not supported in version {version} of the bookie protocol")]
pub struct NotInVersion {
    pub what: &'static str,
    pub version: u8,
}

/// Decodes the body of a frame that a client sent.
///
/// Ids, keys and versions are not validated; see [`Envelope::is_supported`] and [`Request::Unknown`].
///
/// # Errors
/// [`WireError`]; the caller must close the connection.
pub fn decode_request(frame: Bytes) -> Result<RequestFrame, WireError> {
    match frame.first() {
        Some(&V3_FIRST_BYTE) => v3::decode_request(&frame),
        _ => v2::decode_request(&frame),
    }
}

/// Decodes the body of a frame that a bookie sent.
///
/// # Errors
/// [`WireError`]; the caller must close the connection.
pub fn decode_response(frame: Bytes) -> Result<ResponseFrame, WireError> {
    match frame.first() {
        Some(&V3_FIRST_BYTE) => v3::decode_response(&frame),
        _ => v2::decode_response(&frame),
    }
}

/// Appends the frame of a request.
///
/// # Errors
/// [`NotInVersion`]: version 2 supports only ADD, READ, BATCH_READ and AUTH, and version 3 everything except
/// BATCH_READ.
pub fn encode_request(frame: &RequestFrame, out: &mut Output) -> Result<(), NotInVersion> {
    match frame.envelope {
        Envelope::V2 { version } => v2::encode_request(version, frame, out),
        Envelope::V3 { txn, .. } => v3::encode_request(txn, frame, out),
    }
}

/// Appends the frame of an ADD whose entry has a separate head and payload. `add.body` is ignored.
pub fn encode_add(envelope: Envelope, priority: u32, add: &AddRequest, entry: &EntryBuf, out: &mut Output) {
    match envelope {
        Envelope::V2 { version } => v2::encode_add(version, priority, add, entry.head(), entry.payload(), out),
        Envelope::V3 { txn, .. } => v3::encode_add(txn, priority, add, entry.head(), entry.payload(), out),
    }
}

/// Appends the frame of a response.
///
/// # Errors
/// [`NotInVersion`], as for [`encode_request`]. This never happens for the response to a request that came in the same
/// envelope.
pub fn encode_response(envelope: Envelope, response: &Response, out: &mut Output) -> Result<(), NotInVersion> {
    match envelope {
        Envelope::V2 { version } => v2::encode_response(version, response, out),
        Envelope::V3 { txn, .. } => v3::encode_response(txn, response, out),
    }
}
