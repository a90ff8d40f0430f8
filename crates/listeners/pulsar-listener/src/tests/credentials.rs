//! Authentication and credential refresh.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use authentication::{Authenticator, ProxySettings, Settings, TokenSettings};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use broker::BrokerConfig;
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::{self, FeatureFlags, ServerError};
use pulsar_proto::{Command, NO_REQUEST};
use ring::hmac;

use super::super::{Authentication, PulsarListenerConfig};
use super::client::{Client, Next};
use super::fixture::with_fixture;

const SECRET: &str = "a secret of thirty-two bytes, ok";

/// A configuration with authentication enabled. `user` has the password `secret`, and tokens are signed with
/// [`SECRET`].
pub(super) fn config_with_authentication(proxies: ProxySettings) -> PulsarListenerConfig {
    let class = |name| format!("org.apache.pulsar.broker.authentication.AuthenticationProvider{name}");
    let settings = Settings {
        providers: vec![class("Token"), class("Basic"), class("Tls")],
        token: TokenSettings { secret_key: format!("data:,{SECRET}"), ..Default::default() },
        basic: "data:,user:abNANd1rDfiNc".to_owned(),
        proxies,
        ..Default::default()
    };
    let authenticator = Authenticator::new(&settings).unwrap();
    let authentication = Some(Authentication { authenticator, renewal_time: Duration::from_secs(2) });
    PulsarListenerConfig { authentication, ..Default::default() }
}

pub(super) fn token(role: &str, valid: Option<Duration>) -> String {
    #[expect(clippy::disallowed_methods, reason = "the token's expiry must be relative to the real clock")]
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let end = valid.map_or(String::new(), |valid| format!(r#","exp":{}"#, (now + valid).as_secs_f64()));
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let claims = format!(r#"{{"sub":"{role}"{end}}}"#);
    let signed = format!("{}.{}", encode(br#"{"alg":"HS256"}"#), encode(claims.as_bytes()));
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), signed.as_bytes());
    format!("{signed}.{}", encode(signature.as_ref()))
}

pub(super) fn connect(method: &str, data: impl Into<Vec<u8>>) -> proto::CommandConnect {
    proto::CommandConnect {
        client_version: "test".into(),
        protocol_version: Some(21),
        auth_method_name: Some(method.into()),
        auth_data: Some(data.into().into()),
        feature_flags: Some(FeatureFlags { supports_auth_refresh: Some(true), ..Default::default() }),
        ..Default::default()
    }
}

/// Returns `connected`, or the error that the client receives before the connection closes.
async fn outcome(client: &mut Client) -> String {
    match client.next_command().await {
        Command::Connected(_) => "connected".to_owned(),
        Command::Error(error) => {
            assert_eq!(error.request_id, NO_REQUEST);
            assert_eq!(client.next().await, Next::Closed);
            format!("{:?}: {}", error.error(), error.message)
        }
        other => format!("{other:?}"),
    }
}

#[test]
fn only_valid_credentials_are_accepted() {
    let proxies =
        ProxySettings { roles: vec!["proxy".into()], are_checked: true, authenticate_original_principal: false };
    let refused = format!("{:?}: Failed to authenticate", ServerError::AuthenticationError);
    let roles = format!("{:?}: Invalid roles.", ServerError::AuthorizationError);
    let version =
        format!("{:?}: Must not set proxyVersion without connecting as a ProxyRole.", ServerError::AuthorizationError);
    let on_behalf_of = |role: &str, original: &str| proto::CommandConnect {
        original_principal: Some(original.into()),
        ..connect("token", token(role, None))
    };
    with_fixture(BrokerConfig::default(), config_with_authentication(proxies), async |fixture| {
        for (connect, expected) in [
            (connect("token", token("reader", None)), "connected"),
            (connect("token", token("reader", Some(Duration::from_secs(60)))), "connected"),
            (connect("basic", "user:secret"), "connected"),
            (connect("token", "x.y.z"), &refused),
            (connect("token", ""), &refused),
            (connect("token", vec![b'x'; 1 << 20]), &refused),
            (connect("token", token("reader", Some(Duration::ZERO))), &refused),
            (connect("basic", "user:wrong"), &refused),
            (connect("tls", ""), &refused), // This port does not use TLS.
            (connect("none", ""), &refused),
            (connect("\u{1b}[31m", "x"), &refused),
            (proto::CommandConnect { client_version: "old".into(), ..Default::default() }, &refused),
            (on_behalf_of("proxy", "reader"), "connected"),
            (on_behalf_of("proxy", "proxy"), &roles),
            (on_behalf_of("proxy", ""), &roles),
            (on_behalf_of("reader", "admin"), &roles),
            (on_behalf_of("reader", "reader"), &roles),
            (proto::CommandConnect { proxy_version: Some("4".into()), ..connect("basic", "user:secret") }, &version),
        ] {
            let mut client = Client::connect(fixture.address).await;
            client.send_command(connect.clone()).await;
            assert_eq!(outcome(&mut client).await, expected, "{connect:?}");
        }
        // An oversized frame is refused without waiting for its body.
        let mut client = Client::connect(fixture.address).await;
        client.write(&(1u32 << 20).to_be_bytes()).await;
        assert_eq!(outcome(&mut client).await, refused);
        // No request is served before authentication.
        let mut client = Client::connect(fixture.address).await;
        client.send_command(connect("basic", "user:wrong")).await;
        client.send_command(proto::CommandLookupTopic { topic: "t".into(), request_id: 1, ..Default::default() }).await;
        while let Next::Frame(frame) = client.next().await {
            assert_eq!(frame.command.command_type(), Type::Error);
        }
    });
}

#[test]
fn original_principals_are_authenticated_behind_a_proxy() {
    let proxies =
        ProxySettings { roles: vec!["proxy".into()], are_checked: true, authenticate_original_principal: true };
    with_fixture(BrokerConfig::default(), config_with_authentication(proxies), async |fixture| {
        for (original, is_accepted) in [(token("reader", None), true), ("x.y.z".to_owned(), false)] {
            let connect = proto::CommandConnect {
                original_principal: Some("reader".into()),
                original_auth_method: Some("token".into()),
                original_auth_data: Some(original),
                ..connect("token", token("proxy", None))
            };
            let mut client = Client::connect(fixture.address).await;
            client.send_command(connect).await;
            assert_eq!(outcome(&mut client).await == "connected", is_accepted);
        }
    });
}

/// Each case is the client's response to a refresh challenge, and whether its connection stays open.
#[test]
fn expiring_credentials_must_be_refreshed() {
    with_fixture(BrokerConfig::default(), config_with_authentication(ProxySettings::default()), async |fixture| {
        let soon = Some(Duration::from_millis(1500));
        for (answer, stays) in [
            (Some(token("reader", None)), true),
            (Some(token("writer", None)), false),
            (Some("x.y.z".to_owned()), false),
            (None, false),
        ] {
            let mut client = Client::connect(fixture.address).await;
            client.send_command(connect("token", token("reader", soon))).await;
            assert_eq!(outcome(&mut client).await, "connected");
            let Command::AuthChallenge(asked) = client.next_command().await else { panic!("not asked") };
            let asked = asked.challenge.unwrap();
            assert_eq!((asked.auth_method_name(), asked.auth_data()), ("token", &b"PulsarAuthRefresh"[..]));
            if let Some(answer) = answer {
                let response = proto::AuthData { auth_data: Some(answer.into()), ..asked };
                client
                    .send_command(proto::CommandAuthResponse { response: Some(response), ..Default::default() })
                    .await;
            }
            client
                .send_command(proto::CommandLookupTopic { topic: "t".into(), request_id: 1, ..Default::default() })
                .await;
            let mut last = Next::Closed;
            // An accepted client receives nothing after the lookup response. The others see the connection close.
            while let Ok(next) =
                tokio::time::timeout(Duration::from_secs(if stays { 4 } else { 30 }), client.next()).await
            {
                last = next;
                if last == Next::Closed {
                    break;
                }
            }
            assert_eq!(last != Next::Closed, stays);
        }
        let mut client = Client::connect(fixture.address).await;
        client
            .send_command(proto::CommandConnect { feature_flags: None, ..connect("token", token("reader", soon)) })
            .await;
        assert_eq!(outcome(&mut client).await, "connected");
        assert_eq!(client.next().await, Next::Closed);
    });
}
