//! Decides which configuration keys hold secrets. Their values are hidden wherever keys are listed or logged.

/// The placeholder that is shown instead of a secret.
const HIDDEN: &str = "****";

/// Lower-case substrings of key names that suggest a secret.
const SECRET_MARKERS: &[&str] = &[
    "password",
    "passwd",
    "secret",
    "token",
    "credential",
    "key",
    "params",
    "parameters",
    "authconf",
    "dependencyrepository",
];

/// Keys that contain such a substring but whose values are not secret: file paths, class names, numbers and rules.
const HARMLESS: &[&str] = &[
    "allowedTopicPropertyKeysForMetrics",
    "bookkeeperClientAuthenticationParametersName",
    "bookkeeperTLSKeyFilePath",
    "bookkeeperTLSKeyFileType",
    "bookkeeperTLSKeyStorePasswordPath",
    "bookkeeperTLSTrustStorePasswordPath",
    "bookkeeper_clientKeyStore",
    "bookkeeper_clientKeyStoreType",
    "brokerClientKeyFilePath",
    "brokerClientTlsEnabledWithKeyStore",
    "brokerClientTlsKeyStore",
    "brokerClientTlsKeyStoreType",
    "brokerClientTokenRole",
    "clientKeyStore",
    "clientKeyStorePasswordPath",
    "clientKeyStoreType",
    "clientTrustStorePasswordPath",
    "dbStorage_rocksDB_bloomFilterBitsPerKey",
    "forwardAuthorizationCredentials",
    "gcsManagedLedgerOffloadServiceAccountKeyFile",
    "httpServerKeyStorePath",
    "keySharedLookAheadMsgInReplayThresholdPerConsumer",
    "keySharedLookAheadMsgInReplayThresholdPerSubscription",
    "keySharedUnblockingIntervalMs",
    "openIDAllowedTokenIssuers",
    "openIDKeyIdCacheMissRefreshSeconds",
    "openIDTokenIssuerTrustCertsFilePath",
    "saslJaasServerRoleTokenSignerSecretPath",
    "subscriptionKeySharedConsistentHashingReplicaPoints",
    "subscriptionKeySharedEnable",
    "subscriptionKeySharedUseClassicPersistentImplementation",
    "subscriptionKeySharedUseConsistentHashing",
    "tlsEnabledWithKeyStore",
    "tlsKeyFilePath",
    "tlsKeyStore",
    "tlsKeyStorePasswordPath",
    "tlsKeyStoreType",
    "tlsTrustStorePasswordPath",
    "tokenAllowedClockSkewSeconds",
    "tokenAudience",
    "tokenAudienceClaim",
    "tokenAuthClaim",
    "tokenOtherKeyFiles",
    "tokenPublicAlg",
    "tokenPublicKey",
    "topicCompactionRetainNullKey",
];

/// Returns whether the value of `key` must be hidden. This also covers unknown keys: in case of doubt, a value is
/// secret.
pub fn is_secret(key: &str) -> bool {
    let name = key.to_lowercase();
    SECRET_MARKERS.iter().any(|part| name.contains(part)) && !HARMLESS.contains(&key)
}

/// Returns the value for display: a placeholder if it is a secret, otherwise the value itself.
pub(crate) fn redacted<'a>(key: &str, value: &'a str) -> &'a str {
    if value.is_empty() || !is_secret(key) { value } else { HIDDEN }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authentication_keys::{AuthenticationConfig, AuthenticationKeys};
    use crate::{Bookie, ClientLimits, Cluster, ProcessKind, ServingKeys, Standalone, Tls, Values, pulsar_keys};

    #[test]
    fn secret_keys_are_recognized() {
        for key in [
            "tokenSecretKey",
            "basicAuthConf",
            "tlsKeyStorePassword",
            "tlsTrustStorePassword",
            "managedLedgerPassword",
            "brokerClientAuthenticationParameters",
            "bookkeeperClientAuthenticationParameters",
            "brokerClient_authParams",
            "s3ManagedLedgerOffloadCredentialSecret",
            "pythonExtraDependencyRepository",
            "somebodysPassword",
        ] {
            assert!(is_secret(key), "{key}");
        }
        for key in HARMLESS {
            assert!(
                (pulsar_keys::contains(key) || crate::AuthenticationKeys::is_known(key))
                    && SECRET_MARKERS.iter().any(|part| key.to_lowercase().contains(part)),
                "{key}"
            );
        }
    }

    /// Sets every known secret key and checks that no listing of keys shows the value.
    #[test]
    fn no_list_of_keys_shows_a_secret() {
        const SECRET: &str = "geheim";
        let rows = [ServingKeys::rows(), Tls::rows(), ClientLimits::rows(), Standalone::rows(), Cluster::rows()];
        let keys = [rows.concat(), AuthenticationKeys::rows().to_vec(), Bookie::rows().to_vec()]
            .concat()
            .into_iter()
            .map(|row| row[0]);
        let secret: Vec<&str> = keys.filter(|key| is_secret(key)).collect();
        assert!(secret.contains(&"managedLedgerPassword"), "{secret:?}");
        let mut sets: Vec<String> = secret.iter().map(|key| format!("{key}={SECRET}")).collect();
        sets.push("authenticationEnabled=false".to_owned());
        let values = Values::collect(ProcessKind::Broker, None, std::iter::empty(), &sets).unwrap();
        let guard = AuthenticationConfig::parse(&values).unwrap();
        let shown = [Cluster::parse(&values).unwrap().runtime, guard.keys.runtime].concat();
        assert!(shown.contains(&("managedLedgerPassword", HIDDEN.to_owned())));
        assert!(shown.iter().all(|(_, value)| !value.contains(SECRET)), "{shown:?}");
        // The displayed values of these keys are parsed again when dynamic settings change, so none may be hidden.
        assert!(ServingKeys::rows().iter().all(|row| !is_secret(row[0])));
    }

    #[test]
    fn errors_do_not_reveal_secrets() {
        let sets = ["tokenSecretKey geheim".to_owned()];
        let error = Values::collect(ProcessKind::Broker, None, std::iter::empty(), &sets).unwrap_err().to_string();
        assert!(!error.contains("geheim"), "{error}");
    }
}
