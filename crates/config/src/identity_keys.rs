//! Keys about who may come in, in `hulse standalone` and `hulse broker` alike.

use std::path::PathBuf;
use std::time::Duration;

use authentication::{Authenticator, BadSettings, OpenIdSettings, ProxySettings, TokenSettings, Upkeep};
use client::{Credentials, PluginError};
use thiserror::Error;

use super::cluster_keys::Names;
use super::table::{AtLeastOne, keys};
use super::{ConfigError, Values};

keys! {
    /// How clients prove who they are.
    Identity;
    "authenticationEnabled" is_enabled: bool = "false", "", "clients have to prove who they are, on every port";
    "authenticationProviders" providers: Names = "", "classes", "ways to do so, by the original's names: org.apache.pulsar.broker.authentication. and AuthenticationProviderToken, AuthenticationProviderBasic, AuthenticationProviderTls or oidc.AuthenticationProviderOpenID; several with commas";
    "authenticationRefreshCheckSeconds" renewal_seconds: AtLeastOne = "60", "s", "so long before its token ends, a client is asked for a new one";
    "anonymousUserRole" anonymous_role: String = "", "role", "of clients without credentials; empty: they are refused";
    "authenticateMetricsEndpoint" guards_metrics: bool = "false", "", "whoever reads /metrics has to prove who he is, too";
    "proxyRoles" proxy_roles: Names = "", "roles", "of proxies, which say for whom they ask";
    "authenticateOriginalAuthData" original_proves_itself: bool = "false", "", "proxies have to pass on the credentials of those";
    "tokenSecretKey" token_secret_key: String = "", "key", "that tokens are signed with: file:///path, data:;base64,… or base64 text";
    "tokenPublicKey" token_public_key: String = "", "key", "the same for tokens that are signed with a private key; DER or PEM";
    "tokenPublicAlg" token_public_algorithm: String = "", "", "RS256, ES256, …; empty: as the key says";
    "tokenAuthClaim" token_role_claim: String = "sub", "claim", "of a token that names the role; of a list the first counts";
    "tokenAudienceClaim" token_audience_claim: String = "", "claim", "of a token that says for whom it is; empty: it is not looked at";
    "tokenAudience" token_audience: String = "", "", "what has to be in there";
    "tokenAllowedClockSkewSeconds" token_clock_skew_seconds: u32 = "0", "s", "that clocks of those who make tokens may be wrong";
    "basicAuthConf" users: String = "", "file", "users with passwords, as `htpasswd -m` or `htpasswd -d` writes them; or data:;base64,…";
    "openIDAllowedTokenIssuers" issuers: Names = "", "urls", "of OpenID Connect whose tokens are taken, each as in the token's `iss`; their keys are fetched";
    "openIDAllowedAudiences" issuer_audiences: Names = "", "", "for one of which such a token has to be";
    "openIDRoleClaim" issuer_role_claim: String = "sub", "claim", "of such a token that names the role; of a list the first counts";
    "openIDAcceptedTimeLeewaySeconds" issuer_clock_skew_seconds: u32 = "0", "s", "that the issuers' clocks may be wrong";
    "openIDTokenIssuerTrustCertsFilePath" issuer_authorities: String = "", "file", "authorities of the issuers' certificates, in PEM; empty: those of the system";
    "openIDRequireIssuersUseHttps" issuers_use_https: bool = "true", "", "issuers are asked over https only";
    "openIDHttpConnectionTimeoutMillis" issuer_connect_ms: AtLeastOne = "10000", "ms", "that an issuer may take to be reached, together with the next";
    "openIDHttpReadTimeoutMillis" issuer_answer_ms: AtLeastOne = "10000", "ms", "and to answer";
    "openIDCacheRefreshAfterWriteSeconds" issuer_keys_refresh_seconds: AtLeastOne = "64800", "s", "after which an issuer's keys are fetched again";
    "openIDCacheExpirationSeconds" issuer_keys_expiry_seconds: AtLeastOne = "86400", "s", "after which the old ones are worth nothing, also when there are no others";
    "openIDKeyIdCacheMissRefreshSeconds" issuer_unknown_key_seconds: AtLeastOne = "300", "s", "how often an issuer is asked at most because of keys that are not known";
    "brokerClientAuthenticationPlugin" own_plugin: String = "", "class", "how this broker proves to others of its cluster who it is: org.apache.pulsar.client.impl.auth.AuthenticationToken, AuthenticationBasic or AuthenticationOAuth2";
    "brokerClientAuthenticationParameters" own_parameters: String = "", "", "what belongs to that, such as token:… or file:///path";
}

/// Who may come in.
pub struct Guard {
    pub keys: Identity,
    /// Rights are asked for, so that it matters for whom a proxy asks.
    is_authorization_on: bool,
}

/// What both doors ask of those who come. `None`: nothing.
pub type Doorkeepers = Option<(pulsar_listener::Authentication, admin::Authentication)>;

/// Why a broker could not show others who it is.
#[derive(Debug, Error)]
pub enum OwnCredentialsError {
    #[error("brokerClientAuthenticationPlugin and brokerClientAuthenticationParameters")]
    Plugin(#[from] PluginError),
}

impl Guard {
    pub fn parse(values: &Values) -> Result<Guard, ConfigError> {
        let keys = Identity::parse(values)?;
        let is_authorization_on =
            values.text("authorizationEnabled").is_some_and(|text| text.eq_ignore_ascii_case("true"));
        Ok(Guard { keys, is_authorization_on })
    }

    /// What this broker shows to others. Where nobody is asked, what was left in a file is no obstacle.
    pub fn own_credentials(&self) -> Result<Credentials, OwnCredentialsError> {
        if !self.keys.is_enabled {
            return Ok(Credentials::default());
        }
        Ok(Credentials::from_plugin(&self.keys.own_plugin, &self.keys.own_parameters)?)
    }

    /// Reads keys and lists of users. To be called when logging has started.
    pub fn doorkeepers(&self) -> Result<Doorkeepers, BadSettings> {
        if !self.keys.is_enabled {
            return Ok(None);
        }
        let authenticator = self.keys.authenticator(self.is_authorization_on)?;
        let renewal_time = Duration::from_secs(self.keys.renewal_seconds.0.into());
        let of_native = pulsar_listener::Authentication { authenticator: authenticator.clone(), renewal_time };
        Ok(Some((of_native, admin::Authentication { authenticator, guards_metrics: self.keys.guards_metrics })))
    }
}

impl Identity {
    fn issuers(&self) -> OpenIdSettings {
        let seconds = |count: &AtLeastOne| Duration::from_secs(count.0.into());
        let milliseconds = |count: &AtLeastOne| Duration::from_millis(count.0.into());
        OpenIdSettings {
            issuers: self.issuers.0.clone(),
            audiences: self.issuer_audiences.0.clone(),
            role_claim: self.issuer_role_claim.clone(),
            clock_skew: Duration::from_secs(self.issuer_clock_skew_seconds.into()),
            trusted: Some(&self.issuer_authorities).filter(|path| !path.is_empty()).map(PathBuf::from),
            must_be_encrypted: self.issuers_use_https,
            patience: milliseconds(&self.issuer_connect_ms) + milliseconds(&self.issuer_answer_ms),
            upkeep: Upkeep {
                refresh: seconds(&self.issuer_keys_refresh_seconds),
                expiry: seconds(&self.issuer_keys_expiry_seconds),
                unknown_key: seconds(&self.issuer_unknown_key_seconds),
            },
        }
    }

    fn authenticator(&self, is_authorization_on: bool) -> Result<Authenticator, BadSettings> {
        Authenticator::new(&authentication::Settings {
            providers: self.providers.0.clone(),
            anonymous: Some(self.anonymous_role.clone()),
            token: TokenSettings {
                secret_key: self.token_secret_key.clone(),
                public_key: self.token_public_key.clone(),
                public_algorithm: self.token_public_algorithm.clone(),
                role_claim: self.token_role_claim.clone(),
                audience_claim: self.token_audience_claim.clone(),
                audience: self.token_audience.clone(),
                clock_skew: Duration::from_secs(self.token_clock_skew_seconds.into()),
            },
            basic: self.users.clone(),
            open_id: self.issuers(),
            proxies: ProxySettings {
                roles: self.proxy_roles.0.clone(),
                are_checked: is_authorization_on,
                original_proves_itself: self.original_proves_itself,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Of;

    fn guard(sets: &[&str]) -> Result<Guard, String> {
        let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
        let values = Values::collect(Of::Broker, None, std::iter::empty(), &sets).map_err(|error| error.to_string())?;
        Guard::parse(&values).map_err(|error| error.to_string())
    }

    #[test]
    fn nothing_is_asked_unless_it_is_switched_on() {
        let token = "authenticationProviders=org.apache.pulsar.broker.authentication.AuthenticationProviderToken";
        let key = "tokenSecretKey=data:,a secret of thirty-two bytes, ok";
        for (sets, expected) in [
            (vec![], Ok(false)),
            (vec!["authenticationEnabled=false", token], Ok(false)),
            (vec!["authenticationEnabled=true", token, key], Ok(true)),
            (vec!["authenticationEnabled=true", "anonymousUserRole=guest"], Ok(true)),
            (
                vec!["authenticationEnabled=true"],
                Err(
                    "authentication is on, but no way to prove who one is: set authenticationProviders, or anonymousUserRole",
                ),
            ),
            (
                vec!["authenticationEnabled=true", token],
                Err("tokenSecretKey or tokenPublicKey is needed by AuthenticationProviderToken"),
            ),
        ] {
            let found = guard(&sets).unwrap().doorkeepers().map(|doorkeepers| doorkeepers.is_some());
            assert_eq!(found.map_err(|error| error.to_string()), expected.map_err(str::to_owned), "{sets:?}");
        }
    }
}
