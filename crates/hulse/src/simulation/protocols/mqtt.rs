//! MQTT 3.1.1: a publisher of retained messages at QoS 1, and a subscriber with a persistent session.

mod device;
mod fallible;

use std::net::IpAddr;

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

pub(crate) use self::device::*;
pub(crate) use self::fallible::FallibleDevice;
use super::{Attempt, Client, Socket, connect, expect, poll_byte, require};
use crate::simulation::cluster::NAMESPACE;

pub(super) struct Mqtt {
    topic: String,
    socket: Option<Socket>,
    is_subscribed: bool,
}

impl Mqtt {
    pub(super) fn new(topic: &str) -> Self {
        Mqtt { topic: format!("persistent://{NAMESPACE}/{topic}"), socket: None, is_subscribed: false }
    }

    /// Asks for QoS 2, so that messages arrive with the QoS of their publisher.
    async fn subscribe(&self, socket: &mut Socket) -> Attempt<()> {
        socket.write_all(&packet(0x82, &[&[0, 1], &text(&self.topic), &[2]])).await?;
        let mut answer = [0; 5];
        socket.read_exact(&mut answer).await?;
        expect(answer == [0x90, 3, 0, 1, 2], answer)
    }
}

#[async_trait(?Send)]
impl Client for Mqtt {
    async fn publish(&mut self, broker: IpAddr, payload: &Bytes) -> Attempt<()> {
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => open(broker, "publisher", true).await?.0,
        };
        socket.write_all(&packet(0x33, &[&text(&self.topic), &[0, 1], payload])).await?;
        let answer = socket.read_u32().await?.to_be_bytes();
        expect(answer == [0x40, 2, 0, 1], answer)?;
        self.socket = Some(socket);
        Ok(())
    }

    async fn receive(&mut self, broker: IpAddr) -> Attempt<Vec<Bytes>> {
        let Some(mut socket) = self.socket.take() else {
            let (mut socket, is_resumed) = open(broker, "subscriber", false).await?;
            match self.is_subscribed {
                true => require(is_resumed, "the session is lost")?,
                false => self.subscribe(&mut socket).await?,
            }
            (self.socket, self.is_subscribed) = (Some(socket), true);
            return Ok(Vec::new());
        };
        let received = next_message(&mut socket).await?;
        self.socket = Some(socket);
        Ok(Vec::from_iter(received))
    }
}

/// Returns what a new subscriber gets.
pub(crate) async fn retained_message(broker: IpAddr, topic: &str) -> Attempt<Option<Bytes>> {
    let (mut socket, _) = open(broker, "visitor", true).await?;
    Mqtt::new(topic).subscribe(&mut socket).await?;
    next_message(&mut socket).await
}

/// Connects without a keep-alive. Also returns whether the session was stored.
async fn open(broker: IpAddr, client_id: &str, is_clean: bool) -> Attempt<(Socket, bool)> {
    let mut socket = connect(broker, 1883).await?;
    socket.write_all(&Login { is_version_3: true, resumes: !is_clean, ..Login::clean(client_id) }.encode()).await?;
    let answer = socket.read_u32().await?.to_be_bytes();
    expect(matches!(answer, [0x20, 2, _, 0]), answer)?;
    Ok((socket, answer[2] == 1))
}

async fn next_message(socket: &mut Socket) -> Attempt<Option<Bytes>> {
    let Some(first) = poll_byte(socket).await? else { return Ok(None) };
    require(first & 0xf6 == 0x32, format_args!("the packet {first:#x} is not a message with QoS 1"))?;
    let mut body = read_body(socket).await?;
    let topic_bytes = body.get_u16();
    body.advance(topic_bytes.into());
    socket.write_all(&packet(0x40, &[&body.split_to(2)])).await?;
    Ok(Some(body))
}

/// Reads a packet after its first byte.
async fn read_body(socket: &mut Socket) -> std::io::Result<Bytes> {
    let mut length = 0;
    for shift in [0, 7, 14, 21] {
        let byte = socket.read_u8().await?;
        length |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            break;
        }
    }
    let mut body = vec![0; length];
    socket.read_exact(&mut body).await?;
    Ok(body.into())
}

fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [vec![first], variable(body.len()), body].concat()
}

/// Encodes a variable byte integer.
fn variable(number: usize) -> Vec<u8> {
    if number < 0x80 { vec![number as u8] } else { [vec![number as u8 | 0x80], variable(number >> 7)].concat() }
}

pub(crate) fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}
