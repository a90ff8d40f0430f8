//! A connection that runs simple queries and streams replication. `tokio-postgres` cannot do the second.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use connector::rustls::pki_types::ServerName;
use connector::{Error, chain};
use postgres_protocol::authentication::{self, sasl};
use postgres_protocol::message::backend::Header;
use postgres_protocol::message::frontend;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::endpoint::{Endpoint, KEEPALIVE, TlsMode};
use crate::reader::{Malformed, Reader, utf8};

/// These fix the text formats that `types` parses, and keep a snapshot from being cut off or filtered.
/// Compiling a query of the catalogue would take longer than running it.
const OPTIONS: &str = "-c DateStyle=ISO -c TimeZone=UTC -c IntervalStyle=iso_8601 -c bytea_output=hex \
    -c extra_float_digits=3 -c lc_monetary=C -c statement_timeout=0 -c idle_in_transaction_session_timeout=0 \
    -c row_security=off -c jit=off -c standard_conforming_strings=on";

const READ_BYTES: usize = 64 << 10;

pub(super) struct Connection {
    socket: Box<dyn Socket>,
    input: BytesMut,
}

#[derive(PartialEq)]
pub(super) enum Mode {
    Queries,
    /// It takes replication commands as well as queries.
    Replication,
}

trait Socket: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Socket for T {}

impl Connection {
    pub(super) async fn open(endpoint: &Endpoint, mode: Mode) -> Result<Connection, Error> {
        let tls = match endpoint.tls_mode {
            TlsMode::Disable => None,
            _ => Some(TlsConnector::from(std::sync::Arc::new(endpoint.tls_config()?))),
        };
        let connecting = async {
            let socket = socket(endpoint, tls).await.map_err(|error| chain(&error))?;
            let mut connection = Connection { socket, input: BytesMut::new() };
            match connection.log_in(endpoint, mode).await {
                Ok(()) => Ok(connection),
                Err(Error::Unavailable(cause) | Error::Rejected(cause)) => Err(cause),
            }
        };
        endpoint.connect(connecting).await
    }

    async fn log_in(&mut self, endpoint: &Endpoint, mode: Mode) -> Result<(), Error> {
        let parameters = [
            ("user", endpoint.user.as_str()),
            ("database", endpoint.database.as_deref().unwrap_or_default()),
            ("replication", if mode == Mode::Replication { "database" } else { "false" }),
            ("client_encoding", "UTF8"),
            ("application_name", "hulse-io"),
            ("options", OPTIONS),
        ];
        self.send(|out| frontend::startup_message(parameters, out)).await?;
        let (password, mut scram) = (endpoint.password.as_bytes(), None::<sasl::ScramSha256>);
        loop {
            let (tag, body) = self.receive().await?;
            let mut body = Reader(&body);
            match (tag, if tag == b'R' { body.big_endian(4)? } else { 0 }, &mut scram) {
                (b'Z', _, None) => return Ok(()),
                (b'Z', _, Some(_)) => return Err(Malformed("the server has not completed SCRAM").into()),
                (b'R', 3, _) => self.send(|out| frontend::password_message(password, out)).await?,
                (b'R', 5, _) => {
                    let salt = (body.big_endian(4)? as u32).to_be_bytes();
                    let hash = authentication::md5_hash(endpoint.user.as_bytes(), password, salt);
                    self.send(|out| frontend::password_message(hash.as_bytes(), out)).await?;
                }
                (b'R', 10, _) => {
                    let begun = sasl::ScramSha256::new(password, sasl::ChannelBinding::unsupported());
                    self.send(|out| frontend::sasl_initial_response(sasl::SCRAM_SHA_256, begun.message(), out)).await?;
                    scram = Some(begun);
                }
                (b'R', 11, Some(scram)) => {
                    scram.update(body.0).map_err(broken)?;
                    self.send(|out| frontend::sasl_response(scram.message(), out)).await?;
                }
                (b'R', 12, Some(begun)) => {
                    begun.finish(body.0).map_err(broken)?;
                    scram = None;
                }
                (b'R', 1.., _) => return Err(Error::Unavailable("the authentication method is not supported".into())),
                _ => {}
            }
        }
    }

    /// Sends a query. Its rows must then be read with [`Connection::row`] until there are no more.
    pub(super) async fn query(&mut self, query: &str) -> Result<(), Error> {
        self.send(|out| frontend::query(query, out)).await
    }

    /// Returns the next row, for [`fields`]. After an error, the connection must be dropped.
    pub(super) async fn row(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            match self.receive().await? {
                (b'D', row) => return Ok(Some(row)),
                (b'Z', _) => return Ok(None),
                _ => {}
            }
        }
    }

    /// Runs a query with a small result, and returns the first `N` values of each row. NULL is the empty text.
    pub(super) async fn texts<const N: usize>(&mut self, query: &str) -> Result<Vec<[String; N]>, Error> {
        self.query(query).await?;
        let mut rows = Vec::new();
        while let Some(row) = self.row().await? {
            let mut values = fields(&row)?.into_iter();
            rows.push(std::array::from_fn(|_| values.next().flatten().unwrap_or_default().to_owned()));
        }
        Ok(rows)
    }

    /// Like [`texts`](Self::texts), but returns `None` instead of waiting for a lock. No transaction may be open.
    pub(super) async fn texts_unless_locked<const N: usize>(
        &mut self,
        query: &str,
    ) -> Result<Option<Vec<[String; N]>>, Error> {
        match self.texts(&format!("SET LOCAL lock_timeout = '100ms'; {query}")).await {
            // The server ends its answer as usual after this error.
            Err(error) if is_lock_timeout(&error) => self.row().await.map(|_| None),
            result => result.map(Some),
        }
    }

    /// Runs statements as one transaction. The inner error is the server's refusal, after which the connection is usable.
    pub(super) async fn attempt(&mut self, statements: &str) -> Result<Result<(), Error>, Error> {
        match self.execute(statements).await {
            Ok(()) => Ok(Ok(())),
            Err(error) => self.row().await.map(|_| Err(error)),
        }
    }

    pub(super) async fn one<const N: usize>(&mut self, query: &str) -> Result<[String; N], Error> {
        self.texts(query).await?.pop().ok_or_else(|| Malformed("a command has returned no row").into())
    }

    pub(super) async fn execute(&mut self, statement: &str) -> Result<(), Error> {
        self.texts::<0>(statement).await.map(drop)
    }

    pub(super) async fn copy_data(&mut self, data: &[u8]) -> Result<(), Error> {
        self.send(|out| frontend::CopyData::new(data).map(|message| message.write(out))).await
    }

    /// Returns when the server's process has ended, and so has released its slot.
    pub(super) async fn close(mut self) {
        let terminate = |out: &mut BytesMut| {
            frontend::terminate(out);
            Ok(())
        };
        if self.send(terminate).await.is_ok() {
            while self.receive().await.is_ok() {}
        }
    }

    /// Returns the tag and body of the next message. Nothing is lost if the future is dropped.
    pub(super) async fn receive(&mut self) -> Result<(u8, Bytes), Error> {
        loop {
            let header = Header::parse(&self.input).map_err(broken)?;
            if let Some(header) = header.filter(|header| self.input.len() > header.len() as usize) {
                let mut body = self.input.split_to(header.len() as usize + 1).freeze();
                body.advance(5);
                return if header.tag() == b'E' { Err(server_error(&body)) } else { Ok((header.tag(), body)) };
            }
            // The buffer grows with what arrives, not with what a header claims.
            self.input.reserve(READ_BYTES);
            if self.socket.read_buf(&mut self.input).await.map_err(broken)? == 0 {
                return Err(Error::Unavailable("PostgreSQL has closed the connection".into()));
            }
        }
    }

    async fn send(&mut self, write: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<(), Error> {
        let mut out = BytesMut::new();
        write(&mut out).map_err(broken)?;
        self.socket.write_all(&out).await.map_err(broken)?;
        self.socket.flush().await.map_err(broken)
    }
}

/// Splits a row into its values in text format.
pub(super) fn fields(row: &[u8]) -> Result<Vec<Option<&str>>, Malformed> {
    let mut row = Reader(row);
    let count = row.big_endian(2)?;
    let field = |_| match row.big_endian(4)? {
        0xffff_ffff => Ok(None),
        length => Ok(Some(utf8(row.take(length as usize)?)?)),
    };
    (0..count).map(field).collect()
}

pub(super) fn is_lock_timeout(error: &Error) -> bool {
    matches!(error, Error::Unavailable(text) if text.ends_with("(55P03)"))
}

async fn socket(endpoint: &Endpoint, tls: Option<TlsConnector>) -> io::Result<Box<dyn Socket>> {
    let mut socket = TcpStream::connect((endpoint.host.as_str(), endpoint.port)).await?;
    socket.set_nodelay(true)?;
    // While a snapshot is read, nothing else would notice that the server's machine is gone.
    socket2::SockRef::from(&socket).set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(KEEPALIVE))?;
    let Some(tls) = tls else { return Ok(Box::new(socket)) };
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    socket.write_all(&request).await?;
    match socket.read_u8().await? {
        b'S' => {
            let name = ServerName::try_from(endpoint.host.clone()).map_err(io::Error::other)?;
            Ok(Box::new(tls.connect(name, socket).await?))
        }
        b'N' if endpoint.tls_mode == TlsMode::Prefer => Ok(Box::new(socket)),
        _ => Err(io::Error::other("the server does not offer TLS")),
    }
}

fn server_error(body: &[u8]) -> Error {
    let fields = || body.split(|byte| *byte == 0).filter_map(<[u8]>::split_first);
    let field = |tag| fields().find(|field| *field.0 == tag).map(|field| String::from_utf8_lossy(field.1));
    let (message, code) = (field(b'M').unwrap_or_default(), field(b'C').unwrap_or_default());
    Error::Unavailable(format!("PostgreSQL: {message} ({code})"))
}

fn broken(error: io::Error) -> Error {
    Error::unavailable("the connection to PostgreSQL has failed", &error)
}
