//! Sends admin API requests over HTTP, following redirects and failing over between hosts.

use std::future::Future;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use cli_tools::connection_args::ClusterError;
use cli_tools::contexts::MissingAddress;
use client::{ClientConf, Credentials};
use http_client::header::HeaderValue;
use http_client::{HeaderMap, HttpResponse, Limits, Method, RequestError, StatusCode, header};
use serde_json::Value;
use tls::ClientTls;

use crate::failure::Failure;
use crate::request::Request;

/// A successful HTTP response.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reply {
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Reply {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim().to_owned()
    }

    /// Parses the body as JSON. An empty body is `null`.
    pub(crate) fn json(&self) -> Result<Value, Failure> {
        match self.body.trim_ascii() {
            b"" => Ok(Value::Null),
            body => serde_json::from_slice(body).map_err(|error| Failure::Answer(error.to_string())),
        }
    }

    pub(crate) fn strings(&self) -> Result<Vec<String>, Failure> {
        serde_json::from_value(self.json()?).map_err(|error| Failure::Answer(error.to_string()))
    }
}

/// Joins the responses of a verb's requests. Several lists become one list; otherwise the last response counts.
pub(crate) fn joined(mut replies: Vec<Reply>) -> Result<Reply, Failure> {
    if replies.len() < 2 || !replies.iter().any(|reply| reply.body.trim_ascii().starts_with(b"[")) {
        return Ok(replies.pop().unwrap_or_default());
    }
    let mut items = Vec::new();
    for reply in &replies {
        match reply.json()? {
            Value::Array(more) => items.extend(more),
            Value::Null => {}
            _ => return Err(Failure::Answer("expected a list".to_owned())),
        }
    }
    Ok(Reply { body: Value::Array(items).to_string().into(), ..Reply::default() })
}

/// The interface through which verbs send requests. Tests use an implementation that only records them.
pub(crate) trait Server {
    fn request(&mut self, request: Request) -> impl Future<Output = Result<Reply, Failure>>;
    /// Waits between two polls of a status.
    fn pause(&mut self) -> impl Future<Output = ()>;
}

/// The [`Server`] implementation that sends requests to a real cluster.
pub(crate) struct HttpServer {
    /// The base URLs (`http://HOST:PORT`) of brokers or proxies. If one is unreachable, the next is tried.
    base_urls: Vec<String>,
    credentials: Credentials,
    timeout: Duration,
    tls: Option<ClientTls>,
}

/// The maximum response size. It is large because the statistics of all topics of a broker arrive in one response.
const MAX_ANSWER_BYTES: usize = 1 << 30;

/// The maximum number of redirects. Brokers redirect a request to the topic's owner.
const MAX_REDIRECTS: usize = 10;

impl Server for HttpServer {
    async fn request(&mut self, request: Request) -> Result<Reply, Failure> {
        let mut last = None;
        for base_url in &self.base_urls {
            match self.request_at(base_url, &request).await {
                Err(Failure::Request(error @ RequestError::Connect { .. })) => last = Some(error),
                done => return done,
            }
        }
        Err(last.map_or_else(|| Failure::Usage("the admin URL contains no host".to_owned()), Failure::Request))
    }

    async fn pause(&mut self) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl HttpServer {
    /// Creates a client. `url` may list several hosts, separated by commas.
    pub(crate) fn new(url: &str, credentials: Credentials, timeout: Duration, tls: Option<ClientTls>) -> Self {
        let (scheme, hosts) = url.split_once("://").unwrap_or(("http", url));
        let hosts = hosts.split(',').map(|host| host.trim().trim_end_matches('/')).filter(|host| !host.is_empty());
        HttpServer { base_urls: hosts.map(|host| format!("{scheme}://{host}")).collect(), credentials, timeout, tls }
    }

    /// Creates a client for the address, the credentials and the TLS settings of a `client.conf`.
    pub(crate) fn of_conf(conf: &ClientConf, timeout: Duration) -> Result<Self, Failure> {
        let missing = ClusterError::Address(MissingAddress { key: "webServiceUrl", option: "--admin-url" });
        let url = conf.value("webServiceUrl").or(conf.value("serviceUrl")).ok_or(missing)?;
        let credentials = conf.credentials()?;
        let tls = match url.split_once("://") {
            Some(("https", _)) => Some(conf.tls(&credentials)?),
            Some(("http", _)) if credentials.certificate().is_none() => None,
            Some(("http", _)) => {
                return Err(Failure::Usage(format!(
                    "cannot use a TLS client certificate (mTLS) with {url}: use its https:// address"
                )));
            }
            _ => {
                return Err(Failure::Usage(format!("invalid admin URL {url}: expected http://HOST:PORT or https://…")));
            }
        };
        Ok(HttpServer::new(url, credentials, timeout, tls))
    }

    /// Returns the header `Authorization` of the requests.
    pub(crate) async fn authorization(&self) -> Result<Option<String>, Failure> {
        Ok(self.credentials.authorization().await?)
    }

    pub(crate) fn limit_timeout(&mut self, limit: Duration) {
        self.timeout = self.timeout.min(limit);
    }

    async fn request_at(&self, base_url: &str, request: &Request) -> Result<Reply, Failure> {
        let mut url = format!("{base_url}{}", request.path);
        for _ in 0..=MAX_REDIRECTS {
            let answer = self.send(request, &url).await?;
            let location = answer.headers.get(header::LOCATION).and_then(|location| location.to_str().ok());
            match location.filter(|_| answer.status.is_redirection()) {
                // Never follow a redirect from TLS to plaintext, which would expose the credentials.
                Some(location) if url.starts_with("https:") && !location.starts_with("https:") => {
                    return Err(Failure::Answer(format!("it redirects to {location}, which does not use TLS")));
                }
                Some(location) => url = location.to_owned(),
                None if answer.status.is_success() => return Ok(Reply { headers: answer.headers, body: answer.body }),
                None => return Err(refusal(&answer)),
            }
        }
        Err(Failure::Answer("too many redirects between brokers".to_owned()))
    }

    async fn send(&self, request: &Request, url: &str) -> Result<HttpResponse, Failure> {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
        if let Some(text) = self.authorization().await? {
            let text = HeaderValue::from_str(&text)
                .map_err(|_| Failure::Usage("the credentials contain a line break".to_owned()))?;
            headers.insert(header::AUTHORIZATION, text);
        }
        if request.method != "GET" {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(request.content_type));
        }
        let method =
            Method::from_bytes(request.method.as_bytes()).expect("the verb table contains only valid HTTP methods");
        let body = request.body.clone().unwrap_or_default();
        let limits = Limits { time: self.timeout, response_bytes: MAX_ANSWER_BYTES };
        Ok(http_client::send(http_client::Request { method, url, headers, body }, limits, self.tls.as_ref()).await?)
    }
}

/// Converts an error response to a [`Failure`], using the `reason` in its body or else the HTTP status and body text.
fn refusal(answer: &HttpResponse) -> Failure {
    let json: Option<Value> = serde_json::from_slice(&answer.body).ok();
    let reason = json.as_ref().and_then(|json| json.get("reason")?.as_str()).map(str::to_owned);
    let text = || match String::from_utf8_lossy(&answer.body).trim() {
        text if text.is_empty() || text.starts_with('<') => format!("HTTP {}", answer.status),
        text => format!("HTTP {} {text}", answer.status.as_str()),
    };
    let reason = reason.unwrap_or_else(text);
    Failure::Refused { status: answer.status, reason }
}

/// Returns whether the server responded with 404 Not Found.
pub(crate) fn is_missing(failure: &Failure) -> bool {
    matches!(failure, Failure::Refused { status: StatusCode::NOT_FOUND, .. })
}

/// Returns the current Unix time in milliseconds.
#[expect(clippy::disallowed_methods, reason = "users give relative times, but the server needs an absolute one")]
pub(crate) fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
