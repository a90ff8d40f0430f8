//! TLS and authentication settings for etcd: the YAML file that Pulsar reads, extended with `user` and `password`.

use std::path::PathBuf;

use metadata::{BadConfig, ConnectOptions};
use serde::Deserialize;
use tls::{ClientSettings, Identity};

use crate::security::{self, Login};

/// The content of the file that `metadataStoreConfigPath` names.
#[derive(Debug, Default)]
pub(super) struct Config {
    /// Whether `useTls` is set, which requires `https://` endpoints.
    pub(super) wants_tls: bool,
    pub(super) tls: ClientSettings,
    /// The name expected in server certificates. `None` means the host name of the endpoint.
    pub(super) authority: Option<String>,
    pub(super) login: Option<Login>,
}

/// The keys of the file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct File {
    use_tls: Option<bool>,
    tls_trust_certs_file_path: Option<String>,
    tls_certificate_file_path: Option<String>,
    tls_key_file_path: Option<String>,
    authority: Option<String>,
    user: Option<String>,
    password: Option<String>,
    /// Selects Java's TLS library, which is irrelevant here.
    #[serde(rename = "tlsProvider")]
    _tls_provider: Option<String>,
}

impl Config {
    /// Reads the file that the options name, if any.
    pub(super) fn read(options: &ConnectOptions) -> Result<Config, BadConfig> {
        options.config_path.as_deref().map_or_else(|| Ok(Config::default()), |path| security::read(path, Config::parse))
    }

    /// Parses the file. An error quotes nothing of it, because it holds a password.
    pub(super) fn parse(bytes: &[u8]) -> Result<Config, String> {
        let file: File = yaml_file::read(bytes).map_err(|error| {
            format!(
                "line {} is not understood: expected YAML in UTF-8 with useTls (true or false), tlsTrustCertsFilePath, \
                 tlsCertificateFilePath, tlsKeyFilePath, authority, user or password; put a password in single quotes",
                error.line
            )
        })?;
        let given = |value: Option<String>| value.filter(|text| !text.is_empty());
        let [trusted, certificates, key] =
            [file.tls_trust_certs_file_path, file.tls_certificate_file_path, file.tls_key_file_path]
                .map(|path| given(path).map(PathBuf::from));
        let [authority, user, password] = [file.authority, file.user, file.password].map(given);
        if certificates.is_some() != key.is_some() {
            return Err("it sets only one of tlsCertificateFilePath and tlsKeyFilePath: set both or neither".into());
        }
        if user.is_some() != password.is_some() {
            return Err("it sets only one of user and password: set both or neither".into());
        }
        let identity = certificates.zip(key).map(|(certificates, key)| Identity { certificates, key });
        Ok(Config {
            wants_tls: file.use_tls.unwrap_or(false),
            tls: ClientSettings { trusted, identity, ..ClientSettings::default() },
            authority,
            login: user.zip(password).map(|(user, password)| Login { user, password }),
        })
    }
}

/// Returns the error message if `bytes` are not a valid configuration file. For fuzzing.
pub(crate) fn parse_error(bytes: &[u8]) -> Option<String> {
    Config::parse(bytes).err()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn parses_the_file_as_pulsar_writes_it() {
        let whole = "---\nuseTls: true\ntlsProvider: null\ntlsTrustCertsFilePath: \"/ca.pem\"\ntlsKeyFilePath: '/k.pem'\n\
                     tlsCertificateFilePath: /c.pem\nauthority: \"etcd0\"\n";
        let of_windows = format!("\u{feff}{}", whole.replace('\n', "\r\n"));
        for (text, expected) in [
            ("", Ok((None, None, None))),
            (whole, Ok((Some("/ca.pem"), Some("/k.pem"), Some("etcd0")))),
            (&of_windows, Ok((Some("/ca.pem"), Some("/k.pem"), Some("etcd0")))),
            ("# none\nauthority: null", Ok((None, None, None))),
            ("tlsKeyFilePath: /k.pem", Err("only one of tlsCertificateFilePath")),
            ("user: root", Err("only one of user")),
            ("useTls: true\nusers: root", Err("line 2")),
            ("useTls: perhaps", Err("line 1")),
            ("useTls", Err("line 1")),
        ] {
            match (Config::parse(text.as_bytes()), expected) {
                (Ok(read), Ok(expected)) => {
                    let trusted = read.tls.trusted.as_deref().and_then(Path::to_str);
                    let key = read.tls.identity.as_ref().and_then(|identity| identity.key.to_str());
                    assert_eq!((trusted, key, read.authority.as_deref()), expected, "{text}");
                }
                (Err(error), Err(expected)) => assert!(error.contains(expected), "{error}"),
                (read, _) => panic!("{text}: {read:?}"),
            }
        }
    }

    #[test]
    fn values_are_read_as_yaml_does_or_not_at_all() {
        for (text, expected) in [
            (" a:b#c # why", Some("a:b#c")),
            (" 'it''s # so\\' # why", Some("it's # so\\")),
            (r#" "a\"b\\""#, Some("a\"b\\")),
            (" 'null'", Some("null")),
            (" ''", None),
            (r#" "a\n""#, Some("a\n")),
            (" 007", Some("007")),
            (" 123e4567", Some("123e4567")),
            (" 'a", None),
            (" 'a' b", None),
        ] {
            let login =
                Config::parse(format!("user: root\npassword:{text}").as_bytes()).ok().and_then(|read| read.login);
            assert_eq!(login.map(|login| login.password).as_deref(), expected, "{text}");
        }
    }
}
