//! Tests of complete connections to a scripted broker: TLS, authentication, and credential refresh after a challenge.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use client::{
    Client, ClientOptions, ConnectError, Credentials, OpenError, OutgoingMessage, ProducerOptions, RequestError,
};
use pulsar_proto::frame::encode_command;
use pulsar_proto::proto::command_lookup_topic_response::LookupType;
use pulsar_proto::proto::command_partitioned_topic_metadata_response::LookupType as Metadata;
use pulsar_proto::proto::{
    CommandAuthChallenge, CommandConnected, CommandError, CommandLookupTopicResponse,
    CommandPartitionedTopicMetadataResponse, CommandProducerSuccess, CommandSendReceipt, CommandSuccess, ServerError,
};
use pulsar_proto::{Command, FrameDecoder};
use tls::{ClientAuth, ClientSettings, ClientTls, Identity, ProtocolSettings, ServerSettings, ServerTls};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

const MAX_MESSAGE: usize = 5 << 20;

/// An observation of the broker: credentials as `method:data`, or the size of a payload.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Credentials(String),
    Sent(usize),
}

/// Serves one connection. It accepts the credentials for which `takes` returns true, and challenges the client after
/// every message.
async fn broker(mut socket: impl AsyncRead + AsyncWrite + Unpin, takes: fn(&str) -> bool, seen: UnboundedSender<Seen>) {
    let decoder = FrameDecoder::new(MAX_MESSAGE);
    let mut buffer = BytesMut::new();
    loop {
        let Some(frame) = decoder.decode(&mut buffer).unwrap() else {
            // The client is gone.
            let Ok(1..) = socket.read_buf(&mut buffer).await else { return };
            continue;
        };
        let shown = |method: Option<String>, data: Option<Bytes>| {
            let shown =
                format!("{}:{}", method.unwrap(), String::from_utf8(data.unwrap_or_default().to_vec()).unwrap());
            let taken = takes(&shown);
            seen.send(Seen::Credentials(shown)).unwrap();
            taken
        };
        let answers: Vec<Command> = match frame.command {
            Command::Connect(connect) => {
                assert_eq!(connect.feature_flags.unwrap().supports_auth_refresh, Some(true));
                match shown(connect.auth_method_name, connect.auth_data) {
                    true => vec![CommandConnected { server_version: "mock".to_owned(), ..Default::default() }.into()],
                    false => {
                        let (error, message) =
                            (ServerError::AuthenticationError as i32, "Failed to authenticate".to_owned());
                        vec![CommandError { request_id: u64::MAX, error, message }.into()]
                    }
                }
            }
            Command::AuthResponse(answer) => {
                let response = answer.response.unwrap();
                assert!(shown(response.auth_method_name, response.auth_data));
                Vec::new()
            }
            Command::PartitionMetadata(asked) => vec![
                CommandPartitionedTopicMetadataResponse {
                    request_id: asked.request_id,
                    partitions: Some(0),
                    response: Some(Metadata::Success as i32),
                    ..Default::default()
                }
                .into(),
            ],
            Command::LookupTopic(asked) => vec![
                CommandLookupTopicResponse {
                    request_id: asked.request_id,
                    response: Some(LookupType::Connect as i32),
                    proxy_through_service_url: Some(true),
                    ..Default::default()
                }
                .into(),
            ],
            Command::Producer(opened) => vec![
                CommandProducerSuccess {
                    request_id: opened.request_id,
                    producer_name: "p".to_owned(),
                    ..Default::default()
                }
                .into(),
            ],
            Command::Send(send) => {
                seen.send(Seen::Sent(frame.payload.unwrap().payload().unwrap().len())).unwrap();
                let (producer_id, sequence_id) = (send.producer_id, send.sequence_id);
                vec![
                    CommandAuthChallenge::default().into(),
                    CommandSendReceipt { producer_id, sequence_id, ..Default::default() }.into(),
                ]
            }
            Command::CloseProducer(closed) => {
                vec![CommandSuccess { request_id: closed.request_id, schema: None }.into()]
            }
            other => panic!("{other:?}"),
        };
        let mut bytes = BytesMut::new();
        answers.into_iter().for_each(|answer| encode_command(answer, &mut bytes));
        socket.write_all(&bytes).await.unwrap();
        socket.flush().await.unwrap();
    }
}

/// Starts a broker that serves one connection at a time. `tls` is `None` for plaintext.
async fn start(tls: Option<ServerTls>, takes: fn(&str) -> bool) -> (String, UnboundedReceiver<Seen>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let scheme = if tls.is_some() { "pulsar+ssl" } else { "pulsar" };
    let (seen, sees) = unbounded_channel();
    tokio::spawn(async move {
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            match &tls {
                None => broker(socket, takes, seen.clone()).await,
                Some(tls) => {
                    // A client that does not trust the certificate aborts the handshake.
                    if let Ok(socket) = tls.acceptor().accept(socket).await {
                        broker(socket, takes, seen.clone()).await;
                    }
                }
            }
        }
    });
    (format!("{scheme}://localhost:{port}"), sees)
}

/// Creates a self-signed certificate for `name` in the files `NAME.pem` and `NAME.key`.
fn certificate(folder: &Path, name: &str) -> Identity {
    let made = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
    let identity =
        Identity { certificates: folder.join(format!("{name}.pem")), key: folder.join(format!("{name}.key")) };
    std::fs::write(&identity.certificates, made.cert.pem()).unwrap();
    std::fs::write(&identity.key, made.signing_key.serialize_pem()).unwrap();
    identity
}

fn server_tls(identity: Identity, trusted: Option<&Identity>) -> ServerTls {
    ServerTls::new(ServerSettings {
        identity,
        trusted: trusted.map(|identity| identity.certificates.clone()),
        clients: if trusted.is_some() { ClientAuth::Required } else { ClientAuth::Optional },
        protocol_settings: ProtocolSettings::default(),
        refresh: None,
        protocols: Vec::new(),
    })
    .unwrap()
}

fn options(credentials: Credentials, trusted: Option<&Identity>) -> ClientOptions {
    let settings = |trusted: &Identity| ClientSettings {
        trusted: Some(trusted.certificates.clone()),
        identity: credentials.certificate().cloned(),
        ..ClientSettings::default()
    };
    let tls = trusted.map(|trusted| ClientTls::new(settings(trusted)).unwrap());
    ClientOptions { tls, credentials, operation_timeout: Duration::from_secs(5), ..ClientOptions::default() }
}

async fn send(url: &str, options: ClientOptions, sizes: &[usize]) -> Result<(), OpenError> {
    let client = Client::new(url.parse().unwrap(), options);
    let producer = client.producer("t", ProducerOptions { batching: None, ..ProducerOptions::default() }).await?;
    for size in sizes {
        let payload = Bytes::from(vec![b'x'; *size]);
        producer.send(OutgoingMessage { payload, ..OutgoingMessage::default() }).await.unwrap();
    }
    producer.close().await;
    client.close().await;
    Ok(())
}

#[tokio::test]
async fn messages_and_refreshed_credentials_are_sent_over_tls_and_plaintext() {
    let folder = tempfile::tempdir().unwrap();
    let token = folder.path().join("token");
    let identity = certificate(folder.path(), "localhost");
    for trusted in [None, Some(&identity)] {
        std::fs::write(&token, "first").unwrap();
        let credentials = Credentials::from_plugin("token", &format!("file://{}", token.display())).unwrap();
        let tls = trusted.map(|identity| server_tls(identity.clone(), None));
        let (url, mut sees) = start(tls, |shown| shown.starts_with("token:")).await;
        // Some payloads are larger than the TLS write buffer.
        let sending = send(&url, options(credentials, trusted), &[1, 1 << 20, 100_000]);
        let watching = async {
            assert_eq!(sees.recv().await, Some(Seen::Credentials("token:first".to_owned())));
            std::fs::write(&token, "second\n").unwrap();
            let mut seen = Vec::new();
            while seen.len() < 6 {
                seen.push(sees.recv().await.unwrap());
            }
            seen
        };
        let (sent, seen) = tokio::join!(sending, watching);
        sent.unwrap();
        let (sent, shown): (Vec<Seen>, Vec<Seen>) = seen.into_iter().partition(|seen| matches!(seen, Seen::Sent(_)));
        assert_eq!(sent, [1, 1 << 20, 100_000].map(Seen::Sent));
        assert_eq!(shown, [(); 3].map(|()| Seen::Credentials("token:second".to_owned())));
    }
}

#[tokio::test]
async fn mtls_authenticates_with_the_client_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let (server, own) = (certificate(folder.path(), "localhost"), certificate(folder.path(), "me"));
    let (url, mut sees) = start(Some(server_tls(server.clone(), Some(&own))), |shown| shown == "tls:").await;
    let params = format!("tlsCertFile:{},tlsKeyFile:{}", own.certificates.display(), own.key.display());
    send(&url, options(Credentials::from_plugin("tls", &params).unwrap(), Some(&server)), &[]).await.unwrap();
    assert_eq!(sees.recv().await, Some(Seen::Credentials("tls:".to_owned())));
    let without = send(&url, options(Credentials::default(), Some(&server)), &[]).await;
    assert!(matches!(without, Err(OpenError::Request { source: RequestError::Connect(_), .. })), "{without:?}");
    assert!(sees.try_recv().is_err(), "a client without a certificate must be rejected");
}

#[tokio::test]
async fn an_untrusted_server_receives_no_credentials() {
    let folder = tempfile::tempdir().unwrap();
    let (right, other) = (certificate(folder.path(), "localhost"), certificate(folder.path(), "other"));
    let secret = || Credentials::token("secret");
    // The cases are a wrong host name, an untrusted issuer, and no TLS configuration at all.
    for (shown, trusted) in [(&other, Some(&other)), (&right, Some(&other)), (&right, None)] {
        let (url, mut sees) = start(Some(server_tls(shown.clone(), None)), |_| true).await;
        let error = send(&url, options(secret(), trusted), &[]).await.unwrap_err();
        let OpenError::Request { source: RequestError::Connect(error), .. } = error else { panic!("{error:?}") };
        assert!(matches!(error, ConnectError::Tls { .. } | ConnectError::NoTls { .. }), "{error:?}");
        assert!(sees.try_recv().is_err());
    }
}

#[tokio::test]
async fn an_authentication_failure_is_reported_immediately() {
    let (url, _sees) = start(None, |_| false).await;
    let error = send(&url, options(Credentials::token("secret"), None), &[]).await.unwrap_err();
    let OpenError::Request { source: RequestError::Connect(ConnectError::Refused { code, message, .. }), .. } = error
    else {
        panic!("{error:?}")
    };
    assert_eq!((code, &*message), (ServerError::AuthenticationError, "Failed to authenticate"));
}
