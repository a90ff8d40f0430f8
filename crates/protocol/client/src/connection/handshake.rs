//! Connection setup: the TCP connection, the optional TLS handshake, and the CONNECT exchange with authentication.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use pulsar_proto::frame::{DEFAULT_MAX_MESSAGE_BYTES, encode_command};
use pulsar_proto::proto::{AuthData, CommandAuthResponse, CommandConnect, FeatureFlags};
use pulsar_proto::{Command, Frame, FrameDecoder, PROTOCOL_VERSION};
use runtime::net::TcpStream;
use tls::rustls::pki_types::ServerName;
use tls::tokio_rustls::client::TlsStream;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::{READ_BYTES, Target, Transport};
use crate::credentials::Credentials;
use crate::embedded::DialedSocket;
use crate::error::ConnectError;

/// The result of a successful handshake.
pub(super) struct Established {
    pub(super) socket: Socket,
    /// Bytes that were received after the CONNECTED frame.
    pub(super) buffer: BytesMut,
    pub(super) server: Server,
    /// The authentication data that the server accepted.
    pub(super) auth_data: Bytes,
}

pub(super) enum Socket {
    Plaintext(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
    Open(Box<dyn DialedSocket>),
}

const CLIENT_VERSION: &str = concat!("hulse-", env!("CARGO_PKG_VERSION"));

/// What a server says about itself in CONNECTED.
pub(super) struct Server {
    pub(super) max_message_bytes: usize,
    pub(super) protocol_version: i32,
}

/// Connects to `target` and authenticates.
pub(super) async fn establish(
    target: &Target,
    transport: Transport<'_>,
    credentials: &Credentials,
) -> Result<Established, ConnectError> {
    let tls = match transport {
        Transport::Tcp(tls) => tls,
        Transport::Open(mut socket) => {
            let anonymous = Credentials::default();
            let (buffer, server, auth_data) = exchange_connect(&mut socket, target, &anonymous).await?;
            return Ok(Established { socket: Socket::Open(socket), buffer, server, auth_data });
        }
    };
    let address = &target.physical;
    let failed = |source: std::io::Error| ConnectError::Connect { address: address.clone(), source: Arc::new(source) };
    let mut socket = TcpStream::connect(address).await.map_err(failed)?;
    // The layers above already batch, so Nagle's algorithm would only delay the last small packet.
    socket.set_nodelay(true).map_err(failed)?;
    let Some(tls) = tls else {
        let (buffer, server, auth_data) = exchange_connect(&mut socket, target, credentials).await?;
        return Ok(Established { socket: Socket::Plaintext(socket), buffer, server, auth_data });
    };
    let failed = |source: std::io::Error| ConnectError::Tls { address: address.clone(), source: Arc::new(source) };
    let host = address.rsplit_once(':').map_or(&**address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let host = ServerName::try_from(host).map_err(|error| failed(std::io::Error::other(error)))?;
    let mut socket = tls.connector().connect(host, socket).await.map_err(failed)?;
    let (buffer, server, auth_data) = exchange_connect(&mut socket, target, credentials).await?;
    Ok(Established { socket: Socket::Tls(Box::new(socket)), buffer, server, auth_data })
}

/// Sends CONNECT and answers challenges until CONNECTED arrives. Returns the bytes received after that frame, the
/// server's properties, and the accepted authentication data.
async fn exchange_connect(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    target: &Target,
    credentials: &Credentials,
) -> Result<(BytesMut, Server, Bytes), ConnectError> {
    let address = &target.physical;
    let failed = |source: std::io::Error| ConnectError::Connect { address: address.clone(), source: Arc::new(source) };
    let no_credentials = |source| ConnectError::Credentials { address: address.clone(), source };
    let mut auth_data = credentials.auth_data(None).await.map_err(no_credentials)?;
    let connect = CommandConnect {
        client_version: CLIENT_VERSION.to_owned(),
        protocol_version: Some(PROTOCOL_VERSION),
        auth_method_name: Some(credentials.method().to_owned()),
        auth_data: (!auth_data.is_empty()).then(|| auth_data.clone()),
        proxy_to_broker_url: target.behind_proxy.clone(),
        feature_flags: Some(FeatureFlags { supports_auth_refresh: Some(true), ..Default::default() }),
        ..Default::default()
    };
    write_command(socket, connect.into()).await.map_err(failed)?;
    let decoder = FrameDecoder::new(DEFAULT_MAX_MESSAGE_BYTES);
    let mut buffer = BytesMut::with_capacity(READ_BYTES);
    loop {
        let frame = decoder.decode(&mut buffer);
        match frame.map_err(|_| ConnectError::Handshake { address: address.clone() })? {
            Some(Frame { command: Command::Connected(connected), .. }) => {
                let max = connected.max_message_size.and_then(|max| usize::try_from(max).ok()).filter(|max| *max > 0);
                let max_message_bytes = max.unwrap_or(DEFAULT_MAX_MESSAGE_BYTES);
                let server = Server { max_message_bytes, protocol_version: connected.protocol_version() };
                return Ok((buffer, server, auth_data));
            }
            Some(Frame { command: Command::Error(error), .. }) => {
                let (code, message) = (error.error(), error.message.clone());
                return Err(ConnectError::Refused { address: address.clone(), code, message });
            }
            Some(Frame { command: Command::AuthChallenge(_), .. }) => {
                auth_data = credentials.auth_data(Some(&auth_data)).await.map_err(no_credentials)?;
                write_command(socket, auth_response(credentials, auth_data.clone())).await.map_err(failed)?;
            }
            Some(_) => return Err(ConnectError::Handshake { address: address.clone() }),
            None if socket.read_buf(&mut buffer).await.map_err(failed)? == 0 => {
                return Err(ConnectError::Handshake { address: address.clone() });
            }
            None => {}
        }
    }
}

async fn write_command(socket: &mut (impl AsyncWrite + Unpin), command: Command) -> std::io::Result<()> {
    let mut bytes = BytesMut::new();
    encode_command(command, &mut bytes);
    socket.write_all(&bytes).await?;
    socket.flush().await
}

/// Builds the AUTH_RESPONSE to a server's AUTH_CHALLENGE.
pub(super) fn auth_response(credentials: &Credentials, auth_data: Bytes) -> Command {
    let response = AuthData { auth_method_name: Some(credentials.method().to_owned()), auth_data: Some(auth_data) };
    let answer = CommandAuthResponse {
        client_version: Some(CLIENT_VERSION.to_owned()),
        response: Some(response),
        protocol_version: Some(PROTOCOL_VERSION),
    };
    answer.into()
}
