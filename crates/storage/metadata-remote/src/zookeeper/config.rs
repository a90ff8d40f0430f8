//! TLS and authentication settings for ZooKeeper: the properties of its Java client, and the JAAS file that they may
//! name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use metadata::BadConfig;
use tls::{ClientSettings, Identity, ProtocolSettings};

use crate::security::{self, Login};

/// The parsed settings of the ZooKeeper client.
#[derive(Debug, Default)]
pub(super) struct Config {
    pub(super) tls: Option<ClientSettings>,
    /// Credentials for ZooKeeper's `digest` authentication scheme.
    pub(super) digest: Option<Login>,
    /// Credentials for SASL with DIGEST-MD5.
    pub(super) sasl: Option<Login>,
    /// Whether new nodes get an ACL that restricts them to this client's identity (`zkEnableSecurity`).
    pub(super) private_nodes: bool,
}

/// The location of SASL credentials: a section of a JAAS (Java Authentication and Authorization Service) file.
#[derive(Debug)]
struct Jaas {
    path: PathBuf,
    section: String,
}

/// The properties that have not been consumed yet.
struct Keys(BTreeMap<String, String>);

impl Config {
    pub(super) fn read(path: &Path) -> Result<Config, BadConfig> {
        let (config, jaas) = security::read(path, parse)?;
        let sasl = jaas.map(|jaas| security::read(&jaas.path, |bytes| read_login(bytes, &jaas.section)));
        Ok(Config { sasl: sasl.transpose()?, ..config })
    }

    /// Returns whether the client authenticates itself, by password or by certificate.
    pub(super) fn has_credentials(&self) -> bool {
        self.digest.is_some() || self.sasl.is_some() || self.tls.as_ref().is_some_and(|tls| tls.identity.is_some())
    }
}

/// Parses `bytes` as client properties and as a JAAS file, and returns the two errors, if any.
pub(crate) fn parse_errors(bytes: &[u8]) -> [Option<String>; 2] {
    [parse(bytes).err(), read_login(bytes, "Client").err()]
}

/// Returns the user and password of a JAAS file, unless one of them has a stray byte.
fn read_login(bytes: &[u8], section: &str) -> Result<Login, String> {
    let login = login(&java_properties::text(bytes), section)?;
    let damaged = [&login.user, &login.password].into_iter().find(|value| value.contains(char::REPLACEMENT_CHARACTER));
    let has_value = |line: &str| damaged.is_some_and(|value| line.contains(value));
    java_properties::checked_text(bytes, has_value).map_err(|error| error.to_string())?;
    Ok(login)
}

fn parse(bytes: &[u8]) -> Result<(Config, Option<Jaas>), String> {
    let pairs = java_properties::parse(bytes).map_err(|line| format!("line {line} is not `key=value` in UTF-8"))?;
    let mut keys = Keys(pairs.into_iter().collect());
    keys.0.retain(|_, value| !value.trim().is_empty());
    let tls = match keys.take_bool("zookeeper.client.secure")? {
        Some(true) => Some(keys.tls()?),
        Some(false) => {
            keys.0.retain(|key, _| !key.starts_with("zookeeper.ssl."));
            None
        }
        None if keys.0.keys().any(|key| key.starts_with("zookeeper.ssl.")) => {
            return Err("it has TLS settings: set zookeeper.client.secure to true or to false".into());
        }
        None => None,
    };
    let digest = keys.take("zookeeper.digest").map(|both| match both.split_once(':') {
        Some((user, password)) => Ok(Login { user: user.to_owned(), password: password.to_owned() }),
        None => Err("zookeeper.digest is not `USER:PASSWORD`"),
    });
    let section = keys.take("zookeeper.sasl.clientconfig").unwrap_or_else(|| "Client".to_owned());
    let jaas = match (keys.take_bool("zookeeper.sasl.client")?, keys.take("java.security.auth.login.config")) {
        (Some(true), None) => return Err("zookeeper.sasl.client needs java.security.auth.login.config=FILE".into()),
        (Some(false), _) | (None, None) => None,
        (_, Some(path)) => Some(Jaas { path: path.into(), section }),
    };
    let private_nodes = keys.take_bool("zkEnableSecurity")? == Some(true);
    // Selects Java's socket implementation for TLS, which is irrelevant here.
    keys.take("zookeeper.clientCnxnSocket");
    for (key, value) in &keys.0 {
        let name = key.to_lowercase();
        let is_security_setting =
            ["ssl", "sasl", "secur", "digest", "principal"].iter().any(|part| name.contains(part));
        if is_security_setting && !value.trim().eq_ignore_ascii_case("false") {
            return Err(format!("security setting {key} is not supported: remove it to run without it"));
        }
        tracing::warn!(key, "this ZooKeeper client setting has no effect in Hulse");
    }
    Ok((Config { tls, digest: digest.transpose()?, sasl: None, private_nodes }, jaas))
}

impl Keys {
    fn take(&mut self, key: &str) -> Option<String> {
        self.0.remove(key).map(|value| value.trim().to_owned())
    }

    fn take_bool(&mut self, key: &str) -> Result<Option<bool>, String> {
        let value = self.take(key).map(|value| value.to_lowercase().parse());
        value.transpose().map_err(|_| format!("{key} is neither true nor false"))
    }

    fn tls(&mut self) -> Result<ClientSettings, String> {
        let versions = self.take("zookeeper.ssl.enabledProtocols").or(self.take("zookeeper.ssl.protocol"));
        let ciphers = self.take("zookeeper.ssl.ciphersuites");
        let protocol_settings = ProtocolSettings::parse(&versions.unwrap_or_default(), &ciphers.unwrap_or_default());
        Ok(ClientSettings {
            trusted: self.store("trustStore")?,
            identity: self.store("keyStore")?.map(|both| Identity { certificates: both.clone(), key: both }),
            checks_host: self.take_bool("zookeeper.ssl.hostnameVerification")?.unwrap_or(true),
            protocol_settings: protocol_settings.map_err(|error| error.to_string())?,
            ..ClientSettings::default()
        })
    }

    /// Takes the settings of Java's `trustStore` or `keyStore` and returns the path of its file.
    fn store(&mut self, name: &str) -> Result<Option<PathBuf>, String> {
        let [location, kind, password] =
            ["location", "type", "password"].map(|part| self.take(&format!("zookeeper.ssl.{name}.{part}")));
        if kind.is_some_and(|kind| !["PEM", "JKS", "PKCS12"].contains(&kind.to_uppercase().as_str())) {
            return Err(format!("zookeeper.ssl.{name}.type is not supported: expected PEM, JKS or PKCS12"));
        }
        let file = location.as_deref().unwrap_or_default();
        tls::set_store_password(file, &password.unwrap_or_default());
        let password_file = self.take(&format!("zookeeper.ssl.{name}.passwordPath")).unwrap_or_default();
        tls::read_store_password(file, &password_file).map_err(|error| error.to_string())?;
        Ok(location.map(PathBuf::from))
    }
}

/// Extracts the credentials from a JAAS section such as `Client { …DigestLoginModule required username="…"
/// password="…"; };`.
fn login(text: &str, section: &str) -> Result<Login, String> {
    let tokens = tokens(text).ok_or("it has an unterminated quote or comment")?;
    let start = tokens
        .windows(2)
        .position(|two| matches!(two, [Token::Word(name), Token::Punctuation('{')] if name == section));
    let inside = &tokens[start.ok_or_else(|| format!("it has no section `{section}`"))? + 2..];
    let module = inside.split(|token| matches!(token, Token::Punctuation(';' | '}'))).next().unwrap_or_default();
    let option = |wanted: &str| {
        module.windows(3).find_map(|three| match three {
            [Token::Word(name), Token::Punctuation('='), Token::Word(value)] if name == wanted => Some(value.clone()),
            _ => None,
        })
    };
    let login = option("username").zip(option("password")).map(|(user, password)| Login { user, password });
    login.ok_or_else(|| {
        format!("section `{section}` lacks username or password: DigestLoginModule is supported, Kerberos is not")
    })
}

/// A token of a JAAS file: a name or quoted string, or one of `{`, `}`, `=` and `;`.
enum Token {
    Word(String),
    Punctuation(char),
}

/// Splits a JAAS file into tokens. Returns `None` if a quote or comment is unterminated.
fn tokens(text: &str) -> Option<Vec<Token>> {
    const PUNCTUATION: [char; 4] = ['{', '}', '=', ';'];
    let (mut tokens, mut rest) = (Vec::new(), text.trim_start());
    while let Some(first) = rest.chars().next() {
        let remaining = if rest.starts_with("//") {
            rest.split_once('\n').map_or("", |(_, behind)| behind)
        } else if let Some(comment) = rest.strip_prefix("/*") {
            comment.split_once("*/")?.1
        } else if PUNCTUATION.contains(&first) {
            tokens.push(Token::Punctuation(first));
            &rest[1..]
        } else if first == '"' {
            let (mut word, mut chars) = (String::new(), rest[1..].chars());
            loop {
                match chars.next()? {
                    '"' => break,
                    '\\' => word.push(chars.next()?),
                    char => word.push(char),
                }
            }
            tokens.push(Token::Word(word));
            chars.as_str()
        } else {
            let end = rest.find(|char: char| char.is_whitespace() || PUNCTUATION.contains(&char)).unwrap_or(rest.len());
            tokens.push(Token::Word(rest[..end].to_owned()));
            &rest[end..]
        };
        rest = remaining.trim_start();
    }
    Some(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn security_settings_are_applied_or_refused() {
        for (keys, expected) in [
            ("", Ok(false)),
            ("request.timeout=5", Ok(false)),
            ("client.secure=True clientCnxnSocket=x ssl.keyStore.location=/k.pem ssl.crl=false", Ok(true)),
            ("client.secure=false ssl.keyStore.location=/k.jks", Ok(false)),
            ("ssl.trustStore.location=/ca.pem", Err("to true or to false")),
            ("client.secure=yes", Err("neither true nor false")),
            ("client.secured=true", Err("security setting zookeeper.client.secured is not supported")),
            ("client.secure=true ssl.crl=true", Err("security setting zookeeper.ssl.crl is not supported")),
            ("client.secure=true ssl.keyStore.location=/k.jks", Ok(true)),
            ("client.secure=true ssl.trustStore.type=BCFKS", Err("PEM, JKS or PKCS12")),
            ("client.secure=true ssl.keyStore.passwordPath=/none", Err("cannot read `/none`")),
            ("client.secure=true ssl.protocol=TLSv1", Err("TLSv1.3")),
            ("digest=hush", Err("USER:PASSWORD")),
            ("sasl.client=true", Err("needs java.security.auth.login.config")),
        ] {
            let text: String = keys.split_whitespace().map(|key| format!("zookeeper.{key}\n")).collect();
            match (parse(text.as_bytes()), expected) {
                (Ok((config, _)), Ok(uses_tls)) => assert_eq!(config.tls.is_some(), uses_tls, "{keys}"),
                (Err(why), Err(expected)) => assert!(why.contains(expected) && !why.contains("hush"), "{why}"),
                (read, _) => panic!("{keys}: {read:?}"),
            }
        }
    }

    const JAAS: &str = r#"/* Client { x required username="no" password="no"; }; */
        Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_bö="x"; };
        Kerberos { com.sun.security.auth.module.Krb5LoginModule required useKeyTab=true; };
        Client{
            org.apache.zookeeper.server.auth.DigestLoginModule required // username="no"
            username = bö password="a;}//\"b";
        };"#;

    #[test]
    fn logins_of_a_jaas_file() {
        let expected = Login { user: "bö".into(), password: "a;}//\"b".into() };
        assert_eq!(login(JAAS, "Client").as_ref(), Ok(&expected));
        assert!(login(JAAS, "Kerberos").unwrap_err().contains("Kerberos is not"));
        assert!(login(JAAS, "Other").unwrap_err().contains("no section `Other`"));
        for (cut, _) in JAAS.char_indices() {
            assert!(login(&JAAS[..cut], "Client").ok().is_none_or(|found| found == expected), "cut at {cut}");
        }
    }
}
