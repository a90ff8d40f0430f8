//! Servers inside the process of the test.

use hulse::Server;

use crate::{first_message, send};

const RETENTION: [(&str, &str); 2] = [("defaultRetentionTimeInMinutes", "-1"), ("defaultRetentionSizeInMB", "-1")];

#[cfg(all(feature = "kafka", feature = "mqtt", feature = "amqp", feature = "rocketmq"))]
#[tokio::test]
async fn servers_of_one_process_are_separate() {
    let (first, second) = (Server::start(&[]).unwrap(), Server::start(&[("mqttListeners", "")]).unwrap());
    for address in [first.kafka_bootstrap_servers(), first.mqtt_url(), first.amqp_url(), first.rocketmq_name_server()] {
        std::net::TcpStream::connect(address.unwrap().rsplit('/').next().unwrap()).unwrap();
    }
    assert_eq!(second.mqtt_url(), None);
    send(first.pulsar_url(), "t", "first").await;
    send(second.pulsar_url(), "t", "second").await;
    drop(first);
    assert_eq!(first_message(second.pulsar_url(), "t").await, "second");
}

#[tokio::test]
async fn a_directory_serves_one_server_after_another() {
    let directory = tempfile::tempdir().unwrap();
    let start = || Server::start_in(&directory, &RETENTION);
    let server = start().unwrap();
    send(server.pulsar_url(), "t", "kept").await;
    let refused = start().unwrap_err().to_string();
    assert!(refused.contains(&format!("pid {}", std::process::id())), "{refused}");
    drop(server);
    assert_eq!(first_message(start().unwrap().pulsar_url(), "t").await, "kept");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_dropped_server_keeps_no_file_open() {
    let directory = tempfile::tempdir().unwrap();
    send(Server::start_in(&directory, &[]).unwrap().pulsar_url(), "t", "x").await;
    let open_files = || {
        let files = std::fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|entry| entry.path().read_link());
        Vec::from_iter(files.filter(|file| file.starts_with(&directory)))
    };
    let began = std::time::Instant::now();
    while !open_files().is_empty() {
        assert!(began.elapsed() < crate::WITHIN, "{:?}", open_files());
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

#[test]
fn a_bad_setting_is_named() {
    for (key, value) in [("numIOThreads", "many"), ("functionsWorkerEnabled", "true")] {
        let refused = Server::start(&[(key, value)]).unwrap_err().to_string();
        assert!(refused.contains(key), "{refused}");
    }
}
