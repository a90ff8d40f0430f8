//! Who gets the console's files, and the sessions of its users.

use std::sync::Arc;

use admin::Authentication;
use authentication::{Authenticator, TokenSettings};
use authorization::Caller;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use broker::BrokerConfig;
use futures_util::future::BoxFuture;
use http_server::PeerInfo;
use ring::hmac;
use tower::ServiceExt;

use super::fixture::with_brokers;
use crate::{Settings, session};

const SECRET: &str = "a secret of thirty-two bytes, ok";

/// Answers every request with the role and the original principal of its caller.
struct ShowCaller;

impl admin::Extension for ShowCaller {
    fn serves(&self, _: &Request) -> bool {
        true
    }

    fn serve(self: Arc<Self>, caller: Caller, _: Request) -> BoxFuture<'static, Response> {
        let shown = format!("{} {}", caller.role().unwrap_or("-"), caller.original_principal().unwrap_or("-"));
        Box::pin(async { shown.into_response() })
    }
}

fn token(role: &str) -> String {
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let claims = format!(r#"{{"sub":"{role}"}}"#);
    let signed = format!("{}.{}", encode(br#"{"alg":"HS256"}"#), encode(claims.as_bytes()));
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), signed.as_bytes());
    format!("{signed}.{}", encode(signature.as_ref()))
}

fn request(path: &str, headers: &[(&str, &str)]) -> Request {
    let with = |request: axum::http::request::Builder, (name, value): &(&str, &str)| request.header(*name, *value);
    headers.iter().fold(Request::builder().uri(path), with).body(Body::empty()).unwrap()
}

#[test]
fn a_console_session_has_the_role_of_its_token_and_lasts_twelve_hours() {
    let authenticator = Authenticator::new(&authentication::Settings {
        providers: vec!["org.apache.pulsar.broker.authentication.AuthenticationProviderToken".to_owned()],
        token: TokenSettings { secret_key: format!("data:,{SECRET}"), ..Default::default() },
        ..Default::default()
    });
    let authentication =
        Authentication { authenticator: authenticator.unwrap(), authenticates_metrics: None, is_strict: false };
    let of_admin = admin::Settings { authentication: Some(authentication), ..Default::default() };
    let settings = Settings { is_read_only: true, ..Settings::default() };
    with_brokers::<1>(BrokerConfig::default(), of_admin, settings, async |[fixture]| {
        let send = async |method, path, headers: &[(&str, &str)]| {
            let mut request = request(path, headers);
            *request.method_mut() = method;
            fixture.send(request).await
        };
        let (bearer, origin) = (format!("Bearer {}", token("reader")), ("Origin", "https://a"));
        let sign_in = async |headers: &[(&str, &str)]| send(Method::POST, session::PATH, headers).await;
        assert_eq!(sign_in(&[("Authorization", "Bearer x.y.z"), origin]).await.status(), 401);
        assert_eq!(sign_in(&[("Authorization", &bearer)]).await.status(), 400);

        let (head, body) = sign_in(&[("Authorization", &bearer), origin]).await.into_parts();
        let (cookie, attributes) = head.headers["set-cookie"].to_str().unwrap().split_once("; ").unwrap();
        assert_eq!(attributes, "Max-Age=43200; Path=/; HttpOnly; SameSite=Strict; Secure");
        let body: serde_json::Value = serde_json::from_slice(&to_bytes(body, 1 << 16).await.unwrap()).unwrap();
        let session = [("Cookie", cookie), (session::CSRF, body["csrf"].as_str().unwrap()), origin];

        let admin = fixture.admin.clone().with_extension(Some(Arc::new(ShowCaller)));
        let (head, body) = admin::service(admin).oneshot(request("/caller", &session)).await.unwrap().into_parts();
        assert_eq!(to_bytes(body, 1 << 16).await.unwrap(), "reader -");
        assert_eq!(head.headers["cache-control"], "no-store");
        assert_eq!(sign_in(&session).await.status(), 401, "a session cannot prolong itself");
    });
}

#[test]
fn a_console_without_authentication_can_be_kept_from_other_machines() {
    for (is_local_only, address, is_encrypted, expected) in [
        (true, "127.0.0.1:1", true, (200, false)),
        (true, "[::ffff:127.0.0.1]:1", false, (200, false)),
        (true, "192.0.2.1:1", false, (403, false)),
        (false, "192.0.2.1:1", false, (200, false)),
        (false, "192.0.2.1:1", true, (200, true)),
    ] {
        let settings = Settings { is_local_only, ..Settings::default() };
        with_brokers::<1>(BrokerConfig::default(), Default::default(), settings, async |[fixture]| {
            let mut request = request("/console/", &[]);
            let peer = PeerInfo { address: address.parse().unwrap(), is_encrypted, certificate: None };
            request.extensions_mut().insert(peer);
            let answer = fixture.send(request).await;
            let requires_tls = answer.headers().contains_key("strict-transport-security");
            assert_eq!((answer.status().as_u16(), requires_tls), expected, "{address}");
        });
    }
}
