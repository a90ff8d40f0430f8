//! Workers that do not read for a while stay connected, lose no job, and get none twice.

use futures_util::future::join;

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
    for prefetch in [None, Some(4)] {
        // Messages for consumers have 6 MiB.
        script(async move || check_busy_workers(&standalone("--amqp --memory-limit=64M").await, 20, prefetch).await);
    }
}

#[test]
fn busy_workers_stay_connected_to_a_node_that_does_not_own_their_queue() {
    for prefetch in [None, Some(4)] {
        script(async move || {
            announce("connection lost");
            // Messages for consumers have 14 MiB.
            let servers: [Server; 2] = nodes("--amqp --memory-limit=128M").await;
            servers[0].amqp().await.declare("jobs", NONE).await;
            let found = servers[0].get("/lookup/v2/topic/persistent/public/default/jobs").await;
            let is_owner = |node: &Server| found["brokerUrl"].as_str().unwrap().contains(&format!("{}:", node.host()));
            check_busy_workers(servers.iter().find(|node| !is_owner(node)).unwrap(), 40, prefetch).await;
            announce_the_final_stop();
        });
    }
}

/// The memory is too little for one job of each worker. Without a `prefetch`, they acknowledge nothing.
async fn check_busy_workers(server: &Server, count: usize, prefetch: Option<u8>) {
    runtime::simulation::speed_up_network();
    let (mut producer, mut workers, jobs) = (server.amqp().await, Vec::new(), 2 * count);
    producer.declare("jobs", NONE).await;
    for _ in 0..count {
        let mut worker = server.amqp().await;
        worker.limit_prefetch(prefetch.unwrap_or(0)).await;
        worker.try_consume("jobs", if prefetch.is_some() { 0 } else { NO_ACK }, NONE).await.unwrap();
        workers.push(worker);
    }
    producer.publish("jobs", (0..jobs).map(large_job)).await;
    wait(12 * SECOND).await;
    assert!(server.metric("hulse_spilled_bytes", &[]).await > 0.0);
    let mut done = Vec::new();
    until(async || {
        let deliveries = join_all(workers.iter_mut().map(Channel::deliveries)).await;
        for (worker, deliveries) in workers.iter_mut().zip(deliveries) {
            assert!(deliveries.is_sorted_by(|one, next| one.content.body < next.content.body));
            for Delivery { tag, is_redelivered, content } in deliveries {
                assert!(!is_redelivered);
                if prefetch.is_some() {
                    worker.acknowledge(tag).await;
                }
                done.push(content.body);
            }
        }
        done.len() >= jobs
    })
    .await;
    done.sort();
    assert!(done == Vec::from_iter((0..jobs).map(large_job)));
    assert_eq!((producer.ready("jobs").await, server.metric("hulse_spilled_bytes", &[]).await), (0, 0.0));
}

#[test]
fn a_stop_gives_a_busy_worker_each_job_once() {
    for pause in [200 * MILLISECOND, 3 * SECOND] {
        script(async move || {
            let server = standalone("--amqp").await;
            assert_eq!(jobs_around_a_stop(&server, pause).await, Vec::from_iter(0..SMALL_JOBS));
        });
    }
}

#[test]
fn a_stop_loses_no_job_in_the_tls_buffer_of_a_busy_worker() {
    for pause in [200 * MILLISECOND, 3 * SECOND] {
        script(async move || {
            announce_fault(warnings::ABSENT_NODE);
            let mut jobs = jobs_around_a_stop(&reference("").await.nodes[0], pause).await;
            // Of the last write to TLS, it is not known how much has reached the socket.
            assert!(jobs.len() <= SMALL_JOBS + 2, "{jobs:?}");
            jobs.dedup();
            assert_eq!(jobs, Vec::from_iter(0..SMALL_JOBS));
        });
    }
}

const SMALL_JOBS: usize = 40;

/// Stops the server of a worker that begins to read after `pause`. Returns the sorted numbers of the jobs that it gets,
/// and that another one gets after the next start.
async fn jobs_around_a_stop(server: &Server, pause: Duration) -> Vec<usize> {
    let mut producer = server.amqp().await;
    producer.declare("jobs", NONE).await;
    producer.publish("jobs", (0..SMALL_JOBS).map(|number| large_job(number)[..50_000].to_owned())).await;
    let busy = worker(server).await;
    wait(2 * SECOND).await;
    let reading = async {
        wait(pause).await;
        busy.bodies_until_end().await
    };
    let ((), mut jobs) = join(server.stop(), reading).await;
    assert!((1..SMALL_JOBS).contains(&jobs.len()), "{}", jobs.len());
    server.start().await;
    let mut next = worker(server).await;
    jobs.extend(next.bodies(1).await);
    jobs.extend(next.deliveries().await.into_iter().map(|delivery| delivery.content.body));
    let mut numbers = Vec::from_iter(jobs.iter().map(|job| job[..2].parse::<usize>().unwrap()));
    numbers.sort_unstable();
    numbers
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
