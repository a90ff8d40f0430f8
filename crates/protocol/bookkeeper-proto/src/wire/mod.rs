//! The protocol between a bookie and its clients, in both of its versions, without I/O.
//!
//! One typed pair, [`Request`] and [`Response`], serves both versions; an [`Envelope`] says in which of them a request came and
//! therefore in which its answer goes. A server cuts frames with [`FrameCutter`], reads them with [`decode_request`] and answers
//! with [`encode_response`]; a client does the opposite with [`encode_request`] (or [`encode_add`], for an entry that does not lie
//! in one piece) and [`decode_response`]. What is encoded goes into an [`Output`]: small heads in one buffer, entries as the slices
//! they are, for vectored writes. What is decoded are slices of the frame; nothing is copied.
//!
//! | bytes | content of a frame |
//! |---|---|
//! | 4 | length of what follows |
//! | n | version 3: a protobuf message, which begins with `0a`; else version 0, 1 or 2: a header word, then fields (`v2`) |
//!
//! There is no handshake: each frame tells its version by its first byte. All integers are big-endian.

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
pub use self::frame::{DEFAULT_MAX_FRAME_BYTES, FRAME_LENGTH_LEN, FrameCutter};
pub use self::lac::{LacBlob, LacBlobError};
pub use self::message::{
    AUTH_DISABLED_PLUGIN, AddRequest, AuthMessage, BatchReadRequest, BookieInfo, Envelope, Fence, HIGH_PRIORITY,
    InfoRequest, LongPoll, Operation, ReadAs, ReadRequest, Request, RequestFrame, Response, ResponseFrame,
    WriteLacRequest,
};
pub use self::output::Output;
pub use self::status::Status;

use crate::EntryBuf;

/// The first byte of a frame of version 3: field 1 of a protobuf message, with a length.
const V3_FIRST_BYTE: u8 = 0x0a;

/// Why the bytes of a frame are no message. A server closes the connection: whoever sends such a thing does not speak the protocol.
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

/// The message has no form in the version that was asked for; nothing was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what} cannot be said in version {version} of the protocol")]
pub struct NotInVersion {
    pub what: &'static str,
    pub version: u8,
}

/// Reads the body of a frame that a client sent.
///
/// What it does not look at: whether ids, keys and versions make sense. See [`Envelope::is_supported`] and [`Request::Unknown`].
/// # Errors
/// [`WireError`]: close the connection.
pub fn decode_request(frame: Bytes) -> Result<RequestFrame, WireError> {
    match frame.first() {
        Some(&V3_FIRST_BYTE) => v3::decode_request(&frame),
        _ => v2::decode_request(&frame),
    }
}

/// Reads the body of a frame that a bookie sent.
/// # Errors
/// [`WireError`]: close the connection.
pub fn decode_response(frame: Bytes) -> Result<ResponseFrame, WireError> {
    match frame.first() {
        Some(&V3_FIRST_BYTE) => v3::decode_response(&frame),
        _ => v2::decode_response(&frame),
    }
}

/// Appends the frame of a request.
/// # Errors
/// [`NotInVersion`]: version 2 knows ADD, READ, BATCH_READ and AUTH; version 3 all but BATCH_READ.
pub fn encode_request(frame: &RequestFrame, out: &mut Output) -> Result<(), NotInVersion> {
    match frame.envelope {
        Envelope::V2 { version } => v2::encode_request(version, frame, out),
        Envelope::V3 { txn, .. } => v3::encode_request(txn, frame, out),
    }
}

/// Appends the frame of an ADD whose entry's head and payload lie apart. `add.body` is not looked at.
pub fn encode_add(envelope: Envelope, priority: u32, add: &AddRequest, entry: &EntryBuf, out: &mut Output) {
    match envelope {
        Envelope::V2 { version } => v2::encode_add(version, priority, add, entry.head(), entry.payload(), out),
        Envelope::V3 { txn, .. } => v3::encode_add(txn, priority, add, entry.head(), entry.payload(), out),
    }
}

/// Appends the frame of a response.
/// # Errors
/// [`NotInVersion`], as for [`encode_request`]: never for the answer to a request that came in the same envelope.
pub fn encode_response(envelope: Envelope, response: &Response, out: &mut Output) -> Result<(), NotInVersion> {
    match envelope {
        Envelope::V2 { version } => v2::encode_response(version, response, out),
        Envelope::V3 { txn, .. } => v3::encode_response(txn, response, out),
    }
}
