//! A connection with heartbeats and two channels, which does not wait for answers.

use std::net::IpAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout, timeout_at};

use super::{call, frame, method, open_with_heartbeat, short};
use crate::simulation::protocols::{Socket, long, read_long};

const HEARTBEAT_SECONDS: u8 = 2;
const METHOD: u8 = 1;
const HEARTBEAT: u8 = 8;

pub(crate) struct Multiplexed(Socket);

impl Multiplexed {
    pub(crate) async fn open(broker: IpAddr) -> Multiplexed {
        let mut socket = open_with_heartbeat(broker, "/", HEARTBEAT_SECONDS).await.unwrap();
        call(&mut socket, &method(2, [20, 10], &[0]), [20, 11]).await.unwrap();
        Multiplexed(socket)
    }

    pub(crate) async fn declare(&mut self, channel: u8, queue: &str, flags: u8) {
        self.write(method(channel, [50, 10], &[vec![0, 0], short(queue), vec![flags], long(b"")].concat())).await;
    }

    pub(crate) async fn consume(&mut self, channel: u8, queue: &str) {
        let arguments = [vec![0, 0], short(queue), short(queue), vec![0], long(b"")].concat();
        self.write(method(channel, [60, 20], &arguments)).await;
    }

    pub(crate) async fn acknowledge(&mut self, channel: u8, tag: u64) {
        self.write(method(channel, [60, 80], &[&tag.to_be_bytes()[..], &[0]].concat())).await;
    }

    /// Rejects a message without returning it to its queue.
    pub(crate) async fn reject(&mut self, channel: u8, tag: u64) {
        self.write(method(channel, [60, 90], &[&tag.to_be_bytes()[..], &[0]].concat())).await;
    }

    /// Sends a message without a body through the default exchange.
    pub(crate) async fn publish(&mut self, channel: u8, queue: &str) {
        self.write(method(channel, [60, 40], &[vec![0, 0], short(""), short(queue), vec![0]].concat())).await;
        self.write(frame(2, channel, &[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])).await;
    }

    /// Returns the methods that arrive within this time as `CHANNEL: CLASS.METHOD`. It panics if the broker is silent for
    /// a heartbeat interval, and answers its heartbeats.
    pub(crate) async fn methods_within(&mut self, time: Duration) -> Vec<String> {
        let end = Instant::now() + time;
        let interval = Duration::from_secs(HEARTBEAT_SECONDS.into());
        let mut methods = Vec::new();
        while let Ok(kind) = timeout_at(end, timeout(interval, self.0.read_u8())).await {
            let kind = kind.expect("the broker sends no heartbeat").unwrap();
            let channel = self.0.read_u16().await.unwrap();
            let body = read_long(&mut self.0).await.unwrap();
            self.0.read_u8().await.unwrap();
            match kind {
                METHOD => methods.push(format!("{channel}: {}.{}", body[1], body[3])),
                HEARTBEAT => self.write(frame(HEARTBEAT, 0, &[])).await,
                _ => {}
            }
        }
        methods
    }

    async fn write(&mut self, frame: Vec<u8>) {
        self.0.write_all(&frame).await.unwrap();
    }
}
