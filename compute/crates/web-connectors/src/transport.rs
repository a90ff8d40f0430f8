//! The HTTP client that the connectors share.

use std::io::Write as _;
use std::time::Duration;

use connector::tls::Tls;
use connector::{Config, Error, InvalidConfig, rustls};
use flate2::Compression;
use flate2::write::GzEncoder;
use reqwest::header::{CONTENT_ENCODING, HeaderValue};
use reqwest::{Client, Method, RequestBuilder, StatusCode};
use url::Url;

/// The limit on an answer. Kinesis has the largest: 10 MB of records, in Base64.
pub const MAX_REPLY_BYTES: usize = 32 << 20;
/// How much of an answer an error quotes.
const QUOTED_BYTES: usize = 1000;

pub struct Transport {
    pub(crate) tls: Tls,
    pub(crate) connect_timeout: Duration,
    pub(crate) idle_timeout: Duration,
    client: Option<Client>,
}

pub struct Reply {
    pub status: StatusCode,
    pub body: Vec<u8>,
    /// The body is only the beginning of a longer one.
    pub is_cut: bool,
}

impl Transport {
    /// Reads the keys of `connector::tls`.
    pub fn new(config: &Config) -> Result<Self, InvalidConfig> {
        let (connect_timeout, idle_timeout) = (Duration::from_secs(10), Duration::from_secs(30));
        Ok(Transport { tls: Tls::new(config)?, connect_timeout, idle_timeout, client: None })
    }

    /// Drops the connections, and prepares for requests to the server of `url`.
    pub fn reset(&mut self, url: &Url) -> Result<(), Error> {
        let tls = match url.scheme() {
            "https" => self.tls.client_config()?,
            // A machine without CA certificates can still use plain HTTP.
            _ => rustls::ClientConfig::builder_with_provider(connector::crypto_provider().into())
                .with_safe_default_protocol_versions()
                .map_err(|error| Error::unavailable("cannot set up TLS", &error))?
                .with_root_certificates(rustls::RootCertStore::empty())
                .with_no_client_auth(),
        };
        let builder = Client::builder()
            .tls_backend_preconfigured(tls)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("hulse-io/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(self.connect_timeout)
            .pool_idle_timeout(self.idle_timeout);
        self.client = Some(builder.build().map_err(|error| Error::unavailable("cannot set up HTTP", &error))?);
        Ok(())
    }

    pub fn request(&self, method: Method, url: Url) -> RequestBuilder {
        self.client.as_ref().expect("a connector connects before it sends").request(method, url)
    }
}

impl Reply {
    /// Returns the status and the beginning of the body.
    pub fn describe(&self) -> String {
        let text = String::from_utf8_lossy(&self.body[..self.body.len().min(QUOTED_BYTES)]);
        format!("the server has answered {} {}", self.status, text.trim())
    }

    pub fn contains(&self, phrase: &str) -> bool {
        String::from_utf8_lossy(&self.body).contains(phrase)
    }

    /// Turns every status but success into [`Error::Unavailable`].
    pub fn successful(self) -> Result<Self, Error> {
        if self.status.is_success() { Ok(self) } else { Err(Error::Unavailable(self.describe())) }
    }

    pub fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body)
            .map_err(|error| Error::unavailable("cannot parse the server's answer", &error))
    }
}

/// Sends a request and reads the whole answer. An error names the server, but not the rest of the URL.
pub async fn send(request: RequestBuilder) -> Result<Reply, Error> {
    match exchange(request, MAX_REPLY_BYTES).await? {
        (reply, server) if reply.is_cut => {
            Err(Error::Unavailable(format!("an answer of {server} is larger than {} MiB", MAX_REPLY_BYTES >> 20)))
        }
        (reply, _) => Ok(reply),
    }
}

/// Like [`send`], but an answer of more than `max_bytes` is [cut](Reply::is_cut).
pub async fn send_within(request: RequestBuilder, max_bytes: usize) -> Result<Reply, Error> {
    exchange(request, max_bytes).await.map(|(reply, _)| reply)
}

/// Also returns the name of the server.
async fn exchange(request: RequestBuilder, max_bytes: usize) -> Result<(Reply, String), Error> {
    let (client, request) = request.build_split();
    let request = request.map_err(|error| Error::unavailable("cannot make the request", &error.without_url()))?;
    let server = request.url().origin().ascii_serialization();
    let failed = |error: reqwest::Error| Error::unavailable(&format!("cannot reach {server}"), &error.without_url());
    let mut response = client.execute(request).await.map_err(failed)?;
    let (mut body, mut is_cut) = (Vec::new(), false);
    while !is_cut && let Some(chunk) = response.chunk().await.map_err(failed)? {
        let room = max_bytes - body.len();
        is_cut = chunk.len() > room;
        body.extend_from_slice(&chunk[..chunk.len().min(room)]);
    }
    Ok((Reply { status: response.status(), body, is_cut }, server))
}

/// Adds a body, compressed if `is_gzip`.
pub(crate) fn with_body(request: RequestBuilder, body: Vec<u8>, is_gzip: bool) -> RequestBuilder {
    if !is_gzip {
        return request.body(body);
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let compressed = encoder.write_all(&body).and_then(|()| encoder.finish()).expect("writing to memory cannot fail");
    request.header(CONTENT_ENCODING, "gzip").body(compressed)
}

/// Parses the value of a key as a URL.
pub fn parse_url(key: &str, text: &str) -> Result<Url, InvalidConfig> {
    let url = Url::parse(text.trim()).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| format!("the key `{key}` must be a URL that begins with http:// or https://").into())
}

/// Returns `base` with further segments of its path.
pub fn join(base: &Url, segments: &[&str]) -> Url {
    let mut url = base.clone();
    url.path_segments_mut().expect("an HTTP URL has a path").pop_if_empty().extend(segments);
    url
}

/// Returns the value of a header that comes from a key.
pub fn secret_header(key: &str, text: &str) -> Result<HeaderValue, InvalidConfig> {
    let mut value = HeaderValue::from_bytes(text.trim().as_bytes())
        .map_err(|_| format!("the key `{key}` has a character that an HTTP header cannot have"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Returns the `Authorization` header for a user name and a password.
pub(crate) fn basic(user: &str, password: &str) -> Result<HeaderValue, InvalidConfig> {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    secret_header("password", &format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))))
}

/// Adds the `Authorization` header, if there is one.
pub fn authorized(request: RequestBuilder, value: Option<&HeaderValue>) -> RequestBuilder {
    match value {
        Some(value) => request.header(reqwest::header::AUTHORIZATION, value),
        None => request,
    }
}
