//! Tokens in query strings. Browsers cannot set headers on a WebSocket, so they pass `?token=`, with or without
//! `Bearer`.

use axum::extract::Query;
use axum::http::{HeaderMap, Method, Uri, header};

/// Copies the `token` query parameter of a WebSocket handshake into the `Authorization` header, unless that header is
/// set.
pub(crate) fn take_token(method: &Method, uri: &Uri, headers: &mut HeaderMap) {
    if method == Method::GET
        && headers.get(header::UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
        && let Ok(Query(all)) = Query::<Vec<(String, String)>>::try_from_uri(uri)
        && let Some((_, token)) = all.iter().find(|(name, _)| name == "token")
        && let Ok(value) = format!("Bearer {}", token.trim_start_matches("Bearer ")).try_into()
    {
        headers.entry(header::AUTHORIZATION).or_insert(value);
    }
}

/// Returns a path and query for logging, with the value of any `token` parameter hidden, whether or not it was used.
pub(crate) fn without_token(target: &str) -> String {
    let Some((path, query)) = target.split_once('?') else { return target.to_owned() };
    let pairs: Vec<&str> =
        query.split('&').map(|pair| if pair.starts_with("token=") { "token=****" } else { pair }).collect();
    format!("{path}?{}", pairs.join("&"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_websocket_handshakes_may_pass_a_token_in_the_query() {
        for (method, upgrade, expected) in [
            (Method::GET, "WebSocket", Some("Bearer t")),
            (Method::GET, "h2c", None),
            (Method::POST, "websocket", None),
            (Method::DELETE, "websocket", None),
        ] {
            let mut headers = HeaderMap::from_iter([(header::UPGRADE, upgrade.try_into().unwrap())]);
            take_token(&method, &Uri::from_static("/x?a=b&token=t"), &mut headers);
            assert_eq!(headers.get(header::AUTHORIZATION).map(|value| value.to_str().unwrap()), expected, "{method}");
        }
    }
}
