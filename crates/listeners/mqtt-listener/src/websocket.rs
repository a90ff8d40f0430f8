//! MQTT over WebSocket (RFC 6455). The binary frames of a connection are one stream of packets, which goes through
//! memory to the MQTT listener.

use std::io::Cursor;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, BytesMut};
use http_server::OriginCheck;
use network::{Closed, Framing, Intake, LocalPort, Protocol, Transport};
use tracing::{debug, info};
use tungstenite::handshake::machine::TryParse as _;
use tungstenite::handshake::server::{Request, create_response, write_response};
use tungstenite::http::HeaderValue;
use tungstenite::http::header::SEC_WEBSOCKET_PROTOCOL;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};

use crate::handshake::{self, CLOSE_TIMEOUT, CONNECT_TIMEOUT};
use crate::listener::Shared;
use crate::pump::{Wrapping, pump};

const MAX_REQUEST_BYTES: usize = 16 << 10;
const MAX_CONTROL_BYTES: u64 = 125;

const SUBPROTOCOLS: [&str; 2] = ["mqtt", "mqttv3.1"];

const BAD_REQUEST: &[u8] = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 64\r\n\r\n\
    This port serves MQTT over WebSocket, with the subprotocol mqtt\n";

const FORBIDDEN: &str = "HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: ";

/// The payload of a close frame with the code 1000.
const NORMAL_CLOSURE: [u8; 2] = [0x03, 0xe8];

pub(crate) struct WebSocketPort {
    pub(crate) shared: Arc<Shared>,
    pub(crate) mqtt: LocalPort,
    pub(crate) origins: OriginCheck,
}

/// The reason why a handshake is refused.
#[derive(Debug)]
pub(crate) enum Refusal {
    Invalid(&'static str),
    Forbidden(&'static str),
}

/// A stream that the network layer need not divide, because its reader takes whatever has arrived.
pub(crate) struct Unframed;

/// Decodes the frames of a client as they arrive.
#[derive(Default)]
pub(crate) struct Frames {
    /// The payload bytes of the current data frame that have not arrived.
    missing: u64,
    /// Rotated so that its first byte applies to the next byte of the payload.
    mask: [u8; 4],
}

impl Framing for Unframed {
    fn frame_len(_: &[u8]) -> Option<usize> {
        None
    }
}

impl Protocol for WebSocketPort {
    type Framing = Unframed;

    async fn serve(self: Arc<Self>, mut transport: Transport<Unframed>) {
        let peer = transport.remote();
        transport.limit_login(Some(CONNECT_TIMEOUT));
        match read_handshake(&mut transport, &self.origins).await {
            Ok(Some(response)) => transport.payload(response.into()),
            Ok(None) => return debug!(%peer, "MQTT connection closed before its WebSocket handshake"),
            Err(refusal) => {
                let (why, response) = match refusal {
                    Refusal::Invalid(why) => (why, BAD_REQUEST.into()),
                    Refusal::Forbidden(why) => (why, format!("{FORBIDDEN}{}\r\n\r\n{why}", why.len()).into()),
                };
                info!(%peer, why, "MQTT connection closed");
                transport.payload(response);
                return Box::pin(transport.close_gracefully(CLOSE_TIMEOUT)).await;
            }
        }
        // The inner connection has a deadline of its own.
        transport.limit_login(None);
        let shared = Arc::clone(&self.shared);
        let certificate = transport.certificate().map(<[u8]>::to_vec);
        let inner = self.mqtt.connect(peer, move |inner| handshake::accept(shared, inner, certificate));
        pump(transport, inner, Frames::default(), None).await;
    }
}

/// Returns the response, or `None` if the connection has ended first.
async fn read_handshake(
    transport: &mut Transport<Unframed>,
    origins: &OriginCheck,
) -> Result<Option<Vec<u8>>, Refusal> {
    loop {
        if let Some(response) = respond(transport.input(), origins)? {
            return Ok(Some(response));
        }
        match transport.io(Intake::Requests).await {
            Ok(()) => {}
            Err(Closed::LoginTimeout) => return Err(Refusal::Invalid("no handshake within 10 s")),
            Err(_) => return Ok(None),
        }
    }
}

/// Takes the opening handshake from `input` if it is complete, and returns its response.
pub(crate) fn respond(input: &mut BytesMut, origins: &OriginCheck) -> Result<Option<Vec<u8>>, Refusal> {
    const NOT_HANDSHAKE: Refusal = Refusal::Invalid("it did not begin with a WebSocket handshake");
    let Some((len, request)) = Request::try_parse(input).map_err(|_| NOT_HANDSHAKE)? else {
        return if input.len() > MAX_REQUEST_BYTES {
            Err(Refusal::Invalid("the WebSocket handshake is too large"))
        } else {
            Ok(None)
        };
    };
    input.advance(len);
    if let Some(why) = origins.refusal(request.headers()) {
        return Err(Refusal::Forbidden(why));
    }
    let mut response = create_response(&request).map_err(|_| NOT_HANDSHAKE)?;
    let offered = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    let known = |name: &str| SUBPROTOCOLS.into_iter().find(|known| *known == name.trim());
    let chosen = offered.flat_map(|list| list.split(',')).find_map(known);
    let chosen = chosen.ok_or(Refusal::Invalid("the WebSocket client does not offer the subprotocol mqtt"))?;
    response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(chosen));
    let mut bytes = Vec::new();
    write_response(&mut bytes, &response).map_err(|_| NOT_HANDSHAKE)?;
    Ok(Some(bytes))
}

impl Wrapping for Frames {
    fn unwrap(&mut self, input: &mut BytesMut, content: &mut BytesMut, reply: &mut BytesMut) -> bool {
        while !input.is_empty() {
            if self.missing > 0 {
                let count = usize::try_from(self.missing).map_or(input.len(), |missing| missing.min(input.len()));
                content.extend(unmasked(&input[..count], self.mask));
                input.advance(count);
                self.mask.rotate_left(count % 4);
                self.missing -= count as u64;
                continue;
            }
            let mut cursor = Cursor::new(&input[..]);
            let (header, len) = match FrameHeader::parse(&mut cursor) {
                Ok(Some(parsed)) => parsed,
                Ok(None) => break,
                Err(_) => return false,
            };
            let mut end = cursor.position() as usize;
            let Some(mask) = header.mask.filter(|_| !(header.rsv1 || header.rsv2 || header.rsv3)) else { return false };
            match header.opcode {
                OpCode::Data(Data::Binary | Data::Continue) => *self = Frames { missing: len, mask },
                OpCode::Control(control @ (Control::Ping | Control::Pong)) if len <= MAX_CONTROL_BYTES => {
                    let Some(payload) = input.get(end..end + len as usize) else { break };
                    end += payload.len();
                    if control == Control::Ping {
                        put_frame(OpCode::Control(Control::Pong), &unmasked(payload, mask).collect::<Vec<_>>(), reply);
                    }
                }
                OpCode::Data(_) | OpCode::Control(_) => return false,
            }
            input.advance(end);
        }
        true
    }

    fn wrap(&self, content: &[u8], out: &mut BytesMut) {
        put_frame(OpCode::Data(Data::Binary), content, out);
    }

    fn finish(&self, out: &mut BytesMut) {
        put_frame(OpCode::Control(Control::Close), &NORMAL_CLOSURE, out);
    }
}

fn unmasked(payload: &[u8], mask: [u8; 4]) -> impl Iterator<Item = u8> {
    payload.iter().enumerate().map(move |(at, byte)| byte ^ mask[at % 4])
}

fn put_frame(opcode: OpCode, payload: &[u8], out: &mut BytesMut) {
    let header = FrameHeader { opcode, ..FrameHeader::default() };
    header.format(payload.len() as u64, &mut (&mut *out).writer()).expect("writing to memory cannot fail");
    out.put_slice(payload);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_may_be_cut_anywhere() {
        let stream = &crate::fuzz::websocket_seeds()[0];
        for size in 1..stream.len() {
            let (mut frames, mut response, mut is_open) = (Frames::default(), None, true);
            let [mut input, mut content, mut reply] = Default::default();
            for piece in stream.chunks(size) {
                BytesMut::extend_from_slice(&mut input, piece);
                response = response.or_else(|| respond(&mut input, &OriginCheck::default()).unwrap());
                is_open = is_open && (response.is_none() || frames.unwrap(&mut input, &mut content, &mut reply));
            }
            // The key and its answer are the example of RFC 6455.
            let response = String::from_utf8(response.unwrap()).unwrap();
            assert!(response.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=") && response.contains("protocol: mqtt\r\n"));
            assert_eq!((&content[..], &reply[..], is_open), (&b"Hello"[..], &b"\x8a\x01H"[..], false));
        }
    }

    #[test]
    fn text_and_unmasked_frames_end_the_stream() {
        for frame in [&b"\x81\x81\0\0\0\0x"[..], b"\x82\x01x", b"\xc2\x81\0\0\0\0x", b"\x89\xfe\x01\0\0\0\0\0"] {
            let mut content = BytesMut::new();
            assert!(!Frames::default().unwrap(&mut frame.into(), &mut content, &mut BytesMut::new()));
            assert!(content.is_empty());
        }
        let (head, body) = str::from_utf8(BAD_REQUEST).unwrap().split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&body.len().to_string()));
    }
}
