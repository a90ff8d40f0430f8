use std::io::Cursor;
use std::time::Duration;

use bytes::Bytes;
use metadata::{Expected, MemoryStore};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

use super::*;

const SERVICE: Service = Service { name: "s", version: 1, key: "sListeners", allows_plaintext: false };

fn config(host: &str) -> BrokerConfig {
    BrokerConfig {
        broker_id: format!("{host}:8080"),
        web_service_url: format!("http://{host}:8080"),
        service_url: format!("pulsar://{host}:6650"),
        ..BrokerConfig::default()
    }
}

fn unregistered(store: &MemoryStore, host: &str) -> Peers {
    let peers = Peers::new(
        &config(host),
        Arc::new(store.connect()),
        None,
        broker::PeerLiveness::default(),
        Arc::default(),
        <_>::default(),
    );
    peers.offer(&SERVICE, Offer::default());
    peers
}

async fn registered(store: &MemoryStore, host: &str) -> (Peers, Registration) {
    let peers = unregistered(store, host);
    let registration = peers.register().await;
    (peers, registration)
}

/// Runs the caller's side against a callee whose key is `key`.
async fn introduce(from: &Peers, service: &Service, key: &[u8], mut socket: DuplexStream) -> Result<(), Problem> {
    from.0.identity.introduce(&mut socket, service, key, [7; 32]).await?;
    wire::write_frame(&mut socket, &[], b"opening").await
}

/// Returns the caller's error, or "accepted".
async fn outcome(from: &Peers, service: &Service, key: &[u8], to: &Peers) -> String {
    let (near, mut far) = duplex(4096);
    match tokio::join!(introduce(from, service, key, near), to.accept(&mut far)) {
        (Ok(()), Ok(accepted)) if accepted == (Accepted { service: "s".into(), opening: "opening".into() }) => {
            "accepted".to_owned()
        }
        (Err(problem), Err(_)) => problem.to_string(),
        other => panic!("the sides disagree: {other:?}"),
    }
}

#[test]
fn golden_registration() {
    let golden = r#"{"version":1,"webServiceUrl":"http://b:8080","webServiceUrlTls":null,"publicKey":"AQID","services":{"s":{"version":2,"ports":[{"address":"b:6651","tls":true}],"advertised":{"SSL":{"host":"b","port":9093}}}}}"#;
    let advertised = [("SSL".to_owned(), Address { host: "b".to_owned(), port: 9093 })].into();
    let offer = Offer { ports: PeerPort::of_url("pulsar+ssl://b:6651").into_iter().collect(), advertised };
    let mut record = Record::new(&config("b"), &[1, 2, 3]);
    record.services.insert("s".to_owned(), Offered { version: 2, offer });
    assert_eq!(record.encode(), golden);
    assert_eq!(Record::decode(golden.as_bytes()), Some(record));
    assert_eq!(Record::decode(golden.replacen(":1,", ":2,", 1).as_bytes()), None);
}

/// Brokers of different releases exchange these bytes during a rolling upgrade.
#[tokio::test]
async fn golden_handshake() {
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    let [caller, callee] = [1, 2].map(|seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap());
    let (key, hello) = (callee.public_key().as_ref(), [&b"\x0a\x01a\x12\x01s\x18\x01\x22\x20"[..], &[7; 32]].concat());
    let sign = |pair: &Ed25519KeyPair, role: &str| pair.sign(&[role.as_bytes(), key, &[9; 32], &hello].concat());
    let (by_caller, by_callee) = (sign(&caller, "hulse peers 1 caller"), sign(&callee, "hulse peers 1 callee"));
    let (mut near, mut far) = duplex(4096);
    far.write_all(&[&b"\0\0\0\x21\0"[..], &[9; 32], b"\0\0\0\x41\0", by_callee.as_ref()].concat()).await.unwrap();
    Identity::new("a".to_owned(), [1; 32]).introduce(&mut near, &SERVICE, key, [7; 32]).await.unwrap();
    drop(near);
    let mut sent = Vec::new();
    far.read_to_end(&mut sent).await.unwrap();
    assert_eq!(sent, [&b"\xb7HP\x01\0\0\0\x2a"[..], &hello, b"\0\0\0\x40", by_caller.as_ref()].concat());
    assert_eq!(answer_header(Err(2)), *b"\0\0\0\x03\x01");
}

#[tokio::test]
async fn only_a_registered_broker_is_accepted() {
    let store = MemoryStore::new();
    let ((a, _a), (b, _b), (c, withdrawn)) =
        (registered(&store, "a").await, registered(&store, "b").await, registered(&store, "c").await);
    let key = b.0.identity.public_key();
    assert_eq!(outcome(&c, &SERVICE, key, &b).await, "accepted");
    withdrawn.withdraw().await;
    let wrong_key = "not that of a registered broker";
    for (from, service, key, expected) in [
        (&a, &SERVICE, key, "accepted"),
        (&c, &SERVICE, key, wrong_key),
        (&unregistered(&store, "stranger"), &SERVICE, key, wrong_key),
        (&unregistered(&store, "a"), &SERVICE, key, wrong_key),
        // A signature for another callee cannot be passed on.
        (&a, &SERVICE, c.0.identity.public_key(), wrong_key),
        (&a, &Service { version: 2, ..SERVICE }, key, "version 2 of `s`, and the callee version 1"),
        (&a, &Service { name: "other", ..SERVICE }, key, "does not offer"),
    ] {
        let found = outcome(from, service, key, &b).await;
        assert!(found.contains(expected), "{found}");
    }
    let (restarted, _restarted) = registered(&store, "a").await;
    assert_eq!(outcome(&restarted, &SERVICE, key, &b).await, "accepted");
}

#[tokio::test(start_paused = true)]
async fn a_handshake_with_any_bit_changed_fails() {
    async fn pass(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, flip: Option<(usize, u8)>) {
        for at in 0.. {
            let Ok(byte) = from.read_u8().await else { break };
            let _ = to.write_u8(byte ^ flip.filter(|(place, _)| *place == at).map_or(0, |(_, bit)| bit)).await;
        }
        let _ = to.shutdown().await;
    }
    let store = MemoryStore::new();
    let ((a, _a), (b, _b)) = (registered(&store, "a").await, registered(&store, "b").await);
    let mut random = StdRng::seed_from_u64(1);
    // The caller's handshake has 123 bytes, and the callee's 106. The last round changes nothing.
    for place in 0..=123 + 106_usize {
        let bit = 1_u8 << random.random_range(0..8);
        let up = (place < 123).then_some((place, bit));
        let down = (123..123 + 106).contains(&place).then(|| (place - 123, bit));
        let ((near, left), (right, mut far)) = (duplex(4096), duplex(4096));
        let ((from_a, to_a), (from_b, to_b)) = (tokio::io::split(left), tokio::io::split(right));
        let b = &b;
        let (_, accepted, ..) = tokio::join!(
            introduce(&a, &SERVICE, b.0.identity.public_key(), near),
            async move { b.accept(&mut far).await },
            pass(from_a, to_b, up),
            pass(from_b, to_a, down),
        );
        assert_eq!(accepted.is_ok(), up.is_none() && down.is_none(), "byte {place}: {accepted:?}");
    }
}

#[tokio::test]
async fn answers_are_read_whole_or_not_at_all() {
    let mut random = StdRng::seed_from_u64(2);
    for _ in 0..500 {
        let body: Vec<u8> = (0..random.random_range(0..300)).map(|_| random.random()).collect();
        let mut written = Cursor::new(Vec::new());
        wire::write_answer(&mut written, Ok(&body)).await.unwrap();
        let bytes = written.into_inner();
        let read = async |bytes: &[u8], max| wire::read_answer(&mut Cursor::new(bytes.to_vec()), max).await;
        assert_eq!(read(&[&bytes[..], b"next"].concat(), body.len() + 1).await.unwrap(), body);
        assert!(matches!(read(&bytes, body.len()).await, Err(Problem::TooLarge { .. })));
        assert!(matches!(read(&bytes[..random.random_range(0..bytes.len())], 1000).await, Err(Problem::Io(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stranger_gets_little_time_and_memory() {
    let peers = unregistered(&MemoryStore::new(), "b");
    for (sent, expected) in [
        (&b"\xb7HP\x01\0\0"[..], "no answer within 10s"),
        (b"\xb7HP\x01\x7f\0\0\0", "exceeds the limit of 2048 bytes"),
        (b"\xb7HP\x02\0\0\0\0", "version 2 of the protocol"),
        (b"\xb7xx\x01", "malformed"),
    ] {
        let (mut near, mut far) = duplex(4096);
        near.write_all(sent).await.unwrap();
        let found = peers.accept(&mut far).await.unwrap_err().to_string();
        assert!(found.contains(expected), "{found}");
    }
}

#[test]
fn the_port_follows_the_settings_for_tls() {
    let lenient = Service { allows_plaintext: true, ..SERVICE };
    for (urls, service, has_tls, expected) in [
        ("pulsar://plain pulsar+ssl://secure", &SERVICE, true, "secure"),
        ("pulsar+ssl://secure pulsar://plain", &SERVICE, false, "plain"),
        ("pulsar://plain", &lenient, true, "plain"),
        ("pulsar://plain", &SERVICE, true, "open a TLS port there"),
        ("pulsar+ssl://secure", &lenient, false, "set brokerClientTlsEnabled=true"),
        ("pulsar://plain", &Service { name: "other", ..SERVICE }, false, "set sListeners on every broker"),
    ] {
        let offer = Offer { ports: urls.split(' ').filter_map(PeerPort::of_url).collect(), ..Offer::default() };
        let mut record = Record::new(&config("b"), &[]);
        record.services.insert("s".to_owned(), Offered { version: 1, offer });
        let member = Member { id: "b".to_owned(), is_serving: true, left_at: None, record };
        let found =
            member.port(service, has_tls).map_or_else(|problem| problem.to_string(), |port| port.address.clone());
        assert!(found.contains(expected), "{urls}: {found}");
    }
}

#[tokio::test]
async fn an_owner_that_is_not_registered_is_not_called() {
    let owner = Owner { url: "http://old:8080".to_owned(), url_tls: None };
    let error = unregistered(&MemoryStore::new(), "a").call(&SERVICE, &owner, b"").await.unwrap_err();
    assert!(matches!(error.problem, Problem::NotRegistered), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_lost_node_comes_back() {
    let (store, path) = (MemoryStore::new(), "/hulse/brokers/a:8080");
    let _a = registered(&store, "a").await;
    let (before, mut watch) = (store.get(path).await.unwrap().unwrap().value, store.watch(path));
    store.delete(path, Expected::Any).await.unwrap();
    while store.get(path).await.unwrap().is_none_or(|node| node.value != before) {
        tokio::time::timeout(Duration::from_secs(60), watch.next()).await.unwrap();
    }
}

#[tokio::test]
async fn old_secrets_leave_with_the_last_old_broker() {
    let store = MemoryStore::new();
    let name = |host: &str| format!("http%3A%2F%2F{host}%3A8080");
    for host in ["a", "b", "gone"] {
        for root in ["/mqtt/brokers", "/rocketmq/brokers"] {
            store.put(&format!("{root}/{}", name(host)), Bytes::new(), Expected::Any).await.unwrap();
        }
    }
    for host in ["a", "b", "java"] {
        let report = format!(r#"{{"webServiceUrl":"http://{host}:8080"}}"#);
        store.put(&format!("/loadbalance/brokers/{host}:8080"), report.into(), Expected::Any).await.unwrap();
    }
    for (upgraded, left) in [("a", vec![name("b"), name("gone")]), ("b", vec![])] {
        registered(&store, upgraded).await;
        assert_eq!(store.children("/mqtt/brokers").await.unwrap(), left);
        assert_eq!(store.children("/rocketmq/brokers").await.unwrap(), left);
    }
}
