//! Writes a header name with the letter case that Pulsar uses.
//!
//! Header names are case-insensitive in HTTP, and hyper writes them in lower case. But Pulsar's Java tools match
//! `X-Pulsar-PROPERTY` case-sensitively, and without it `pulsar-admin topics peek-messages` shows no properties. hyper
//! preserves the case only of names that it has parsed itself, in an extension type that other crates cannot construct.
//! So this module has hyper parse one in-memory request, once, and reuses that extension.

use std::convert::Infallible;

use axum::http::Extensions;
use axum::response::Response;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::{OnceCell, mpsc};

const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: -\r\nX-Pulsar-PROPERTY: -\r\nconnection: close\r\n\r\n";

static HEADER_CASE: OnceCell<Extensions> = OnceCell::const_new();

/// Makes the response's header names use the letter case that Pulsar's tools expect.
pub(crate) async fn apply_pulsar_case(response: &mut Response) {
    response.extensions_mut().extend(HEADER_CASE.get_or_init(read).await.clone());
}

/// Obtains hyper's header case extension. It is empty on failure, which leaves the names valid but in lower case.
async fn read() -> Extensions {
    let (mut client, server) = tokio::io::duplex(1024);
    let (found, mut read) = mpsc::unbounded_channel();
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let _ = found.send(request.into_parts().0.extensions);
        async { Ok::<_, Infallible>(hyper::Response::new(String::new())) }
    });
    if client.write_all(REQUEST).await.is_ok() {
        let mut http = http1::Builder::new();
        http.preserve_header_case(true);
        // This returns when the request has been read and answered, or on an error.
        let _ = http.serve_connection(TokioIo::new(server), service).await;
    }
    read.try_recv().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};
    use tokio::io::AsyncReadExt;

    use super::*;

    #[test]
    fn the_property_header_is_written_in_pulsars_case() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (mut client, server) = tokio::io::duplex(4096);
            let service = service_fn(|_| async {
                let mut response = Response::new(axum::body::Body::from("x"));
                for name in ["x-pulsar-property", "x-pulsar-message-id"] {
                    response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static("v"));
                }
                apply_pulsar_case(&mut response).await;
                Ok::<_, Infallible>(response)
            });
            client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
            http1::Builder::new().serve_connection(TokioIo::new(server), service).await.unwrap();
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.unwrap();
            assert!(answer.contains("\r\nX-Pulsar-PROPERTY: v\r\n"), "{answer}");
            assert!(answer.contains("\r\nx-pulsar-message-id: v\r\n"), "{answer}");
        });
    }
}
