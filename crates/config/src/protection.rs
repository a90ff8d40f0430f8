//! Keys of the original that keep strangers out or secrets in, and that nothing here can act on yet.
//!
//! Whoever sets one of them counts on it, so no process starts with it: [`super::Values`] asks here for all of them.

/// Keys that are refused for the same reason.
struct Protection {
    /// What would happen instead.
    why: &'static str,
    /// With `false`, this key says that the others are not meant: they are details of what it switches.
    switch: Option<&'static str>,
    /// Each with the value, besides an empty one, at which it asks for nothing.
    keys: &'static [(&'static str, &'static str)],
}

const STRANGERS: &str = "everybody would be let in";
const CLEAR_TEXT: &str = "everything would go in clear text, because nothing here acts on it";
const BOOKIES_ASK: &str = "bookies that ask who is there would not be told";
const KEY_STORES: &str = "key stores are not read. Make PEM files of yours: `keytool -importkeystore -srckeystore STORE.jks -destkeystore \
                          STORE.p12 -deststoretype PKCS12` (unless it is of that type), `openssl pkcs12 -in STORE.p12 -nodes -out \
                          STORE.pem`; and name them with tlsCertificateFilePath, tlsKeyFilePath and tlsTrustCertsFilePath, or those of \
                          brokerClient";
const DEFAULT_SSL_FACTORY: &str = "org.apache.pulsar.common.util.DefaultPulsarSslFactory";

const TABLE: &[Protection] = &[
    Protection {
        why: STRANGERS,
        switch: None,
        keys: &[
            ("authenticationEnabled", "false"),
            ("authorizationEnabled", "false"),
            ("bookieAuthProviderFactoryClass", ""),
            ("authorizedRoles", ""),
        ],
    },
    Protection {
        why: STRANGERS,
        switch: Some("authenticationEnabled"),
        keys: &[
            ("authenticationProviders", ""),
            ("authenticateMetricsEndpoint", "false"),
            ("authenticateOriginalAuthData", "false"),
            ("anonymousUserRole", ""),
            ("athenzDomainNames", ""),
            ("basicAuthConf", ""),
            ("brokerClientAuthenticationPlugin", "org.apache.pulsar.client.impl.auth.AuthenticationDisabled"),
            ("openIDAllowedAudiences", ""),
            ("openIDAllowedTokenIssuers", ""),
            ("proxyRoles", ""),
            ("saslJaasServerRoleTokenSignerSecretPath", ""),
            ("tokenAudience", ""),
            ("tokenPublicKey", ""),
            ("tokenSecretKey", ""),
        ],
    },
    Protection {
        why: STRANGERS,
        switch: Some("authorizationEnabled"),
        keys: &[
            ("authorizationProvider", "org.apache.pulsar.broker.authorization.PulsarAuthorizationProvider"),
            ("superUserRoles", ""),
        ],
    },
    Protection {
        why: CLEAR_TEXT,
        switch: None,
        keys: &[
            ("brokerServicePortTls", ""),
            ("webServicePortTls", ""),
            ("tlsEnabled", "false"),
            ("tlsRequireTrustedClientCertOnConnect", "false"),
            ("tlsCertificateFilePath", ""),
            ("tlsKeyFilePath", ""),
            ("tlsTrustCertsFilePath", ""),
            ("tlsCiphers", ""),
            ("tlsProtocols", ""),
            ("webServiceTlsCiphers", ""),
            ("webServiceTlsProtocols", ""),
            ("tlsProviderFactoryClass", ""),
            ("tlsCertificatePath", ""),
            ("tlsClientAuthentication", "false"),
            ("brokerClientTlsEnabled", "false"),
            ("replicationTlsEnabled", "false"),
            ("httpServerTlsEnable", "false"),
            ("bookkeeperTLSClientAuthentication", "false"),
            ("bookkeeper_tlsProviderFactoryClass", ""),
        ],
    },
    Protection {
        why: CLEAR_TEXT,
        switch: Some("brokerClientTlsEnabled"),
        keys: &[
            ("brokerClientTrustCertsFilePath", ""),
            ("brokerClientCertificateFilePath", ""),
            ("brokerClientKeyFilePath", ""),
        ],
    },
    Protection {
        why: CLEAR_TEXT,
        switch: Some("bookkeeperTLSClientAuthentication"),
        keys: &[
            ("bookkeeperTLSCertificateFilePath", ""),
            ("bookkeeperTLSKeyFilePath", ""),
            ("bookkeeperTLSTrustCertsFilePath", ""),
        ],
    },
    Protection {
        why: KEY_STORES,
        switch: None,
        keys: &[("tlsEnabledWithKeyStore", "false"), ("brokerClientTlsEnabledWithKeyStore", "false")],
    },
    Protection {
        why: KEY_STORES,
        switch: Some("tlsEnabledWithKeyStore"),
        keys: &[("tlsKeyStore", ""), ("tlsKeyStorePassword", ""), ("tlsTrustStore", ""), ("tlsTrustStorePassword", "")],
    },
    Protection {
        why: KEY_STORES,
        switch: Some("brokerClientTlsEnabledWithKeyStore"),
        keys: &[
            ("brokerClientTlsKeyStore", ""),
            ("brokerClientTlsKeyStorePassword", ""),
            ("brokerClientTlsTrustStore", ""),
            ("brokerClientTlsTrustStorePassword", ""),
        ],
    },
    Protection {
        why: BOOKIES_ASK,
        switch: None,
        keys: &[
            ("bookkeeperClientAuthenticationPlugin", ""),
            ("bookkeeper_clientAuthProviderFactoryClass", ""),
            ("clientAuthProviderFactoryClass", ""),
        ],
    },
    Protection {
        why: "only brokers look whether messages are encrypted",
        switch: None,
        keys: &[("encryptionRequireOnProducer", "false")],
    },
    Protection {
        why: "keys of tokens are read by their plain names only, such as tokenSecretKey and tokenAudience: rename yours",
        switch: None,
        keys: &[("tokenSettingPrefix", "")],
    },
    Protection { why: "this process keeps nothing in ZooKeeper", switch: None, keys: &[("zkEnableSecurity", "false")] },
    Protection {
        why: "it is not checked who starts the process: let the system see to it",
        switch: None,
        keys: &[("permittedStartupUsers", "")],
    },
    Protection {
        why: "classes of Java are not loaded: certificates and keys come from PEM files",
        switch: None,
        keys: &[("sslFactoryPlugin", DEFAULT_SSL_FACTORY), ("brokerClientSslFactoryPlugin", DEFAULT_SSL_FACTORY)],
    },
    Protection {
        why: "an encrypted key cannot be read: decrypt it",
        switch: None,
        keys: &[("tlsKeyStorePasswordPath", "")],
    },
];

/// No process may start with a value.
pub(crate) struct Refusal {
    /// What would happen.
    pub(crate) why: &'static str,
    /// `KEY=VALUE` that says that it is not meant.
    pub(crate) without: String,
    pub(crate) is_detail: bool,
}

/// `is_off`: whether a key was set to `false`.
pub(crate) fn refusal(key: &str, value: &str, is_off: impl Fn(&str) -> bool) -> Option<Refusal> {
    let rows = TABLE.iter().flat_map(|protection| protection.keys.iter().map(move |row| (protection, row)));
    let (Protection { why, switch, .. }, (_, neutral)) = rows.into_iter().find(|(_, (name, _))| *name == key)?;
    if value.is_empty() || value.eq_ignore_ascii_case(neutral) || switch.is_some_and(is_off) {
        return None;
    }
    let without = match switch {
        Some(switch) => format!("{switch}=false"),
        None => format!("{key}={neutral}"),
    };
    Some(Refusal { why, without, is_detail: switch.is_some() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_asked_for_is_refused() {
        for (key, value, off, is_refused) in [
            ("authenticationEnabled", "true", "", true),
            ("authenticationEnabled", "yes", "", true),
            ("authenticationEnabled", "False", "", false),
            ("authenticationEnabled", "", "", false),
            ("tokenSecretKey", "file:///key", "", true),
            ("tokenSecretKey", "file:///key", "authenticationEnabled", false),
            ("tlsCertificateFilePath", "/broker.pem", "tlsEnabled", true),
            ("brokerServicePortTls", "6651", "", true),
            ("tokenSettingPrefix", "acme_", "", true),
            ("loadBalancerEnabled", "true", "", false),
        ] {
            assert_eq!(refusal(key, value, |switch| switch == off).is_some(), is_refused, "{key}={value}, {off}=false");
        }
    }

    #[test]
    fn every_key_is_one_of_the_original_and_stands_here_once() {
        let keys = || TABLE.iter().flat_map(|protection| protection.keys).map(|(key, _)| *key);
        for key in keys() {
            assert!(super::super::original::has(key), "{key}");
            assert_eq!(keys().filter(|other| *other == key).count(), 1, "{key}");
        }
    }
}
