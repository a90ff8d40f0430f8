//! Serves the files of the web console, which are embedded from the crate's `assets` directory.
//!
//! The files are public and are served before authentication, so that the sign-in form can be shown. They contain no
//! data: the pages call the ordinary REST API with the user's credentials.

use std::io::Write as _;
use std::sync::OnceLock;

use admin::Admin;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use flate2::write::GzEncoder;
use flate2::{Compression, Crc};
use http_server::PeerInfo;

use crate::Console;

/// Allows only the console's own files and requests to its own origin, and forbids HTML from strings.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'none'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const LOCAL_ONLY: &str = "This broker has no authentication, so its console opens only on the broker's own machine or \
    through a forwarded port. Enable authentication, or set consoleOpenToEveryone=true.\n";

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../assets/", $name)))),*] };
}

/// The name and content of each file.
const FILES: &[(&str, &str)] = files! {
    "index.html" "console.css" "icon.svg"
    "api.js" "app.js" "avro.js" "chart.js" "decode.js" "diagnosis.js" "dialog.js" "format.js" "policies.js" "ui.js"
    "protobuf.js" "pages/scalable.js" "pages/produce.js"
    "pages/iot.js" "iot/channel.js" "iot/fleet.js" "iot/simulator.js"
    "pages/access.js" "pages/cluster.js" "pages/functions.js" "pages/messages.js" "pages/overview.js"
    "pages/replication.js" "pages/subscription.js" "pages/tenants.js" "pages/topic.js" "pages/topics.js"
    "pages/query.js" "pages/traces.js" "pages/delayed.js" "pages/groups.js" "pages/storage.js" "pages/transactions.js"
    "latency.js" "mask.js" "pages/bookie.js" "pages/logs.js"
    "allowed.js" "health.js" "pages/holders.js" "pages/hour.js" "pages/unblock.js"
    "backlog.js" "openid.js" "pages/configs.js" "pages/declare.js"
    "kafka.js" "pages/amqp.js" "pages/letters.js" "pages/mqtt.js" "pages/search.js"
    "diff.js" "pages/acls.js" "pages/users.js" "pages/connector.js" "pages/subjects.js"
};

/// The compressed form of each of [`FILES`]. It is made when the file is first requested.
static COMPRESSED: [OnceLock<Compressed>; FILES.len()] = [const { OnceLock::new() }; FILES.len()];

struct Compressed {
    gzip: Vec<u8>,
    /// A weak ETag, because it stands for the plain and the compressed form.
    etag: String,
}

impl Compressed {
    fn of(content: &str) -> Self {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        let gzip = encoder.write_all(content.as_bytes()).and_then(|()| encoder.finish());
        let mut crc = Crc::new();
        crc.update(content.as_bytes());
        let etag = format!("W/\"{:x}-{:x}\"", content.len(), crc.sum());
        Self { gzip: gzip.expect("writing to a vector cannot fail"), etag }
    }
}

/// Middleware that answers requests for the console's files and passes on all others.
pub(crate) async fn serve_files(State(admin): State<Admin>, request: Request, next: Next) -> Response {
    let is_read = request.method() == Method::GET || request.method() == Method::HEAD;
    if is_read && request.uri().path() == "/" {
        return (StatusCode::FOUND, [(header::LOCATION, "/console/")]).into_response();
    }
    let Some(index) = file_at(request.uri().path()).filter(|_| is_read) else {
        return next.run(request).await;
    };
    let peer = request.extensions().get::<PeerInfo>();
    let remote = peer.filter(|peer| !peer.address.ip().to_canonical().is_loopback());
    // The files hold no data, and without authentication the REST API is open anyway, so the header needs no proof.
    let is_local = remote.is_none() || request.headers().contains_key(http_server::LOCAL_CLIENT);
    if !is_local && Console::of(&admin).settings.is_local_only {
        return (StatusCode::FORBIDDEN, LOCAL_ONLY).into_response();
    }
    let mut response = file(index, request.headers());
    // A browser applies this to all ports of the host, which on `localhost` would break a developer's other servers.
    if remote.is_some_and(|remote| remote.is_encrypted) {
        response.headers_mut().insert(header::STRICT_TRANSPORT_SECURITY, HeaderValue::from_static("max-age=86400"));
    }
    response
}

fn file(index: usize, request_headers: &HeaderMap) -> Response {
    let (name, content) = FILES[index];
    let Compressed { gzip, etag } = COMPRESSED[index].get_or_init(|| Compressed::of(content));
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // After an upgrade a browser must not mix the modules of two releases.
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, etag.as_str()),
        (header::VARY, "accept-encoding"),
    ];
    if http_server::header_items(request_headers, header::IF_NONE_MATCH).any(|known| known == etag) {
        (StatusCode::NOT_MODIFIED, headers).into_response()
    } else if http_server::accepts_gzip(request_headers) {
        (headers, [(header::CONTENT_ENCODING, "gzip")], gzip.as_slice()).into_response()
    } else {
        (headers, content).into_response()
    }
}

/// Returns an index of [`FILES`]. The path has already lost its trailing slash.
fn file_at(path: &str) -> Option<usize> {
    let wanted = if path == "/console" { "index.html" } else { path.strip_prefix("/console/")? };
    FILES.iter().position(|(name, _)| *name == wanted)
}
