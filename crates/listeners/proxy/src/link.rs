//! One side of a connection, while commands are exchanged one at a time.

use std::io;

use bytes::BytesMut;
use pulsar_proto::frame::encode_command;
use pulsar_proto::proto::CommandPong;
use pulsar_proto::{Command, FrameDecoder};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// In clear text or over TLS.
pub(crate) type Stream = Box<dyn Socket>;

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

/// For frames that the proxy reads itself: the largest holds credentials. All others pass in pieces, whatever their size.
pub(crate) fn decoder() -> FrameDecoder {
    FrameDecoder::new(64 << 10)
}

pub(crate) fn encoded(command: Command) -> BytesMut {
    let mut bytes = BytesMut::new();
    encode_command(command, &mut bytes);
    bytes
}

pub(crate) struct Link {
    pub(crate) stream: Stream,
    /// What has come behind the last command.
    pub(crate) buffer: BytesMut,
}

impl Link {
    pub(crate) fn new(stream: Stream) -> Self {
        Self { stream, buffer: BytesMut::new() }
    }

    pub(crate) async fn say(&mut self, command: Command) -> io::Result<()> {
        self.stream.write_all(&encoded(command)).await?;
        self.stream.flush().await
    }

    /// The next command that is not about keeping the connection alive.
    pub(crate) async fn hear(&mut self) -> io::Result<Command> {
        loop {
            match decoder().decode(&mut self.buffer).map_err(io::Error::other)?.map(|frame| frame.command) {
                Some(Command::Ping(_)) => self.say(CommandPong::default().into()).await?,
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
