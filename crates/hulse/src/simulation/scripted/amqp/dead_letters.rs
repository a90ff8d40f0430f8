//! What waits for a held dead letter queue is charged to its tenant, stops no other queue, and is not lost.

use super::{NONE, dead_letters_to};
use crate::simulation::protocols::amqp::*;
use crate::simulation::script::*;

const QUOTA: &str = "dead/backlogQuota";
const HOLD: &str = "producer_request_hold";

/// Returns a server whose queue `dead` has one message, and is held by its backlog quota.
async fn with_held_queue(policy: &str) -> (Server, Channel) {
    let server = standalone("--amqp --memory-limit=128M backlogQuotaCheckIntervalInSeconds=1").await;
    let mut channel = server.amqp().await;
    channel.declare("dead", NONE).await;
    channel.publish("dead", ["first"]).await;
    server.post(&topic(QUOTA), json!({"limitSize": 1, "limitTime": -1, "policy": policy})).await;
    wait(2 * SECOND).await;
    (server, channel)
}

fn expiring(body: &str, ttl_ms: u32) -> Content {
    Content { expiration: Some(ttl_ms.to_string()), ..Content::new(body) }
}

async fn charged_bytes(server: &Server) -> u64 {
    server.metric_sum("hulse_client_memory_bytes", &[]).await
}

#[test]
fn a_held_dead_letter_queue_stops_neither_the_clients_of_its_source_nor_other_dead_letters() {
    script(async || {
        let (server, mut channel) = with_held_queue(HOLD).await;
        channel.declare("free", NONE).await;
        for (queue, target) in [("q", "dead"), ("other", "free")] {
            channel.declare(queue, dead_letters_to(target)).await;
        }
        channel.try_publish("", "q", &expiring("expired", 1000)).await.unwrap();
        channel.publish("q", ["alive"]).await;
        wait(3 * SECOND).await;
        let began = Instant::now();
        assert_eq!(channel.ready("q").await, 1);
        assert_eq!(channel.get("q").await.unwrap().content.body, "alive");
        channel.consume("q").await;
        channel.try_publish("", "other", &expiring("beside", 1)).await.unwrap();
        channel.consume("free").await;
        assert_eq!(channel.bodies(1).await, ["beside"]);
        assert!(began.elapsed() < 4 * SECOND, "{:?}", began.elapsed());
        server.delete(&topic(QUOTA)).await;
        channel.consume("dead").await;
        assert_eq!(channel.bodies(2).await, ["first", "expired"]);
    });
}

#[test]
fn expired_messages_that_wait_for_their_dead_letter_queue_leave_their_tenant_memory_for_deliveries() {
    script(async || {
        announce("cannot enforce the limits of an AMQP queue");
        let (server, mut channel) = with_held_queue(HOLD).await;
        let content = expiring(&"x".repeat(100_000), 10_000);
        for queue in numbers(0..8) {
            channel.declare(&queue, dead_letters_to("dead")).await;
            for _ in 0..20 {
                channel.try_publish("", &queue, &content).await.unwrap();
            }
        }
        // Each sweep has given up once. The messages and their dead letters would take 32 MB, and the share is 17 MB.
        wait(55 * SECOND).await;
        let charged = charged_bytes(&server).await;
        assert!((1_000_000..13_000_000).contains(&charged), "{charged}");
        server.delete(&topic(QUOTA)).await;
        until_equal(async || channel.ready("dead").await, 161).await;
        until(async || charged_bytes(&server).await < 100_000).await;
    });
}

#[test]
fn rejected_messages_stay_charged_until_their_dead_letters_are_stored() {
    script(async || {
        let (server, mut channel) = with_held_queue(HOLD).await;
        channel.declare("q", dead_letters_to("dead")).await;
        channel.publish("q", vec!["x".repeat(100_000); 10]).await;
        channel.consume("q").await;
        channel.bodies(10).await;
        for tag in 1..=10 {
            channel.reject(tag).await;
        }
        wait(5 * SECOND).await;
        let charged = charged_bytes(&server).await;
        assert!(charged > 900_000, "{charged}");
        server.delete(&topic(QUOTA)).await;
        until_equal(async || channel.ready("dead").await, 11).await;
        until(async || charged_bytes(&server).await < 100_000).await;
    });
}

#[test]
fn dead_letters_that_wait_for_a_held_queue_are_not_repeated_in_the_others() {
    for policy in ["producer_exception", HOLD] {
        script(async move || {
            announce("cannot enforce the limits of an AMQP queue");
            let (server, mut channel) = with_held_queue(policy).await;
            channel.declare("free", NONE).await;
            channel.declare("q", json!({"x-dead-letter-exchange": "amq.direct"})).await;
            channel.bind("q", "amq.fanout", "").await;
            for (queue, key) in [("dead", "both"), ("free", "both"), ("free", "one")] {
                channel.bind(queue, "amq.direct", key).await;
            }
            for key in ["one", "both", "one"] {
                channel.try_publish("amq.fanout", key, &expiring(key, 1000)).await.unwrap();
            }
            // With either policy, the sweep has failed and begun again.
            wait(45 * SECOND).await;
            assert_eq!([channel.ready("dead").await, channel.ready("free").await], [1, 3], "{policy}");
            server.delete(&topic(QUOTA)).await;
            until_equal(async || channel.ready("dead").await, 2).await;
            until_equal(async || channel.ready("q").await, 0).await;
            assert_eq!(channel.ready("free").await, 3, "{policy}");
        });
    }
}

#[test]
fn a_purge_on_any_broker_drops_no_overdue_message_whose_dead_letter_cannot_be_stored() {
    script(async || {
        announce("cannot enforce the limits of an AMQP queue");
        let servers: [Server; 3] = nodes("--amqp backlogQuotaCheckIntervalInSeconds=1").await;
        let mut channel = servers[0].amqp().await;
        channel.declare("dead", NONE).await;
        channel.declare("q", dead_letters_to("dead")).await;
        channel.publish("dead", ["first"]).await;
        servers[0].post(&topic(QUOTA), json!({"limitSize": 1, "limitTime": -1, "policy": "producer_exception"})).await;
        wait(2 * SECOND).await;
        channel.try_publish("", "q", &expiring("expired", 1000)).await.unwrap();
        channel.publish("q", ["alive"]).await;
        wait(3 * SECOND).await;
        for server in &servers {
            assert_eq!(server.amqp().await.try_purge("q").await, Err(406));
        }
        servers[0].delete(&topic(QUOTA)).await;
        until_equal(async || servers[1].amqp().await.try_purge("q").await, Ok(())).await;
        assert_eq!([channel.ready("dead").await, channel.ready("q").await], [2, 0]);
        announce_the_final_stop();
    });
}

#[test]
fn a_publisher_is_blocked_while_the_broker_does_not_read_from_it() {
    script(async || {
        let (server, _idle) = with_held_queue(HOLD).await;
        let count_blocked = async || server.get("/api/connections").await.to_string().matches(r#""blocked""#).count();
        let mut publisher = Channel::transactional(server.host(), "default").await;
        publisher.publish("dead", ["second"]).await;
        let watching = async {
            for expected in [0, 1, 1] {
                wait(1500 * MILLISECOND).await;
                assert_eq!(count_blocked().await, expected);
            }
            server.delete(&topic(QUOTA)).await;
        };
        tokio::join!(publisher.commit(), watching);
        assert_eq!(count_blocked().await, 0);
    });
}

#[test]
fn idle_queues_cost_no_reads_of_metadata_and_are_swept_after_their_owner_has_gone() {
    const QUEUES: usize = 24;
    script(async || {
        let all: [Server; 3] = nodes("--amqp").await;
        let mut channel = all[0].amqp().await;
        let _others = (all[1].amqp().await, all[2].amqp().await);
        channel.declare("dead", NONE).await;
        let reads_per_second = async || {
            // Each node checks the replicas of new ledgers at some time.
            let of_brokers = |(path, count): (String, u32)| (!path.starts_with("/ledgers")).then_some(u64::from(count));
            let take_reads =
                || all.iter().flat_map(Server::take_metadata_reads_by_path).filter_map(of_brokers).sum::<u64>();
            wait(5 * SECOND).await;
            take_reads();
            wait(10 * SECOND).await;
            take_reads() / 10
        };
        let without_queues = reads_per_second().await;
        let mut arguments = dead_letters_to("dead");
        arguments["x-message-ttl"] = json!(40_000);
        for number in 0..QUEUES {
            channel.declare(&format!("q{number}"), arguments.clone()).await;
            channel.publish(&format!("q{number}"), ["job"]).await;
        }
        let with_queues = reads_per_second().await;
        assert!(with_queues < without_queues + QUEUES as u64 / 2, "{with_queues} instead of {without_queues}");
        all[0].put("namespaces/public/default/unload", ()).await;
        wait(30 * SECOND).await;
        assert_eq!(channel.ready("dead").await as usize, QUEUES);
        // The nodes stop one after the other, and the last one sweeps the queues without enough bookies.
        announce_the_final_stop();
    });
}
