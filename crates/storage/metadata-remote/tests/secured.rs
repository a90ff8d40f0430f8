//! Tests with servers that require TLS, client certificates (mTLS) or passwords.

use std::process::Command;

use metadata::{ConnectError, Event, Expected};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::*;

/// A directory of certificates. `ca.pem` has signed `server.pem` and `client.pem`, which both include their private
/// key. `others.pem` is an unrelated certificate authority.
struct Files(tempfile::TempDir);

impl Files {
    fn new() -> Files {
        let files = Files(tempfile::tempdir().unwrap());
        let authority = |name: &str| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
            files.write(name, &authority.pem());
            authority
        };
        let (ours, _) = (authority("ca.pem"), authority("others.pem"));
        for name in ["server.pem", "client.pem"] {
            let key = KeyPair::generate().unwrap();
            let params = CertificateParams::new(["127.0.0.1".to_owned(), "etcd0".to_owned()]).unwrap();
            files.write(name, &(key.serialize_pem() + &params.signed_by(&key, &ours).unwrap().pem()));
        }
        files
    }

    /// Replaces `~` with the path of the directory.
    fn filled(&self, text: &str) -> String {
        text.replace('~', self.0.path().to_str().unwrap())
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.path().join(name), self.filled(text)).unwrap();
    }

    fn server(&self, kind: Kind, arguments: &str) -> Server {
        Server::start_with(kind, &self.filled(arguments).split_whitespace().collect::<Vec<_>>())
    }

    async fn connect(
        &self,
        address: &Address,
        config: &str,
        seconds: u64,
    ) -> Result<Arc<dyn MetadataStore>, ConnectError> {
        self.write("config", config);
        let options = ConnectOptions {
            config_path: Some(self.0.path().join("config")),
            connect_deadline: Duration::from_secs(seconds),
            session_timeout: Duration::from_secs(20),
            ..options()
        };
        within(connect(address, &options)).await
    }

    async fn assert_connects(&self, address: &Address, config: &str) -> Arc<dyn MetadataStore> {
        let store = self.connect(address, config, 30).await.unwrap_or_else(|error| panic!("{config}: {error}"));
        within(works(&*store)).await;
        store
    }

    /// Asserts that connecting fails with an error that contains `expected`.
    async fn is_refused(&self, address: &Address, config: &str, expected: &str) {
        let error = self.connect(address, config, 30).await.err().expect(config).to_string();
        assert!(error.contains(expected), "{config}: {error}");
    }

    /// Asserts that no session is established before the deadline, and returns the reason.
    async fn assert_unreachable(&self, address: &Address, config: &str) -> String {
        match self.connect(address, config, 2).await.err() {
            Some(ConnectError::Unreachable { reason, .. }) => reason,
            other => panic!("{config}: {other:?}"),
        }
    }
}

fn etcdctl(port: u16, order: &str) {
    let endpoint = format!("--endpoints=127.0.0.1:{port}");
    let done = Command::new("etcdctl").arg(endpoint).args(order.split(' ')).output().unwrap();
    assert!(done.status.success(), "{order}: {done:?}");
}

async fn works(store: &dyn MetadataStore) {
    let (mut watch, large) = (store.watch("/a/b"), value(&"x".repeat(200_000)));
    store.put("/a/b", large.clone(), Expected::Any).await.unwrap();
    assert_eq!(store.get("/a/b").await.unwrap().unwrap().value, large);
    while !matches!(watch.next().await.unwrap(), Event::Created { .. } | Event::Modified { .. } | Event::Resync) {}
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn etcd_is_reached_over_tls() {
    let files = Files::new();
    let arguments = "--cert-file ~/server.pem --key-file ~/server.pem --trusted-ca-file ~/ca.pem --client-cert-auth \
                     --listen-client-urls https://127.0.0.1:PORT";
    let server = files.server(Kind::Etcd, arguments);
    // Nothing listens on the first endpoint.
    let address = format!("etcd:https://127.0.0.1:{},https://127.0.0.1:{}", servers::free_port(), server.port());
    let address: Address = address.parse().unwrap();
    let trusting = "useTls: true\ntlsTrustCertsFilePath: ~/ca.pem\n";
    let known = format!("{trusting}tlsCertificateFilePath: ~/client.pem\ntlsKeyFilePath: ~/client.pem\n");
    run(async {
        files.assert_connects(&address, &known).await;
        files.assert_connects(&address, &format!("{known}authority: etcd0")).await;
        files.assert_unreachable(&address, &format!("{known}authority: etcd1")).await;
        files.assert_unreachable(&address, trusting).await;
        files.assert_unreachable(&address, &known.replace("ca.pem", "others.pem")).await;
        files.is_refused(&server.address(), &known, "needs addresses with https://").await;
    });
}

/// A separate etcd stands in for the members that still have a leader.
#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn over_tls_an_etcd_member_without_a_leader_is_left() {
    let files = Files::new();
    let tls = "--cert-file ~/server.pem --key-file ~/server.pem --listen-client-urls https://127.0.0.1:PORT";
    let peers = [servers::free_port(), servers::free_port()].map(|port| format!("http://127.0.0.1:{port}"));
    let member = |index: usize| {
        let (own, all) = (&peers[index], format!("0={},1={}", peers[0], peers[1]));
        let urls = format!("--listen-peer-urls {own} --initial-advertise-peer-urls {own} --initial-cluster {all}");
        files.server(Kind::Etcd, &format!("{tls} --name {index} {urls}"))
    };
    let (first, mut second, separate) = (member(0), member(1), files.server(Kind::Etcd, tls));
    let address = format!("etcd:https://127.0.0.1:{},https://127.0.0.1:{}", first.port(), separate.port());
    run(within(async {
        let config = "useTls: true\ntlsTrustCertsFilePath: ~/ca.pem";
        // Wait for the election, or the client would start at the other server.
        let only_first = format!("etcd:https://127.0.0.1:{}", first.port()).parse().unwrap();
        files.connect(&only_first, config, 30).await.unwrap().close().await;
        let store = files.connect(&address.parse().unwrap(), config, 30).await.unwrap();
        store.put("/a", value("x"), Expected::Absent).await.unwrap();
        // The separate server stands for another member, so it must not be behind, as a restored store would be.
        let only_separate = format!("etcd:https://127.0.0.1:{}", separate.port()).parse().unwrap();
        let other = files.connect(&only_separate, config, 30).await.unwrap();
        other.put("/b", value("x"), Expected::Absent).await.unwrap();
        second.kill();
        until(async || matches!(store.exists("/a").await, Ok(false))).await;
    }));
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn etcd_client_authenticates_whenever_required() {
    let files = Files::new();
    let mut server = files.server(Kind::Etcd, "--bcrypt-cost 4");
    let address = server.address();
    let port = server.port();
    let order = |order: &str| etcdctl(port, order);
    let login = "user: hulse\npassword: secret";
    run(async {
        let early = files.assert_connects(&address, login).await;
        "user add root:root; user add hulse:secret; user add guest:guest; role add tree; user grant-role hulse tree; \
         role grant-permission tree --prefix=true readwrite /; auth enable"
            .split("; ")
            .for_each(order);
        within(works(&*early)).await;
        let store = files.assert_connects(&address, login).await;
        files.is_refused(&address, "", "user name is empty").await;
        files.is_refused(&address, "user: hulse\npassword: guess", "authentication failed").await;
        files.is_refused(&address, "user: guest\npassword: guest", "permission denied").await;
        // This invalidates every token.
        ["--user=root:root auth disable", "auth enable"].into_iter().for_each(order);
        within(works(&*store)).await;
        server.kill();
        server.start_again().await;
        within(until(async || store.exists("/a").await.is_ok())).await;
        within(works(&*store)).await;
    });
}

/// Only etcd 3.5.28 and later check the token of a renewal.
#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn an_idle_etcd_client_renews_its_lease_at_once_when_its_token_is_refused() {
    let files = Files::new();
    let server = files.server(Kind::Etcd, "--bcrypt-cost 4");
    files.write("config", "user: root\npassword: root");
    run(async {
        let options = ConnectOptions { config_path: Some(files.0.path().join("config")), ..options() };
        let store = within(connect(&server.address(), &options)).await.unwrap();
        let mut session = store.session();
        for order in ["user add root:root", "auth enable"] {
            etcdctl(server.port(), order);
        }
        let changed = tokio::time::timeout(options.session_timeout, session.changed()).await;
        assert!(changed.is_err(), "{:?}", session.current());
    });
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn zookeeper_is_reached_over_tls() {
    let files = Files::new();
    let arguments = "-Dzookeeper.serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory \
                     -Dzookeeper.ssl.keyStore.location=~/server.pem -Dzookeeper.ssl.trustStore.location=~/ca.pem";
    let mut server = files.server(Kind::ZooKeeper, arguments);
    let address = server.address();
    let by_other_name: Address = format!("zk:localhost:{}", server.port()).parse().unwrap();
    let trusting = "zookeeper.client.secure=true\nzookeeper.ssl.trustStore.location=~/ca.pem\n";
    let known = format!("{trusting}zookeeper.ssl.keyStore.location=~/client.pem\nzkEnableSecurity=true\n");
    run(async {
        let store = files.assert_connects(&address, &known).await;
        files.assert_unreachable(&address, trusting).await;
        let why = files.assert_unreachable(&address, &known.replace("ca.pem", "others.pem")).await;
        assert!(why.contains("UnknownIssuer"), "{why}");
        let why = files.assert_unreachable(&by_other_name, &known).await;
        assert!(why.contains("not valid for name"), "{why}");
        files.assert_connects(&by_other_name, &format!("{known}zookeeper.ssl.hostnameVerification=false")).await;
        server.kill();
        server.start_again().await;
        within(until(async || store.exists("/a").await.is_ok())).await;
        within(works(&*store)).await;
    });
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn zookeeper_nodes_are_restricted_to_their_creator() {
    let files = Files::new();
    let sections = [
        ("Server", "user_hulse=secret"),
        ("Client", "username=hulse password=secret"),
        ("Wrong", "username=hulse password=guess"),
    ];
    let module = "org.apache.zookeeper.server.auth.DigestLoginModule required";
    files.write("jaas", &sections.map(|(name, options)| format!("{name} {{ {module} {options}; }};\n")).concat());
    let sasl = "java.security.auth.login.config=~/jaas\n";
    let provider = "-Dzookeeper.authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider";
    let server = files.server(Kind::ZooKeeper, &format!("-D{sasl} {provider}"));
    let address = server.address();
    run(async {
        for login in [sasl, "zookeeper.digest=hulse:secret\n"] {
            let maker = files.assert_connects(&address, &format!("{login}zkEnableSecurity=true")).await;
            files.assert_connects(&address, login).await;
            for other_config in ["", "zookeeper.digest=hulse:guess"] {
                let other_client = files.connect(&address, other_config, 30).await.unwrap();
                for refused in
                    [other_client.get("/a/b").await.err(), other_client.delete("/a/b", Expected::Any).await.err()]
                {
                    assert!(format!("{refused:?}").contains("not authorized"), "{login}: {refused:?}");
                }
            }
            maker.delete_recursive("/a").await.unwrap();
        }
        files.is_refused(&address, &format!("{sasl}zookeeper.sasl.clientconfig=Wrong"), "authentication failed").await;
        files.is_refused(&address, "zkEnableSecurity=true", "no ZooKeeper credentials are configured").await;
    });
}
