//! Bodies of requests: they are read whole, so that whoever serves one never waits for a stranger.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use hyper::body::Body;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// How long a body may take at least, and the rate at which a longer one has to come.
const BODY_TIME: Duration = Duration::from_secs(30);
const BYTES_PER_SECOND: usize = 1024;

/// So much of a body belongs to its connection: strangers who hold all memory for large ones keep no ordinary request out.
const OWN_BYTES: usize = 16 << 10;

/// Why a request is not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unread {
    TooLarge,
    TooSlow,
    /// Others hold what there is for bodies.
    NoMemory,
    /// It has not come to its end, or is not as the headers say.
    Broken,
}

impl Unread {
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::TooLarge => "the body is larger than a request may have",
            Self::TooSlow => "the body does not come in time",
            Self::NoMemory => "too many large bodies at once",
            Self::Broken => "the body is broken off or malformed",
        }
    }
}

impl IntoResponse for Unread {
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

/// The original's page of its web server, whose reason clients take from the status line. The connection ends with it.
fn page(status: StatusCode, advice: &str) -> Response {
    let text = format!("<html><body><h2>HTTP ERROR {status}</h2>{advice}</body></html>");
    (status, [(header::CONNECTION, "close")], Html(text)).into_response()
}

/// The whole body, and its place in memory, to be kept until the request is served.
pub(crate) async fn receive(
    body: impl Body<Data = Bytes>,
    max_bytes: usize,
    memory: &Arc<Semaphore>,
) -> Result<(Bytes, Option<OwnedSemaphorePermit>), Unread> {
    if body.size_hint().lower() > max_bytes as u64 {
        return Err(Unread::TooLarge);
    }
    let mut body = std::pin::pin!(body);
    let start = Instant::now();
    let (mut whole, mut place) = (BytesMut::new(), None::<OwnedSemaphorePermit>);
    while !body.is_end_stream() {
        let deadline = start + BODY_TIME + Duration::from_secs((whole.len() / BYTES_PER_SECOND) as u64);
        let frame = timeout_at(deadline, std::future::poll_fn(|cx| body.as_mut().poll_frame(cx))).await;
        let Some(frame) = frame.map_err(|_| Unread::TooSlow)? else { break };
        // What comes behind the body says nothing here.
        let Ok(data) = frame.map_err(|_| Unread::Broken)?.into_data() else { continue };
        if data.len() > max_bytes - whole.len() {
            return Err(Unread::TooLarge);
        }
        let shared = (whole.len() + data.len()).saturating_sub(OWN_BYTES).min(data.len());
        let count = u32::try_from(shared).map_err(|_| Unread::TooLarge)?;
        let more = Arc::clone(memory).try_acquire_many_owned(count).map_err(|_| Unread::NoMemory)?;
        match &mut place {
            Some(place) => place.merge(more),
            None => place = Some(more),
        }
        // Copied: a slice of a few bytes would keep the whole buffer that it was read into.
        whole.extend_from_slice(&data);
    }
    Ok((whole.freeze(), place))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn small_bodies_need_nothing_that_others_can_hold() {
        for (len, free, expected) in
            [(OWN_BYTES, 0, None), (OWN_BYTES + 5, 5, None), (OWN_BYTES + 5, 4, Some(Unread::NoMemory))]
        {
            let body = axum::body::Body::from(vec![0; len]);
            assert_eq!(receive(body, usize::MAX, &Arc::new(Semaphore::new(free))).await.err(), expected, "{len}");
        }
    }
}
