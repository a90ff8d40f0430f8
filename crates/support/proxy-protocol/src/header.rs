//! Parses a header. Version 1 is the line `PROXY TCP4 source destination source-port destination-port`. Version 2 is:
//!
//! | Bytes | Content |
//! |---|---|
//! | 12 | [`SIGNATURE`] |
//! | 1 | `0x20` for the load balancer's own connection, `0x21` for a client's |
//! | 1 | the address family and the transport: `0x11` is TCP over IPv4, `0x21` over IPv6 |
//! | 2 | the length of the rest, big-endian |
//! | the rest | two addresses and two ports in the order of version 1, then extensions |

use std::net::{IpAddr, SocketAddr};

/// The longest header of version 1. So many bytes also hold the addresses of version 2.
pub(crate) const MAX_LINE_BYTES: usize = 107;

const PREFIX: &[u8] = b"PROXY ";
const SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";

/// What a connection starts with.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Start {
    Incomplete,
    Other,
    Malformed,
    /// The header has this many bytes, which need not all have arrived.
    Header {
        bytes: usize,
        client: Option<SocketAddr>,
    },
}

pub(crate) fn parse(input: &[u8]) -> Start {
    if let Some(rest) = input.strip_prefix(SIGNATURE) {
        let [command, family, high, low, addresses @ ..] = rest else { return Start::Incomplete };
        let len = usize::from(u16::from_be_bytes([*high, *low]));
        let header = |client| Start::Header { bytes: SIGNATURE.len() + 4 + len, client };
        let client = match (*command, *family, len) {
            (0x21, 0x11, 12..) => source::<4>(addresses),
            (0x21, 0x21, 36..) => source::<16>(addresses),
            (0x21, 0x11 | 0x21, _) => return Start::Malformed,
            (0x20 | 0x21, ..) => return header(None),
            _ => return Start::Malformed,
        };
        if client.is_some() { header(client) } else { Start::Incomplete }
    } else if input.starts_with(PREFIX) {
        match input.windows(2).take(MAX_LINE_BYTES - 1).position(|pair| pair == b"\r\n") {
            Some(end) => line(&input[..end]).unwrap_or(Start::Malformed),
            None if input.len() < MAX_LINE_BYTES => Start::Incomplete,
            None => Start::Malformed,
        }
    } else if SIGNATURE.starts_with(input) || PREFIX.starts_with(input) {
        Start::Incomplete
    } else {
        Start::Other
    }
}

fn source<const N: usize>(addresses: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let port = u16::from_be_bytes(*addresses.get(2 * N..)?.first_chunk()?);
    Some(SocketAddr::new(IpAddr::from(*addresses.first_chunk::<N>()?), port))
}

fn line(line: &[u8]) -> Option<Start> {
    let words: Vec<&str> = std::str::from_utf8(line).ok()?.split(' ').collect();
    let client = match words[..] {
        [_, "UNKNOWN", ..] => None,
        [_, "TCP4" | "TCP6", address, _, port, _] => Some(SocketAddr::new(address.parse().ok()?, port.parse().ok()?)),
        _ => return None,
    };
    Some(Start::Header { bytes: line.len() + 2, client })
}
