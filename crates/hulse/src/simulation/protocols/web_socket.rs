//! Opens sessions of Pulsar's WebSocket API.

use std::net::SocketAddr;

use runtime::net::TcpStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::Access;
use crate::simulation::script::Server;

/// Opens a session of this kind on a topic, unless the server refuses it.
pub(in crate::simulation) async fn open(server: &Server, kind: &str, topic: &str) -> Option<TcpStream> {
    let mut socket = TcpStream::connect(SocketAddr::new(server.host(), 8080)).await.unwrap();
    let login = Access::token().map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
    let request = format!(
        "GET /ws/v2/{kind}/persistent/{topic} HTTP/1.1\r\nhost: {}\r\n{login}connection: upgrade\r\n\
         upgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: MDEyMzQ1Njc4OWFiY2RlZg==\r\n\r\n",
        server.host()
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap());
    }
    head.starts_with(b"HTTP/1.1 101").then_some(socket)
}
