//! TLS and authentication code shared by the ZooKeeper and etcd backends: reading the configuration file, credentials,
//! and TLS connections.

use std::path::Path;
use std::{fmt, io};

use metadata::BadConfig;
use runtime::net::TcpStream;
use tls::ClientTls;
use tls::rustls::pki_types::ServerName;
use tls::tokio_rustls::client::TlsStream;

/// A user name and password. The `Debug` output hides the password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Login {
    pub(crate) user: String,
    pub(crate) password: String,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:****", self.user)
    }
}

/// Reads the configuration file at `path` and parses it with `parse`.
pub(crate) fn read<T>(path: &Path, parse: impl FnOnce(&[u8]) -> Result<T, String>) -> Result<T, BadConfig> {
    let bytes = std::fs::read(path).map_err(|source| BadConfig::Unreadable { path: path.to_owned(), source })?;
    parse(&bytes).map_err(|why| BadConfig::Wrong { path: path.to_owned(), why })
}

/// Opens a TLS connection to `server` (`host:port`). `authority` is the name expected in its certificate, if that
/// differs from the host.
pub(crate) async fn connect_tls(
    tls: &ClientTls,
    server: &str,
    authority: Option<&str>,
) -> io::Result<TlsStream<TcpStream>> {
    let host = server.rsplit_once(':').map_or(server, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(authority.unwrap_or(host).to_owned()).map_err(io::Error::other)?;
    let socket = TcpStream::connect(server).await?;
    socket.set_nodelay(true)?;
    tls.connector().connect(name, socket).await
}

/// Parses `bytes` as each kind of configuration file and returns the error messages. For fuzzing.
pub(crate) fn parse_errors(bytes: &[u8]) -> Vec<String> {
    let all =
        crate::zookeeper::config::parse_errors(bytes).into_iter().chain([crate::etcd::config::parse_error(bytes)]);
    all.flatten().collect()
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::parse_errors;

    #[test]
    fn errors_for_a_corrupt_file_never_show_its_password() {
        let mut random = SmallRng::seed_from_u64(1);
        for file in [
            "useTls: true\nuser: 'a'\npassword: \"hush\" # ö\n",
            "zookeeper.client.secure=true\nzookeeper.digest=a:hush\n",
            "Client { /* ö */ Module required username=a password=\"hush\"; };",
        ] {
            for _ in 0..2000 {
                let mut bytes = file.as_bytes().to_vec();
                bytes[random.random_range(0..file.len())] = random.random();
                let messages = parse_errors(&bytes).concat();
                assert!(!messages.is_empty() && !messages.contains("hush"), "{messages}");
            }
        }
    }
}
