//! A channel with publisher confirms. After an error it must not be used again.

use std::net::IpAddr;

use tokio::io::AsyncWriteExt as _;

use super::{DURABLE, PASSIVE, call, frame, method, open_channel, read_frame, short};
use crate::simulation::protocols::{Attempt, Socket, expect, long};

pub(crate) struct FallibleChannel(Socket);

impl FallibleChannel {
    pub(crate) async fn open(broker: IpAddr, virtual_host: &str) -> Attempt<FallibleChannel> {
        let mut socket = open_channel(broker, virtual_host).await?;
        call(&mut socket, &method(1, [85, 10], &[0]), [85, 11]).await?; // confirm.select-ok
        Ok(FallibleChannel(socket))
    }

    /// Declares a durable queue.
    pub(crate) async fn declare(&mut self, queue: &str) -> Attempt<()> {
        call(&mut self.0, &declaration(queue, DURABLE), [50, 11]).await // queue.declare-ok
    }

    /// Returns whether the queue exists. If not, the broker has closed the channel.
    pub(crate) async fn has_queue(&mut self, queue: &str) -> Attempt<bool> {
        self.0.write_all(&declaration(queue, PASSIVE)).await?;
        let answer = read_frame(&mut self.0).await?;
        match answer[..] {
            // `channel.close` with the code 404
            [0, 20, 0, 40, 0x01, 0x94, ..] => Ok(false),
            _ => expect(answer.starts_with(&[0, 50, 0, 11]), &answer).map(|()| true),
        }
    }

    pub(crate) async fn bind(&mut self, queue: &str, exchange: &str, key: &str) -> Attempt<()> {
        let arguments = [vec![0, 0], short(queue), short(exchange), short(key), vec![0], long(b"")].concat();
        call(&mut self.0, &method(1, [50, 20], &arguments), [50, 21]).await // queue.bind-ok
    }

    /// Returns when a mandatory message is confirmed, and tells whether it had a route.
    pub(crate) async fn publish(&mut self, exchange: &str, key: &str, body: &str) -> Attempt<bool> {
        let publish = method(1, [60, 40], &[vec![0, 0], short(exchange), short(key), vec![1]].concat());
        let header = [&[0, 60, 0, 0][..], &(body.len() as u64).to_be_bytes(), &[0, 0]].concat();
        self.0.write_all(&[publish, frame(2, 1, &header), frame(3, 1, body.as_bytes())].concat()).await?;
        let mut answer = read_frame(&mut self.0).await?;
        let is_returned = answer.starts_with(&[0, 60, 0, 50]);
        if is_returned {
            let _header = read_frame(&mut self.0).await?;
            let _body = read_frame(&mut self.0).await?;
            answer = read_frame(&mut self.0).await?;
        }
        expect(answer.starts_with(&[0, 60, 0, 80]), answer)?; // basic.ack
        Ok(!is_returned)
    }
}

fn declaration(queue: &str, flags: u8) -> Vec<u8> {
    method(1, [50, 10], &[vec![0, 0], short(queue), vec![flags], long(b"")].concat())
}
