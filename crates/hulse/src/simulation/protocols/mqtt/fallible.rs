//! A client of MQTT 3.1.1 with a clean session. After an error it must not be used again.

use std::net::IpAddr;

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{PUBACK, PUBCOMP, PUBREC, PUBREL, open, packet, read_body, text};
use crate::simulation::protocols::{Attempt, Socket, expect, poll_byte};

/// The first bytes of packets. The two kinds of `PUBLISH` have QoS 0.
const LIVE_PUBLISH: u8 = 0x30;
const RETAINED_PUBLISH: u8 = 0x31;
const SUBACK: u8 = 0x90;
const PINGRESP: u8 = 0xd0;

pub(crate) struct FallibleDevice(Socket);

impl FallibleDevice {
    pub(crate) async fn connect(broker: IpAddr, client_id: &str) -> Attempt<FallibleDevice> {
        Ok(FallibleDevice(open(broker, client_id, true).await?.0))
    }

    /// Returns when a retained message with QoS 1 is confirmed.
    pub(crate) async fn retain(&mut self, name: &str, payload: &str) -> Attempt<()> {
        self.0.write_all(&packet(0x33, &[&text(name), &[0, 1], payload.as_bytes()])).await?;
        let (first, body) = self.read().await?;
        expect(first == PUBACK, body)
    }

    /// Returns when the exchange of a message with QoS 2 is complete.
    pub(crate) async fn publish_exactly_once(&mut self, name: &str, payload: &[u8]) -> Attempt<()> {
        let publish = packet(0x34, &[&text(name), &[0, 1], payload]);
        for (request, answer) in [(publish, PUBREC), (packet(PUBREL, &[&[0, 1]]), PUBCOMP)] {
            self.0.write_all(&request).await?;
            let (first, body) = self.read().await?;
            expect(first == answer, body)?;
        }
        Ok(())
    }

    /// Subscribes at QoS 0, perhaps again, and returns the payload of the retained message.
    pub(crate) async fn retained(&mut self, name: &str) -> Attempt<Option<String>> {
        self.0.write_all(&packet(0x82, &[&[0, 1], &text(name), &[0]])).await?;
        let (first, body) = self.read().await?;
        expect(first == SUBACK && body[..] == [0, 1, 0], body)?;
        loop {
            let (first, mut body) = match poll_byte(&mut self.0).await? {
                Some(first) => (first, read_body(&mut self.0).await?),
                None => return self.require_idle().await.map(|()| None),
            };
            if first != LIVE_PUBLISH {
                expect(first == RETAINED_PUBLISH, &body)?;
                let name_bytes = body.get_u16();
                return Ok(Some(String::from_utf8_lossy(&body[name_bytes.into()..]).into_owned()));
            }
        }
    }

    /// Silence proves nothing unless the broker answers a ping, because it may be frozen.
    async fn require_idle(&mut self) -> Attempt<()> {
        self.0.write_all(&packet(0xc0, &[])).await?;
        let (first, body) = self.read().await?;
        expect(first == PINGRESP, body)
    }

    /// Returns the first byte and the body of the next packet that is not a live message of a subscription.
    async fn read(&mut self) -> Attempt<(u8, Bytes)> {
        loop {
            let first = self.0.read_u8().await?;
            let body = read_body(&mut self.0).await?;
            if first != LIVE_PUBLISH {
                return Ok((first, body));
            }
        }
    }
}
