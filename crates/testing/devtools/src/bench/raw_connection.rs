//! A minimal connection that speaks the Pulsar protocol without a full client: no timers, no tasks and no large
//! buffers.

use bytes::BytesMut;
use pulsar_proto::frame::{DEFAULT_MAX_MESSAGE_BYTES, encode_command};
use pulsar_proto::proto::{CommandConnect, CommandPong, CommandProducer};
use pulsar_proto::{Command, FrameDecoder, PROTOCOL_VERSION};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::run::{Failed, failed};

/// A TCP connection on which the caller queues commands and reads responses one at a time.
pub(crate) struct RawConnection {
    /// Encoded commands that are sent in one write at the next receive.
    pub(crate) unsent: BytesMut,
    received: BytesMut,
    socket: TcpStream,
}

impl RawConnection {
    /// Connects and creates producer 0 on `topic`.
    pub(crate) async fn producing(address: &str, topic: String) -> Result<Self, Failed> {
        let socket = connect(address.trim_start_matches("pulsar://")).await?;
        let mut connection = RawConnection { unsent: BytesMut::new(), received: BytesMut::new(), socket };
        connection.queue(CommandConnect {
            client_version: "bench".to_owned(),
            protocol_version: Some(PROTOCOL_VERSION),
            ..Default::default()
        });
        connection.receive().await?;
        connection.queue(CommandProducer { topic, ..Default::default() });
        connection.receive().await?;
        Ok(connection)
    }

    pub(crate) fn queue(&mut self, command: impl Into<Command>) {
        encode_command(command, &mut self.unsent);
    }

    /// Sends the queued commands and returns the next command other than a PING. An error response is returned as a
    /// failure.
    pub(crate) async fn receive(&mut self) -> Result<Command, Failed> {
        loop {
            self.socket.write_all_buf(&mut self.unsent).await.map_err(failed)?;
            let frame = FrameDecoder::new(DEFAULT_MAX_MESSAGE_BYTES).decode(&mut self.received).map_err(failed)?;
            match frame.map(|frame| frame.command) {
                Some(Command::Ping(_)) => self.queue(CommandPong {}),
                Some(refusal @ (Command::Error(_) | Command::SendError(_))) => {
                    return Err(Failed(format!("the server returned an error: {refusal:?}")));
                }
                Some(command) => return Ok(command),
                None => {
                    self.received.reserve(2048);
                    if self.socket.read_buf(&mut self.received).await.map_err(failed)? == 0 {
                        return Err(Failed("the server closed the connection".to_owned()));
                    }
                }
            }
        }
    }
}

pub(crate) async fn connect(address: &str) -> Result<TcpStream, Failed> {
    let socket = TcpStream::connect(address).await.and_then(|socket| socket.set_nodelay(true).map(|()| socket));
    socket.map_err(|error| Failed(format!("cannot connect to {address}: {error}")))
}
