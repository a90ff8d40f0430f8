//! Browsers cannot give a WebSocket headers: they bring `?token=`, with or without `Bearer`.

use axum::extract::Query;
use axum::http::{HeaderMap, Uri, header};

/// Puts such a token where other clients have theirs.
pub(crate) fn take_token(uri: &Uri, headers: &mut HeaderMap) {
    if headers.get(header::UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
        && let Ok(Query(all)) = Query::<Vec<(String, String)>>::try_from_uri(uri)
        && let Some((_, token)) = all.iter().find(|(name, _)| name == "token")
        && let Ok(value) = format!("Bearer {}", token.trim_start_matches("Bearer ")).try_into()
    {
        headers.entry(header::AUTHORIZATION).or_insert(value);
    }
}
