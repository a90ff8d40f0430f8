//! Reads request headers that are lists.

use axum::http::{HeaderMap, HeaderName, header};

/// Returns the items of a header that is a list with commas.
pub fn header_items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// Returns whether `Accept-Encoding` allows gzip. The weight 0 forbids it.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    header_items(headers, header::ACCEPT_ENCODING).any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
        coding.trim() == "gzip" && weight.contains(|digit| matches!(digit, '1'..='9'))
    })
}
