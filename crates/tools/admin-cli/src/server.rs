//! The server that is asked, over HTTP.

use std::future::Future;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use client::Credentials;
use http_client::header::HeaderValue;
use http_client::{Answer, HeaderMap, Limits, Method, RequestError, StatusCode, header};
use serde_json::Value;
use tls::ClientTls;

use crate::failure::Failure;
use crate::request::Request;

/// What came back when the server did what it was asked.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reply {
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Reply {
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).trim().to_owned()
    }

    /// `null` where the server has nothing to say.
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

/// Whom verbs ask. Tests have one that only writes down.
pub(crate) trait Server {
    fn ask(&mut self, request: Request) -> impl Future<Output = Result<Reply, Failure>>;
    /// Before something is asked again.
    fn pause(&mut self) -> impl Future<Output = ()>;
}

pub(crate) struct Remote {
    /// `http://HOST:PORT` of brokers or proxies; the next is asked when one cannot be reached.
    places: Vec<String>,
    credentials: Credentials,
    timeout: Duration,
    tls: Option<ClientTls>,
}

/// Statistics of all topics of a large broker come in one piece.
const MAX_ANSWER_BYTES: usize = 1 << 30;

/// Brokers send to whoever serves a topic.
const MAX_REDIRECTS: usize = 10;

impl Server for Remote {
    async fn ask(&mut self, request: Request) -> Result<Reply, Failure> {
        let mut last = None;
        for place in &self.places {
            match self.ask_at(place, &request).await {
                Err(Failure::Request(error @ RequestError::Connect { .. })) => last = Some(error),
                done => return done,
            }
        }
        Err(last.map_or_else(|| Failure::Usage("the address names no server".to_owned()), Failure::Request))
    }

    async fn pause(&mut self) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Remote {
    /// `url` may name several hosts, with commas between them.
    pub(crate) fn new(url: &str, credentials: Credentials, timeout: Duration, tls: Option<ClientTls>) -> Self {
        let (scheme, hosts) = url.split_once("://").unwrap_or(("http", url));
        let hosts = hosts.split(',').map(|host| host.trim().trim_end_matches('/')).filter(|host| !host.is_empty());
        Remote { places: hosts.map(|host| format!("{scheme}://{host}")).collect(), credentials, timeout, tls }
    }

    async fn ask_at(&self, place: &str, request: &Request) -> Result<Reply, Failure> {
        let mut url = format!("{place}{}", request.path);
        for _ in 0..=MAX_REDIRECTS {
            let answer = self.send(request, &url).await?;
            let place = answer.headers.get(header::LOCATION).and_then(|place| place.to_str().ok());
            match place.filter(|_| answer.status.is_redirection()) {
                // Credentials never go from TLS to clear.
                Some(place) if url.starts_with("https:") && !place.starts_with("https:") => {
                    return Err(Failure::Answer(format!("it sends to {place}, which is not encrypted")));
                }
                Some(place) => url = place.to_owned(),
                None if answer.status.is_success() => return Ok(Reply { headers: answer.headers, body: answer.body }),
                None => return Err(refusal(&answer)),
            }
        }
        Err(Failure::Answer("brokers send to each other without end".to_owned()))
    }

    async fn send(&self, request: &Request, url: &str) -> Result<Answer, Failure> {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
        if let Some(text) = self.credentials.authorization().await? {
            let text =
                HeaderValue::from_str(&text).map_err(|_| Failure::Usage("credentials hold a line break".to_owned()))?;
            headers.insert(header::AUTHORIZATION, text);
        }
        if request.method != "GET" {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(request.content_type));
        }
        let method = Method::from_bytes(request.method.as_bytes()).expect("the table has methods of HTTP");
        let body = request.body.clone().unwrap_or_default();
        let limits = Limits { time: self.timeout, answer_bytes: MAX_ANSWER_BYTES };
        Ok(http_client::send(http_client::Request { method, url, headers, body }, limits, self.tls.as_ref()).await?)
    }
}

/// The reason in the body, or the status with whatever text there is.
fn refusal(answer: &Answer) -> Failure {
    let json: Option<Value> = serde_json::from_slice(&answer.body).ok();
    let reason = json.as_ref().and_then(|json| json.get("reason")?.as_str()).map(str::to_owned);
    let text = || match String::from_utf8_lossy(&answer.body).trim() {
        text if text.is_empty() || text.starts_with('<') => format!("HTTP {}", answer.status),
        text => format!("HTTP {} {text}", answer.status.as_str()),
    };
    let reason = reason.unwrap_or_else(text);
    Failure::Refused { status: answer.status, reason }
}

pub(crate) fn is_missing(failure: &Failure) -> bool {
    matches!(failure, Failure::Refused { status: StatusCode::NOT_FOUND, .. })
}

/// Since 1970.
#[expect(clippy::disallowed_methods, reason = "people say how long ago, servers want a time")]
pub(crate) fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
