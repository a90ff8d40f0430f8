//! Tests of the server's limits with misbehaving clients on a real port.

use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tls::rustls::{ClientConfig, RootCertStore};
use tls::tokio_rustls::TlsConnector;
use tls::{ClientAuth, Identity, ProtocolSettings, ServerSettings};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::*;

/// A running server with the means to stop it.
struct TestServer {
    address: SocketAddr,
    held: HeldRequests,
    stop: oneshot::Sender<()>,
    serving: JoinHandle<()>,
}

/// Controls requests for `/held`: `arrived` gets a permit for each request, and each permit in `release` lets one
/// complete.
#[derive(Clone)]
struct HeldRequests {
    arrived: Arc<Semaphore>,
    release: Arc<Semaphore>,
}

async fn hold(State(held): State<HeldRequests>) {
    held.arrived.add_permits(1);
    held.release.acquire().await.unwrap().forget();
}

const SMALL: Limits = Limits {
    connections: Some(3),
    connections_by_address: None,
    header_bytes: 1000,
    body_bytes: 100_000,
    uploads: &[],
    requests_per_second: None,
    proxy_protocol: false,
};

impl TestServer {
    async fn open(limits: Limits, tls: Option<ServerTls>) -> TestServer {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let held = HeldRequests { arrived: Arc::new(Semaphore::new(0)), release: Arc::new(Semaphore::new(0)) };
        let router = Router::new()
            .route("/", get(async || "fine"))
            .route("/length", post(async |body: Bytes| body.len().to_string()))
            .route("/large", get(async || "x".repeat(64 << 20)))
            .route("/who", get(async |request: Request| who(&request)))
            .route("/held", post(hold))
            .route("/echo", get(echo))
            .with_state(held.clone());
        let (stop, stopped) = oneshot::channel();
        let serving = tokio::spawn(serve(
            vec![Listener { socket: socket.into(), tls, origins: Default::default(), threads: Vec::new() }],
            limits,
            router,
            async {
                let _ = stopped.await;
            },
        ));
        TestServer { address, held, stop, serving }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Sends `request` on a new connection and returns the status line and body of the response, after which the
    /// connection must close.
    async fn ask(&self, request: &str) -> String {
        let mut stream = self.connect().await;
        stream.write_all(request.as_bytes()).await.unwrap();
        read_response(&mut stream).await
    }
}

/// Upgrades the connection and echoes everything that it receives.
async fn echo(request: Request) -> Response {
    tokio::spawn(async move {
        let (mut read, mut write) = tokio::io::split(TokioIo::new(hyper::upgrade::on(request).await.unwrap()));
        tokio::io::copy(&mut read, &mut write).await.unwrap();
    });
    let headers = [(header::UPGRADE, "echo"), (header::CONNECTION, "upgrade")];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

fn who(request: &Request) -> String {
    let remote: &PeerInfo = request.extensions().get().unwrap();
    format!("{} {} {:?}", remote.address.ip(), remote.is_encrypted, remote.certificate)
}

/// Reads to the end of the stream and returns the status line and body.
async fn read_response(stream: &mut (impl AsyncReadExt + Unpin)) -> String {
    let mut answer = Vec::new();
    // If the connection is reset, the bytes read so far are the response.
    let _ = stream.read_to_end(&mut answer).await;
    let answer = String::from_utf8(answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    format!("{} {body}", head.lines().next().unwrap_or("closed")).trim().to_owned()
}

fn run(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

/// Like `run`, with a paused clock that advances whenever all tasks are waiting.
fn run_fast(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(test);
}

const GET: &str = "GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
const HELD: &str = "POST /held HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";

#[test]
fn what_is_too_large_or_malformed_is_refused_by_status() {
    run(async {
        let server = TestServer::open(SMALL, None).await;
        let post = |headers: &str, body: &str| {
            format!("POST /length HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{headers}\r\n\r\n{body}")
        };
        let page = |status: &str| format!("HTTP/1.1 {status} <html><body><h2>HTTP ERROR {status}</h2></body></html>");
        let advice = "</h2><p>Send a smaller body, or raise httpMaxRequestSize of the broker or proxy.</p>";
        let too_large = page("413 Payload Too Large").replace("</h2>", advice);
        let chunk = format!("ea60\r\n{}\r\n", "y".repeat(60_000));
        for (request, expected) in [
            (GET.to_owned(), "HTTP/1.1 200 OK fine".to_owned()),
            (post("content-length: 3", "abc"), "HTTP/1.1 200 OK 3".to_owned()),
            (post("content-length: 100000", &"y".repeat(100_000)), "HTTP/1.1 200 OK 100000".to_owned()),
            (post("transfer-encoding: chunked", &format!("{chunk}0\r\n\r\n")), "HTTP/1.1 200 OK 60000".to_owned()),
            (post("content-length: 100001", &"y".repeat(100_001)), too_large.clone()),
            (post("content-length: 99999999999", ""), too_large.clone()),
            (post("transfer-encoding: chunked", &format!("{chunk}{chunk}0\r\n\r\n")), too_large.clone()),
            (post("transfer-encoding: chunked", "nonsense\r\n"), page("400 Bad Request")),
            (post(&format!("a: {}", "y".repeat(1000)), ""), "HTTP/1.1 431 Request Header Fields Too Large".to_owned()),
            (format!("GET /{}", "y".repeat(1_000_000)), "HTTP/1.1 431 Request Header Fields Too Large".to_owned()),
            ("\x16\x03\x01 nonsense\r\n\r\n".to_owned(), "HTTP/1.1 400 Bad Request".to_owned()),
        ] {
            let start: String = request.chars().take(100).collect();
            assert_eq!(server.ask(&request).await, expected, "{start}");
        }
    });
}

#[test]
fn slow_requests_time_out() {
    run_fast(async {
        let server = TestServer::open(SMALL, None).await;
        let begun = "POST /length HTTP/1.1\r\nhost: x\r\ncontent-length: 1000\r\n\r\nabc";
        let slow_body = server.ask(begun).await;
        assert!(slow_body.starts_with("HTTP/1.1 408 Request Timeout"), "{slow_body}");
        for silent in ["", "GET / HT", "GET / HTTP/1.1\r\nhost: x\r\nx: y\r\n"] {
            assert_eq!(server.ask(silent).await, "closed", "{silent}");
        }
        // A body that trickles in times out too.
        let mut stream = server.connect().await;
        stream.write_all(begun.as_bytes()).await.unwrap();
        let mut answer = [0; 12];
        loop {
            let read = tokio::time::timeout(Duration::from_secs(5), stream.read_exact(&mut answer)).await;
            match read {
                Ok(read) => break assert_eq!((read.unwrap(), &answer), (12, b"HTTP/1.1 408")),
                Err(_) => stream.write_all(b"d").await.unwrap(),
            }
        }
    });
}

#[test]
fn a_modifying_request_completes_after_its_client_disconnects() {
    run(async {
        let server = TestServer::open(SMALL, None).await;
        let mut stream = server.connect().await;
        stream.write_all(b"POST /held HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        server.held.arrived.acquire().await.unwrap().forget();
        stream.shutdown().await.unwrap();
        read_response(&mut stream).await;
        assert_eq!(server.ask(GET).await, "HTTP/1.1 200 OK fine");
        server.held.release.add_permits(1);
        assert_eq!(server.held.release.available_permits(), 0, "it still waits, and takes the permit");
    });
}

#[test]
fn an_unread_response_times_out() {
    run_fast(async {
        let server = TestServer::open(Limits { connections: Some(1), ..SMALL }, None).await;
        let mut stream = server.connect().await;
        stream.write_all(b"GET /large HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        stream.readable().await.unwrap();
        // The connection is busy, so it is not evicted until its response times out.
        assert_eq!(server.ask(GET).await, "HTTP/1.1 503 Service Unavailable");
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(server.ask(GET).await, "HTTP/1.1 200 OK fine");
    });
}

#[test]
fn idle_connections_do_not_lock_out_other_clients() {
    run(async {
        let server = TestServer::open(SMALL, None).await;
        let mut slow = Vec::new();
        for _ in 0..600 {
            let mut stream = server.connect().await;
            stream.write_all(b"GET / HTTP/1.1\r\nx: ").await.unwrap();
            slow.push(stream);
        }
        assert_eq!(server.ask(GET).await, "HTTP/1.1 200 OK fine");
        // The newest connections are still open; the others were evicted.
        assert_eq!(read_response(&mut slow[0]).await, "closed");
        assert_eq!(read_response(&mut slow[596]).await, "closed");
        slow[599].write_all(b"y\r\nconnection: close\r\n\r\n").await.unwrap();
        assert_eq!(read_response(&mut slow[599]).await, "HTTP/1.1 200 OK fine");
    });
}

#[test]
fn busy_connections_are_not_evicted() {
    run(async {
        let server = TestServer::open(SMALL, None).await;
        let mut held = Vec::new();
        for _ in 0..3 {
            let mut stream = server.connect().await;
            stream.write_all(HELD.as_bytes()).await.unwrap();
            held.push(stream);
        }
        let _all = server.held.arrived.acquire_many(3).await.unwrap();
        assert_eq!(server.ask(GET).await, "HTTP/1.1 503 Service Unavailable");
        server.held.release.add_permits(3);
        for stream in &mut held {
            assert_eq!(read_response(stream).await, "HTTP/1.1 200 OK");
        }
        assert_eq!(server.ask(GET).await, "HTTP/1.1 200 OK fine");
    });
}

#[test]
fn requests_in_progress_complete_before_shutdown() {
    run(async {
        let server = TestServer::open(SMALL, None).await;
        let mut idle = server.connect().await;
        idle.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        idle.readable().await.unwrap();
        let mut held = server.connect().await;
        held.write_all(b"POST /held HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\nexpect: 100-continue\r\n\r\n")
            .await
            .unwrap();
        // The server has sent `100 Continue`, so it has read the request.
        held.readable().await.unwrap();
        held.write_all(b"x").await.unwrap();
        server.stop.send(()).unwrap();
        assert_eq!(read_response(&mut idle).await, "HTTP/1.1 200 OK fine", "it has nothing more to wait for");
        assert!(!server.serving.is_finished());
        server.held.release.add_permits(1);
        assert!(read_response(&mut held).await.contains("HTTP/1.1 200 OK"));
        server.serving.await.unwrap();
        assert!(TcpStream::connect(server.address).await.is_err());
    });
}

#[test]
fn an_upgraded_connection_keeps_its_permit() {
    run(async {
        let server = TestServer::open(Limits { connections: Some(1), ..SMALL }, None).await;
        let mut stream = server.connect().await;
        let request = "GET /echo HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        for word in [b"one", b"two"] {
            assert_eq!(server.ask(GET).await, "HTTP/1.1 503 Service Unavailable");
            stream.write_all(word).await.unwrap();
            let mut back = [0; 3];
            stream.read_exact(&mut back).await.unwrap();
            assert_eq!(&back, word);
        }
        drop(stream);
        // The permit is freed as soon as the server notices the close.
        while server.ask(GET).await != "HTTP/1.1 200 OK fine" {}
    });
}

/// A CA that issues certificates for the tests.
struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn certify(&self) -> (rcgen::Certificate, KeyPair) {
        let key = KeyPair::generate().unwrap();
        (CertificateParams::new(["localhost".to_owned()]).unwrap().signed_by(&key, &self.0).unwrap(), key)
    }

    fn issue(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let (certificate, key) = self.certify();
        (vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))
    }

    fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        roots
    }
}

#[test]
fn over_tls_the_client_is_known_and_clear_text_is_refused() {
    run(async {
        let authority = Authority::new();
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, pem: &str| {
            std::fs::write(folder.path().join(name), pem).unwrap();
            folder.path().join(name)
        };
        let (certificate, key) = authority.certify();
        let tls = ServerTls::new(ServerSettings {
            identity: Identity {
                certificates: file("server.pem", &certificate.pem()),
                key: file("key.pem", &key.serialize_pem()),
            },
            trusted: Some(file("authority.pem", &authority.0.pem())),
            clients: ClientAuth::Optional,
            protocol_settings: ProtocolSettings::parse("", "").unwrap(),
            refresh: None,
            protocols: Vec::new(),
        });
        let server = TestServer::open(SMALL, Some(tls.unwrap())).await;

        let clear = server.ask(GET).await;
        assert!(!clear.contains("fine") && !clear.contains("HTTP"), "{clear}");

        let who = async |config: ClientConfig| {
            let name = ServerName::try_from("localhost").unwrap();
            let stream = TlsConnector::from(Arc::new(config)).connect(name, server.connect().await).await;
            let mut stream = stream.unwrap();
            stream.write_all(b"GET /who HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
            read_response(&mut stream).await
        };
        let builder = || {
            ClientConfig::builder_with_provider(Arc::new(tls::crypto_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(authority.roots())
        };
        assert_eq!(who(builder().with_no_client_auth()).await, "HTTP/1.1 200 OK 127.0.0.1 true None");
        let (chain, key) = authority.issue();
        let expected = format!("HTTP/1.1 200 OK 127.0.0.1 true {:?}", Some(chain[0].as_ref()));
        assert_eq!(who(builder().with_client_auth_cert(chain, key).unwrap()).await, expected);
    });
}
