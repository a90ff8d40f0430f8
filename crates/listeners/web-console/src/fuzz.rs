//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use axum::http::{HeaderMap, HeaderValue, header};
use bytes::Bytes;
use network::{Question, decode_answer};

use crate::messages::search::Criteria;
use crate::session::Session;
use crate::topic_list::Figures;

/// Reads the input as a question of another broker's console, and as its answer.
pub fn inspection_messages(input: &[u8]) {
    if let Ok(question) = serde_json::from_slice::<Question>(input) {
        let _ = (question.caller(), question.limit(), question.topic("topic"), Criteria::of(&question));
    }
    if let Ok(json) = decode_answer(Bytes::copy_from_slice(input))
        && let Ok((_, alerts)) = serde_json::from_slice::<Figures>(&json)
    {
        alerts.clone().merge(alerts);
    }
}

/// Decrypts a session of the console. The first line of the input is the header `Cookie`.
pub fn console_session(input: &[u8]) {
    let (cookie, encrypted) = input.split_at(input.iter().position(|byte| *byte == b'\n').unwrap_or(0));
    let headers = HeaderMap::from_iter(HeaderValue::from_bytes(cookie).map(|cookie| (header::COOKIE, cookie)));
    let _ = Session::decrypt(String::from_utf8_lossy(encrypted).trim(), &headers);
}
