//! The bytes between two brokers.
//!
//! A *frame* is a length as a big-endian 32-bit integer, and that many bytes. An *answer* is a frame whose first byte is
//! 0 before a result, or 1 before the reason for a refusal in UTF-8.
//!
//! | Caller | Callee |
//! |---|---|
//! | [`MAGIC`], the byte [`VERSION`], and a frame with a [`Hello`] | an answer with 32 random bytes |
//! | a frame with its signature | an answer with its signature |
//! | a frame with the service's opening request | an empty answer |
//!
//! What follows belongs to the service: a stream, or *calls*, each a frame and its answer, one at a time.

use bytes::Bytes;
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::{Problem, Socket};

/// The first byte that a broker sends. No client begins with it: as part of a frame's size it is negative, and it is
/// neither MQTT's CONNECT nor a letter.
pub const FIRST_BYTE: u8 = 0xb7;

pub(crate) const MAGIC: [u8; 3] = [FIRST_BYTE, b'H', b'P'];
pub(crate) const VERSION: u8 = 1;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Hello {
    /// The caller's broker id.
    #[prost(string, tag = 1)]
    pub(crate) broker: String,
    #[prost(string, tag = 2)]
    pub(crate) service: String,
    #[prost(uint32, tag = 3)]
    pub(crate) service_version: u32,
    #[prost(bytes = "vec", tag = 4)]
    pub(crate) nonce: Vec<u8>,
}

/// Returns what precedes a result, or the reason for a refusal, of the given length.
pub fn answer_header(answer: Result<usize, usize>) -> [u8; 5] {
    let (Ok(bytes) | Err(bytes)) = answer;
    // A length that does not fit is above every caller's limit.
    let [a, b, c, d] = u32::try_from(bytes + 1).unwrap_or(u32::MAX).to_be_bytes();
    [a, b, c, d, answer.is_err().into()]
}

/// Writes `prefix` and a frame at once.
pub(crate) async fn write_frame(socket: &mut dyn Socket, prefix: &[u8], body: &[u8]) -> Result<(), Problem> {
    let too_large = |_| Problem::TooLarge { bytes: body.len(), max_bytes: u32::MAX as usize };
    let length = u32::try_from(body.len()).map_err(too_large)?;
    write(socket, &[prefix, &length.to_be_bytes(), body].concat()).await
}

pub(crate) async fn write_answer(socket: &mut dyn Socket, answer: Result<&[u8], &[u8]>) -> Result<(), Problem> {
    let (Ok(body) | Err(body)) = answer;
    write(socket, &[&answer_header(answer.map(<[u8]>::len).map_err(<[u8]>::len)), body].concat()).await
}

/// Reads exactly one frame. Memory follows the bytes that have arrived, not the length that is announced.
pub(crate) async fn read_frame(socket: &mut dyn Socket, max_bytes: usize) -> Result<Bytes, Problem> {
    let bytes = socket.read_u32().await? as usize;
    if bytes > max_bytes {
        return Err(Problem::TooLarge { bytes, max_bytes });
    }
    let mut body = Vec::with_capacity(bytes.min(64 << 10));
    if socket.take(bytes as u64).read_to_end(&mut body).await? < bytes {
        return Err(Problem::Io(std::io::ErrorKind::UnexpectedEof.into()));
    }
    Ok(body.into())
}

pub(crate) async fn read_answer(socket: &mut dyn Socket, max_bytes: usize) -> Result<Bytes, Problem> {
    let frame = read_frame(socket, max_bytes).await?;
    match frame.split_first() {
        Some((0, _)) => Ok(frame.slice(1..)),
        Some((1, why)) => Err(Problem::Refused(String::from_utf8_lossy(why).into_owned())),
        _ => Err(Problem::Malformed),
    }
}

async fn write(socket: &mut dyn Socket, bytes: &[u8]) -> Result<(), Problem> {
    socket.write_all(bytes).await?;
    Ok(socket.flush().await?)
}
