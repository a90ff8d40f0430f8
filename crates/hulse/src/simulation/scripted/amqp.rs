//! The timers of AMQP: TTLs, delays, temporary queues and the retention of streams.

mod arguments;
mod attempts;
mod busy_workers;
mod copies;
mod dead_letters;
mod management;
mod policies;

use crate::simulation::protocols::amqp::*;
use crate::simulation::script::*;

const NONE: Value = Value::Null;

fn dead_letters_to(queue: &str) -> Value {
    json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue})
}

fn delayed(body: &str, delay: Value) -> Content {
    Content { headers: json!({"x-delay": delay}), ..Content::new(body) }
}

async fn declare_delayed_exchange(channel: &mut Channel, name: &str) {
    channel.declare_exchange(name, "x-delayed-message", DURABLE, json!({"x-delayed-type": "direct"})).await.unwrap();
}

async fn has_topic(server: &Server, part_of_name: &str) -> bool {
    server.get("persistent/public/default").await.to_string().contains(part_of_name)
}

#[test]
fn rejected_and_expired_messages_are_dead_letters() {
    script(async || {
        let mut channel = standalone("--amqp").await.amqp().await;
        channel.declare("dead", NONE).await;
        channel.declare("q", dead_letters_to("dead")).await;
        channel.publish("q", ["rejected"]).await;
        let tag = channel.get("q").await.unwrap().tag;
        channel.reject(tag).await;
        let (began, expiring) =
            (Instant::now(), Content { expiration: Some("5000".into()), ..Content::new("expired") });
        channel.try_publish("", "q", &expiring).await.unwrap();
        channel.consume("dead").await;
        for (reason, original_expiration) in [("rejected", NONE), ("expired", json!("5000"))] {
            let Content { body, headers, expiration } = channel.delivery().await.content;
            let [death] = &headers["x-death"].as_array().unwrap()[..] else { panic!("{headers}") };
            assert_eq!((&*body, expiration), (reason, None));
            let found = ["reason", "queue", "count", "routing-keys", "original-expiration"].map(|field| &death[field]);
            assert_eq!(json!(found), json!([reason, "q", 1, ["q"], original_expiration]));
        }
        assert_eq!(began.elapsed().as_secs(), 5);
        until_equal(async || channel.ready("q").await, 0).await;
    });
}

#[test]
fn messages_expire_on_nodes_that_never_had_a_client() {
    const QUEUES: u32 = 15;
    script(async || {
        let [first, ..] = &nodes::<3>("--amqp").await;
        let mut channel = first.amqp().await;
        channel.declare("dead", NONE).await;
        let mut waiting = dead_letters_to("dead");
        waiting["x-message-ttl"] = json!(50);
        for name in numbers(0..QUEUES as usize) {
            channel.declare(&name, waiting.clone()).await;
            channel.publish(&name, ["job"]).await;
        }
        wait(3 * SECOND).await;
        assert_eq!(channel.ready("dead").await, QUEUES);
        announce_the_final_stop();
    });
}

#[test]
fn a_queue_with_a_ttl_delays_retries() {
    script(async || {
        let mut channel = standalone("--amqp").await.amqp().await;
        let mut waiting = dead_letters_to("work");
        waiting["x-message-ttl"] = json!(10_000);
        channel.declare("wait", waiting).await;
        channel.declare("work", dead_letters_to("wait")).await;
        channel.consume("work").await;
        channel.publish("work", ["job"]).await;
        let began = Instant::now();
        for _ in 0..2 {
            let tag = channel.delivery().await.tag;
            channel.reject(tag).await;
        }
        let deaths = channel.delivery().await.content.headers["x-death"].take();
        let counts = deaths.as_array().unwrap().iter().map(|death| json!([death["queue"], death["count"]]));
        assert_eq!(Value::from_iter(counts), json!([["wait", 2], ["work", 2]]));
        assert!((20..23).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    });
}

#[test]
fn a_ttl_of_zero_lets_only_a_waiting_consumer_have_the_message() {
    script(async || {
        let mut channel = standalone("--amqp").await.amqp().await;
        channel.declare("q", json!({"x-message-ttl": 0})).await;
        channel.publish("q", ["missed"]).await;
        until_equal(async || channel.ready("q").await, 0).await;
        channel.consume("q").await;
        channel.publish("q", numbers(0..20)).await;
        assert_eq!(channel.bodies(20).await, numbers(0..20));
        wait(10 * MILLISECOND).await;
        channel.requeue(1).await;
        channel.publish("q", ["last"]).await;
        assert_eq!(channel.bodies(1).await, ["last"]);
    });
}

#[test]
fn a_ttl_counts_from_the_commit() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = Channel::transactional(server.host(), "default").await;
        channel.declare("q", NONE).await;
        let reader = server.subscribe("q", "copy").await;
        channel.try_publish("", "q", &Content { expiration: Some("60000".into()), ..Content::new("") }).await.unwrap();
        wait(10 * SECOND).await;
        let before_ms = unix_ms();
        channel.commit().await;
        let (_, expires_ms) =
            reader.next_message().await.properties.into_iter().find(|it| it.0 == "expires-at").unwrap();
        assert!((before_ms..=unix_ms()).contains(&(expires_ms.parse::<u64>().unwrap() - 60_000)));
    });
}

#[test]
fn a_limit_in_bytes_reads_the_backlog_once_and_only_if_it_may_be_exceeded() {
    // The bodies have 1 MB, and the entries a tenth more.
    for (max_bytes, most_reads) in [(10_000_000_000u64, 900), (1_000_000, 3000)] {
        script(async move || {
            let server = standalone("--amqp").await;
            let mut channel = Channel::transactional(server.host(), "default").await;
            channel.declare("q", json!({ "x-max-length-bytes": max_bytes })).await;
            channel.publish("q", vec!["x".repeat(1000); 1000]).await;
            channel.commit().await;
            server.stop().await;
            server.start().await;
            let mut channel = server.amqp().await;
            wait(3 * SECOND).await;
            assert_eq!(channel.ready("q").await, 1000);
            let reads = server.metric_sum("hulse_log_reads_total", &[]).await;
            assert!(reads < most_reads, "{reads} entries are read under a limit of {max_bytes}");
            channel.publish("q", ["x".repeat(1001)]).await;
            wait(2 * SECOND).await;
            assert_eq!(channel.ready("q").await, if max_bytes == 1_000_000 { 999 } else { 1001 });
        });
    }
}

#[test]
fn an_exclusive_queue_goes_with_its_connection() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut owner = server.amqp().await;
        let queue = owner.try_declare("", EXCLUSIVE, NONE).await.unwrap().name;
        assert_eq!(server.amqp().await.get(&queue).await.unwrap_err(), 405);
        owner.close().await;
        assert_eq!(server.amqp().await.inspect(&queue).await, Err(404));
        assert_eq!(server.call("GET", &topic(&format!("{queue}/stats")), ()).await.0, 404);
    });
}

#[test]
fn a_temporary_queue_and_its_exchange_go_with_the_last_consumer() {
    script(async || {
        let server = standalone("--amqp").await;
        let (mut first, mut second) = (server.amqp().await, server.amqp().await);
        first.declare_exchange("passing", "direct", AUTO_DELETE_EXCHANGE, NONE).await.unwrap();
        first.try_declare("shared", AUTO_DELETE, NONE).await.unwrap();
        first.bind("shared", "passing", "shared").await;
        first.consume("shared").await;
        second.consume("shared").await;
        first.cancel("shared").await;
        assert_eq!(first.inspect("shared").await.unwrap().consumers, 1);
        second.cancel("shared").await;
        assert_eq!(first.inspect("shared").await, Err(404));
        assert_eq!(second.declare_exchange("passing", "direct", PASSIVE, NONE).await, Err(404));
    });
}

#[test]
fn an_unused_queue_expires_with_its_topic() {
    script(async || {
        let server = standalone("--amqp").await;
        server.amqp().await.declare("unused", json!({"x-expires": 30_000})).await;
        wait(29 * SECOND).await;
        assert!(has_topic(&server, "unused").await);
        until(async || !has_topic(&server, "unused").await).await;
        assert_eq!(server.amqp().await.inspect("unused").await, Err(404));
    });
}

#[test]
fn a_queue_does_not_expire_while_it_is_being_declared() {
    script(async || {
        let server = standalone("--amqp").await;
        // The declarations wait for each other and for the disk, so that they take longer than a deletion.
        server.set_disk_speed(Speed::CLOUD_VOLUME);
        let declare = async |client| {
            let mut channel = server.amqp().await;
            for number in 0..2 {
                channel.declare(&format!("fleeting-{client}-{number}"), json!({"x-expires": 1})).await;
            }
        };
        join_all((0..24).map(declare)).await;
        until(async || !has_topic(&server, "/fleeting-").await).await;
    });
}

#[test]
fn an_ordinary_exchange_delays_too_and_mandatory_goes_by_the_present_bindings() {
    script(async || {
        let mut channel = standalone("--amqp").await.amqp().await;
        declare_delayed_exchange(&mut channel, "later").await;
        channel.declare("q", NONE).await;
        let began = Instant::now();
        channel.try_publish("", "q", &delayed("m", json!(30_000))).await.unwrap();
        channel.consume("q").await;
        assert_eq!(channel.bodies(1).await, ["m"]);
        assert_eq!(began.elapsed().as_secs(), 30);
        channel.bind("q", "later", "k").await;
        assert_eq!(channel.try_publish("later", "k", &delayed("", json!(600_000))).await, Ok(()));
        assert_eq!(channel.try_publish("later", "other", &delayed("", json!(600_000))).await, Err(312));
        assert_eq!(channel.try_publish("later", "k", &delayed("", json!("5s"))).await, Err(406));
    });
}

#[test]
fn only_a_quorum_queue_waits_for_the_delivery_time_of_a_message() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        let due_ms = unix_ms() + 100_000;
        let at = |body, time: Value| Content { headers: json!({"x-opt-delivery-time": time}), ..Content::new(body) };
        for kind in ["classic", "quorum"] {
            channel.declare(kind, json!({ "x-queue-type": kind })).await;
            channel.bind(kind, "amq.fanout", "").await;
        }
        for content in [at("later", json!(due_ms)), at("past", json!(1)), at("text", json!(due_ms.to_string()))] {
            channel.try_publish("amq.fanout", "", &content).await.unwrap();
        }
        assert_eq!([channel.ready("classic").await, channel.ready("quorum").await], [3, 2]);
        server.crash().await;
        let mut channel = server.amqp().await;
        channel.consume("classic").await;
        assert_eq!(channel.bodies(3).await, ["later", "past", "text"]);
        channel.consume("quorum").await;
        assert_eq!(channel.bodies(2).await, ["past", "text"]);
        assert_eq!(channel.delivery().await.content.headers, json!({ "x-opt-delivery-time": due_ms }));
        assert!((due_ms..due_ms + 1000).contains(&unix_ms()), "{} instead of {due_ms}", unix_ms());
    });
}

#[test]
fn a_due_message_waits_for_a_full_queue_and_is_not_repeated_in_the_others() {
    // With a quota, the topic of the waiting messages refuses the copy for the full queue.
    for has_quota in [false, true] {
        script(async move || {
            let (server, due) = (standalone("--amqp").await, "due".repeat(10_000));
            if has_quota {
                let quota = json!({"limitSize": 10_000, "limitTime": -1, "policy": "producer_request_hold"});
                server.post("namespaces/public/default/backlogQuota", quota).await;
            }
            let (mut full, mut other) = (server.amqp().await, server.amqp().await);
            declare_delayed_exchange(&mut full, "later").await;
            full.declare("full", json!({"x-max-length": 1, "x-overflow": "reject-publish"})).await;
            full.bind("full", "later", "k").await;
            other.declare("other", NONE).await;
            other.bind("other", "later", "k").await;
            other.try_consume("other", NO_ACK, NONE).await.unwrap();
            full.publish("full", ["first"]).await;
            full.try_publish("later", "k", &delayed(&due, json!(1))).await.unwrap();
            assert!(other.bodies(1).await == [&*due]);
            wait(10 * SECOND).await;
            full.consume("full").await;
            assert!(full.bodies(2).await == ["first", &due]);
            other.publish("other", ["last"]).await;
            assert!(other.bodies(1).await == ["last"]);
        });
    }
}

#[test]
fn a_stream_keeps_its_newest_bytes_and_drops_what_is_too_old() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        for (stream, limit, value) in
            [("sized", "x-max-length-bytes", json!(50_000)), ("aged", "x-max-age", json!("1s"))]
        {
            channel
                .declare(
                    stream,
                    json!({"x-queue-type": "stream", "x-stream-max-segment-size-bytes": 1000, limit: value}),
                )
                .await;
        }
        channel.publish("aged", ["x".repeat(2000)]).await;
        channel.publish("sized", ["in an older ledger"]).await;
        server.put(&topic("sized/unload"), ()).await;
        channel.publish("sized", [vec!["x".repeat(100_000); 3], numbers(0..20)].concat()).await;
        until_equal(async || (channel.ready("sized").await, channel.ready("aged").await), (21, 0)).await;
        let discarded = async |reason| server.metric("hulse_discarded_entries_total", &[reason]).await;
        assert_eq!([discarded("reason=\"queue_limit\"").await, discarded("reason=\"requested\"").await], [4.0, 0.0]);
        channel.limit_prefetch(100).await;
        channel.try_consume("sized", 0, json!({"x-stream-offset": "first"})).await.unwrap();
        assert_eq!(channel.delivery().await.content.headers["x-stream-offset"], 3);
        assert_eq!(channel.bodies(20).await, numbers(0..20));
    });
}

#[test]
fn the_limits_of_a_stream_hold_beside_a_stalled_consumer() {
    for (limit, value) in [("x-max-length-bytes", json!(1_000_000)), ("x-max-age", json!("1s"))] {
        script(async move || {
            runtime::simulation::speed_up_network();
            let server = standalone("--amqp").await;
            let (mut publisher, mut stalled) = (server.amqp().await, server.amqp().await);
            let arguments = json!({"x-queue-type": "stream", "x-stream-max-segment-size-bytes": 100_000, limit: value});
            publisher.declare("s", arguments).await;
            stalled.limit_prefetch(1).await;
            stalled.consume("s").await;
            for _ in 0..40 {
                publisher.publish("s", ["x".repeat(500_000)]).await;
                wait(500 * MILLISECOND).await;
            }
            wait(5 * SECOND).await;
            publisher.publish("s", ["last"]).await;
            wait(5 * SECOND).await;
            // Of 20 MB, the limit and one ledger of a little more than 4 MiB may stay.
            let stored_bytes = server.get(&topic("s/stats")).await["storageSize"].as_u64().unwrap();
            assert!(stored_bytes < 7_000_000, "{stored_bytes} bytes are stored under {limit}");

            let oldest = 41 - stored_bytes / 500_000 - 1;
            for offset in [0].into_iter().chain(oldest..=40) {
                let delivery = stalled.delivery().await;
                assert_eq!(delivery.content.headers["x-stream-offset"], offset, "{limit}");
                stalled.acknowledge(delivery.tag).await;
            }
        });
    }
}

#[test]
fn an_exclusive_consumer_shares_nothing_with_that_of_a_thawed_node() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::TAKEOVER);
        let servers: [Server; 3] = nodes("--amqp").await;
        servers[0].amqp().await.declare("q", NONE).await;
        let owner = servers[0].get(&topic("q/stats")).await["ownerBroker"].take();
        let at = servers.iter().position(|server| owner == format!("{}:8080", server.host())).unwrap();
        let (owner, other) = (&servers[at], &servers[(at + 1) % 3]);
        let (mut former, mut channel, mut next) = (owner.amqp().await, other.amqp().await, other.amqp().await);
        former.try_consume("q", EXCLUSIVE, NONE).await.unwrap();
        assert_eq!(channel.ready("q").await, 0);

        owner.freeze();
        channel.publish("q", ["first"]).await;
        next.try_consume("q", EXCLUSIVE, NONE).await.unwrap();
        assert_eq!(next.bodies(1).await, ["first"]);
        owner.resume();
        until_equal(async || channel.inspect("q").await.unwrap().consumers, 2).await;
        assert_eq!(other.amqp().await.try_consume("q", EXCLUSIVE, NONE).await, Err(403));
        channel.publish("q", numbers(0..20)).await;
        assert_eq!(next.bodies(20).await, numbers(0..20));
    });
}
