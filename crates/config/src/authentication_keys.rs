//! The authentication keys, shared by `hulse standalone`, `hulse broker` and `hulse proxy`, and their conversion into
//! the settings of the `authentication` crate.

use std::path::PathBuf;
use std::time::Duration;

use authentication::{
    Authenticator, BadSettings, KeyCacheSettings, OpenIdSettings, ProxySettings, RoleAnonymizer, TokenSettings,
};
use client::{Credentials, PluginError};
use thiserror::Error;

use super::authorization::Provider;
use super::cluster_keys::Names;
use super::table::{AtLeastOne, Parse, keys};
use super::{ConfigError, OptionalBool, Rollout, Values};

keys! {
    /// The keys that configure how clients authenticate.
    AuthenticationKeys;
    "securityDirectory" security_directory: String = "", "directory", "Directory with cert.pem, key.pem, secret.key and optionally ca.pem. It changes the defaults of other keys: TLS on the ports 6651 and 8443 and between servers, JWTs, authorization, and the superuser admin. A proxy gets only TLS. Not in Pulsar.";
    "securityRollout" rollout: Rollout = "", "step", "The step in which securityDirectory is applied to a running cluster, with one round of restarts for each. `listen` opens the TLS ports beside the others. `connect` also uses TLS and tokens between servers. Both leave authentication off. Empty is the last step. Not in Pulsar.";
    "authenticationEnabled" is_enabled: bool = "false", "", "Require clients to authenticate on every port. To listen beyond loopback without authentication, a server needs an explicit false.";
    "authenticationProviders" providers: Names = "", "classes", "Comma-separated authentication providers, by Pulsar's class names: org.apache.pulsar.broker.authentication. followed by AuthenticationProviderToken (JWT), AuthenticationProviderBasic (password), AuthenticationProviderTls (mTLS) or oidc.AuthenticationProviderOpenID (OpenID Connect).";
    "authenticationRefreshCheckSeconds" renewal_seconds: AtLeastOne = "60", "s", "How long before a client's token expires the client is asked for a new one.";
    "anonymousUserRole" anonymous_role: String = "", "role", "Role given to clients that present no credentials. If empty, such clients are rejected.";
    "strictAuthMethod" is_strict: bool = "false", "", "Never give anonymousUserRole to an HTTP request or WebSocket. Unlike in Pulsar, valid credentials need no X-Pulsar-Auth-Method-Name header, because their kind names the method.";
    "authenticationRoleLoggingAnonymizer" anonymizer: RoleAnonymizer = "NONE", "", "What replaces a client's role in log lines and audit records: NONE, REDACTED, SHA256 or MD5. Names of objects, such as the path of a grant, stay as they are.";
    "authenticateMetricsEndpoint" guards_metrics: OptionalBool = "", "", "With authentication, only superusers and readOnlyRoles may read /metrics, unless this is false. Pulsar's default is false.";
    "proxyRoles" proxy_roles: Names = "", "roles", "Comma-separated roles of proxies. A client with such a role names the original principal on whose behalf it acts.";
    "authenticateOriginalAuthData" original_proves_itself: bool = "false", "", "Require proxies to forward the original client's credentials, and authenticate those too.";
    "tokenSecretKey" token_secret_key: String = "", "key", "Secret key that verifies JWTs signed with a symmetric algorithm: file:///path, data:;base64,… or base64 text.";
    "tokenPublicKey" token_public_key: String = "", "key", "Public key, in DER or PEM, that verifies JWTs signed with a private key: file:///path, data:;base64,… or base64 text.";
    "tokenOtherKeyFiles" token_other_keys: Names = "", "files", "Comma-separated files with further keys that verify JWTs, of the same kind as tokenSecretKey or tokenPublicKey. A file counts while it exists. Not in Pulsar.";
    "tokenPublicAlg" token_public_algorithm: String = "", "", "JWT signature algorithm of tokenPublicKey, such as RS256 or ES256. If empty, it is derived from the key.";
    "tokenAuthClaim" token_role_claim: String = "sub", "claim", "JWT claim that holds the client's role. If the claim is a list, its first element is used. Under MultiRolesTokenAuthorizationProvider all count, also in OpenID Connect tokens.";
    "tokenAudienceClaim" token_audience_claim: String = "", "claim", "JWT claim that holds the token's audience. If empty, the audience is not checked.";
    "tokenAudience" token_audience: String = "", "", "Audience that a JWT must list in the claim named by tokenAudienceClaim.";
    "tokenAllowedClockSkewSeconds" token_clock_skew_seconds: u32 = "0", "s", "Clock skew that is tolerated when the validity period of a JWT is checked.";
    "basicAuthConf" users: String = "", "file", "File with the users and password hashes for basic authentication, as written by `htpasswd -m` or `htpasswd -d`. The content can also be given as data:;base64,… text.";
    "openIDAllowedTokenIssuers" issuers: Names = "", "urls", "Comma-separated OpenID Connect issuers whose tokens are accepted, each written as in the token's `iss` claim. Signing keys are fetched from the issuer.";
    "openIDAllowedAudiences" issuer_audiences: Names = "", "", "Comma-separated audiences, at least one of which an OpenID Connect token must list.";
    "openIDRoleClaim" issuer_role_claim: String = "sub", "claim", "Claim of an OpenID Connect token that holds the client's role. If the claim is a list, its first element is used.";
    "openIDAcceptedTimeLeewaySeconds" issuer_clock_skew_seconds: u32 = "0", "s", "Clock skew that is tolerated when the validity period of an OpenID Connect token is checked.";
    "openIDTokenIssuerTrustCertsFilePath" issuer_authorities: String = "", "file", "PEM file with the CA certificates that verify the TLS certificates of OpenID Connect issuers. If empty, the system's CA certificates are used.";
    "openIDRequireIssuersUseHttps" issuers_use_https: bool = "true", "", "Contact OpenID Connect issuers over HTTPS only.";
    "openIDHttpConnectionTimeoutMillis" issuer_connect_ms: AtLeastOne = "10000", "ms", "Time allowed for connecting to an OpenID Connect issuer. It is added to openIDHttpReadTimeoutMillis to give the timeout of the whole request.";
    "openIDHttpReadTimeoutMillis" issuer_answer_ms: AtLeastOne = "10000", "ms", "Time allowed for the response of an OpenID Connect issuer. It is added to openIDHttpConnectionTimeoutMillis to give the timeout of the whole request.";
    "openIDCacheRefreshAfterWriteSeconds" issuer_keys_refresh_seconds: AtLeastOne = "64800", "s", "Age at which the cached signing keys of an OpenID Connect issuer are fetched again.";
    "openIDCacheExpirationSeconds" issuer_keys_expiry_seconds: AtLeastOne = "86400", "s", "Age at which the cached signing keys of an OpenID Connect issuer expire, even if no new keys could be fetched.";
    "openIDKeyIdCacheMissRefreshSeconds" issuer_unknown_key_seconds: AtLeastOne = "300", "s", "Minimum interval between requests to an OpenID Connect issuer that are caused by tokens with an unknown key id.";
    "brokerClientTokenRole" own_role: String = "", "role", "Unless brokerClientAuthenticationPlugin is set, the broker authenticates to the others with JWTs for this role, which it signs with tokenSecretKey and which last an hour. The role must be a superuser. Not in Pulsar.";
    "brokerClientAuthenticationPlugin" own_plugin: String = "", "class", "Plugin with which this process authenticates to the brokers of its cluster: org.apache.pulsar.client.impl.auth.AuthenticationToken, AuthenticationBasic or AuthenticationOAuth2.";
    "brokerClientAuthenticationParameters" own_parameters: String = "", "", "Parameters of brokerClientAuthenticationPlugin, such as token:… or file:///path.";
}

impl Parse for RoleAnonymizer {
    const EXPECTED: &'static str = "NONE, REDACTED, SHA256 or MD5";
    fn parse(text: &str) -> Option<Self> {
        Self::from_name(text)
    }
}

/// The authentication configuration of a broker or proxy.
pub struct AuthenticationConfig {
    pub keys: AuthenticationKeys,
    /// Whether authorization is enabled, in which case it matters on whose behalf a proxy acts.
    is_authorization_on: bool,
    /// `None` in a process that does not authorize.
    provider: Option<Provider>,
}

/// The authentication settings of the Pulsar listener and of the HTTP listener. `None` if authentication is disabled.
pub type ListenerAuthentication = Option<(pulsar_listener::Authentication, HttpAuthentication)>;

/// The authentication settings of the HTTP ports.
#[derive(Clone, Debug)]
pub struct HttpAuthentication {
    pub authenticator: Authenticator,
    /// Whether the metrics endpoint also requires authentication. With `None`, the cluster version decides.
    pub authenticates_metrics: Option<bool>,
    /// Whether requests never get the anonymous role.
    pub is_strict: bool,
}

/// The reason why the credentials with which a broker authenticates to other brokers cannot be loaded.
#[derive(Debug, Error)]
pub enum OwnCredentialsError {
    #[error("cannot use brokerClientAuthenticationPlugin and brokerClientAuthenticationParameters")]
    Plugin(#[from] PluginError),
    #[error(transparent)]
    OwnTokens(#[from] BadSettings),
}

impl AuthenticationConfig {
    /// Parses the authentication keys. No key or password file is read yet.
    pub fn parse(values: &Values) -> Result<AuthenticationConfig, ConfigError> {
        let keys = AuthenticationKeys::parse(values)?;
        let is_authorization_on =
            values.text("authorizationEnabled").is_some_and(|text| text.eq_ignore_ascii_case("true"));
        let provider = values.text("authorizationProvider").and_then(Provider::parse).filter(|_| is_authorization_on);
        Ok(AuthenticationConfig { keys, is_authorization_on, provider })
    }

    /// Returns the credentials that this process presents to other brokers. If authentication is disabled, leftover
    /// plugin settings are ignored, unless other brokers are about to enable it.
    pub fn own_credentials(&self) -> Result<Credentials, OwnCredentialsError> {
        if !self.keys.is_enabled && self.keys.rollout != Rollout::Connect {
            return Ok(Credentials::default());
        }
        let of_plugin = Credentials::from_plugin(&self.keys.own_plugin, &self.keys.own_parameters)?;
        if of_plugin.method() != "none" || self.keys.own_role.is_empty() {
            return Ok(of_plugin);
        }
        let tokens = authentication::own_tokens(&self.keys.token_settings(), self.keys.own_role.clone())?;
        Ok(Credentials::token_supplier(tokens))
    }

    /// Loads signing keys and password files and builds the authenticator for both listeners. Call it after logging has
    /// started. From then on, the process anonymizes roles in its log as configured.
    pub fn listener_authentication(&self) -> Result<ListenerAuthentication, BadSettings> {
        if !self.keys.is_enabled {
            return Ok(None);
        }
        telemetry::anonymize_roles(self.keys.anonymizer.0);
        let authenticator = self.keys.authenticator(self.is_authorization_on, self.provider)?;
        let renewal_time = Duration::from_secs(self.keys.renewal_seconds.0.into());
        let pulsar = pulsar_listener::Authentication { authenticator: authenticator.clone(), renewal_time };
        let (authenticates_metrics, is_strict) = (self.keys.guards_metrics.0, self.keys.is_strict);
        Ok(Some((pulsar, HttpAuthentication { authenticator, authenticates_metrics, is_strict })))
    }
}

impl AuthenticationKeys {
    fn token_settings(&self) -> TokenSettings {
        TokenSettings {
            secret_key: self.token_secret_key.clone(),
            public_key: self.token_public_key.clone(),
            other_key_files: self.token_other_keys.0.iter().map(PathBuf::from).collect(),
            public_algorithm: self.token_public_algorithm.clone(),
            role_claim: self.token_role_claim.clone(),
            audience_claim: self.token_audience_claim.clone(),
            audience: self.token_audience.clone(),
            clock_skew: Duration::from_secs(self.token_clock_skew_seconds.into()),
        }
    }

    fn open_id_settings(&self) -> OpenIdSettings {
        let seconds = |count: &AtLeastOne| Duration::from_secs(count.0.into());
        let milliseconds = |count: &AtLeastOne| Duration::from_millis(count.0.into());
        OpenIdSettings {
            issuers: self.issuers.0.clone(),
            audiences: self.issuer_audiences.0.clone(),
            role_claim: self.issuer_role_claim.clone(),
            clock_skew: Duration::from_secs(self.issuer_clock_skew_seconds.into()),
            trusted: Some(&self.issuer_authorities).filter(|path| !path.is_empty()).map(PathBuf::from),
            require_https: self.issuers_use_https,
            timeout: milliseconds(&self.issuer_connect_ms) + milliseconds(&self.issuer_answer_ms),
            key_cache: KeyCacheSettings {
                refresh: seconds(&self.issuer_keys_refresh_seconds),
                expiry: seconds(&self.issuer_keys_expiry_seconds),
                unknown_key: seconds(&self.issuer_unknown_key_seconds),
            },
        }
    }

    fn authenticator(
        &self,
        is_authorization_on: bool,
        provider: Option<Provider>,
    ) -> Result<Authenticator, BadSettings> {
        let claim = Some(self.token_role_claim.trim()).filter(|claim| !claim.is_empty()).unwrap_or("sub");
        Authenticator::new(&authentication::Settings {
            providers: self.providers.0.clone(),
            anonymous: Some(self.anonymous_role.clone()),
            token: self.token_settings(),
            roles_claim: (provider == Some(Provider::MultiRoles)).then(|| claim.to_owned()),
            basic: self.users.clone(),
            open_id: self.open_id_settings(),
            proxies: ProxySettings {
                roles: self.proxy_roles.0.clone(),
                are_checked: is_authorization_on,
                authenticate_original_principal: self.original_proves_itself,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ProcessKind;

    fn guard(sets: &[&str]) -> Result<AuthenticationConfig, String> {
        let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
        let values =
            Values::collect(ProcessKind::Broker, None, std::iter::empty(), &sets).map_err(|error| error.to_string())?;
        AuthenticationConfig::parse(&values).map_err(|error| error.to_string())
    }

    #[test]
    fn authentication_is_off_unless_enabled() {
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
                    "authentication is enabled, but no provider is configured: set authenticationProviders, or anonymousUserRole",
                ),
            ),
            (
                vec!["authenticationEnabled=true", token],
                Err("tokenSecretKey or tokenPublicKey is needed by AuthenticationProviderToken"),
            ),
        ] {
            let found = guard(&sets).unwrap().listener_authentication().map(|authentication| authentication.is_some());
            assert_eq!(found.map_err(|error| error.to_string()), expected.map_err(str::to_owned), "{sets:?}");
        }
    }
}
