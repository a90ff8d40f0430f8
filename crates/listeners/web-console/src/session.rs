//! Sessions of the web console, which keep the user's token away from scripts, URLs and web storage.
//!
//! Signing in encrypts the token with a random key. The key becomes an `HttpOnly` cookie, and the page gets the
//! encrypted token, which it sends back in the header `X-Hulse-CSRF`. Neither is of any use alone: a script cannot read
//! the cookie, and another site, or another port of this host, which browsers also send cookies to, does not have the
//! header's value. The broker stores nothing, so a session outlasts a restart and works behind a load balancer.
//!
//! A session proves nothing by itself, and anybody can make one. Its token is authenticated like any other, with each
//! request.

pub(crate) mod open_id;

use std::time::{Duration, UNIX_EPOCH};

use admin::reply::{self, Answer, Refusal};
use admin::{AUTHENTICATION_METHOD, Routes, bearer_token, name_and_password, post, unauthorized};
use authentication::Identity;
use authorization::Permission;
use axum::extract::{Query, Request};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use flate2::Crc;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use runtime::clock::unix_ms;
use serde::{Deserialize, Serialize};
use serde_json::json;

pub(crate) const PATH: &str = "/admin/v2/console/session";
/// The header with the encrypted token. The console sends it with every request, with the value [`SIGNED_OUT`] if it has
/// no session.
pub(crate) const CSRF: &str = "x-hulse-csrf";
const SIGNED_OUT: &str = "none";
const COOKIE_PREFIX: &str = "hulse-session-";

const MAX_LIFETIME: Duration = Duration::from_secs(12 * 3600);
const MAX_TOKEN_BYTES: usize = 32 * 1024;
/// The number of session cookies that are tried. A browser has one for each console of a host.
const MAX_COOKIES: usize = 32;

type Key = [u8; 32];

pub(crate) fn routes() -> Routes {
    Routes::new().route(PATH, post(Permission::Open, sign_in).delete(Permission::Open, sign_out))
}

#[derive(Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct Session {
    /// A token, or `NAME:PASSWORD`. No token has a colon.
    token: String,
    /// The origin of the page that signed in. Behind a reverse proxy, the header `Host` does not tell it.
    origin: String,
    /// In milliseconds since 1970.
    expires: u64,
}

impl Session {
    /// The key must be used for nothing else, because the nonce is constant.
    fn encrypt(&self, key: &Key) -> String {
        self.seal(key, [0; NONCE_LEN])
    }

    /// For a key that encrypts several sessions. The result begins with a random nonce and a dot.
    fn encrypt_with_nonce(&self, key: &Key) -> Result<String, Refusal> {
        let nonce = random()?;
        Ok(format!("{}.{}", URL_SAFE_NO_PAD.encode(nonce), self.seal(key, nonce)))
    }

    fn seal(&self, key: &Key, nonce: [u8; NONCE_LEN]) -> String {
        let mut bytes = serde_json::to_vec(self).expect("strings and a number are valid JSON");
        let nonce = Nonce::assume_unique_for_key(nonce);
        cipher(key).seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes).expect("a session is far below 256 GB");
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decrypts a session with one of the request's cookies.
    pub(crate) fn decrypt(encrypted: &str, headers: &HeaderMap) -> Option<Self> {
        Self::decrypt_with_key(encrypted, headers).map(|(session, _)| session)
    }

    fn decrypt_with_key(encrypted: &str, headers: &HeaderMap) -> Option<(Self, Key)> {
        let (nonce, encrypted) = match encrypted.split_once('.') {
            Some((nonce, rest)) => (URL_SAFE_NO_PAD.decode(nonce).ok()?.try_into().ok()?, rest),
            None => ([0; NONCE_LEN], encrypted),
        };
        let encrypted = URL_SAFE_NO_PAD.decode(encrypted).ok()?;
        cookies(headers).take(MAX_COOKIES).find_map(|cookie| {
            let key = Key::try_from(URL_SAFE_NO_PAD.decode(cookie).ok()?).ok()?;
            let (nonce, mut bytes) = (Nonce::assume_unique_for_key(nonce), encrypted.clone());
            Some((serde_json::from_slice(cipher(&key).open_in_place(nonce, Aad::empty(), &mut bytes).ok()?).ok()?, key))
        })
    }
}

fn cipher(key: &Key) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has the cipher's length"))
}

fn random<const BYTES: usize>() -> Result<[u8; BYTES], Refusal> {
    let mut bytes = [0; BYTES];
    let no_randomness = |_| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the system gives no random numbers");
    SystemRandom::new().fill(&mut bytes).map_err(no_randomness)?;
    Ok(bytes)
}

/// The values of the session cookies. Other applications of the host may have set cookies that are not text.
fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let pairs =
        headers.get_all(header::COOKIE).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(|pair| Some(str::from_utf8(pair).ok()?.trim().strip_prefix(COOKIE_PREFIX)?.split_once('=')?.1))
}

/// A `Set-Cookie` header. Cookies do not distinguish ports, so the name depends on the origin.
fn set_cookie(origin: &str, value: &str, seconds: u64) -> [(header::HeaderName, String); 1] {
    let mut crc = Crc::new();
    crc.update(origin.as_bytes());
    // A browser drops a secure cookie that arrives without TLS.
    let secure = if origin.starts_with("https://") { "; Secure" } else { "" };
    let attributes = format!("Max-Age={seconds}; Path=/; HttpOnly; SameSite=Strict{secure}");
    [(header::SET_COOKIE, format!("{COOKIE_PREFIX}{:08x}={value}; {attributes}", crc.sum()))]
}

fn origin(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::ORIGIN).map(|origin| origin.to_str().unwrap_or_default())
}

async fn sign_in(request: Request) -> Answer {
    let headers = request.headers();
    let token = bearer_token(headers).map(str::to_owned).or_else(|| name_and_password(headers));
    let token = token.filter(|token| token.len() <= MAX_TOKEN_BYTES);
    let (Some(token), Some(origin)) = (token, origin(headers)) else {
        let reason = "signing in needs a password or a bearer token of at most 32 KiB, and the header `Origin`, which a \
                      reverse proxy must pass on";
        return Err(Refusal::new(StatusCode::BAD_REQUEST, reason));
    };
    let now = Duration::from_millis(unix_ms());
    let token_end = request.extensions().get::<Identity>().and_then(|identity| identity.expires);
    let token_lifetime = token_end.map(|end| end.duration_since(UNIX_EPOCH + now).unwrap_or_default());
    let lifetime = token_lifetime.map_or(MAX_LIFETIME, |lifetime| lifetime.min(MAX_LIFETIME));
    let session = Session { token, origin: origin.into(), expires: (now + lifetime).as_millis() as u64 };
    let key: Key = random()?;
    let body = reply::confidential_json(json!({ "csrf": session.encrypt(&key), "expires": session.expires }))?;
    Ok((set_cookie(origin, &URL_SAFE_NO_PAD.encode(key), lifetime.as_secs()), body).into_response())
}

async fn sign_out(headers: HeaderMap) -> Answer {
    Ok((StatusCode::NO_CONTENT, set_cookie(origin(&headers).unwrap_or_default(), "", 0)).into_response())
}

/// Middleware that replaces a session by its token, and keeps the responses to the console out of caches.
pub(crate) async fn resume(mut request: Request, next: Next) -> Response {
    let is_from_console = request.headers().contains_key(CSRF);
    let mut response = match put_token(&mut request, unix_ms()) {
        Ok(()) => next.run(request).await,
        Err(SessionError::Ended) => unauthorized(),
        Err(SessionError::Foreign) => {
            let reason = "a page of another site may not use the console's session";
            Refusal::new(StatusCode::FORBIDDEN, reason).into_response()
        }
    };
    if is_from_console {
        let headers = response.headers_mut();
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    }
    response
}

#[derive(Debug, PartialEq)]
enum SessionError {
    /// The session has expired, or its cookie is gone.
    Ended,
    /// The request does not come from the page that signed in.
    Foreign,
}

#[derive(Deserialize)]
struct SocketQuery {
    csrf: String,
}

/// What the console sends with each of its requests: the encrypted token, or [`SIGNED_OUT`].
pub(crate) fn csrf(request: &Request) -> Option<String> {
    let in_header = request.headers().get(CSRF).map(|value| value.to_str().unwrap_or_default().to_owned());
    // A browser cannot set headers on a WebSocket.
    let in_query = || Some(Query::<SocketQuery>::try_from_uri(request.uri()).ok()?.0.csrf);
    in_header.or_else(|| is_socket(request).then(in_query)?)
}

fn is_socket(request: &Request) -> bool {
    request.uri().path().starts_with("/ws/") && request.headers().contains_key(header::UPGRADE)
}

fn put_token(request: &mut Request, now_ms: u64) -> Result<(), SessionError> {
    let (headers, path) = (request.headers(), request.uri().path());
    // A session must not prolong itself by signing in.
    if headers.contains_key(header::AUTHORIZATION) || path == PATH && request.method() == Method::POST {
        return Ok(());
    }
    let (csrf, is_change) = (csrf(request), !request.method().is_safe());
    let encrypted = match csrf.as_deref() {
        None if is_change && cookies(headers).next().is_some() => return Err(SessionError::Foreign),
        None | Some(SIGNED_OUT) => return Ok(()),
        Some(encrypted) => encrypted,
    };
    let session = Session::decrypt(encrypted, headers).filter(|session| now_ms < session.expires);
    let session = session.ok_or(SessionError::Ended)?;
    // Browsers leave the origin out only when a page reads from its own server.
    if origin(headers).map_or(is_change || is_socket(request), |origin| origin != session.origin) {
        return Err(SessionError::Foreign);
    }
    let (method, credentials) = if session.token.contains(':') {
        ("basic", format!("Basic {}", STANDARD.encode(&session.token)))
    } else {
        ("token", format!("Bearer {}", session.token))
    };
    let mut credentials = HeaderValue::try_from(credentials).map_err(|_| SessionError::Ended)?;
    credentials.set_sensitive(true);
    let headers = request.headers_mut();
    headers.insert(header::AUTHORIZATION, credentials);
    // Otherwise a token that is no longer valid would get the anonymous role.
    headers.insert(AUTHENTICATION_METHOD, HeaderValue::from_static(method));
    Ok(())
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use proptest::prelude::*;

    use super::*;

    const KEY: Key = [7; 32];
    const COOKIE: &str =
        "theme=dark; hulse-session-1=AAAA; hulse-session-2=BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc";
    const ENCRYPTED: &str =
        "TKZdYwsOat_6UGUuq0-ARJrIe6Z4m6xTyHVmoc85BDLxIcmga8HUw9H8hgeDB7vIkJPH5d6GuUvAgwhdI7TUSmVZqNK9lrecBA";
    const HERE: &str = "http://a:8080";

    fn session() -> Session {
        Session { token: "a.b.c".into(), origin: HERE.into(), expires: 1000 }
    }

    fn cookie(text: &[u8]) -> HeaderMap {
        HeaderMap::from_iter([(header::COOKIE, HeaderValue::from_bytes(text).unwrap())])
    }

    #[test]
    fn brokers_of_all_versions_read_the_same_session() {
        assert_eq!(session().encrypt(&KEY), ENCRYPTED);
        assert_eq!(
            Session::decrypt(ENCRYPTED, &cookie(&[b"latin=\xe4; ", COOKIE.as_bytes()].concat())),
            Some(session())
        );
    }

    #[test]
    fn a_renewable_session_carries_its_nonce() {
        let [one, other] = [(); 2].map(|()| session().encrypt_with_nonce(&KEY).ok().unwrap());
        assert_ne!(one[17..], other[17..]);
        for encrypted in [one, format!("AAAAAAAAAAAAAAAA.{ENCRYPTED}")] {
            assert_eq!(Session::decrypt(&encrypted, &cookie(COOKIE.as_bytes())), Some(session()));
        }
    }

    #[test]
    fn a_session_needs_its_cookie_its_header_and_its_origin() {
        use SessionError::{Ended, Foreign};
        let (cookie, csrf, here) = (("cookie", COOKIE), (CSRF, ENCRYPTED), ("origin", HERE));
        let (other, upgrade) = (("origin", "http://a:8081"), ("upgrade", "websocket"));
        let socket = format!("/ws/v2/reader/t?messageId=latest&csrf={ENCRYPTED}");
        let link = format!("/admin/v2/tenants?csrf={ENCRYPTED}");
        let token = Some("Bearer a.b.c");
        for (method, path, headers, now_ms, expected) in [
            ("GET", "/", vec![cookie, csrf], 999, Ok(token)),
            ("GET", "/", vec![cookie, csrf], 1000, Err(Ended)),
            ("GET", "/", vec![csrf], 0, Err(Ended)),
            ("GET", "/", vec![cookie, (CSRF, &ENCRYPTED[4..])], 0, Err(Ended)),
            ("GET", "/", vec![cookie], 0, Ok(None)),
            ("GET", "/", vec![cookie, (CSRF, SIGNED_OUT)], 0, Ok(None)),
            ("GET", "/", vec![cookie, csrf, other], 0, Err(Foreign)),
            ("GET", &link, vec![cookie], 0, Ok(None)),
            ("PUT", "/", vec![cookie, csrf, here], 0, Ok(token)),
            ("PUT", "/", vec![cookie, csrf, other], 0, Err(Foreign)),
            ("PUT", "/", vec![cookie, csrf], 0, Err(Foreign)),
            ("POST", "/", vec![cookie, here], 0, Err(Foreign)),
            ("POST", "/", vec![cookie, ("authorization", "Bearer own")], 0, Ok(Some("Bearer own"))),
            ("POST", "/", vec![], 0, Ok(None)),
            ("POST", PATH, vec![cookie, csrf, here], 0, Ok(None)),
            ("GET", &socket, vec![cookie, upgrade, here], 0, Ok(token)),
            ("GET", &socket, vec![cookie, upgrade, other], 0, Err(Foreign)),
            ("GET", &socket, vec![cookie, upgrade], 0, Err(Foreign)),
        ] {
            let start = Request::builder().method(method).uri(path);
            let builder = headers.iter().fold(start, |builder, (name, value)| builder.header(*name, *value));
            let mut request = builder.body(Body::empty()).unwrap();
            let result = put_token(&mut request, now_ms);
            let shown = request.headers().get(header::AUTHORIZATION).map(|value| value.to_str().unwrap());
            assert_eq!(result.map(|()| shown), expected, "{method} {path} {headers:?}");
        }
    }

    #[test]
    fn a_cookie_is_secure_if_the_page_uses_tls() {
        let [(_, plain)] = set_cookie("http://a", "k", 60);
        let [(_, secure)] = set_cookie("https://a", "k", 60);
        assert!(plain.ends_with("=k; Max-Age=60; Path=/; HttpOnly; SameSite=Strict"), "{plain}");
        assert!(secure.ends_with("; SameSite=Strict; Secure"), "{secure}");
        assert_ne!(plain.split('=').next(), secure.split('=').next());
    }

    proptest! {
        #[test]
        fn only_its_own_key_decrypts_a_session(token: String, key: Key, other: Key) {
            let session = Session { token, ..session() };
            let encrypted = session.encrypt(&key);
            let with = |key| cookie(format!("{COOKIE_PREFIX}0={}", URL_SAFE_NO_PAD.encode(key)).as_bytes());
            prop_assert_eq!(Session::decrypt(&encrypted, &with(other)).is_some(), key == other);
            prop_assert_eq!(Session::decrypt(&encrypted, &with(key)), Some(session));
        }
    }
}
