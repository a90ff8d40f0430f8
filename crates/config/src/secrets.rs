//! Which configuration keys hold secrets: their values are never shown, wherever keys are listed or told.

/// What stands for a secret.
const HIDDEN: &str = "****";

/// Parts of names that speak of secrets, in lower case.
const SMELLS: &[&str] =
    &["password", "passwd", "secret", "token", "credential", "key", "params", "parameters", "authconf"];

/// Names that sound so, and whose values are none: files, classes, numbers, rules.
const HARMLESS: &[&str] = &[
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
    "tokenPublicAlg",
    "tokenPublicKey",
    "topicCompactionRetainNullKey",
];

/// Also of keys that nobody here has heard of: in doubt it is one.
pub fn is_secret(key: &str) -> bool {
    let name = key.to_lowercase();
    SMELLS.iter().any(|part| name.contains(part)) && !HARMLESS.contains(&key)
}

/// The value as others may see it.
pub(crate) fn shown<'a>(key: &str, value: &'a str) -> &'a str {
    if value.is_empty() || !is_secret(key) { value } else { HIDDEN }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity_keys::{Guard, Identity};
    use crate::{Bookie, Cluster, Of, Serving, Standalone, Strangers, Tls, Values, original};

    #[test]
    fn what_is_secret() {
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
            "somebodysPassword",
        ] {
            assert!(is_secret(key), "{key}");
        }
        for key in HARMLESS {
            assert!(original::has(key) && SMELLS.iter().any(|part| key.to_lowercase().contains(part)), "{key}");
        }
    }

    /// Every key that a process knows gets a value that must not be seen, if it takes it.
    #[test]
    fn no_list_of_keys_shows_one() {
        const SECRET: &str = "geheim";
        let rows = [Serving::rows(), Tls::rows(), Strangers::rows(), Standalone::rows(), Cluster::rows()];
        let keys =
            [rows.concat(), Identity::rows().to_vec(), Bookie::rows().to_vec()].concat().into_iter().map(|row| row[0]);
        let secret: Vec<&str> = keys.filter(|key| is_secret(key)).collect();
        assert!(secret.contains(&"managedLedgerPassword"), "{secret:?}");
        let mut sets: Vec<String> = secret.iter().map(|key| format!("{key}={SECRET}")).collect();
        sets.push("authenticationEnabled=false".to_owned());
        let values = Values::collect(Of::Broker, None, std::iter::empty(), &sets).unwrap();
        let guard = Guard::parse(&values).unwrap();
        let shown = [Cluster::parse(&values).unwrap().runtime, guard.keys.runtime].concat();
        assert!(shown.contains(&("managedLedgerPassword", HIDDEN.to_owned())));
        assert!(shown.iter().all(|(_, value)| !value.contains(SECRET)), "{shown:?}");
        // What they show is parsed again when settings change.
        assert!(Serving::rows().iter().all(|row| !is_secret(row[0])));
    }

    #[test]
    fn errors_do_not_tell_them() {
        let sets = ["tokenSecretKey geheim".to_owned()];
        let error = Values::collect(Of::Broker, None, std::iter::empty(), &sets).unwrap_err().to_string();
        assert!(!error.contains("geheim"), "{error}");
    }
}
