//! Waits when a store asks for fewer requests, as S3 does with `SlowDown` while it scales a bucket.
//!
//! The retries of `object_store` treat all failures alike, and are short so that a store that is down is noticed soon.

use std::time::Duration;

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use reqwest::{Method, StatusCode};
use runtime::{Backoff, random};
use tokio::time::{Instant, sleep};

/// How long a throttled request is repeated. Its signature is valid for at least five minutes.
const PATIENCE: Duration = Duration::from_secs(180);

const BACKOFF: Backoff = Backoff::from_millis(1000, 20_000);

/// Makes HTTP clients that wait for a store that throttles them.
#[derive(Debug)]
pub(crate) struct PatientConnector;

impl HttpConnector for PatientConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(PatientClient(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct PatientClient(HttpClient);

#[async_trait]
impl HttpService for PatientClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // The reader of an object may have a copy on bookies, so it gets only one pause for each retry of the library.
        let is_read = request.method() == Method::GET && request.uri().query().is_none();
        let (deadline, mut backoff) = (Instant::now() + PATIENCE, BACKOFF);
        loop {
            let response = self.0.execute(request.clone()).await?;
            if ![StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS].contains(&response.status()) {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            let body = body.bytes().await.unwrap_or_default();
            // The response to a HEAD request has no body that could name the cause.
            let is_throttled = head.status == StatusCode::TOO_MANY_REQUESTS
                || request.method() == Method::HEAD
                || ["SlowDown", "ServerBusy"].iter().any(|code| String::from_utf8_lossy(&body).contains(code));
            if is_throttled {
                let pause = backoff.next_with_jitter(&mut random::Source);
                sleep(pause).await;
            }
            if !is_throttled || is_read || Instant::now() >= deadline {
                return Ok(HttpResponse::from_parts(head, body.into()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use object_store::client::HttpRequestBody;

    use super::*;

    /// A store that answers with a status and a body until a time, and then succeeds.
    #[derive(Debug)]
    struct Refusing(u16, &'static str, Instant);

    #[async_trait]
    impl HttpService for Refusing {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            let mut response = HttpResponse::new(self.1.to_owned().into());
            *response.status_mut() = StatusCode::from_u16(if Instant::now() < self.2 { self.0 } else { 200 }).unwrap();
            Ok(response)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_throttling_is_waited_out() {
        let slow_down = "<Error><Code>SlowDown</Code></Error>";
        // The request, the refusal and its seconds, the final status, and the seconds until then.
        for (method, status, body, seconds, expected, waited) in [
            (Method::PUT, 503, slow_down, 120, 200, 120..151),
            (Method::HEAD, 503, "", 120, 200, 120..151),
            (Method::DELETE, 429, "", 120, 200, 120..151),
            (Method::PUT, 503, slow_down, 999, 503, 180..211),
            (Method::GET, 503, slow_down, 120, 503, 0..2),
            (Method::PUT, 503, "down", 120, 503, 0..1),
        ] {
            let (began, mut request) = (Instant::now(), HttpRequest::new(HttpRequestBody::empty()));
            *request.method_mut() = method;
            let store = Refusing(status, body, began + Duration::from_secs(seconds));
            let response = PatientClient(HttpClient::new(store)).call(request).await.unwrap();
            assert_eq!(response.status(), expected);
            assert_eq!(response.into_body().bytes().await.unwrap(), body);
            assert!(waited.contains(&began.elapsed().as_secs()), "{status} {body}: {:?}", began.elapsed());
        }
    }
}
