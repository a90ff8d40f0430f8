//! Reads request bodies completely before they are served, so that a handler never waits for a slow client.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use hyper::body::Body;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// The base timeout for receiving a body. It is extended by one second for each `BYTES_PER_SECOND` bytes received.
const BODY_TIME: Duration = Duration::from_secs(30);
const BYTES_PER_SECOND: usize = 1024;

/// The part of a body that does not count against the shared memory budget, so that clients who exhaust the budget with
/// large bodies cannot block ordinary requests.
pub const UNBUDGETED_BYTES: usize = 16 << 10;

/// The reason why a request body could not be received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyError {
    TooLarge,
    TooSlow,
    /// Other requests have used up the memory budget for bodies.
    NoMemory,
    /// The body ended early or does not match the headers.
    Broken,
}

impl BodyError {
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::TooLarge => "the request body exceeds the size limit",
            Self::TooSlow => "timed out reading the request body",
            Self::NoMemory => "too many large request bodies at once",
            Self::Broken => "the request body is truncated or malformed",
        }
    }
}

impl IntoResponse for BodyError {
    fn into_response(self) -> Response {
        let advice = match self {
            Self::TooLarge => "<p>Send a smaller body, or raise httpMaxRequestSize of the broker or proxy.</p>",
            Self::TooSlow | Self::NoMemory | Self::Broken => "",
        };
        let status = match self {
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TooSlow => StatusCode::REQUEST_TIMEOUT,
            Self::NoMemory => StatusCode::SERVICE_UNAVAILABLE,
            Self::Broken => StatusCode::BAD_REQUEST,
        };
        page(status, advice)
    }
}

/// Builds the error page that Pulsar's web server sends; clients take the reason from the status line. The connection
/// is closed afterwards.
fn page(status: StatusCode, advice: &str) -> Response {
    let text = format!("<html><body><h2>HTTP ERROR {status}</h2>{advice}</body></html>");
    (status, [(header::CONNECTION, "close")], Html(text)).into_response()
}

/// Reads the whole body. Returns it with its share of the memory budget, which must be kept until the request is
/// served.
pub(crate) async fn receive(
    body: impl Body<Data = Bytes>,
    max_bytes: usize,
    memory: &Arc<Semaphore>,
) -> Result<(Bytes, Option<OwnedSemaphorePermit>), BodyError> {
    if body.size_hint().lower() > max_bytes as u64 {
        return Err(BodyError::TooLarge);
    }
    let mut body = std::pin::pin!(body);
    let start = Instant::now();
    let (mut whole, mut permit) = (BytesMut::new(), None::<OwnedSemaphorePermit>);
    while !body.is_end_stream() {
        let deadline = start + BODY_TIME + Duration::from_secs((whole.len() / BYTES_PER_SECOND) as u64);
        let frame = timeout_at(deadline, std::future::poll_fn(|cx| body.as_mut().poll_frame(cx))).await;
        let Some(frame) = frame.map_err(|_| BodyError::TooSlow)? else { break };
        // Trailers are ignored.
        let Ok(data) = frame.map_err(|_| BodyError::Broken)?.into_data() else { continue };
        if data.len() > max_bytes - whole.len() {
            return Err(BodyError::TooLarge);
        }
        let shared = (whole.len() + data.len()).saturating_sub(UNBUDGETED_BYTES).min(data.len());
        let count = u32::try_from(shared).map_err(|_| BodyError::TooLarge)?;
        let more = Arc::clone(memory).try_acquire_many_owned(count).map_err(|_| BodyError::NoMemory)?;
        match &mut permit {
            Some(held) => held.merge(more),
            None => permit = Some(more),
        }
        // Copy the data, because a slice of a few bytes would pin the whole buffer that it was read into.
        whole.extend_from_slice(&data);
    }
    Ok((whole.freeze(), permit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn small_bodies_do_not_use_the_shared_budget() {
        for (len, free, expected) in [
            (UNBUDGETED_BYTES, 0, None),
            (UNBUDGETED_BYTES + 5, 5, None),
            (UNBUDGETED_BYTES + 5, 4, Some(BodyError::NoMemory)),
        ] {
            let body = axum::body::Body::from(vec![0; len]);
            assert_eq!(receive(body, usize::MAX, &Arc::new(Semaphore::new(free))).await.err(), expected, "{len}");
        }
    }
}
