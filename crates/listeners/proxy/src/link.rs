//! One side of a proxied connection, for exchanging commands one at a time, as in the handshake.

use std::io;

use bytes::BytesMut;
use pulsar_proto::frame::encode_command;
use pulsar_proto::proto::CommandPong;
use pulsar_proto::{Command, FrameDecoder};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// A plaintext or TLS stream.
pub(crate) type Stream = Box<dyn Socket>;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

/// Returns the decoder for the frames that the proxy reads itself, the largest of which holds credentials. All other
/// frames are relayed in pieces, whatever their size.
pub(crate) fn decoder() -> FrameDecoder {
    FrameDecoder::new(64 << 10)
}

pub(crate) fn encoded(command: Command) -> BytesMut {
    let mut bytes = BytesMut::new();
    encode_command(command, &mut bytes);
    bytes
}

/// A connection to a client or broker, with its read buffer.
pub(crate) struct Link {
    pub(crate) stream: Stream,
    /// The bytes received after the last decoded command.
    pub(crate) buffer: BytesMut,
}

impl Link {
    pub(crate) fn new(stream: Stream) -> Self {
        Self { stream, buffer: BytesMut::new() }
    }

    pub(crate) async fn send(&mut self, command: Command) -> io::Result<()> {
        self.stream.write_all(&encoded(command)).await?;
        self.stream.flush().await
    }

    /// Receives the next command. Keep-alive pings are answered and skipped, as are pongs.
    pub(crate) async fn receive(&mut self) -> io::Result<Command> {
        loop {
            match decoder().decode(&mut self.buffer).map_err(io::Error::other)?.map(|frame| frame.command) {
                Some(Command::Ping(_)) => self.send(CommandPong::default().into()).await?,
                Some(Command::Pong(_)) => {}
                Some(command) => return Ok(command),
                None => {
                    self.buffer.reserve(1024);
                    if self.stream.read_buf(&mut self.buffer).await? == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
            }
        }
    }
}
