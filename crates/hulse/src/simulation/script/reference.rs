//! The reference deployment: three nodes with TLS on every port, authentication and authorization.
//!
//! The metadata store is a model without users, so only `tests/e2e/support/reference.py` has an etcd with its own user.

use std::cell::Cell;

use futures_util::future::try_join_all;
use tempfile::TempDir;
use tls::{ClientSettings, ClientTls};

use super::{SECOND, Server, TOKENS, announce, json, nodes, token, wait};
use crate::simulation::clients::{Stream, Workload};
use crate::simulation::cluster::{Cluster, NAMESPACE, Region, TENANT};
use crate::simulation::protocols::Access;
use crate::simulation::{in_time, run_all};

/// The role of all clients. It may only produce and consume, in `public/default`, in the namespace of the load, and
/// in `pulsar/system`, which transactions need.
const APP: &str = "app";

/// TLS takes the place of plaintext on the usual ports.
const KEYS: &str = "brokerServicePort= webServicePort= brokerServicePortTls=6650 webServicePortTls=8080
    kafkaListeners=SASL_SSL://HOST:9092 mqttListeners=mqtt+ssl://HOST:1883 amqpListeners=amqp+ssl://HOST:5672
    rocketmqListeners=rocketmq+ssl://HOST:9876 transactionCoordinatorEnabled=true
    tlsCertificateFilePath=FOLDER/cert.pem tlsKeyFilePath=FOLDER/key.pem
    brokerClientTlsEnabled=true brokerClientTrustCertsFilePath=FOLDER/cert.pem
    brokerClientAuthenticationPlugin=org.apache.pulsar.client.impl.auth.AuthenticationToken
    brokerClientAuthenticationParameters=file://FOLDER/admin.token
    bookkeeperTLSClientAuthentication=true bookkeeperTLSTrustCertsFilePath=FOLDER/cert.pem
    tlsProviderFactoryClass=org.apache.bookkeeper.tls.TLSContextFactory tlsKeyStoreType=PEM onlySecureClientsAllowed=true
    tlsCertificatePath=FOLDER/cert.pem tlsKeyStore=FOLDER/key.pem clientTrustStore=FOLDER/cert.pem";

/// An Ed25519 key in PKCS8, up to its 32 bytes. The signatures of other keys vary in length, and with them the history.
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The operator of each node is the superuser, and its clients log in as [`APP`].
pub(crate) struct Reference {
    pub(crate) nodes: [Server; 3],
    cluster: Cluster,
}

thread_local! {
    /// The nodes need these files until they are stopped, which is after the end of the script.
    static SECRETS: TempDir = tempfile::tempdir().unwrap();
}

/// Starts the reference deployment, which must be the only servers of its script. The `settings` are as for [`nodes`].
pub(crate) async fn reference(settings: &str) -> Reference {
    let folder = SECRETS.with(|folder| folder.path().to_owned());
    let key = rcgen::KeyPair::try_from([KEY_PREFIX, &[7; 32]].concat()).unwrap();
    let names = ["127.0.1.1", "127.0.1.2", "127.0.1.3"].map(str::to_owned);
    let certificate = rcgen::CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
    for (name, text) in
        [("cert.pem", certificate.pem()), ("key.pem", key.serialize_pem()), ("admin.token", token("admin"))]
    {
        std::fs::write(folder.join(name), text).unwrap();
    }
    let tls = ClientTls::new(ClientSettings { trusted: Some(folder.join("cert.pem")), ..ClientSettings::default() });
    Access { tls: tls.unwrap(), token: token(APP) }.set();

    announce("make the store demand credentials");
    let keys = KEYS.replace("FOLDER", folder.to_str().unwrap());
    let nodes: [Server; 3] = nodes(&format!("{TOKENS} {keys} {settings}")).await;
    let clusters = nodes[0].get("clusters").await;
    nodes[0].put(&format!("tenants/{TENANT}"), json!({"allowedClusters": clusters})).await;
    nodes[0].put(&format!("namespaces/{NAMESPACE}"), ()).await;
    for namespace in ["public/default", NAMESPACE, "pulsar/system"] {
        nodes[0].post(&format!("namespaces/{namespace}/permissions/{APP}"), ["produce", "consume"]).await;
    }
    // The other nodes learn of the grants.
    wait(SECOND).await;
    let cluster = Cluster::of(Region::of_nodes("hulse", nodes.iter().map(Server::node).collect()));
    Reference { nodes, cluster }
}

impl Reference {
    /// Performs the `steps` while clients of all five protocols publish and consume, also in transactions.
    ///
    /// Afterwards all clients must resume, and no confirmed message may be lost, altered or reordered. The topics have
    /// fixed names, so a script can call this only once.
    pub(crate) async fn under_load<T>(&self, steps: impl Future<Output = T>) -> T {
        let opening = try_join_all(Workload::ALL.map(|workload| Stream::open(&self.cluster, workload)));
        let streams = in_time("subscribing", opening).await.unwrap().unwrap();
        let is_calm = Cell::new(false);
        let steps = async {
            let result = steps.await;
            is_calm.set(true);
            Ok(result)
        };
        let (result, ()) = tokio::try_join!(steps, run_all(streams.iter().map(|stream| stream.run(&is_calm)))).unwrap();
        run_all(streams.into_iter().map(Stream::audit)).await.unwrap();
        result
    }
}
