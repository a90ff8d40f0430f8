//! A publisher with confirms, and a consumer with acknowledgements, of a durable queue.

mod channel;
mod fallible;
mod multiplexed;

use std::net::IpAddr;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

pub(crate) use self::channel::*;
pub(crate) use self::fallible::FallibleChannel;
pub(crate) use self::multiplexed::Multiplexed;
use super::{Access, Attempt, Client, Socket, connect, expect, long, poll_byte, read_long};
use crate::simulation::cluster::{NAMESPACE, TENANT};

/// The clients' namespace within its tenant.
pub(super) const VIRTUAL_HOST: &str = NAMESPACE.split_at(TENANT.len() + 1).1;

pub(super) struct Amqp {
    queue: String,
    socket: Option<Socket>,
}

impl Amqp {
    pub(super) fn new(queue: &str) -> Self {
        Amqp { queue: queue.to_owned(), socket: None }
    }

    /// Opens a channel and declares the queue.
    async fn open(&self, broker: IpAddr) -> Attempt<Socket> {
        let mut socket = open_channel(broker, NAMESPACE).await?;
        let durable_queue = [vec![0, 0], short(&self.queue), vec![DURABLE], long(b"")].concat();
        call(&mut socket, &method(1, [85, 10], &[0]), [85, 11]).await?; // confirm.select-ok
        call(&mut socket, &method(1, [50, 10], &durable_queue), [50, 11]).await?; // queue.declare-ok
        Ok(socket)
    }
}

/// Connects without heartbeats, and opens channel 1.
async fn open_channel(broker: IpAddr, virtual_host: &str) -> Attempt<Socket> {
    open_with_heartbeat(broker, virtual_host, 0).await
}

/// Allows two channels, and opens the first.
async fn open_with_heartbeat(broker: IpAddr, virtual_host: &str, seconds: u8) -> Attempt<Socket> {
    let mut socket = connect(broker, 5672).await?;
    let user = format!("\0guest\0{}", Access::token().as_deref().unwrap_or("guest"));
    let login = [long(b""), short("PLAIN"), long(user.as_bytes()), short("en_US")].concat();
    let tune_ok = method(0, [10, 31], &[0, 2, 0, 2, 0, 0, 0, seconds]);
    let open = method(0, [10, 40], &[short(virtual_host), vec![0, 0]].concat());
    for (request, answer) in [
        (b"AMQP\0\0\x09\x01".to_vec(), [10, 10]), // connection.start
        (method(0, [10, 11], &login), [10, 30]),  // connection.tune
        ([tune_ok, open].concat(), [10, 41]),     // connection.open-ok
        (method(1, [20, 10], &[0]), [20, 11]),    // channel.open-ok
    ] {
        call(&mut socket, &request, answer).await?;
    }
    Ok(socket)
}

#[async_trait(?Send)]
impl Client for Amqp {
    /// Sends a mandatory `basic.publish` to the default exchange, and expects `basic.ack`.
    async fn publish(&mut self, broker: IpAddr, payload: &Bytes) -> Attempt<()> {
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => self.open(broker).await?,
        };
        let publish = method(1, [60, 40], &[vec![0, 0], short(""), short(&self.queue), vec![1]].concat());
        let header = [&[0, 60, 0, 0][..], &(payload.len() as u64).to_be_bytes(), &[0, 0]].concat();
        call(&mut socket, &[publish, frame(2, 1, &header), frame(3, 1, payload)].concat(), [60, 80]).await?;
        self.socket = Some(socket);
        Ok(())
    }

    async fn receive(&mut self, broker: IpAddr) -> Attempt<Vec<Bytes>> {
        let Some(mut socket) = self.socket.take() else {
            let mut socket = self.open(broker).await?;
            let consume = [vec![0, 0], short(&self.queue), short("c"), vec![0], long(b"")].concat();
            call(&mut socket, &method(1, [60, 20], &consume), [60, 21]).await?;
            self.socket = Some(socket);
            return Ok(Vec::new());
        };
        let mut received = Vec::new();
        if poll_byte(&mut socket).await?.is_some() {
            let deliver = read_rest(&mut socket).await?;
            expect(deliver.starts_with(b"\0\x3c\0\x3c\x01c"), &deliver)?;
            let _header = read_frame(&mut socket).await?;
            received.push(read_frame(&mut socket).await?);
            socket.write_all(&method(1, [60, 80], &[&deliver[6..14], &[0]].concat())).await?;
        }
        self.socket = Some(socket);
        Ok(received)
    }
}

async fn call(socket: &mut Socket, request: &[u8], [class, method]: [u8; 2]) -> Attempt<()> {
    socket.write_all(request).await?;
    let answer = read_frame(socket).await?;
    expect(answer.starts_with(&[0, class, 0, method]), answer)
}

async fn read_frame(socket: &mut Socket) -> Attempt<Bytes> {
    socket.read_u8().await?;
    read_rest(socket).await
}

/// Reads a frame after its type, and returns its body.
async fn read_rest(socket: &mut Socket) -> Attempt<Bytes> {
    let (_channel, body, _end) = (socket.read_u16().await?, read_long(socket).await?, socket.read_u8().await?);
    Ok(body)
}

fn method(channel: u8, [class, method]: [u8; 2], arguments: &[u8]) -> Vec<u8> {
    frame(1, channel, &[&[0, class, 0, method][..], arguments].concat())
}

fn frame(kind: u8, channel: u8, body: &[u8]) -> Vec<u8> {
    [vec![kind, 0, channel], long(body), vec![0xce]].concat()
}

fn short(text: &str) -> Vec<u8> {
    [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
}
