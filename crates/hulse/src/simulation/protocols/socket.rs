//! The connections of simulated clients, which are plain unless the history has [set](Access::set) an [`Access`].

use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};

use client::{Client, ClientOptions, Credentials};
use runtime::net::TcpStream;
use tls::ClientTls;
use tls::tokio_rustls::client::TlsStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

thread_local! {
    static TLS: RefCell<Option<ClientTls>> = const { RefCell::new(None) };
    static TOKEN: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// What the clients of all protocols need for servers with TLS and authentication.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) tls: ClientTls,
    pub(crate) token: String,
}

pub(crate) enum Socket {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Access {
    /// Applies to all clients of this history that connect from now on.
    pub(crate) fn set(self) {
        TLS.set(Some(self.tls));
        Access::set_token(self.token);
    }

    /// Like [`Self::set`], for servers without TLS.
    pub(crate) fn set_token(token: String) {
        TOKEN.set(Some(token));
    }

    pub(crate) fn tls() -> Option<ClientTls> {
        TLS.with_borrow(Clone::clone)
    }

    pub(crate) fn token() -> Option<String> {
        TOKEN.with_borrow(Clone::clone)
    }

    pub(crate) fn web_scheme() -> &'static str {
        if Access::tls().is_some() { "https" } else { "http" }
    }

    pub(crate) fn pulsar_scheme() -> &'static str {
        if Access::tls().is_some() { "pulsar+ssl" } else { "pulsar" }
    }

    pub(crate) fn pulsar_client(url: &str) -> Client {
        let credentials = Access::token().map(Credentials::token).unwrap_or_default();
        Client::new(url.parse().unwrap(), ClientOptions { tls: Access::tls(), credentials, ..ClientOptions::default() })
    }
}

impl Socket {
    pub(super) async fn connect(host: IpAddr, port: u16) -> io::Result<Socket> {
        let plain = TcpStream::connect(SocketAddr::new(host, port)).await?;
        match Access::tls() {
            Some(tls) => Ok(Socket::Tls(Box::new(Box::pin(tls.connector().connect(host.into(), plain)).await?))),
            None => Ok(Socket::Plain(plain)),
        }
    }

    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match self {
            Socket::Plain(plain) => Pin::new(plain),
            Socket::Tls(tls) => Pin::new(&mut **tls),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(plain) => Pin::new(plain).poll_read(cx, buf),
            Socket::Tls(tls) => {
                // The clients never flush, so TLS may still hold the end of a request. The read reports any error.
                let _ = Pin::new(&mut **tls).poll_flush(cx);
                Pin::new(&mut **tls).poll_read(cx, buf)
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().writer().poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().poll_shutdown(cx)
    }
}
