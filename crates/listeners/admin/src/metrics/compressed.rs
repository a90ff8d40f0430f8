//! The page for scrapes that accept gzip, as those of Prometheus do. It is small enough to be held whole, so the scrapes
//! that wait share one.

use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{Stream, StreamExt as _};

/// The thread serves other requests after this much text.
const PIECE_BYTES: usize = 32 << 10;

pub(super) async fn compress(text: impl Stream<Item = Bytes>) -> Bytes {
    const INFALLIBLE: &str = "writing to a vector cannot fail";
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let mut text = std::pin::pin!(text);
    while let Some(chunk) = text.next().await {
        for piece in chunk.chunks(PIECE_BYTES) {
            encoder.write_all(piece).expect(INFALLIBLE);
            tokio::task::yield_now().await;
        }
    }
    encoder.finish().expect(INFALLIBLE).into()
}
