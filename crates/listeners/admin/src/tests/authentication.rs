//! Authentication of HTTP requests. The expected responses are those of Pulsar 4.0.1.

use authentication::{Authenticator, ProxySettings, TokenSettings};
use authorization::Caller;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::{Extension, Router, middleware, routing};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use broker::BrokerConfig;
use ring::hmac;
use tower::ServiceExt;

use super::fixture::with_fixture;
use crate::authentication::authenticate;
use crate::{Authentication, Settings, service};

const SECRET: &str = "a secret of thirty-two bytes, ok";

/// Settings with authentication enabled. `user` and `proxy` have the password `secret`.
fn settings_with_authentication(anonymous: Option<&str>, authenticates_metrics: Option<bool>) -> Settings {
    let class = |name| format!("org.apache.pulsar.broker.authentication.AuthenticationProvider{name}");
    let settings = authentication::Settings {
        providers: vec![class("Token"), class("Basic")],
        token: TokenSettings { secret_key: format!("data:,{SECRET}"), ..Default::default() },
        basic: "data:,user:abNANd1rDfiNc\nproxy:abNANd1rDfiNc".to_owned(),
        proxies: ProxySettings { roles: vec!["proxy".into()], are_checked: true, ..Default::default() },
        anonymous: anonymous.map(str::to_owned),
        ..Default::default()
    };
    let authenticator = Authenticator::new(&settings).unwrap();
    Settings {
        authentication: Some(Authentication { authenticator, authenticates_metrics, is_strict: false }),
        ..Settings::default()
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

/// A handler that responds with the role and the original principal that it sees.
async fn show(Extension(caller): Extension<Caller>) -> String {
    format!("{} {}", caller.role().unwrap_or("-"), caller.original_principal().unwrap_or("-"))
}

#[test]
fn the_caller_is_derived_from_the_headers() {
    let bearer = |token: &str| format!("Bearer {token}");
    let basic = |credentials: &str| format!("Basic {}", STANDARD.encode(credentials));
    let (reader, user) = (bearer(&token("reader")), basic("user:secret"));
    let (proxy, wrong) = (basic("proxy:secret"), basic("user:wrong"));
    let (by, method, original) = ("Authorization", "X-Pulsar-Auth-Method-Name", "X-Original-Principal");
    let refused = "-";
    for (anonymous, headers, expected) in [
        (None, vec![(by, reader.as_str())], "reader -"),
        (None, vec![(by, &reader), (method, "token")], "reader -"),
        (None, vec![(by, &user)], "user -"),
        (None, vec![(by, &user), (method, "basic")], "user -"),
        (None, vec![(by, &user), (method, "token")], refused),
        (None, vec![(by, &user), (method, "sasl")], refused),
        (None, vec![(by, &wrong)], refused),
        (None, vec![(by, "Bearer x.y.z")], refused),
        (None, vec![(by, "Bearer")], refused),
        (None, vec![(by, "Digest x")], refused),
        (None, vec![], refused),
        (None, vec![(by, &proxy), (original, "reader")], "proxy reader"),
        (None, vec![(by, &proxy)], refused),
        (None, vec![(by, &proxy), (original, "proxy")], refused),
        (None, vec![(by, &user), (original, "admin")], refused),
        (None, vec![(by, &user), (original, "user")], "user user"),
        (Some("guest"), vec![], "guest -"),
        (Some("guest"), vec![(by, &wrong)], "guest -"),
        (Some("guest"), vec![(by, &wrong), (method, "basic")], refused),
        (Some("guest"), vec![(by, &user)], "user -"),
    ] {
        with_fixture(BrokerConfig::default(), settings_with_authentication(anonymous, Some(false)), async |fixture| {
            let layer = middleware::from_fn_with_state(fixture.admin.clone(), authenticate);
            let router: Router = Router::new().route("/", routing::get(show)).layer(layer);
            let answer = router.oneshot(request("/", &headers)).await.unwrap();
            let is_known = answer.status() == 200;
            let body = to_bytes(answer.into_body(), 1 << 16).await.unwrap();
            let body = String::from_utf8(body.to_vec()).unwrap();
            if is_known {
                assert_eq!(body, expected, "{headers:?}");
            } else {
                assert_eq!(expected, refused, "{headers:?}");
                assert!(body.contains("<title>Error 401 Authentication required</title>"), "{body}");
            }
        });
    }
}

#[test]
fn only_the_status_is_public_unless_the_metrics_are_opened() {
    for authenticates_metrics in [Some(false), Some(true)] {
        with_fixture(
            BrokerConfig::default(),
            settings_with_authentication(None, authenticates_metrics),
            async |fixture| {
                for (path, is_open) in [
                    ("/status.html", true),
                    ("/metrics", authenticates_metrics == Some(false)),
                    ("/metrics/", authenticates_metrics == Some(false)),
                    ("/admin/v2/brokers/health", false),
                    ("/admin/v2/clusters", false),
                    ("/admin/v2/clusters/", false),
                    ("/admin/clusters", false),
                    ("/lookup/v2/topic/persistent/public/default/t", false),
                    ("/admin/v2/broker-stats/metrics", false),
                    ("//metrics", false),
                    ("/none", false),
                ] {
                    let answer = service(fixture.admin.clone()).oneshot(request(path, &[])).await.unwrap();
                    assert_eq!(answer.status() != 401, is_open, "{path}");
                    let answer = service(fixture.admin.clone());
                    let headers = [("Authorization", &*format!("Bearer {}", token("reader")))];
                    assert_ne!(answer.oneshot(request(path, &headers)).await.unwrap().status(), 401, "{path}");
                }
            },
        );
    }
}

#[test]
fn authentication_results_are_counted() {
    with_fixture(BrokerConfig::default(), settings_with_authentication(None, Some(false)), async |fixture| {
        for token in [token("a"), token("b"), "wrong".to_owned()] {
            let request = request("/admin/v2/clusters", &[("Authorization", &format!("Bearer {token}"))]);
            service(fixture.admin.clone()).oneshot(request).await.unwrap();
        }
        let (_, page) = fixture.request("GET /metrics/").await;
        let labels = r#"{cluster="standalone",provider_name="AuthenticationProviderToken",auth_method="token"}"#;
        for (name, count) in [("success", 2), ("failures", 1)] {
            assert!(page.contains(&format!("pulsar_authentication_{name}_total{labels} {count}\n")), "{page}");
        }
    });
}
