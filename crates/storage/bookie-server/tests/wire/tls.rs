//! Tests of START_TLS on the bookie's port.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bookie_server::wire::{Server, StartError, TlsConfig, TlsError, WireConfig};
use bookkeeper_proto::wire::{Request, Response, Status};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::fixture::{Client, Fixture, add, added, entry, eventually, read};

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Authority {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Authority(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Writes `NAME.pem` and `NAME.key`.
    fn issue(&self, folder: &Path, name: &str) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        std::fs::write(folder.join(format!("{name}.pem")), certificate.pem()).unwrap();
        std::fs::write(folder.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    fn write(&self, path: &Path) {
        std::fs::write(path, self.0.pem()).unwrap();
    }
}

fn config(folder: &Path, require_client_certificate: bool) -> TlsConfig {
    TlsConfig {
        certificates: folder.join("bookie.pem"),
        key: folder.join("bookie.key"),
        trusted: Some(folder.join("authority.pem")),
        require_client_certificate,
        is_required: require_client_certificate,
        refresh: Some(Duration::ZERO),
        ..TlsConfig::default()
    }
}

fn tls_fixture(tls: TlsConfig) -> Fixture {
    Fixture::with_wire(|config| config.tls = Some(tls))
}

/// Sends START_TLS and performs the handshake. `certificate` names the client's certificate files.
fn upgrade(
    mut client: Client,
    folder: &Path,
    certificate: Option<&str>,
) -> std::io::Result<Client<StreamOwned<ClientConnection, TcpStream>>> {
    assert_eq!(client.ask(Request::StartTls), Response::StartTls { status: Status::Ok });
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(folder.join("authority.pem")).unwrap()).unwrap();
    let provider = Arc::new(tls::crypto_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    let config = match certificate {
        Some(name) => {
            let chain = vec![CertificateDer::from_pem_file(folder.join(format!("{name}.pem"))).unwrap()];
            let key = PrivateKeyDer::from_pem_file(folder.join(format!("{name}.key"))).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    let name = ServerName::try_from("localhost").unwrap();
    let connection = ClientConnection::new(Arc::new(config), name).unwrap();
    let mut stream = StreamOwned::new(connection, client.stream);
    while stream.conn.is_handshaking() {
        stream.conn.complete_io(&mut stream.sock)?;
    }
    Ok(Client::over(stream))
}

#[test]
fn both_protocol_versions_work_over_tls() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    authority.write(&folder.path().join("authority.pem"));
    authority.issue(folder.path(), "bookie");
    let fixture = tls_fixture(config(folder.path(), false));
    let mut clear = fixture.connect();
    assert_eq!(clear.ask(add(1, 0, -1, b"clear")), added(Status::Ok, 1, 0), "TLS is optional");
    let mut client = upgrade(fixture.connect(), folder.path(), None).unwrap();
    let large = vec![7; 300_000];
    assert_eq!(client.ask_v2(add(1, 1, 0, &large)), added(Status::Ok, 1, 1));
    let Response::Read { body, .. } = client.ask(read(1, 1)) else { panic!("no entry") };
    assert_eq!(body, Some(entry(1, 1, 0, &large)));
    assert_eq!(client.ask(Request::StartTls).status(), Status::BadRequest, "once is enough");
}

#[test]
fn clients_authenticate_with_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    authority.write(&folder.path().join("authority.pem"));
    authority.issue(folder.path(), "bookie");
    authority.issue(folder.path(), "client");
    Authority::new().issue(folder.path(), "stranger");
    let fixture = tls_fixture(config(folder.path(), true));
    let mut client = upgrade(fixture.connect(), folder.path(), Some("client")).unwrap();
    assert_eq!(client.ask(add(1, 0, -1, b"x")), added(Status::Ok, 1, 0));
    for (n, certificate) in [None, Some("stranger")].into_iter().enumerate() {
        // With TLS 1.3, a client learns that it was refused only after its own part of the handshake.
        let upgraded = upgrade(fixture.connect(), folder.path(), certificate);
        let read = upgraded.and_then(|mut client| client.stream.read(&mut [0]));
        assert!(matches!(read, Err(_) | Ok(0)), "nothing is served");
        eventually("it is counted", || fixture.stats.counts().tls_failures == n as u64 + 1);
    }
    // A client that does not request TLS is refused too. This is a version 2 read of entry 0 of ledger 1.
    let mut clear = fixture.connect();
    let read_in_clear = [&[0, 0, 0, 20, 2, 2, 0, 0][..], &1u64.to_be_bytes(), &0u64.to_be_bytes()].concat();
    clear.stream.write_all(&read_in_clear).unwrap();
    assert!(clear.try_receive_body().is_none());
    assert_eq!(fixture.stats.counts().tls_failures, 3);
}

#[test]
fn changed_files_count_for_the_next_connection() {
    let folder = tempfile::tempdir().unwrap();
    let (former, latter) = (Authority::new(), Authority::new());
    former.write(&folder.path().join("authority.pem"));
    former.issue(folder.path(), "bookie");
    let fixture = tls_fixture(config(folder.path(), false));
    let mut client = upgrade(fixture.connect(), folder.path(), None).unwrap();
    assert_eq!(client.ask(read(1, 0)).status(), Status::NoLedger);
    // An unusable key file is ignored, and the old key stays in use.
    let (certificate, key) = (folder.path().join("bookie.pem"), folder.path().join("bookie.key"));
    let good = std::fs::read(&key).unwrap();
    replace(&key, b"no key");
    upgrade(fixture.connect(), folder.path(), None).unwrap();
    replace(&key, &good);
    latter.write(&folder.path().join("authority.pem"));
    latter.issue(folder.path(), "bookie");
    let (new_certificate, new_key) = (std::fs::read(&certificate).unwrap(), std::fs::read(&key).unwrap());
    replace(&certificate, &new_certificate);
    replace(&key, &new_key);
    let mut client = upgrade(fixture.connect(), folder.path(), None).unwrap();
    assert_eq!(client.ask(read(1, 0)).status(), Status::NoLedger);
}

/// Writes a file and gives it a modification time that it never had before.
fn replace(path: &Path, bytes: &[u8]) {
    let before = std::fs::metadata(path).unwrap().modified().unwrap();
    std::fs::write(path, bytes).unwrap();
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_modified(before + Duration::from_secs(10)).unwrap();
}

/// Otherwise a man in the middle could inject requests ahead of the client's own.
#[test]
fn plaintext_after_start_tls_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    authority.write(&folder.path().join("authority.pem"));
    authority.issue(folder.path(), "bookie");
    let fixture = tls_fixture(config(folder.path(), false));
    let mut client = fixture.connect();
    // START_TLS, then an add, in one piece.
    let start_tls = [0, 0, 0, 11, 0x0a, 6, 8, 3, 0x10, 9, 0x18, 2, 0xd2, 6, 0];
    let add_in_clear = [0, 0, 0, 4, 2, 2, 0, 0];
    client.stream.write_all(&[&start_tls[..], &add_in_clear].concat()).unwrap();
    assert_eq!(client.receive().response, Response::StartTls { status: Status::Ok });
    assert!(client.try_receive_body().is_none());
    assert_eq!(fixture.stats.counts().connections_broken, 1);
}

#[test]
fn files_that_cannot_be_used_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    authority.write(&folder.path().join("authority.pem"));
    authority.issue(folder.path(), "bookie");
    let fixture = Fixture::new();
    let good = config(folder.path(), true);
    std::fs::write(folder.path().join("empty"), b"").unwrap();
    let check = |tls: TlsConfig, expected: &str| {
        let config = WireConfig { address: "127.0.0.1:0".parse().unwrap(), tls: Some(tls), ..WireConfig::default() };
        let space = Arc::new(bookie_server::wire::Folders(Vec::new()));
        let error =
            Server::start(config, fixture.storage.clone(), &fixture.stats, space).expect_err("it must not start");
        let StartError::Tls(error) = error else { panic!("{error}") };
        assert!(error.to_string().contains(expected), "{error}");
        error
    };
    check(TlsConfig { certificates: folder.path().join("missing"), ..good.clone() }, "missing");
    check(TlsConfig { certificates: folder.path().join("empty"), ..good.clone() }, "no certificate");
    check(TlsConfig { key: folder.path().join("empty"), ..good.clone() }, "private key");
    check(TlsConfig { versions: "TLSv1".into(), ..good.clone() }, "TLSv1.3");
    let error = check(TlsConfig { trusted: None, ..good }, "no file with trusted CA certificates");
    assert!(matches!(error, TlsError::NoTrustedCertificates));
}
