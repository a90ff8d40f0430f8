//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use axum::http::{HeaderMap, HeaderValue, header};

use crate::session::Session;

/// Decrypts a session of the console. The first line of the input is the header `Cookie`.
pub fn console_session(input: &[u8]) {
    let (cookie, encrypted) = input.split_at(input.iter().position(|byte| *byte == b'\n').unwrap_or(0));
    let headers = HeaderMap::from_iter(HeaderValue::from_bytes(cookie).map(|cookie| (header::COOKIE, cookie)));
    let _ = Session::decrypt(String::from_utf8_lossy(encrypted).trim(), &headers);
}
