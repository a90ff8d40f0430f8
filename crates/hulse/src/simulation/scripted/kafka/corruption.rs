//! What a consumer gets of a partition with a corrupt batch that has no other replica.

use disk::{Disk as _, OpenMode};
use kafka_protocol::ResponseError::CorruptMessage;

use super::{compact, start};
use crate::simulation::protocols::kafka::Connection;
use crate::simulation::script::*;

const BATCHES: i64 = 5;

fn value_of(batch: i64) -> String {
    format!("the value of batch {batch}")
}

/// Flips a bit wherever the disk has this text.
fn damage(server: &Server, text: &str) {
    let disk = server.disk();
    for (path, len) in disk.files() {
        let mut bytes = vec![0; len as usize];
        disk.open(&path, OpenMode::Read).unwrap().read_at(&mut bytes, 0).unwrap();
        for (offset, _) in bytes.windows(text.len()).enumerate().filter(|(_, found)| *found == text.as_bytes()) {
            disk.flip_bit(&path, offset as u64, 0).unwrap();
        }
    }
}

async fn write_batches(kafka: &mut Connection) {
    for batch in 0..BATCHES {
        kafka.produce("t", &[(format!("a{batch}"), value_of(batch)), (format!("b{batch}"), "second".to_owned())]).await;
    }
}

/// Restarts the server, adds one record, damages a batch, and checks what a consumer gets before it, of it and after it.
async fn check_damage(server: &Server, corrupt: i64) -> Connection {
    server.stop().await;
    server.start().await;
    let mut kafka = server.kafka().await;
    kafka.produce("t", &[("c", "later")]).await;
    announce("entry is corrupt");
    announce("cannot serve a Kafka consumer");
    damage(server, &value_of(corrupt));

    if corrupt > 0 {
        assert_eq!(kafka.read_some("t", 0).await as i64, 2 * corrupt);
    }
    // `OFFSET_OUT_OF_RANGE` would send the consumer to the end of the log.
    for offset in [2 * corrupt, 2 * corrupt + 1] {
        assert_eq!(kafka.try_fetch("t", offset).await, Err(CorruptMessage), "{offset}");
    }
    assert!(is_logged("cannot serve a Kafka consumer topic=persistent://public/default/t-partition-0"));
    let next = 2 * corrupt + 2;
    assert_eq!(kafka.read("t", next).await.len() as i64, 2 * BATCHES + 1 - next);
    kafka
}

#[test]
fn a_corrupt_batch_is_reported_and_those_around_it_are_delivered() {
    for corrupt in [0, 2, BATCHES - 1] {
        script(async move || {
            let (server, mut kafka) = start("retention.ms=-1").await;
            write_batches(&mut kafka).await;
            let mut kafka = check_damage(&server, corrupt).await;
            let next = 2 * corrupt + 2;
            assert_eq!(kafka.log_start("t").await, if corrupt == 0 { next } else { 0 });
            assert_eq!(kafka.delete_records("t", next).await, Ok(()));
            assert_eq!(kafka.log_start("t").await, next);
        });
    }
}

#[test]
fn a_consumer_gets_past_a_corrupt_batch_of_a_compacted_topic() {
    for corrupt in [0, 2] {
        script(async move || {
            let (server, mut kafka) = start("cleanup.policy=compact").await;
            write_batches(&mut kafka).await;
            compact(&server).await;
            check_damage(&server, corrupt).await;
        });
    }
}
