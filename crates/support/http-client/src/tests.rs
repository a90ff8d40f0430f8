//! Tests of the HTTP client against scripted servers on loopback.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use tls::{ClientAuth, ClientSettings, ClientTls, ProtocolSettings, ServerSettings, ServerTls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::{Limits, Method, Request, RequestError, Target, header, send};

const LIMITS: Limits = Limits { time: Duration::from_secs(5), response_bytes: 100 };

/// Serves one connection: reads a request that ends with `until`, sends `answer`, and keeps the socket open until the
/// peer closes it.
async fn server(until: &'static str, answer: String) -> (String, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let serving = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(until.as_bytes()) {
            assert_ne!(socket.read_buf(&mut request).await.unwrap(), 0, "the request is incomplete");
        }
        // The peer may close the connection once it has read enough.
        let _ = socket.write_all(answer.as_bytes()).await;
        let _ = socket.read(&mut [0]).await;
        String::from_utf8(request).unwrap()
    });
    (url, serving)
}

#[tokio::test]
async fn a_request_and_its_answer() {
    let answer = "HTTP/1.1 404 Not Found\r\nx-a: b\r\ncontent-length: 3\r\n\r\nno!";
    let (url, serving) = server("a=1", answer.to_owned()).await;
    let mut request = Request { method: Method::POST, body: Bytes::from_static(b"a=1"), ..Request::get("") };
    request.headers.insert(header::ACCEPT, "text/plain".parse().unwrap());
    let url = format!("{url}/p/q?r=%20");
    let answer = send(Request { url: &url, ..request }, LIMITS, None).await.unwrap();
    assert_eq!(
        (answer.status.as_u16(), &answer.headers["x-a"], &answer.body[..]),
        (404, &"b".parse().unwrap(), &b"no!"[..])
    );
    let asked = serving.await.unwrap();
    let (head, body) = asked.split_once("\r\n\r\n").unwrap();
    let host = url.strip_prefix("http://").unwrap().split('/').next().unwrap();
    let mut lines: Vec<&str> = head.lines().collect();
    lines[1..].sort_unstable();
    let expected = ["POST /p/q?r=%20 HTTP/1.1", "accept: text/plain", "content-length: 3", &format!("host: {host}")];
    assert_eq!((&lines[..], body), (&expected[..], "a=1"));
}

#[tokio::test]
async fn a_path_goes_out_as_given() {
    for path in ["/a/../b", "/a/./b", "/a/%2E%2E/%2e", "//a//", "/100%/%zz?q='%", "/a%2Fb%252F"] {
        let (url, serving) = server("\r\n\r\n", "HTTP/1.1 204 No Content\r\n\r\n".to_owned()).await;
        send(Request::get(&format!("{url}{path}")), LIMITS, None).await.unwrap();
        let host = url.strip_prefix("http://").unwrap();
        assert_eq!(serving.await.unwrap(), format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n\r\n"));
    }
}

#[tokio::test]
async fn an_error_has_its_cause_as_its_source() {
    let cause = |error: &RequestError| std::error::Error::source(error).unwrap().to_string();
    // The port is bound, but nothing listens on it.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", socket.local_addr().unwrap());
    let error = send(Request::get(&url), LIMITS, None).await.unwrap_err();
    assert_eq!(error.to_string(), format!("cannot connect to {url}"));
    assert!(cause(&error).starts_with("Connection refused"), "{error:?}");
    let (url, _) = server("\r\n\r\n", "garbage\r\n\r\n".to_owned()).await;
    let error = send(Request::get(&url), LIMITS, None).await.unwrap_err();
    assert_eq!(error.to_string(), format!("{url} did not send a valid HTTP response"));
    assert_eq!(cause(&error), "invalid HTTP version parsed");
}

/// Following a redirect could leak the credentials in a header to another host.
#[tokio::test]
async fn redirects_are_not_followed() {
    let (other, serving) = server("\r\n\r\n", String::new()).await;
    let answer = format!("HTTP/1.1 307 Temporary Redirect\r\nlocation: {other}\r\ncontent-length: 0\r\n\r\n");
    let (url, _) = server("\r\n\r\n", answer).await;
    assert_eq!(send(Request::get(&url), LIMITS, None).await.unwrap().status.as_u16(), 307);
    assert!(!serving.is_finished());
    serving.abort();
}

#[tokio::test]
async fn oversized_responses_are_rejected() {
    let known = format!("HTTP/1.1 200 OK\r\ncontent-length: 101\r\n\r\n{}", "x".repeat(101));
    let chunked = format!(
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{}",
        "32\r\n".to_owned() + &"x".repeat(50) + "\r\n"
    );
    for answer in [known, chunked.replace("32\r\n", "ffffff\r\n") + &"x".repeat(100)] {
        let (url, _) = server("\r\n\r\n", answer).await;
        let error = send(Request::get(&url), LIMITS, None).await.unwrap_err();
        assert!(matches!(error, RequestError::TooLarge { limit_bytes: 100, .. }), "{error:?}");
    }
    let (url, _) = server("\r\n\r\n", format!("HTTP/1.1 200 OK\r\nx: {}", "y".repeat(1 << 20))).await;
    let error = send(Request::get(&url), LIMITS, None).await.unwrap_err();
    assert!(matches!(error, RequestError::Http { .. }), "{error:?}");
}

#[tokio::test]
async fn a_stalled_response_times_out() {
    let limits = Limits { time: Duration::from_millis(50), ..LIMITS };
    for answer in ["", "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nab"] {
        let (url, _) = server("\r\n\r\n", answer.to_owned()).await;
        let error = send(Request::get(&url), limits, None).await.unwrap_err();
        assert_eq!(error.to_string(), format!("{url} did not answer within 50ms"));
    }
}

/// Serves one connection over TLS, with a certificate for `name` that `ca.pem` verifies.
async fn secured(name: &str, folder: &Path) -> String {
    let own = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
    std::fs::write(folder.join("ca.pem"), own.cert.pem()).unwrap();
    std::fs::write(folder.join("key.pem"), own.signing_key.serialize_pem()).unwrap();
    let identity = tls::Identity { certificates: folder.join("ca.pem"), key: folder.join("key.pem") };
    let settings = ServerSettings {
        identity,
        trusted: None,
        clients: ClientAuth::Optional,
        protocol_settings: ProtocolSettings::default(),
        refresh: None,
        protocols: Vec::new(),
    };
    let acceptor = ServerTls::new(settings).unwrap().acceptor();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        // A client that does not trust the certificate aborts the handshake.
        let Ok(mut socket) = acceptor.accept(listener.accept().await.unwrap().0).await else { return };
        let _ = socket.read(&mut [0; 1000]).await;
        socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nsecret").await.unwrap();
        let _ = socket.shutdown().await;
    });
    format!("https://localhost:{port}/")
}

#[tokio::test]
async fn over_tls_the_host_name_is_verified() {
    for (name, expected) in [("localhost", Ok("secret")), ("other", Err("the TLS handshake with https://localhost"))] {
        let folder = tempfile::tempdir().unwrap();
        let url = secured(name, folder.path()).await;
        let settings = ClientSettings { trusted: Some(folder.path().join("ca.pem")), ..ClientSettings::default() };
        let tls = ClientTls::new(settings).unwrap();
        match (send(Request::get(&url), LIMITS, Some(&tls)).await, expected) {
            (Ok(answer), Ok(expected)) => assert_eq!(answer.body, expected),
            (Err(error), Err(expected)) => assert!(error.to_string().starts_with(expected), "{error}"),
            (answer, expected) => panic!("{answer:?} instead of {expected:?}"),
        }
        let error = send(Request::get(&url), LIMITS, None).await.unwrap_err();
        assert!(matches!(error, RequestError::NoTls { .. }), "{error:?}");
    }
}

#[test]
fn addresses() {
    let check = |url: &str, expected: Option<(&str, u16, &str)>| {
        let target = Target::parse(url);
        let got = target.as_ref().map(|Target { uri, has_tls, .. }| {
            let port = uri.port_u16().unwrap_or(if *has_tls { 443 } else { 80 });
            (uri.host().unwrap().trim_matches(['[', ']']), port, uri.path())
        });
        assert_eq!(got, expected, "{url}");
    };
    check("http://a", Some(("a", 80, "/")));
    check("http://a:8080/b/c?d=e", Some(("a", 8080, "/b/c")));
    check("http://[::1]:1/x", Some(("::1", 1, "/x")));
    check("https://a.b/", Some(("a.b", 443, "/")));
    check("https://[::1]:1/", Some(("::1", 1, "/")));
    check("http://[::1]", Some(("::1", 80, "/")));
    for bad in
        ["", "a", "/a", "a:80", "ftp://a", "http://", "http://u:p@a/", "http://a:/", "http://a:99999/", "http://a b/"]
    {
        check(bad, None);
    }
}
