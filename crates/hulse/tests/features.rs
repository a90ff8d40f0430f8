//! What a server does with and without each Cargo feature. `cargo xtask test long` runs these tests without any.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use hulse::Server;

use crate::{first_message, send};

#[tokio::test]
async fn a_server_passes_a_message_and_serves_what_is_built() {
    let server = Server::start(&[]).unwrap();
    send(server.pulsar_url(), "t", "hello").await;
    assert_eq!(first_message(server.pulsar_url(), "t").await, "hello");

    let addresses =
        [server.kafka_bootstrap_servers(), server.mqtt_url(), server.amqp_url(), server.rocketmq_name_server()];
    let built = [cfg!(feature = "kafka"), cfg!(feature = "mqtt"), cfg!(feature = "amqp"), cfg!(feature = "rocketmq")];
    assert_eq!(addresses.map(|address| address.is_some()), built);

    let mut socket = TcpStream::connect(server.http_url().trim_start_matches("http://")).unwrap();
    socket.write_all(b"GET /admin/v2/clusters HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    let (status, text) = if cfg!(feature = "http") { ("200", "standalone") } else { ("501", "feature `http`") };
    assert!(response.starts_with(&format!("HTTP/1.1 {status}")) && response.contains(text), "{response}");
}

#[test]
fn a_key_is_refused_if_its_feature_is_not_built() {
    for (feature, is_built, key, value) in [
        ("kafka", cfg!(feature = "kafka"), "offsetsTopicNumPartitions", "1"),
        ("mqtt", cfg!(feature = "mqtt"), "mqttListeners", "mqtt://127.0.0.1:0"),
        ("amqp", cfg!(feature = "amqp"), "amqpListeners", "amqp://127.0.0.1:0"),
        ("rocketmq", cfg!(feature = "rocketmq"), "rocketmqListeners", "rocketmq://127.0.0.1:0"),
        ("http", cfg!(feature = "http"), "consoleReadOnly", "true"),
        ("tiered-storage", cfg!(feature = "tiered-storage"), "managedLedgerOffloadDriver", "filesystem"),
    ] {
        // The second setting is refused later, so that no server has to start.
        let refused = Server::start(&[(key, value), ("numIOThreads", "many")]).unwrap_err().to_string();
        let expected = if is_built { ["numIOThreads", "many"] } else { [key, feature] };
        assert!(expected.iter().all(|word| refused.contains(word)), "{refused}");
    }
}
