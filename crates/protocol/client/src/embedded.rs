//! Support for a client that runs inside a broker's process.

use std::io;
use std::pin::Pin;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};

use crate::memory::MemoryAccount;

/// Opens a connection to the broker in this process. The connection needs neither TLS nor credentials.
pub type ConnectLocally = Arc<dyn Fn() -> DuplexStream + Send + Sync>;

/// Opens a connection to the broker at a `host:port` that needs neither TLS nor credentials from the client. `None`
/// makes the client connect as its options say.
pub type Dial = Arc<dyn Fn(String) -> Dialing + Send + Sync>;

/// The future of a [`Dial`].
pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Option<Box<dyn DialedSocket>>>> + Send>>;

/// A connection that the client has not opened itself.
pub trait DialedSocket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> DialedSocket for S {}

/// How an embedded [`Client`](crate::Client) differs from an ordinary one.
#[derive(Clone)]
pub struct Embedding {
    /// Used instead of TCP for the hosts of the service URL. Other brokers are reached as the client's options say.
    pub connect: ConnectLocally,
    /// Pays for all received and unpacked messages and for unwritten output. A connection is not read while the account
    /// has no room, which also delays responses. So a client should have only one consumer or producers, not both.
    pub memory: MemoryAccount,
}
