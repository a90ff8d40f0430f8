//! TLS and authentication settings for etcd: the YAML file that Pulsar reads, extended with `user` and `password`.

use std::path::PathBuf;

use metadata::{BadConfig, ConnectOptions};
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

impl Config {
    /// Reads the file that the options name, if any.
    pub(super) fn read(options: &ConnectOptions) -> Result<Config, BadConfig> {
        options.config_path.as_deref().map_or_else(|| Ok(Config::default()), |path| security::read(path, Config::parse))
    }

    /// Parses the file. Only one `name: value` pair per line is supported, which is all that Pulsar's file uses.
    pub(super) fn parse(bytes: &[u8]) -> Result<Config, String> {
        let mut config = Config::default();
        let (mut certificates, mut key, mut user, mut password) = (None, None, None, None);
        for (at, line) in java_properties::text(bytes).lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') || line == "---" {
                continue;
            }
            let wrong = || {
                format!(
                    "line {} is not understood: expected `NAME: VALUE` with useTls (true or false), tlsTrustCertsFilePath, \
                     tlsCertificateFilePath, tlsKeyFilePath, authority, user or password",
                    at + 1
                )
            };
            let (name, value) = line.split_once(':').ok_or_else(wrong)?;
            let value = Some(scalar(value).ok_or_else(wrong)?).filter(|value| !value.is_empty());
            match name.trim() {
                "useTls" => {
                    config.wants_tls = value.and_then(|text| text.to_lowercase().parse().ok()).ok_or_else(wrong)?;
                }
                "tlsTrustCertsFilePath" => config.tls.trusted = value.map(PathBuf::from),
                "tlsCertificateFilePath" => certificates = value.map(PathBuf::from),
                "tlsKeyFilePath" => key = value.map(PathBuf::from),
                "authority" => config.authority = value,
                "user" => user = value,
                "password" => password = value,
                // Selects Java's TLS library, which is irrelevant here.
                "tlsProvider" => {}
                _ => return Err(wrong()),
            }
        }
        if certificates.is_some() != key.is_some() {
            return Err("it sets only one of tlsCertificateFilePath and tlsKeyFilePath: set both or neither".into());
        }
        if user.is_some() != password.is_some() {
            return Err("it sets only one of user and password: set both or neither".into());
        }
        config.tls.identity = certificates.zip(key).map(|(certificates, key)| Identity { certificates, key });
        config.login = user.zip(password).map(|(user, password)| Login { user, password });
        Ok(config)
    }
}

/// Returns the error message if `bytes` are not a valid configuration file. For fuzzing.
pub(crate) fn parse_error(bytes: &[u8]) -> Option<String> {
    Config::parse(bytes).err()
}

/// Parses the YAML scalar after the colon, removing quotes and a trailing comment. Returns `None` for syntax that this
/// parser might misread.
fn scalar(text: &str) -> Option<String> {
    let mut chars = text.trim().chars();
    let Some(quote @ ('"' | '\'')) = chars.next() else {
        let plain = text.split_once(" #").map_or(text, |(plain, _)| plain).trim();
        return Some(if matches!(plain, "null" | "~") { "" } else { plain }.to_owned());
    };
    let mut value = String::new();
    loop {
        value.push(match (quote, chars.next()?) {
            ('"', '\\') => chars.next().filter(|escaped| matches!(escaped, '"' | '\\'))?,
            ('\'', '\'') if chars.as_str().starts_with('\'') => chars.next()?,
            (_, char) if char == quote => break,
            (_, char) => char,
        });
    }
    matches!(chars.as_str().trim().chars().next(), None | Some('#')).then_some(value)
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
            (" ''", Some("")),
            (r#" "a\n""#, None),
            (" 'a", None),
            (" 'a' b", None),
        ] {
            assert_eq!(scalar(text).as_deref(), expected, "{text}");
        }
    }
}
