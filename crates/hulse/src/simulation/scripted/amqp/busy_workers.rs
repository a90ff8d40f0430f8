//! Consumers without acknowledgements lose no job by not reading for a while.

use super::NONE;
use crate::simulation::protocols::amqp::*;
use crate::simulation::script::*;

/// The job is larger than the buffer of a socket.
fn large_job(number: usize) -> String {
    format!("{number:02}{}", "x".repeat(500_000))
}

async fn worker(server: &Server) -> Channel {
    let mut worker = server.amqp().await;
    worker.try_consume("jobs", NO_ACK, NONE).await.unwrap();
    worker
}

#[test]
fn busy_workers_stay_connected_while_others_wait_for_their_memory() {
    script(async || {
        // Messages for consumers have 6 MiB, which is too little for one job of each worker.
        let server = standalone("--amqp --memory-limit=64M").await;
        let mut producer = server.amqp().await;
        producer.declare("jobs", NONE).await;
        let mut workers = join_all((0..20).map(|_| worker(&server))).await;
        producer.publish("jobs", (0..30).map(large_job)).await;
        wait(12 * SECOND).await;
        let mut done = Vec::new();
        until(async || {
            let deliveries = join_all(workers.iter_mut().map(Channel::deliveries)).await;
            done.extend(deliveries.into_iter().flatten().map(|delivery| delivery.content.body));
            done.len() >= 30
        })
        .await;
        done.sort();
        assert!(done == Vec::from_iter((0..30).map(large_job)));
    });
}

#[test]
fn a_job_that_was_not_written_whole_returns_to_its_queue() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut producer = server.amqp().await;
        producer.declare("jobs", NONE).await;
        let vanishing = worker(&server).await;
        producer.publish("jobs", ["written".to_owned(), large_job(1)]).await;
        wait(SECOND).await;
        drop(vanishing);
        until_equal(async || producer.ready("jobs").await, 1).await;
        assert!(worker(&server).await.bodies(1).await == [large_job(1)]);
    });
}
